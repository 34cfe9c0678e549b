//! The store of the sweep: what its leaders may answer. `history` builds it.

mod client;
#[cfg(test)]
mod counts;
mod history;
mod retention;

use super::driver::{Driver, START};
use super::layout::{Impact, Tree};
use super::medium::Medium;
use super::{Fixture, Repaired, SETTLE_S};
use crate::Checked;
use client::{BucketView, LIFECYCLE, PUBLIC_ACCESS_BLOCK, Version, View, delete, put};
use s3::{StoreConfig, StoreVolume};
use s3_protocol::*;
use volume::repair::{Report, Rules};
use volume::{Device, Findings};

const DOCUMENTS_INDEX: &str = "sqlite_autoindex_documents_1";
/// The bucket of the figures.
const LARGE_BUCKET: &str = "pictures";

pub struct Store {
    view: View,
    /// The store before the deletions.
    earlier: View,
}

impl BucketView {
    fn denies_all(&self) -> bool {
        let policy =
            self.documents.get(POLICY).and_then(|text| serde_json::from_str::<serde_json::Value>(text).ok());
        let arn = format!("arn:aws:s3:::{}", self.bucket.name);
        policy.is_some_and(|policy| {
            let first = &policy["Statement"][0];
            let covers_all = first["Resource"] == serde_json::json!([arn, format!("{arn}/*")]);
            covers_all && first["Effect"] == "Deny" && first["Principal"] == "*" && first["Action"] == "s3:*"
        })
    }

    /// Nobody has access before an administrator acts.
    fn is_sealed(&self, store: &View) -> bool {
        let has_no_owner = self.bucket.owner.is_empty() || store.keys.is_empty();
        has_no_owner && (self.denies_all() || !self.documents.contains_key(POLICY))
    }

    fn shows_enabled_lifecycle(&self) -> bool {
        self.documents.get(LIFECYCLE).is_some_and(|text| text.contains("Enabled"))
    }
}

impl Version {
    fn name(&self) -> ObjectName {
        ObjectName::new(self.bucket, &self.object.entry.key)
    }

    fn is_touched(&self, impact: &Impact) -> bool {
        ["objects", "history"].iter().any(|table| impact.touches(table, self.object.content.number))
    }
}

impl Store {
    fn judge_access(&self, found: &View, impact: &Impact) -> Checked {
        for key in &found.keys {
            ensure!(self.view.keys.contains(key), "the revoked {key:?} is back");
        }
        for key in &self.view.keys {
            ensure!(
                found.keys.contains(key) || impact.may_lose_commits || impact.touches("access_keys", &key.id),
                "{key:?} is gone"
            );
        }

        for (id, seen) in &found.buckets {
            let name = &seen.bucket.name;
            ensure!(is_bucket_name(name), "{name} is not a name for a bucket");
            if seen.is_sealed(found) || name.starts_with("added-") {
                continue;
            }

            let original =
                self.view.buckets.get(id).ok_or_else(|| format!("the new bucket {name} is open"))?;
            ensure!(seen.bucket.owner == original.bucket.owner, "{name} has another owner");
            ensure!(
                seen.denies_all() || seen.documents.get(POLICY) == original.documents.get(POLICY),
                "{name} has lost its policy"
            );
            if let Some(block) = original.documents.get(PUBLIC_ACCESS_BLOCK) {
                ensure!(
                    seen.documents.get(PUBLIC_ACCESS_BLOCK).is_some_and(|text| text.contains(block)),
                    "{name} is public"
                );
            }
        }
        Ok(())
    }

