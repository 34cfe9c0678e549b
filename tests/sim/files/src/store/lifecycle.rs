//! What a leader may delete by itself. When it does so is its own affair, so the model follows its listings.

use super::model::{Held, Model, Moment, Version};
use crate::Checked;
use s3_protocol::*;

/// Something whose time has come.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Due {
    /// With the count in its order.
    Current(String, u64),
    Old(String, VersionId),
    LoneMarker(String, VersionId),
    Upload(String, UploadId),
}

/// Days end at midnight.
fn end_of(since_ms: u64, days: u32) -> u64 {
    (since_ms.div_ceil(DAY_MS) + u64::from(days)) * DAY_MS
}

impl Held {
    fn rules_for<'a>(&'a self, it: &'a Version) -> impl Iterator<Item = &'a Rule> {
        self.rules.iter().filter(|rule| {
            let sizes =
                rule.size_above.map_or(0, |size| size.saturating_add(1))..rule.size_below.unwrap_or(u64::MAX);
            let has_tags = rule.tags.iter().all(|tag| it.details.tags.contains(tag));
            it.entry.key.starts_with(&rule.prefix) && sizes.contains(&it.entry.size) && has_tags
        })
    }

    fn earliest(&self, it: &Version, end: impl Fn(&Rule) -> Option<u64>) -> Option<Expiry> {
        let (at_ms, rule) =
            self.rules_for(it).filter_map(|rule| Some((end(rule)?, rule.id.clone()))).min()?;
        Some(Expiry { at_ms, rule })
    }

    pub fn expiry(&self, it: &Version) -> Option<Expiry> {
        let end = |rule: &Rule| {
            rule.expire_days.map(|days| end_of(it.entry.modified_ms, days)).or(rule.expire_at_ms)
        };
        self.earliest(it, end).filter(|_| it.entry.is_latest && !it.entry.is_marker)
    }

    pub fn abortion(&self, upload: &Version) -> Option<Expiry> {
        self.earliest(upload, |rule| Some(end_of(upload.entry.modified_ms, rule.abort_days?)))
    }

    pub fn due(&self, date_ms: u64) -> Vec<Due> {
        let is_past =
            |since_ms, days: Option<u32>| days.is_some_and(|days| end_of(since_ms, days) <= date_ms);
        let mut due = Vec::new();
        for (key, all) in &self.versions {
            for (place, it) in (0..).zip(all) {
                let is_old = |rule: &Rule| place > rule.old_kept && is_past(it.since_ms, rule.old_days);
                let is_spent = |rule: &Rule| {
                    rule.removes_lone_markers || is_past(it.entry.modified_ms, rule.expire_days)
                };
                if self.expiry(it).is_some_and(|expiry| expiry.at_ms <= date_ms) {
                    due.push(Due::Current(key.clone(), it.order.1));
                } else if self.rules_for(it).any(is_old) && !it.is_locked(date_ms, false) {
                    due.push(Due::Old(key.clone(), it.entry.version));
                } else if all.len() == 1 && it.entry.is_marker && self.rules_for(it).any(is_spent) {
                    due.push(Due::LoneMarker(key.clone(), it.entry.version));
                }
            }
        }
        for ((key, id), it) in &self.uploads {
            let end_ms = self.abortion(it).map_or(it.since_ms + DAY_MS, |expiry| expiry.at_ms);
            due.extend((end_ms <= date_ms).then(|| Due::Upload(key.clone(), *id)));
        }
        due
    }
}

impl Model {
    /// Does what is due, as far as a bucket's listings of versions and uploads show it as done. Returns what that was.
    pub fn follow(
        &mut self,
        bucket: BucketId,
        [versions, uploads]: [&ListPage; 2],
        at: &Moment,
    ) -> Checked<Vec<&'static str>> {
        let mut done = Vec::new();
        for due in self.held_mut(bucket)?.due(at.date_ms).into_iter().filter(|_| at.config.may_expire) {
            let held = self.held_mut(bucket)?;
            match &due {
                Due::Current(key, _) => match versions.entries.iter().find(|it| it.key == *key) {
                    None if held.bucket.versioning == Versioning::Off => {
                        held.remove(key, VersionId::NULL);
                        done.push("expired: objects");
                    }
                    Some(&Entry { is_marker: true, version, .. }) => {
                        let is_right = match held.bucket.versioning {
                            Versioning::Enabled => {
                                held.find(key, None).is_some_and(|it| it.order.0 < version)
                            }
                            versioning => versioning == Versioning::Suspended && version == VersionId::NULL,
                        };
                        ensure!(is_right, "lifecycle gives {key:?} the delete marker {version}");
                        let entry = Entry {
                            key: key.clone(),
                            version,
                            is_marker: true,
                            upload: None,
                            is_latest: false,
                            size: 0,
                            modified_ms: 0,
                            etag: Etag::default(),
                            checksum: None,
                        };
                        let order = (version, self.next_order(version).1);
                        let order = if version == VersionId::NULL { self.order } else { order };
                        self.held_mut(bucket)?
                            .push(Version { entry, order, ..Version::default() }, at.date_ms);
                        done.push("expired: current versions");
                    }
                    _ => {}
                },
                Due::Old(key, id) | Due::LoneMarker(key, id) => {
                    if !versions.entries.iter().any(|it| (&it.key, it.version) == (key, *id)) {
                        held.remove(key, *id);
                        done.push(if matches!(due, Due::Old(..)) {
                            "expired: old versions"
                        } else {
                            "expired: lone markers"
                        });
                    }
                }
                Due::Upload(key, id) => {
                    if !uploads.entries.iter().any(|it| it.upload == Some(*id)) {
                        held.uploads.remove(&(key.clone(), *id));
                        done.push("expired: uploads");
                    }
                }
            }
        }
        Ok(done)
    }
}
