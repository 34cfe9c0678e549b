//! The buckets of a store under repair, and what the report says of them.

use super::{Repair, record};
use crate::buckets::NAME_SETTING_PREFIX;
use crate::state::{NUMBERS_PER_MS, clamp_to_sql};
use crate::stored::encode;
use s3_protocol::{Bucket, BucketId, Usage, Versioning};
use std::collections::BTreeSet;
use volume::repair::Value;
use volume::{Result, params};

const RECORD_COLUMN: usize = 5;
/// The most buckets that one note names.
const NAMES_PER_NOTE_MAX: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Origin {
    #[default]
    Salvaged,
    /// The bucket's row is lost.
    Reconstructed,
    /// The bucket is new, and takes the versions of another whose rights or locks are not known.
    Quarantine,
}

/// What has happened to a bucket that a person has to know.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Notice {
    Ownerless,
    Nameless,
    Quarantine,
    Closed,
    PublicAccessBlocked,
    Encrypting,
    LifecycleDisabled,
    DocumentLost,
    VersionsLost,
    LatestLost,
    Held,
    Retained,
}

impl Notice {
    fn text(self) -> &'static str {
        match self {
            Self::Ownerless => {
                "These buckets have lost their owner, quota and object lock settings, and now have versioning. Assign each with \
                 `drystone s3 bucket set NAME --owner USER`"
            }
            Self::Nameless => "These buckets have lost their names",
            Self::Quarantine => {
                "These new buckets hold versions that have lost their headers, tags and locks, that may have been deleted, or whose \
                 commit is lost. Nobody can use them before `drystone s3 bucket set NAME --owner USER`"
            }
            Self::Closed => {
                "These buckets deny all requests until their owners put a policy without the statement ClosedByRepair, or \
                 delete the policy"
            }
            Self::PublicAccessBlocked => {
                "These buckets may have lost a public access block, and now block all public access"
            }
            Self::Encrypting => "These buckets may have lost their default encryption, and now have one",
            Self::LifecycleDisabled => {
                "These buckets expire nothing until their lifecycle rules are put again"
            }
            Self::DocumentLost => "These buckets have lost a setting such as their CORS rules, tags or ACL",
            Self::VersionsLost => "These buckets have lost objects or versions",
            Self::LatestLost => {
                "In these buckets an unreadable version or a delete marker replaces the lost latest version of a key. Delete \
                 it by its version id to go back to the one before"
            }
            Self::Held => "In these buckets all versions have a legal hold, because locks may be lost",
            Self::Retained => {
                "In these buckets versions are retained for compliance without an end, because their retention may be lost. If \
                 none can last more than another N days, `drystone s3 repair STORE --retain Nd` sets that end. Longer retentions in \
                 governance mode come back with `--retain 0`, once those days have passed"
            }
        }
    }
}

#[derive(Default)]
pub(super) struct RepairedBucket {
    /// The usage is the stored one, and the name may be empty until `name_buckets`.
    pub bucket: Bucket,
    pub origin: Origin,
    /// The id of this bucket's quarantine bucket.
    pub quarantine: Option<u64>,
    /// The numbers of its versions that were copied, and that were moved to quarantine.
    pub copied: u64,
    pub quarantined: u64,
    pub notices: BTreeSet<Notice>,
}

impl RepairedBucket {
    pub(super) fn may_have_locks(&self) -> bool {
        self.bucket.is_lockable || self.origin == Origin::Reconstructed
    }

    /// The owner is the empty name, which no access key can have.
    fn ownerless(id: u64, name: String, origin: Origin) -> Self {
        let bucket = Bucket {
            id: BucketId(id),
            name,
            created_ms: id / NUMBERS_PER_MS,
            versioning: Versioning::Enabled,
            ..Bucket::default()
        };
        let notice = if origin == Origin::Quarantine { Notice::Quarantine } else { Notice::Ownerless };
        Self { bucket, origin, notices: [notice].into(), ..Self::default() }
    }
}

fn lost_and_found_name(id: u64) -> String {
    format!("lost-found-{id:x}")
}

impl Repair<'_, '_> {
    pub(super) fn load_buckets(&mut self) -> Result {
        let rebuild = self.rebuild;
        rebuild.rows("removed", |row| {
            self.removed_buckets.extend(row.uint(0).filter(|_| !row.is_doubtful));
            Ok(())
        })?;

        // A bucket's name never changes, so even an outdated row has the right one.
        let sql = "SELECT value, substr(name, length(?1) + 1) FROM settings WHERE name GLOB ?1 || '*'";
        let mut names: Vec<(u64, String)> =
            rebuild.db().query_all(sql, [NAME_SETTING_PREFIX], |row| row.try_into())?;
        rebuild.execute("DELETE FROM settings WHERE name GLOB ? || '*'", [NAME_SETTING_PREFIX])?;

        rebuild.rows("buckets", |row| {
            let Some(bucket) = record::<Bucket>(&row, RECORD_COLUMN) else { return Ok(()) };
            let id = bucket.id.0;
            self.observe_number(id);

            if row.is_doubtful {
                names.push((id, bucket.name));
            } else if !self.removed_buckets.contains(&id) {
                self.buckets.entry(id).or_insert(RepairedBucket { bucket, ..RepairedBucket::default() });
            }
            Ok(())
        })?;

        for (id, name) in names {
            if let Some(repaired) = self.bucket(id) {
                repaired.bucket.name = name;
            }
        }
        Ok(())
    }