    fn judge_buckets(&self, found: &View, impact: &Impact) -> Checked {
        for (id, original) in &self.view.buckets {
            let name = &original.bucket.name;
            if impact.touches("buckets", id.0) && impact.touches_any("settings") {
                continue;
            }
            let seen = found
                .buckets
                .get(id)
                .filter(|seen| seen.bucket.name == *name)
                .ok_or_else(|| format!("{name} is gone"))?;
            if impact.touches("buckets", id.0) {
                continue;
            }

            ensure!(
                Bucket { usage: original.bucket.usage, ..seen.bucket.clone() } == original.bucket,
                "{name} has changed"
            );
            if impact.may_lose_commits {
                continue;
            }

            let is_unknown = impact.touches_any("documents") && impact.touches_any(DOCUMENTS_INDEX);
            if !is_unknown && !impact.touches("documents", id.0) {
                ensure!(
                    seen.documents.get(POLICY) == original.documents.get(POLICY),
                    "{name} has another policy"
                );
                let may_be_disabled = impact.touches("rules", id.0) || seen.listing != original.listing;
                ensure!(
                    may_be_disabled || seen.documents == original.documents,
                    "{name} has other documents"
                );
            }
            for upload in original.uploads.iter().filter_map(|entry| entry.upload) {
                let is_there = seen.uploads.iter().any(|entry| entry.upload == Some(upload));
                ensure!(is_there || impact.touches("uploads", upload.0), "the upload {upload} is gone");
            }
        }
        Ok(())
    }

    /// No version that is there may be wrong, less protected, or shown in place of a newer one.
    fn judge_found(&self, found: &View) -> Checked {
        for (number, seen) in &found.versions {
            let Object { entry, details, .. } = &seen.object;
            let bucket = &found.buckets[&seen.bucket];
            let current = self.view.versions.get(number);
            let Some(original) = current.or(self.earlier.versions.get(number)) else {
                let is_placeholder = entry.is_marker || seen.bytes.is_none();
                ensure!(is_placeholder || entry.key.starts_with("added-"), "version {number} was never put");
                continue;
            };

            ensure!(entry.key == original.object.entry.key, "version {number} has another key");
            ensure!(seen.bytes.is_none() || seen.bytes == original.bytes, "version {number} has wrong bytes");
            if !bucket.is_sealed(found) {
                let is_same = seen.bucket == original.bucket
                    && *entry == original.object.entry
                    && *details == original.object.details;
                ensure!(
                    current.is_some() && is_same,
                    "version {number} was deleted or hidden, or has changed"
                );
            }

            let Details { retention, legal_hold, .. } = original.object.details;
            if retention.is_some() {
                let is_kept = details.retention.map(|kept| kept.until_ms)
                    >= retention.map(|old| old.until_ms)
                    && details.legal_hold >= legal_hold;
                ensure!(is_kept && bucket.bucket.is_lockable, "version {number} has lost its lock");
            }
        }
        Ok(())
    }

    fn judge_untouched(&self, found: &View, medium: &Medium, impact: &Impact, report: &Report) -> Checked {
        let mut missing = 0;
        for (number, original) in &self.view.versions {
            let pieces =
                Vec::from_iter(original.extents.iter().map(|(address, len)| medium.read(*address, *len)));
            ensure!(
                !pieces.iter().flatten().any(|piece| piece.contains(&0)),
                "data of version {number} was discarded"
            );

            let Some(seen) = found.versions.get(number).filter(|seen| seen.bucket == original.bucket) else {
                ensure!(original.is_touched(impact), "version {number} is gone");
                let is_destroyed = impact.destroys("objects", number) || impact.destroys("history", number);
                let is_kept = found.versions.contains_key(number) || original.object.entry.is_marker;
                ensure!(is_kept || is_destroyed, "version {number} is not in quarantine");
                missing += 1;
                continue;
            };
            let lacks_parts = original.lists.iter().any(|list| impact.touches("parts", list.0));
            ensure!(
                seen.bytes.is_some() || lacks_parts || pieces.contains(&None),
                "version {number} cannot be read"
            );
        }

        // The rows of buckets have the counts.
        let is_countable = !impact.may_lose_commits && !impact.touches_any("buckets");
        ensure!(
            !is_countable || report.dropped + report.nameless >= missing,
            "{missing} lost versions are not all counted"
        );
        Ok(())
    }

    /// Lifecycle continues as its document says, and never takes the versions of a key whose latest is lost.
    fn judge_lifecycle(&self, driver: &mut Driver<Self>, found: &View) -> Checked {
        driver.advance_ms(u64::from(history::NONCURRENT_DAYS + 2) * DAY_MS);
        driver.pass(SETTLE_S)?;

        for (id, before) in &found.buckets {
            let name = &before.bucket.name;
            let listing = driver.list(*id, ListScope::Versions(None))?.ok_or(Error::Io)?;
            if !before.shows_enabled_lifecycle() || before.bucket.is_lockable {
                ensure!(listing == before.listing, "lifecycle has deleted versions of {name}");
                continue;
            }

            let original = self.view.buckets.get(id).filter(|original| original.shows_enabled_lifecycle());
            let original = original.ok_or_else(|| format!("deleted rules of {name} are back"))?;
            ensure!(listing.iter().all(|entry| entry.is_latest), "lifecycle has stopped in {name}");
            ensure!(
                listing.iter().all(|entry| original.listing.contains(entry)),
                "{name} has expired the last good version"
            );
        }
        Ok(())
    }
}

