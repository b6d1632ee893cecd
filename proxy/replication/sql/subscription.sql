-- Return whether the logical subscription that feeds `splits` is running, or NULL if there is none.
SELECT bool_or(worker.received_lsn IS NOT NULL AND subscribed.srsubstate IN ('s', 'r'))
FROM pg_subscription_rel AS subscribed
LEFT JOIN pg_stat_subscription AS worker ON worker.subid = subscribed.srsubid
WHERE subscribed.srrelid = to_regclass('splits')