    /// Finds the bucket that a row refers to, or reconstructs it. Returns `None` if it was deleted.
    pub(super) fn bucket(&mut self, id: u64) -> Option<&mut RepairedBucket> {
        self.observe_number(id);

        let is_unknown = !self.buckets.contains_key(&id) && !self.removed_buckets.contains(&id);
        if is_unknown && self.rebuild.may_lack("buckets", &[Value::Int(clamp_to_sql(id))]) {
            self.buckets.insert(id, RepairedBucket::ownerless(id, String::new(), Origin::Reconstructed));
        }
        self.buckets.get_mut(&id)
    }

    /// Returns the id of a bucket's quarantine bucket, which is created at the first use.
    pub(super) fn quarantine_of(&mut self, id: u64) -> Option<u64> {
        if let Some(existing) = self.buckets.get(&id)?.quarantine {
            return Some(existing);
        }

        let new_id = self.allocate_number();
        let source = self.buckets.get_mut(&id)?;
        source.quarantine = Some(new_id);

        // The start of the source's name tells a person where the versions belong.
        let name = format!("{}-{:.32}", lost_and_found_name(new_id), source.bucket.name);
        let name = name.trim_end_matches(['-', '.']).to_owned();
        let mut quarantine = RepairedBucket::ownerless(new_id, name, Origin::Quarantine);
        quarantine.bucket.created_ms = self.now_ms;
        quarantine.bucket.is_lockable = source.may_have_locks();
        self.buckets.insert(new_id, quarantine);
        Some(new_id)
    }

    /// Gives each bucket a name of its own. Of two with one name, the older had been deleted.
    pub(super) fn name_buckets(&mut self) {
        let mut taken = BTreeSet::new();
        for (id, repaired) in self.buckets.iter_mut().rev() {
            let mut suffix = *id;
            while repaired.bucket.name.is_empty() || !taken.insert(repaired.bucket.name.clone()) {
                repaired.bucket.name = lost_and_found_name(suffix);
                repaired.notices.insert(Notice::Nameless);
                suffix += 1;
            }
        }
    }

    pub(super) fn store_buckets(&self) -> Result {
        for (id, repaired) in &self.buckets {
            let usage = self.count_usage(*id)?;
            let record = encode(&Bucket { usage, ..repaired.bucket.clone() })?;
            let values = params![id, usage.objects, usage.bytes, usage.uploads, usage.upload_bytes, record];
            self.rebuild.execute("INSERT INTO buckets VALUES (?, ?, ?, ?, ?, ?)", values)?;
            crate::buckets::store_name(&self.rebuild.db(), &repaired.bucket)?;
        }
        Ok(())
    }

    fn count_usage(&self, id: u64) -> Result<Usage> {
        let count = |table: &str| -> Result<(u64, u64)> {
            let sql = format!("SELECT count(*), coalesce(sum(size), 0) FROM {table} WHERE bucket = ?");
            Ok(self.rebuild.db().query_row(&sql, [id], |row| row.try_into())?.unwrap_or_default())
        };

        let (current, current_bytes) = count("objects")?;
        let (noncurrent, noncurrent_bytes) = count("history")?;
        let (uploads, upload_bytes) = count("uploads")?;
        let bytes = current_bytes + noncurrent_bytes + upload_bytes;
        Ok(Usage { objects: current + noncurrent, bytes, uploads, upload_bytes })
    }

    pub(super) fn report_buckets(&mut self) {
        for repaired in self.buckets.values_mut() {
            let dropped =
                repaired.bucket.usage.objects.saturating_sub(repaired.copied + repaired.quarantined);
            if dropped > 0 {
                repaired.notices.insert(Notice::VersionsLost);
            }

            self.report.dropped += dropped;
            self.report.nameless += repaired.quarantined;
            if repaired.notices.contains(&Notice::Nameless) {
                self.report.nameless += repaired.copied;
            } else {
                self.report.named += repaired.copied;
            }
            if repaired.notices.contains(&Notice::Closed) {
                self.report.restricted += repaired.copied;
            }
        }

        let notices: BTreeSet<&Notice> =
            self.buckets.values().flat_map(|repaired| &repaired.notices).collect();
        for notice in notices {
            let affected = self.buckets.values().filter(|repaired| repaired.notices.contains(notice));
            let mut names = affected.map(|repaired| repaired.bucket.name.as_str());
            let listed = Vec::from_iter(names.by_ref().take(NAMES_PER_NOTE_MAX)).join(", ");
            self.report.notes.push(match names.count() {
                0 => format!("{}: {listed}.", notice.text()),
                more => format!("{}: {listed} and {more} more.", notice.text()),
            });
        }
    }
}
