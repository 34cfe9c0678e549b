//! Lists a bucket page by page, as folders and objects.

use super::ObjectSummary;
use crate::buckets::bucket_name;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::operation::require;
use clap::Args;
use s3_protocol::{ListPage, ListQuery, ListScope, Op, PAGE_MAX, VersionId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const DEFAULT_LIMIT: u32 = 100;
const ACTION: &str = "list the objects";

#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ObjectQuery {
    /// The bucket.
    #[arg(value_parser = bucket_name)]
    bucket: String,
    /// List only the keys that begin with this, such as the folder `2031/`.
    prefix: Option<String>,
    /// Also list old versions and delete markers.
    #[arg(long)]
    #[serde(default)]
    versions: bool,
    /// List what is in folders, instead of the folders.
    #[arg(long)]
    #[serde(default)]
    recursive: bool,
    /// The most folders and objects together: 100 by default.
    #[arg(long, value_name = "N")]
    #[schemars(range(min = 1, max = PAGE_MAX))]
    limit: Option<u32>,
    /// The value of `next` from the previous page.
    #[arg(long, value_name = "NEXT")]
    after: Option<String>,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    store: Option<String>,
}

/// One page of a bucket, in the order of the keys.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ObjectListing {
    /// The prefixes that stand for further keys. Each ends with a slash.
    pub folders: Vec<String>,
    /// Those of the folders that have only old versions and delete markers in them. Only a listing of versions has any.
    pub deleted_folders: Vec<String>,
    /// The objects, with the newest version of each first.
    pub objects: Vec<ObjectSummary>,
    /// For `after`; null on the last page.
    pub next: Option<String>,
}

/// The position after which a page begins. Its text is the key in hexadecimal, a dot, and the version if there is one.
#[derive(Default)]
struct Cursor {
    key: String,
    version: Option<VersionId>,
}

impl Cursor {
    fn encode(key: &str, scope: ListScope) -> String {
        match scope {
            ListScope::Versions(Some(version)) => format!("{}.{version}", hex::encode(key)),
            _ => format!("{}.", hex::encode(key)),
        }
    }

    fn decode(text: &str) -> Option<Self> {
        let (key, version) = text.split_once('.')?;
        let key = String::from_utf8(hex::decode(key).ok()?).ok()?;
        let version = if version.is_empty() { None } else { Some(version.parse().ok()?) };
        Some(Self { key, version })
    }
}

/// Those folders on a page of versions that a listing of the current objects lacks.
fn deleted_folders(store: &Store, listing: ListQuery, folders: &[String]) -> Result<Vec<String>, Error> {
    if listing.scope == ListScope::Objects || folders.is_empty() {
        return Ok(Vec::new());
    }

    // The current objects are among the versions, so their page reaches as far, unless long keys have cut it short.
    let current: ListPage = store.call(Op::List(ListQuery { scope: ListScope::Objects, ..listing }))?;
    let is_covered = |folder: &String| current.next.as_ref().is_none_or(|(last, _)| folder <= last);
    let is_deleted = |folder: &&String| is_covered(folder) && current.prefixes.binary_search(folder).is_err();
    Ok(folders.iter().filter(is_deleted).cloned().collect())
}

pub fn list(cluster: &mut Cluster, query: ObjectQuery) -> Result<ObjectListing, Error> {
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT);
    require((1..=PAGE_MAX).contains(&limit), ACTION, &format!("limit is a number from 1 to {PAGE_MAX}"))?;
    let cursor = match &query.after {
        Some(text) => {
            Cursor::decode(text).ok_or_else(|| Error::refused(ACTION, "after takes the next of an answer"))?
        }
        None => Cursor::default(),
    };

    let store = Store::to_read(cluster, query.store.as_deref(), "list the objects of")?;
    let (bucket, _) = store.bucket(&query.bucket)?;
    let listing = ListQuery {
        bucket: bucket.id,
        scope: if query.versions { ListScope::Versions(cursor.version) } else { ListScope::Objects },
        prefix: query.prefix.unwrap_or_default(),
        delimiter: if query.recursive { "" } else { "/" }.to_owned(),
        after: cursor.key,
        limit,
    };
    let page: ListPage = store.call(Op::List(listing.clone()))?;

    Ok(ObjectListing {
        deleted_folders: deleted_folders(&store, listing, &page.prefixes)?,
        folders: page.prefixes,
        objects: page.entries.into_iter().map(ObjectSummary::from).collect(),
        next: page.next.map(|(key, scope)| Cursor::encode(&key, scope)),
    })
}
