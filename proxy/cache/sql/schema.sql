-- The local copy: the metadata of all indexes, and all published splits. SQLite.
-- A split without a time range has an infinite one. `reach` is a power of two that is longer than the
-- range: of ranges that are as short, those that overlap an hour end soon after it.
CREATE TABLE indexes (
    index_uid           TEXT PRIMARY KEY,
    index_id            TEXT NOT NULL,
    index_metadata_json TEXT NOT NULL,
    create_timestamp    INTEGER NOT NULL,
    xmin                INTEGER NOT NULL
);

CREATE INDEX indexes_by_id ON indexes (index_id);

CREATE TABLE splits (
    index_uid   TEXT NOT NULL,
    split_id    TEXT NOT NULL,
    reach       NOT NULL,
    range_end   NOT NULL,
    range_start NOT NULL,
    tags        TEXT NOT NULL,
    size        INTEGER NOT NULL,
    xmin        INTEGER NOT NULL,
    -- The split as it is sent; or, as TEXT, why the database's row is no split.
    split_json  BLOB NOT NULL,
    UNIQUE (index_uid, split_id)
);

-- Has all that a search compares, so that only the splits that it finds are read.
CREATE INDEX splits_by_time ON splits (index_uid, reach, range_end, range_start, tags);

-- What is compared with the database. Each write keeps it, so that a comparison reads no splits.
CREATE TABLE totals (
    index_uid TEXT PRIMARY KEY,
    splits    INTEGER NOT NULL,
    size      INTEGER NOT NULL,
    xmin      INTEGER NOT NULL
) WITHOUT ROWID;

CREATE TRIGGER split_removed AFTER DELETE ON splits BEGIN
    UPDATE totals SET splits = splits - 1, size = size - old.size, xmin = xmin - old.xmin
    WHERE index_uid = old.index_uid;
    DELETE FROM totals WHERE index_uid = old.index_uid AND splits = 0;
END;
