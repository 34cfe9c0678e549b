//! Deletes several objects at once. Only the objects that the plan has counted go, and only if nobody has replaced them since.

use super::ObjectPath;
use crate::leader::printable;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::context::Context;
use admin_cluster::operation::require;
use admin_cluster::plan::Plan;
use admin_cluster::units::ByteSize;
use futures_util::future::join_all;
use meta::txn::{counted, some_of};
use s3_protocol::{
    Bucket, Condition, DeletedVersion, Entry, Error as Refusal, EtagMatch, ListPage, ListQuery, ListScope,
    ObjectName, Op, PAGE_MAX, Versioning,
};
use std::collections::BTreeMap;

const KEYS_MAX: usize = 1000;
const OBJECTS_MAX: usize = 100_000;
const DELETIONS_IN_FLIGHT: usize = 64;
const ACTION: &str = "delete the objects";

/// The current versions of some objects of one bucket.
pub struct Batch {
    store: Store,
    bucket: Bucket,
    entries: BTreeMap<String, Entry>,
}

/// The condition that an object has the same ETag as before.
pub(super) fn unless_replaced(entry: &Entry) -> Condition {
    Condition { matches: Some(EtagMatch::OneOf(vec![entry.etag.to_string()])), ..Condition::default() }
}

/// The condition that there is no such version, or only a delete marker.
pub(super) fn unless_present() -> Condition {
    Condition { matches_not: Some(EtagMatch::Any), ..Condition::default() }
}

/// Sends a deletion for each item, and returns the items whose conditions no longer held.
pub(super) fn delete_each<'a, T>(
    store: &Store,
    context: &dyn Context,
    items: &'a [T],
    deletion: impl Fn(&T) -> Op,
) -> Result<Vec<&'a T>, Error> {
    let stop = context.stop()?;
    let mut changed = Vec::new();
    for chunk in items.chunks(DELETIONS_IN_FLIGHT) {
        if stop.is_requested() {
            return Err(Error::Interrupted);
        }

        let results = store.client.block_on(async |gateway| {
            join_all(chunk.iter().map(|item| gateway.call::<DeletedVersion>(deletion(item)))).await
        });
        for (item, result) in chunk.iter().zip(results) {
            match result {
                Ok(_) => {}
                Err(Refusal::PreconditionFailed | Refusal::NoSuchKey) => changed.push(item),
                Err(why) => return Err(store.error_for(why)),
            }
        }
    }
    Ok(changed)
}

impl Batch {
    /// With `is_recursive`, a key that ends with a slash stands for all that begin with it.
    pub(super) fn find(
        store: Store,
        bucket: &str,
        keys: &[&String],
        is_recursive: bool,
    ) -> Result<Self, Error> {
        require(keys.len() <= KEYS_MAX, ACTION, &format!("give at most {KEYS_MAX} keys"))?;
        let (bucket, _) = store.bucket(bucket)?;
        let mut batch = Self { store, bucket, entries: BTreeMap::new() };

        for key in keys {
            ObjectPath::check_key(key)?;
            if !batch.add(key, is_recursive && key.ends_with('/'))? {
                return Err(Error::not_found(
                    "object",
                    format!("{}/{}", batch.bucket.name, printable(key.as_bytes())),
                ));
            }
        }
        Ok(batch)
    }

    /// Returns whether there is any such object.
    fn add(&mut self, key: &str, is_folder: bool) -> Result<bool, Error> {
        let mut is_found = false;
        let mut after = String::new();
        loop {
            // A key is the first of those that begin with it.
            let page: ListPage = self.store.call(Op::List(ListQuery {
                bucket: self.bucket.id,
                scope: ListScope::Objects,
                prefix: key.to_owned(),
                delimiter: String::new(),
                after,
                limit: if is_folder { PAGE_MAX } else { 1 },
            }))?;

            for entry in page.entries.into_iter().filter(|entry| is_folder || entry.key == key) {
                is_found = true;
                self.entries.insert(entry.key.clone(), entry);
            }
            let why = format!("they are more than {OBJECTS_MAX}: use an S3 client, or a lifecycle rule");
            require(self.entries.len() <= OBJECTS_MAX, ACTION, &why)?;

            match page.next {
                Some((next, _)) if is_folder => after = next,
                _ => return Ok(is_found),
            }
        }
    }

    pub(super) fn plan(&self) -> Plan {
        let bytes = ByteSize(self.entries.values().map(|entry| entry.size).sum());
        let fate = match self.bucket.versioning {
            Versioning::Off => format!("their data ({bytes}) is destroyed; that cannot be undone"),
            Versioning::Enabled => "delete markers hide them; their versions stay".to_owned(),
            Versioning::Suspended => {
                "delete markers hide them; versions that were stored without versioning are destroyed"
                    .to_owned()
            }
        };

        let keys = Vec::from_iter(self.entries.keys().map(|key| printable(key.as_bytes())));
        let what =
            format!("delete {} in bucket {}", counted(keys.len(), "object", "objects"), self.bucket.name);
        let mut plan = Plan::with(what, [format!("these go: {}", some_of(&keys)), fate]);
        plan.stake(self.bucket.versioning);
        for (key, entry) in &self.entries {
            plan.stake((key, entry.etag.to_string()));
        }
        plan
    }

    /// Returns what has been done, in words.
    pub(super) fn delete(&self, context: &dyn Context) -> Result<String, Error> {
        let deletion = |entry: &&Entry| Op::Delete {
            name: ObjectName::new(self.bucket.id, &entry.key),
            version: None,
            condition: unless_replaced(entry),
            bypasses_governance: false,
        };

        let entries = Vec::from_iter(self.entries.values());
        let deleted = entries.len() - delete_each(&self.store, context, &entries, deletion)?.len();

        let mut text = format!("{} deleted", counted(deleted, "object", "objects"));
        if deleted < self.entries.len() {
            text +=
                &format!("; {} more had been replaced or deleted meanwhile", self.entries.len() - deleted);
        }
        Ok(text)
    }
}
