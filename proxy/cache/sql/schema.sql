-- The local copy: the metadata of all indexes, and all published splits. SQLite.
-- A split without a time range has an infinite one. `max_duration` is a power of two that is longer than the
-- range: of ranges that are as short, those that overlap an hour end soon after it.
CREATE TABLE indexes (
    index_uid           TEXT PRIMARY KEY,
    index_id            TEXT NOT NULL,
    index_metadata_json TEXT NOT NULL,
    create_timestamp    INTEGER NOT NULL,
    xmin                INTEGER NOT NULL,
    error AS (NULL),
    document AS (CAST(json_set(index_metadata_json, '$.create_timestamp', create_timestamp) AS BLOB))
);

CREATE INDEX indexes_by_id ON indexes (index_id);

CREATE TABLE splits (
    index_uid   TEXT NOT NULL,
    split_id    TEXT NOT NULL,
    max_duration       NOT NULL,
    range_end   NOT NULL,
    range_start NOT NULL,
    tags        TEXT NOT NULL,
    size        INTEGER NOT NULL,
    xmin        INTEGER NOT NULL,
    -- The split as it is sent; or, as TEXT, why the database's row is no split.
    split_json  BLOB NOT NULL,
    document_id INTEGER PRIMARY KEY AUTOINCREMENT,
    document_size AS (length(split_json)),
    UNIQUE (index_uid, split_id)
);

CREATE VIEW documents AS SELECT document_id, NULL AS error, split_json AS document FROM splits;

-- Has all that a search compares, so that only the splits that it finds are read.
CREATE INDEX splits_by_time ON splits (index_uid, max_duration, range_end, range_start, tags);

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