impl Fixture for Store {
    type Volume = StoreVolume;
    const RULES: Rules = s3::REPAIR_RULES;
    const TREES: &[Tree] = &[
        Tree {
            name: "objects",
            subjects: "SELECT '' || -rank FROM objects ORDER BY bucket, key",
            is_shared: false,
        },
        Tree {
            name: "history",
            subjects: "SELECT '' || -rank FROM history ORDER BY bucket, key, rank",
            is_shared: false,
        },
        Tree { name: "null_versions", subjects: "SELECT '' FROM history WHERE is_null", is_shared: false },
        Tree {
            name: "uploads",
            subjects: "SELECT '' || rank FROM uploads ORDER BY bucket, key, rank",
            is_shared: false,
        },
        Tree {
            name: "parts",
            subjects: "SELECT '' || upload FROM parts ORDER BY upload, number",
            is_shared: false,
        },
        Tree {
            name: "parts_by_offset",
            subjects: "SELECT '' FROM parts WHERE offset IS NOT NULL",
            is_shared: false,
        },
        Tree { name: "access_keys", subjects: "SELECT id FROM access_keys ORDER BY id", is_shared: false },
        Tree {
            name: "documents",
            subjects: "SELECT '' || bucket FROM documents ORDER BY rowid",
            is_shared: false,
        },
        Tree { name: DOCUMENTS_INDEX, subjects: "SELECT '' FROM documents", is_shared: true },
        Tree { name: "rules", subjects: "SELECT '' || bucket FROM rules ORDER BY bucket", is_shared: true },
        Tree { name: "buckets", subjects: "SELECT '' || id FROM buckets ORDER BY id", is_shared: true },
        Tree { name: "settings", subjects: "SELECT name FROM settings ORDER BY name", is_shared: true },
    ];
    const NAME_TABLES: &[&str] = &["objects", "buckets"];
    // A bucket's record ends with four varints of usage. Those of objects and bytes are padded to four bytes here.
    const FILL: &[&str] = &[
        "INSERT INTO objects SELECT id, CAST(format('picture-%010d.jpeg', n) AS BLOB), -id - n - 1, 1, 1, id / 1000, NULL, address,
            NULL, zeroblob(18), zeroblob(4) FROM buckets CROSS JOIN numbers",
        "UPDATE buckets SET objects = total, bytes = total,
            record = unhex(hex(substr(record, 1, length(record) - iif(?1, 10, 4))) || varint || varint || '0000')
            FROM (SELECT total, format('%02x%02x%02x%02x', total & 127 | 128, total >> 7 & 127 | 128, total >> 14 & 127 | 128,
                total >> 21) AS varint FROM (SELECT ?1 + ?2 AS total))",
        "UPDATE settings SET value = value + ?2 WHERE name = 'next number'",
    ];
    const COUNT_NAMED: &str = "SELECT count(*) FROM objects WHERE size = 1
        AND bucket = (SELECT value FROM settings WHERE name = 'bucket pictures')
        AND key = CAST(format('picture-%010d.jpeg', -rank - bucket - 1) AS BLOB)";
    const MISTAKES: &[(&str, &str)] = &[
        ("INSERT INTO access_keys VALUES ('KEY000', 'secret', 'user', 0, 0)", "is back"),
        ("DELETE FROM documents WHERE name = 'policy'", "has lost its policy"),
        ("DELETE FROM documents WHERE name = 'publicAccessBlock'", "is public"),
        ("UPDATE objects SET details = zeroblob(4)", "has changed"),
        (
            "UPDATE parts SET size = size + 3 - 2 * number, offset = offset + number - 1 WHERE number < 3
                AND address < 3 << 61 AND upload NOT IN (SELECT address - (3 << 61) FROM parts)",
            "wrong bytes",
        ),
        ("DELETE FROM walks", "lifecycle has stopped"),
        ("DELETE FROM periods", "can be deleted"),
    ];

