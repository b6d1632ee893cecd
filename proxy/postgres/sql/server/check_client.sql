-- End a statement once its connection is closed, because poolers that share an address lose most
-- cancel requests. A commit that is waiting for a synchronous standby is not affected. Nor is the
-- build of a sync index, which cannot run in a transaction, and so continues.
SET LOCAL client_connection_check_interval = '1s';
