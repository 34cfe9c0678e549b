//! Brings deleted objects back by removing the delete markers that hide their newest versions. That needs no space, and destroys no data.

use super::ObjectPath;
use super::batch::{delete_each, unless_present};
use crate::leader::printable;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::context::Context;
use admin_cluster::operation::require;
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteSize, Seconds};
use meta::date::date;
use meta::txn::{counted, some_of};
use s3_protocol::{
    Bucket, Entry, ListPage, ListQuery, ListScope, ObjectName, Op, PAGE_MAX, VersionId, Versioning,
};
use std::collections::BTreeSet;

/// A run takes no further object once it has this many markers, and no object may have more.
const MARKERS_MAX: usize = 100_000;

/// Which deleted objects are wanted.
pub(super) struct Selection<'a> {
    pub key: &'a str,
    /// The key stands for all that begin with it.
    pub is_folder: bool,
    /// How long ago they may have been deleted.
    pub within: Option<Seconds>,
}

/// An object whose latest version is a delete marker.
struct HiddenObject {
    key: String,
    /// All markers that are newer than its newest data.
    markers: Vec<VersionId>,
    /// When its oldest such marker was made.
    deleted_ms: u64,
    size: u64,
}

/// Picks the hidden objects out of a listing of versions, in which those of a key follow each other, the newest first.
#[derive(Default)]
struct Scan {
    deleted_since_ms: u64,
    /// The object of which only markers have been seen so far.
    open: Option<HiddenObject>,
    objects: Vec<HiddenObject>,
    marker_count: usize,
    /// An object was left out for lack of room.
    has_more: bool,
}

impl Scan {
    fn push(&mut self, entry: Entry) {
        // Markers without any data behind them hide nothing.
        let open = self.open.take().filter(|open| open.key == entry.key);

        match open {
            None if entry.is_marker && entry.is_latest => {
                let markers = vec![entry.version];
                self.open =
                    Some(HiddenObject { key: entry.key, markers, deleted_ms: entry.modified_ms, size: 0 });
            }
            Some(mut open) if entry.is_marker => {
                open.markers.push(entry.version);
                open.deleted_ms = entry.modified_ms;
                self.open = Some(open);
            }
            Some(open) if open.deleted_ms >= self.deleted_since_ms => {
                self.keep(HiddenObject { size: entry.size, ..open });
            }
            _ => {}
        }
    }

    fn keep(&mut self, object: HiddenObject) {
        if self.marker_count >= MARKERS_MAX {
            self.has_more = true;
            return;
        }

        self.marker_count += object.markers.len();
        self.objects.push(object);
    }
}

/// The deleted objects that a plan has named.
pub struct DeletedObjects {
    store: Store,
    bucket: Bucket,
    objects: Vec<HiddenObject>,
    has_more: bool,
}

impl DeletedObjects {
    pub(super) fn find(
        store: Store,
        bucket: &str,
        &Selection { key, is_folder, within }: &Selection,
        context: &dyn Context,
    ) -> Result<Self, Error> {
        let what = format!("restore {bucket}/{}", printable(key.as_bytes()));
        if is_folder {
            require(key.is_empty() || key.ends_with('/'), &what, "a folder's name ends with a slash")?;
        } else {
            ObjectPath::check_key(key)?;
        }

        let (bucket, reply) = store.look_up_bucket(bucket)?;
        require(bucket.versioning != Versioning::Off, &what, "the bucket has never had versioning")?;

        let age_ms = within.map_or(u64::MAX, |Seconds(seconds)| seconds.saturating_mul(1000));
        let mut scan = Scan { deleted_since_ms: reply.now_ms.saturating_sub(age_ms), ..Scan::default() };
        let stop = context.stop()?;
        let mut position = Some((String::new(), ListScope::Versions(None)));
        while let Some((after, scope)) = position {
            stop.check()?;
            let page: ListPage = store.call(Op::List(ListQuery {
                bucket: bucket.id,
                scope,
                prefix: key.to_owned(),
                delimiter: String::new(),
                after,
                limit: PAGE_MAX,
            }))?;

            for entry in page.entries.into_iter().filter(|entry| is_folder || entry.key == key) {
                scan.push(entry);
            }
            let is_bounded = scan.open.as_ref().is_none_or(|open| open.markers.len() <= MARKERS_MAX);
            require(is_bounded, &what, &format!("an object has more than {MARKERS_MAX} delete markers"))?;

            // A key is the first of those that begin with it.
            position = page.next.filter(|(last, _)| !scan.has_more && (is_folder || last == key));
        }

        let period = within.map(|time| format!(" within {time}")).unwrap_or_default();
        let why = if !is_folder && key.ends_with('/') {
            format!(
                "no object of this very name was deleted{period}; --recursive restores those in the folder"
            )
        } else {
            format!("nothing that still has a version was deleted there{period}")
        };
        require(!scan.objects.is_empty(), &what, &why)?;
        Ok(Self { store, bucket, objects: scan.objects, has_more: scan.has_more })
    }

