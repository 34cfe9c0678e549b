//! `s3`: the leader of a store, as a state machine on a [`volume`]. It names no clock, thread or socket, and sees no data.
//!
//! Start reading at `leader`, which orders the calls of a turn. `access_keys`, `buckets`, `objects`, `uploads`, `listing` and `reserved`
//! do them, on the tables of `rows`, and `replay` answers those that come again. `copies` makes versions and parts that share data,
//! which `extents` counts. `encryption` keeps sealed keys. `background` and `lifecycle` work in steps between the calls. `check` reads
//! a snapshot.

#![forbid(unsafe_code)]

mod access_keys;
mod background;
mod buckets;
mod check;
mod clock;
mod copies;
mod encryption;
mod extents;
mod extract;
mod leader;
mod lifecycle;
mod listing;
mod lost;
mod objects;
pub mod offline;
mod planted;
mod quota;
#[cfg(test)]
mod released;
mod repair;
mod replay;
mod reserved;
mod rows;
mod state;
mod stored;
mod uploads;

pub use check::{STORE, check, check_with_policies};
pub use encryption::{read_store_keys, store_keys_on};
pub use extract::{EXTRACTOR, look_up};
pub use leader::{Leader, Request, StoreStats, StoreVolume};
pub use planted::Bug;
pub use repair::{REPAIR_RULES, repair, survey};
pub use state::{KEEP_DELETED_MS_MAX, RunningTime, StoreConfig};

/// The newest format that this release can lead.
pub const FORMAT: u32 = CONTENTS.format();

/// The format with shared data, encryption and canned ACLs. Older releases would free data that is in use, and store plaintext. So
/// its first use keeps them out.
const THIRD_FORMAT: u32 = 3;

/// Times are milliseconds since 1970, and blobs are records of `stored`.
const CONTENTS: volume::Contents = volume::Contents {
    name: "store",
    kind: 2,
    schema: "
    CREATE TABLE access_keys (id TEXT PRIMARY KEY, secret TEXT, user TEXT, may_create INT, created INT) WITHOUT ROWID;
    CREATE TABLE buckets (id INTEGER PRIMARY KEY, objects INT, bytes INT, uploads INT, upload_bytes INT, record BLOB);
    CREATE TABLE documents (bucket INT NOT NULL, name TEXT NOT NULL, text TEXT NOT NULL, UNIQUE (bucket, name));
    CREATE TABLE rules (bucket INTEGER PRIMARY KEY, rules BLOB);
    -- Where lifecycle continues in a bucket, and when. `olds` counts the old versions of `key` that it has passed.
    CREATE TABLE walks (bucket INTEGER PRIMARY KEY, due INT, key BLOB, rank INT, olds INT);
    CREATE INDEX walks_by_time ON walks (due);

    -- `objects` has the current versions that are not delete markers, so that its listing costs the same whatever was deleted.
    -- `history` has all others. `rank` is the negative of a version's number; `since` is when it was replaced. A marker has no `facts`.
    CREATE TABLE objects (bucket INT, key BLOB, rank INT, is_null INT, size INT, modified INT, since INT, address INT, upload INT,
        facts BLOB, details BLOB, PRIMARY KEY (bucket, key)) WITHOUT ROWID;
    CREATE TABLE history (bucket INT, key BLOB, rank INT, is_null INT, size INT, modified INT, since INT, address INT, upload INT,
        facts BLOB, details BLOB, PRIMARY KEY (bucket, key, rank)) WITHOUT ROWID;
    CREATE INDEX null_versions ON history (bucket, key) WHERE is_null;
    -- Here `rank` is the upload's number, `since` the time of its last part, and `address` the time of the next look at its age.
    CREATE TABLE uploads (bucket INT, key BLOB, rank INT, is_null INT, size INT, modified INT, since INT, address INT, upload INT,
        facts BLOB, details BLOB, PRIMARY KEY (bucket, key, rank)) WITHOUT ROWID;
    CREATE INDEX uploads_by_time ON uploads (address);
    -- Parts get their `offset` when their upload is complete.
    CREATE TABLE parts (upload INT, number INT, offset INT, size INT, address INT, modified INT, facts BLOB,
        PRIMARY KEY (upload, number)) WITHOUT ROWID;
    CREATE INDEX parts_by_offset ON parts (upload, offset) WHERE offset IS NOT NULL;
    CREATE TABLE completed (upload INTEGER PRIMARY KEY, bucket INT, at INT, record BLOB);
    CREATE INDEX completed_by_time ON completed (at);

    -- Work that is done in steps: the parts of what was deleted, and the rows of removed buckets.
    CREATE TABLE doomed (id INTEGER PRIMARY KEY, upload INT, at INT);
    CREATE TABLE removed (bucket INTEGER PRIMARY KEY);
    ",
    migrations: &[volume::Migration {
        // See `clock`.
        sql: "CREATE TABLE periods (id INTEGER PRIMARY KEY, cluster INT, first INT, last INT, lag INT);",
        is_compatible: true,
        is_baseline: true,
    }, volume::Migration {
        // See `extents` and `encryption`. The columns differ from those of all other tables, so that a repair can tell pages apart.
        sql: "CREATE TABLE shared (address INT PRIMARY KEY, len INT, copies INT) WITHOUT ROWID;
        CREATE TABLE store_keys (position INTEGER PRIMARY KEY, id BLOB, master BLOB, sealed BLOB);",
        is_compatible: true,
        is_baseline: true,
    }],
    vital_tables: &[
        ("access_keys", volume::VitalPages::All),
        ("buckets", volume::VitalPages::All),
        ("periods", volume::VitalPages::All),
        ("store_keys", volume::VitalPages::All),
    ],
};
