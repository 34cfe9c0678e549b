//! What commands do with a store's database without its leader: they look for locked objects, and copy who has access.

use crate::CONTENTS;
use crate::access_keys::read_access_key;
use crate::rows::{column, read_record};
use crate::stored::{decode, encode};
use s3_protocol::{ACL, AccessKey, Bucket, BucketId, Details, POLICY, PUBLIC_ACCESS_BLOCK};
use volume::{Database, Device, Result, params};

/// The documents that decide who may use a bucket.
const ACCESS_DOCUMENTS: [&str; 3] = [POLICY, ACL, PUBLIC_ACCESS_BLOCK];
const VERSION_TABLES: [&str; 2] = ["objects", "history"];

fn buckets(db: &Database) -> Result<Vec<Bucket>> {
    db.query_all("SELECT record FROM buckets ORDER BY id", [], |row| read_record(row, 0))
}

fn access_keys(db: &Database) -> Result<Vec<AccessKey>> {
    db.query_all("SELECT * FROM access_keys ORDER BY id", [], read_access_key)
}

fn document(db: &Database, bucket: BucketId, name: &str) -> Result<Option<String>> {
    let sql = "SELECT text FROM documents WHERE bucket = ? AND name = ?";
    db.query_row(sql, params![bucket.0, name], |row| row.get(0))
}

/// Each access key, as its ID and its user. This fails unless all that `copy_access` needs can be read.
pub fn access_key_names(device: Box<dyn Device>) -> Result<Vec<String>> {
    let db = Database::open_snapshot(device, &CONTENTS)?;
    for bucket in buckets(&db)? {
        ACCESS_DOCUMENTS.iter().try_for_each(|name| document(&db, bucket.id, name).map(drop))?;
    }
    Ok(access_keys(&db)?.iter().map(|key| format!("{} of user {}", key.id, key.user)).collect())
}

/// Replaces all access of the store on `past` by that of the store on `present`. The caller holds the image of the former.
pub fn copy_access(present: Box<dyn Device>, past: Box<dyn Device>) -> Result {
    let present = Database::open_snapshot(present, &CONTENTS)?;
    let mut past = Database::open_live(past, &CONTENTS)?;
    past.begin()?;

    past.execute("DELETE FROM access_keys", [])?;
    for key in access_keys(&present)? {
        let values = params![key.id, key.secret, key.user, key.may_create_buckets, key.created_ms];
        past.execute("INSERT INTO access_keys VALUES (?, ?, ?, ?, ?)", values)?;
    }

    let present_buckets = buckets(&present)?;
    for bucket in buckets(&past)? {
        // A bucket's number is used again after a rollback, and its name after its removal.
        let position = present_buckets.binary_search_by_key(&bucket.id, |other| other.id).ok();
        let same = position.and_then(|position| present_buckets.get(position));
        match same.filter(|same| same.name == bucket.name && same.created_ms == bucket.created_ms) {
            Some(same) => copy_grants(&present, &past, Bucket { owner: same.owner.clone(), ..bucket })?,
            // Its grants ended when it was removed. It returns for its owner alone.
            None => {
                let sql = "DELETE FROM documents WHERE bucket = ? AND name IN (?, ?)";
                past.execute(sql, params![bucket.id.0, POLICY, ACL])?;
            }
        }
    }
    past.commit()?;

    // The loss of the log must not bring the former access back.
    past.checkpoint()
}

fn copy_grants(present: &Database, past: &Database, bucket: Bucket) -> Result {
    let id = bucket.id;
    if document(past, id, ACL)?.is_some() || document(present, id, ACL)?.is_some() {
        VERSION_TABLES.iter().try_for_each(|table| end_public_reads(present, past, table, id))?;
    }

    for name in ACCESS_DOCUMENTS {
        match document(present, id, name)? {
            Some(text) => {
                past.execute("REPLACE INTO documents VALUES (?, ?, ?)", params![id.0, name, text])?
            }
            None => {
                past.execute("DELETE FROM documents WHERE bucket = ? AND name = ?", params![id.0, name])?
            }
        };
    }

    past.execute("UPDATE buckets SET record = ? WHERE id = ?", params![encode(&bucket)?, id.0])?;
    Ok(())
}

/// Takes the ACL `public-read` from the versions that have lost it since.
fn end_public_reads(present: &Database, past: &Database, table: &str, bucket: BucketId) -> Result {
    let update = format!("UPDATE {table} SET details = ? WHERE bucket = ? AND key = ? AND rank = ?");
    let make_private = |(key, rank, stored): (Vec<u8>, i64, Vec<u8>)| -> Result {
        let Some(mut details) = decode::<Details>(&stored).filter(Details::is_public) else { return Ok(()) };
        if !has_become_private(present, bucket, &key, rank) {
            return Ok(());
        }

        // The column may continue after the details.
        let rest = stored.get(encode(&details)?.len()..).unwrap_or_default();
        details.set_public(false);
        let changed = [&encode(&details)?, rest].concat();
        past.execute(&update, params![changed, bucket.0, key, rank]).map(drop)
    };

    let mut outcome = Ok(());
    past.for_each_row(
        &format!("SELECT key, rank, details FROM {table} WHERE bucket = ?"),
        [bucket.0],
        |row| {
            if outcome.is_ok() {
                outcome = make_private(row.try_into()?);
            }
            Ok(())
        },
    )?;
    outcome
}

/// Judges by the version itself, or else by the object that has taken its key. What cannot be read counts as private.
fn has_become_private(present: &Database, bucket: BucketId, key: &[u8], rank: i64) -> bool {
    let sql = "SELECT details, 0 FROM history WHERE bucket = ?1 AND key = ?2 AND rank = ?3
        UNION ALL SELECT details, 1 FROM objects WHERE bucket = ?1 AND key = ?2 ORDER BY 2";
    let found = present.query_row(sql, params![bucket.0, key, rank], |row| read_record::<Details>(row, 0));
    !found.is_ok_and(|details| details.is_none_or(|details| details.is_public()))
}

/// Whether a store has a bucket with object lock. This is quick, however many objects it has.
pub fn has_lockable_bucket(device: Box<dyn Device>) -> Result<bool> {
    let db = Database::open_snapshot(device, &CONTENTS)?;
    Ok(buckets(&db)?.iter().any(|bucket| bucket.is_lockable))
}

/// Finds a bucket with a version that has a legal hold, or is retained beyond `date_ms`.
pub fn find_locked_bucket(device: Box<dyn Device>, date_ms: u64) -> Result<Option<String>> {
    let db = Database::open_snapshot(device, &CONTENTS)?;
    let is_locked = |details: Details| {
        let is_retained = details.retention.is_some_and(|retention| retention.until_ms > date_ms);
        is_retained || details.legal_hold == Some(true)
    };

    for bucket in buckets(&db)?.into_iter().filter(|bucket| bucket.is_lockable) {
        let mut is_found = false;
        for table in VERSION_TABLES {
            db.for_each_row(&format!("SELECT * FROM {table} WHERE bucket = ?"), [bucket.id.0], |row| {
                is_found = is_found || is_locked(read_record(row, column::DETAILS)?);
                Ok(())
            })?;
        }

        if is_found {
            return Ok(Some(bucket.name));
        }
    }
    Ok(None)
}
