-- Whether `splits` has its foreign key. A serial pg_restore drops it first, and adds it last.
SELECT EXISTS (SELECT FROM pg_constraint WHERE conrelid = to_regclass('splits') AND contype = 'f')