    pub(super) fn plan(&self) -> Plan {
        let keys = Vec::from_iter(self.objects.iter().map(|object| printable(object.key.as_bytes())));
        let bytes = ByteSize(self.objects.iter().map(|object| object.size).sum());
        let times = || self.objects.iter().map(|object| object.deleted_ms);
        let first = date(times().min().unwrap_or_default());
        let last = date(times().max().unwrap_or_default());
        let when = if first == last { format!("at {first}") } else { format!("between {first} and {last}") };

        let what =
            format!("restore {} in bucket {}", counted(keys.len(), "object", "objects"), self.bucket.name);
        let effects = [
            format!("these come back with their newest versions ({bytes}): {}", some_of(&keys)),
            format!("they were deleted {when}"),
        ];
        let mut plan = Plan::with(what, effects);
        plan.extend(self.has_more.then_some("further objects are deleted there, and need another run"));
        for object in &self.objects {
            plan.stake((&object.key, &object.markers));
        }
        plan
    }

    /// Returns what has been done, in words.
    pub(super) fn restore(&self, context: &dyn Context) -> Result<String, Error> {
        let markers = Vec::from_iter(
            self.objects.iter().flat_map(|object| object.markers.iter().map(|marker| (&object.key, *marker))),
        );

        // The version `null` may have become data since the plan. Only a marker meets the condition.
        let failed = delete_each(&self.store, context, &markers, |(key, marker)| Op::Delete {
            name: ObjectName::new(self.bucket.id, *key),
            version: Some(*marker),
            condition: unless_present(),
            bypasses_governance: false,
        })?;

        let replaced = BTreeSet::from_iter(failed.into_iter().map(|(key, _)| *key)).len();
        let mut text = format!("{} restored", counted(self.objects.len() - replaced, "object", "objects"));
        if replaced > 0 {
            text += &format!("; {replaced} more had been stored again meanwhile");
        }
        if self.has_more {
            text += "; repeat this for the rest";
        }
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans keys with their versions, the newest first: `m` is a marker and `d` is data. Each is a millisecond older than the one before.
    fn scan(mut scan: Scan, histories: &[(&str, &str)]) -> Scan {
        for (key, history) in histories {
            for (age, kind) in (0..).zip(history.chars()) {
                scan.push(Entry {
                    key: (*key).to_owned(),
                    version: VersionId(10 - age),
                    modified_ms: 10 - age,
                    is_latest: age == 0,
                    is_marker: kind == 'm',
                    ..Entry::default()
                });
            }
        }
        scan
    }

    fn found(scan: &Scan) -> Vec<(&str, usize)> {
        scan.objects.iter().map(|object| (object.key.as_str(), object.markers.len())).collect()
    }

    #[test]
    fn only_the_markers_above_the_newest_data_are_taken() {
        let histories = [("a", "mm"), ("b", "dmd"), ("c", "mmdmd"), ("d", "m"), ("e", "md")];
        assert_eq!(found(&scan(Scan::default(), &histories)), [("c", 2), ("e", 1)]);

        let recent = Scan { deleted_since_ms: 10, ..Scan::default() };
        assert_eq!(found(&scan(recent, &histories)), [("e", 1)]);
    }

    #[test]
    fn a_full_run_takes_whole_objects_and_knows_whether_any_remain() {
        let nearly_full = || Scan { marker_count: MARKERS_MAX - 1, ..Scan::default() };

        let exact = scan(nearly_full(), &[("a", "mmd"), ("b", "d")]);
        assert_eq!((found(&exact), exact.has_more), (vec![("a", 2)], false));

        let cut = scan(nearly_full(), &[("a", "mmd"), ("b", "md")]);
        assert_eq!((found(&cut), cut.has_more), (vec![("a", 2)], true));
    }
}
