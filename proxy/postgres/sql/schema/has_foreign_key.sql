-- Whether `splits` has its foreign key. Restoring a dump drops it first, and adds it after the indexes.
SELECT EXISTS (SELECT FROM pg_constraint WHERE conrelid = to_regclass('splits') AND contype = 'f')
