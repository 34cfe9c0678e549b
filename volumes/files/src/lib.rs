//! `files`: the leader of a file system, as a state machine on a [`volume`]. It names no clock, thread or socket.
//!
//! Start reading at `leader`, which orders the requests of a turn. `dispatch` hands each to `names`, `attrs`, `acl`, `data`, `reserved`,
//! `clients`, `locks`, `shares` or `quota`. `replay` answers changes that come again, and `recall` finds those that come under
//! another key. `retention` keeps removed files for a moment, and `hot` spares overwrites their commit.
//! `lock_queue` orders those who wait for locks, and `opens` spares short opens their rows.
//! `leases` says what gateways may cache, and `delegations` what NFS clients may.
//! `space_grants` sets space aside for mounts' buffers, and `lapses` remembers the mounts that are away, with the `footprint` of
//! what others have changed since. `evictions` records who was evicted, and why.
//! `extents` is the arithmetic of file data. `check` reads a snapshot.

#![forbid(unsafe_code)]

mod acl;
mod attrs;
mod check;
mod clients;
mod data;
mod delegations;
mod dispatch;
mod evictions;
mod extents;
mod extract;
mod footprint;
mod hot;
mod inode;
mod lapses;
mod leader;
mod leases;
mod locate;
mod lock_queue;
mod locks;
mod lost;
mod names;
mod opens;
mod planted;
mod quota;
mod recall;
mod repair;
mod replay;
mod reserved;
mod retention;
mod shares;
mod silence;
mod space_grants;
mod state;

pub use check::{FILE_SYSTEM, check, check_with_probe};
pub use extract::{EXTRACTOR, look_up};
pub use leader::{FileSystemVolume, Leader, Request};
pub use planted::Bug;
pub use repair::{REPAIR_RULES, repair, survey};
pub use state::FileSystemConfig;

/// The newest format that this release can lead.
pub const FORMAT: u32 = CONTENTS.format();

/// The format that a volume requires from its first ACL on. That keeps out the releases that would not enforce it.
const ACL_FORMAT: u32 = 3;

/// All times are nanoseconds since 1970.
const CONTENTS: volume::Contents = volume::Contents {
    name: "file system",
    kind: 1,
    schema: "
    -- `parent` and `cookie` name the entry that it got last. `extra` is a directory's next cookie, a device's numbers, or the
    -- verifier of a regular file's creation.
    CREATE TABLE inodes (id INTEGER PRIMARY KEY, generation INT, kind INT, mode INT, links INT, uid INT, gid INT, size INT,
        used INT, atime INT, mtime INT, ctime INT, parent INT, cookie INT, tree INT, extra INT, target BLOB);
    CREATE TABLE entries (dir INT, name BLOB, cookie INT NOT NULL, inode INT NOT NULL, PRIMARY KEY (dir, name)) WITHOUT ROWID;
    CREATE UNIQUE INDEX cookies ON entries (dir, cookie, inode);
    CREATE TABLE extents (inode INT, offset INT, len INT, room INT, address INT, PRIMARY KEY (inode, offset)) WITHOUT ROWID;
    CREATE TABLE xattrs (inode INT NOT NULL, name BLOB NOT NULL, value BLOB NOT NULL, UNIQUE (inode, name));
    -- Kind 0 is the file system, 1 a user, 2 a group, 3 a tree.
    CREATE TABLE accounts (kind INT, id INT, bytes INT, files INT, bytes_max INT, files_max INT, PRIMARY KEY (kind, id)) WITHOUT ROWID;
    CREATE TABLE clients (id INTEGER PRIMARY KEY AUTOINCREMENT, name INT UNIQUE, verifier INT, via INT, label TEXT);
    CREATE TABLE opens (inode INT, client INT, PRIMARY KEY (inode, client)) WITHOUT ROWID;
    CREATE INDEX opens_of_client ON opens (client);
    -- `first` and `last` have their top bit flipped, so that they sort as signed numbers.
    CREATE TABLE locks (id INTEGER PRIMARY KEY, inode INT, client INT, owner BLOB, pid INT, writes INT, first INT, last INT);
    CREATE INDEX locks_of_inode ON locks (inode, first);
    CREATE INDEX locks_of_client ON locks (client);
    -- Files whose times may be newer in the leader's memory.
    CREATE TABLE hot (inode INTEGER PRIMARY KEY);
    -- Work that is done in steps: the extents of removed files, the open files of former clients, directories that change trees.
    CREATE TABLE doomed (inode INTEGER PRIMARY KEY);
    CREATE TABLE leaving (client INTEGER PRIMARY KEY);
    CREATE TABLE retagging (dir INTEGER PRIMARY KEY, cookie INT, old INT, new INT);
    INSERT INTO inodes VALUES (1, 0, 2, 1023, 2, 0, 0, 4096, 0, 0, 0, 0, 1, 0, 0, 3, NULL);
    INSERT INTO accounts VALUES (0, 0, 0, 1, NULL, NULL), (1, 0, 0, 1, NULL, NULL), (2, 0, 0, 1, NULL, NULL);
    ",
    migrations: &[volume::Migration {
        sql: "CREATE TABLE shares (inode INT, client INT, access INT, deny INT, PRIMARY KEY (inode, client)) WITHOUT ROWID;",
        is_compatible: true,
        is_baseline: true,
    }, volume::Migration {
        // This only permits ACLs. The first one makes the format required.
        sql: "",
        is_compatible: true,
        is_baseline: true,
    }, volume::Migration {
        // The gateways that may have cache leases, and the entries of a file other than the one that its inode names.
        sql: "CREATE TABLE holders (gateway INTEGER PRIMARY KEY);
        CREATE TABLE links (inode INT, dir INT, cookie INT, PRIMARY KEY (inode, dir, cookie)) WITHOUT ROWID;",
        is_compatible: true,
        is_baseline: true,
    }],
    vital_tables: &[("inodes", volume::VitalPages::FirstRow), ("accounts", volume::VitalPages::All), ("clients", volume::VitalPages::All)],
};