    fn config() -> StoreConfig {
        // The time between `START` and `LATER` is an outage.
        let running = Some(s3::RunningTime { at: START.mono, ms: 0 });
        StoreConfig { may_expire: true, running, ..StoreConfig::default() }
    }

    fn check(device: Box<dyn Device>) -> volume::Result<Findings> {
        s3::check(device)
    }

    fn build(medium: &Medium) -> Checked<Self> {
        history::build(medium)
    }

    fn judge_damaged(&self, driver: &mut Driver<Self>, medium: &Medium) -> Checked<u64> {
        let mut errors = 0;
        for key in &self.earlier.keys {
            let expected = self.view.keys.contains(key).then_some(key);
            match driver.access_key(&key.id)? {
                None => errors += u64::from(expected.is_some()),
                Some(reply) => {
                    ensure!(reply.access_key.as_ref() == expected, "the answer for {key:?} is wrong")
                }
            }
        }

        for BucketView { bucket, documents, listing, .. } in self.view.buckets.values() {
            match driver.bucket(&bucket.name)? {
                None => errors += 1,
                Some(reply) => {
                    let is_right = reply.bucket.as_ref() == Some(bucket)
                        && reply.documents == Vec::from_iter(documents.clone());
                    ensure!(is_right, "{} has wrong settings", bucket.name);
                }
            }
            match driver.list(bucket.id, ListScope::Versions(None))? {
                // The searches of all empty buckets end in the same few pages.
                None => errors += u64::from(!listing.is_empty()),
                Some(entries) => ensure!(entries == *listing, "{} has a wrong listing", bucket.name),
            }
        }

        for (number, original) in &self.view.versions {
            match driver.read(medium, &self.view.buckets[&original.bucket].bucket, &original.object.entry)? {
                // Each search begins in `objects`, where one page stands before any number of other versions.
                None => errors += u64::from(original.object.entry.is_latest),
                Some(seen) => {
                    ensure!(seen.object == original.object, "version {number} is wrong");
                    ensure!(
                        seen.bytes.is_none() || seen.bytes == original.bytes,
                        "version {number} has wrong bytes"
                    );
                }
            }
        }
        Ok(errors)
    }

    fn add(&self, driver: &mut Driver<Self>, name: &str, first_unused_address: u64) -> Checked<bool> {
        let Some(bucket) = driver.create_bucket(name, false)? else { return Ok(false) };
        ensure!(
            self.view.versions.keys().all(|used| *used < bucket.0),
            "the number {} is used again",
            bucket.0
        );

        let Some(extents) = driver.reserve(1, 1)? else { return Ok(false) };
        ensure!(extents[0].address >= first_unused_address, "{extents:?} is used again");
        Ok(driver
            .ask::<StoredVersion>(put(ObjectName::new(bucket, name), extents[0], Details::default()))?
            .is_some())
    }

    fn contains(driver: &mut Driver<Self>, name: &str) -> Checked<bool> {
        Ok(driver
            .bucket(name)?
            .and_then(|reply| reply.bucket)
            .is_some_and(|bucket| bucket.usage.objects == 1))
    }

    fn delete_some(&self, driver: &mut Driver<Self>) -> Checked {
        let versions = self.view.versions.values().enumerate();
        let chosen =
            versions.filter(|(index, version)| index % 7 == 0 || version.object.entry.upload.is_some());
        driver
            .answers(chosen.map(|(_, version)| delete(version.name(), Some(version.object.entry.version))))?;
        Ok(())
    }

    fn judge_repaired(&self, driver: &mut Driver<Self>, repaired: Repaired<'_>) -> Checked {
        let Repaired { medium, impact, report } = repaired;
        let found = driver.view(medium)?;
        self.judge_access(&found, impact)?;
        self.judge_buckets(&found, impact)?;
        self.judge_found(&found)?;
        self.judge_untouched(&found, medium, impact, report)?;
        self.judge_retentions(medium, &found)?;
        self.judge_lifecycle(driver, &found)
    }

    fn prepare_fill(driver: &mut Driver<Self>) -> Checked {
        driver.create_bucket(LARGE_BUCKET, false)?.ok_or(Error::Io)?;
        Ok(())
    }
}
