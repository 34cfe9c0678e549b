//! Why a call has to be refused. Of several reasons the leader may give any.

use super::model::{Held, Model, Moment, Version, usage};
use crate::image::BLOCK;
use placement::files::{DATA_AT, VOLUME_BYTES};
use s3_protocol::*;

#[derive(Debug, Default)]
pub struct Refusals {
    pub must: Vec<Error>,
    pub may: Vec<Error>,
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= NAME_BYTES_MAX
}

fn is_blocks(address: u64, len: u64) -> bool {
    (address | len).is_multiple_of(BLOCK) && address >= DATA_AT && address.saturating_add(len) <= VOLUME_BYTES
}

impl Refusals {
    fn when(&mut self, applies: bool, error: Error) {
        self.must.extend(applies.then_some(error));
    }

    fn perhaps(&mut self, applies: bool, error: Error) {
        self.may.extend(applies.then_some(error));
    }

    fn key(&mut self, key: &str) {
        self.when(key.is_empty() || key.len() > KEY_BYTES_MAX, Error::Invalid);
    }

    fn tags(&mut self, tags: &[Tag]) {
        self.when(tags.iter().any(|(_, value)| value.len() > DETAILS_BYTES_MAX), Error::TooLarge);
    }

    fn new_version(&mut self, held: &Held, key: &str, details: &Details) {
        let has_lock = details.retention.is_some() || details.legal_hold.is_some();
        self.when(has_lock && !held.bucket.is_lockable, Error::NotLockable);
        self.tags(&details.tags);
        self.key(key);
    }

    fn condition(&mut self, condition: &Condition, found: Option<&Version>) {
        let Condition { matches, matches_not, size, modified_s, .. } = condition;
        let Some(Version { entry, .. }) = found.filter(|it| !it.entry.is_marker) else {
            return self.when(matches.is_some() || size.or(*modified_s).is_some(), Error::NoSuchKey);
        };
        let fails = [
            matches.as_ref().map(|it| !it.matches(entry.etag)),
            matches_not.as_ref().map(|it| it.matches(entry.etag)),
            size.map(|size| size != entry.size),
            modified_s.map(|second| second != entry.modified_ms / 1000),
        ];
        self.when(fails.contains(&Some(true)), Error::PreconditionFailed);
    }

    fn extent(&mut self, model: &Model, extent: &Extent) {
        let Extent { address, size, span, .. } = *extent;
        self.when(size > PART_BYTES_MAX, Error::TooLarge);
        self.when(size > span || span > 0 && !is_blocks(address, span), Error::Invalid);
        self.perhaps(address > VOLUME_BYTES, Error::Invalid);
        let owner = model.owner_of(extent);
        self.when(span > 0 && owner.is_none(), Error::ReservationLost);
        self.perhaps(span > 0 && owner.is_some_and(|it| it.is_doubtful), Error::ReservationLost);
    }

    /// Nothing may grow past a quota.
    fn growth(&mut self, model: &Model, held: &Held, at: &Moment, bytes: u64, objects: u64) {
        let quota = held.bucket.quota;
        let limits = at.config.limits;
        for (used, bytes_max, objects_max) in [
            (usage([held]), quota.bytes, quota.objects),
            (usage(model.buckets.values()), limits.bytes, limits.files),
        ] {
            for (more, used, most) in
                [(bytes, used.bytes, bytes_max), (objects, used.objects + used.uploads, objects_max)]
            {
                let is_over = most.is_some_and(|most| used.saturating_add(more) > most);
                self.when(more > 0 && is_over, Error::QuotaExceeded);
            }
        }
        self.perhaps(limits.is_pool_full, Error::NoSpace);
    }

    /// The growth by a new version of this size.
    fn growth_by_version(&mut self, model: &Model, held: &Held, at: &Moment, key: &str, size: u64) {
        let old = held.replaced(key).map(|it| it.entry.size);
        self.growth(model, held, at, size.saturating_sub(old.unwrap_or(0)), old.is_none().into());
    }

    fn new_part(
        &mut self,
        model: &Model,
        held: &Held,
        at: &Moment,
        open: Option<&Version>,
        number: u32,
        size: u64,
    ) {
        self.when(open.is_none(), Error::NoSuchUpload);
        self.when(number == 0 || number > PARTS_MAX, Error::Invalid);

        let old = open.and_then(|it| it.parts.iter().find(|part| part.number == number));
        self.growth(model, held, at, size.saturating_sub(old.map_or(0, |it| it.size)), 0);
    }

    fn document(&mut self, held: &Held, name: &str, text: Option<&String>) {
        let Some(text) = text else { return };
        self.when(!is_name(name), Error::Invalid);
        self.when(!is_name(name) || text.len() > DOCUMENT_BYTES_MAX, Error::TooLarge);
        let is_full = held.documents.len() as u64 >= DOCUMENTS_MAX;
        self.when(is_full && !held.documents.contains_key(name), Error::TooMany);
    }

    fn setting(&mut self, held: &Held, setting: &BucketSetting) {
        match setting {
            BucketSetting::Versioning(is_on) => {
                self.when(!is_on && held.bucket.is_lockable, Error::NeedsVersioning)
            }
            BucketSetting::Lock(_) => {
                self.when(held.bucket.versioning != Versioning::Enabled, Error::NeedsVersioning)
            }
            BucketSetting::Document { name, text, was } => {
                self.when(
                    was.as_ref().is_some_and(|it| it.as_ref() != held.documents.get(name)),
                    Error::Changed,
                );
                self.document(held, name, text.as_ref());
            }
            BucketSetting::Lifecycle { rules, name, text } => {
                self.when(rules.len() > RULES_MAX, Error::TooMany);
                self.document(held, name, text.as_ref());
            }
            BucketSetting::Owner(owner) => self.when(!is_name(owner), Error::Invalid),
            _ => {}
        }
    }

    fn change(&mut self, held: &Held, found: &Version, change: &VersionChange, at: &Moment) {
        self.when(found.entry.is_marker, Error::IsMarker);
        match change {
            VersionChange::Tags(tags) => self.tags(tags),
            VersionChange::Retention(new, bypasses) if held.bucket.is_lockable => {
                let both = found.details.retention.zip(*new);
                let is_longer =
                    both.is_some_and(|(old, new)| old.mode == new.mode && old.until_ms <= new.until_ms);
                self.when(!is_longer && found.is_retained(at.date_ms, *bypasses), Error::Locked);
            }
            _ => {}
        }
    }

    fn in_bucket(&mut self, model: &Model, held: &Held, op: &Op, at: &Moment) {
        let open = |name: &ObjectName, upload: &UploadId| held.uploads.get(&(name.key.clone(), *upload));
        match op {
            Op::Put { name, data, details, condition } => {
                self.new_version(held, &name.key, details);
                self.condition(condition, held.find(&name.key, None));
                self.extent(model, &data.extent);
                self.growth_by_version(model, held, at, &name.key, data.extent.size);
            }
            Op::Copy { source, name, details, condition, .. } => {
                self.when(at.config.limits.is_pool_full, Error::NoSpace);
                self.new_version(held, &name.key, details);
                self.condition(condition, held.find(&name.key, None));
                self.growth_by_version(model, held, at, &name.key, source.size);
            }
            Op::CopyPart { name, upload, number, copy: PartCopy { source, .. } } => {
                // A part of less than a mebibyte may have two pieces.
                let pieces = model.source(source).map_or(0, |it| it.cut(source, *number, 0).len());
                self.when(pieces > 2, Error::TooMany);
                self.when(at.config.limits.is_pool_full, Error::NoSpace);
                self.new_part(model, held, at, open(name, upload), *number, source.size);
            }
            Op::Delete { name, version, condition, bypasses_governance } => {
                let found = held.find(&name.key, *version);
                self.condition(condition, found);
                match version.is_none() && held.bucket.versioning != Versioning::Off {
                    true => {
                        let limits = at.config.limits;
                        let hides_nothing = found.is_none_or(|it| it.entry.is_marker);
                        let lacks_space = limits.is_pool_full && (hides_nothing || limits.is_reserve_low);
                        self.when(lacks_space && held.replaced(&name.key).is_none(), Error::NoSpace);
                        self.key(&name.key);
                    }
                    false => self.when(
                        found.is_some_and(|it| it.is_locked(at.date_ms, *bypasses_governance)),
                        Error::Locked,
                    ),
                }
            }
            Op::Change { name, version, change } => {
                self.when(
                    !held.bucket.is_lockable && !matches!(change, VersionChange::Tags(_)),
                    Error::NotLockable,
                );
                match held.find(&name.key, *version) {
                    Some(found) => self.change(held, found, change, at),
                    None => self.must.push(version.map_or(Error::NoSuchKey, |_| Error::NoSuchVersion)),
                }
            }
            Op::CreateUpload { name, details, .. } => {
                self.new_version(held, &name.key, details);
                self.growth(model, held, at, 0, 1);
            }
            Op::PutPart { name, upload, number, data } => {
                self.extent(model, &data.extent);
                self.new_part(model, held, at, open(name, upload), *number, data.extent.size);
            }
            Op::Complete { name, upload, parts, etag, condition, .. } => {
                let Some(open) = open(name, upload) else {
                    let done = held.completed.get(&(name.key.clone(), *upload));
                    self.when(done.is_none_or(|it| it.entry.etag != *etag), Error::NoSuchUpload);
                    return self.perhaps(done.is_some_and(|it| it.may_be_forgotten), Error::NoSuchUpload);
                };
                // Only the last may be empty.
                let is_there = |named: &(u32, u64)| {
                    let may_be_empty = parts.last() == Some(named);
                    open.parts
                        .iter()
                        .any(|it| (it.number, it.address) == *named && (it.size > 0 || may_be_empty))
                };
                let is_in_order = parts.is_sorted_by(|one, next| one.0 < next.0);
                self.when(
                    parts.is_empty() || !is_in_order || !parts.iter().all(is_there),
                    Error::InvalidPart,
                );
                self.condition(condition, held.find(&name.key, None));
            }
            Op::Abort { name, upload } => self.when(open(name, upload).is_none(), Error::NoSuchUpload),
            Op::DeleteBucket { with_objects, .. } if !held.versions.is_empty() => {
                self.when(!with_objects, Error::NotEmpty);
                self.when(*with_objects && held.bucket.is_lockable, Error::Locked);
            }
            Op::SetBucket { setting, .. } => self.setting(held, setting),
            _ => {}
        }
    }

    fn in_store(&mut self, model: &Model, op: &Op) {
        match op {
            Op::CreateBucket { name, owner, .. } => {
                self.when(!is_bucket_name(name) || !is_name(owner), Error::Invalid);
                self.when(model.buckets.contains_key(name), Error::Exists);
            }
            Op::AddAccessKey(key) => {
                self.when(!(is_name(&key.id) && is_name(&key.secret) && is_name(&key.user)), Error::Invalid);
                self.when(model.access_keys.contains_key(&key.id), Error::Exists);
            }
            Op::RemoveAccessKey(id) => self.when(!model.access_keys.contains_key(id), Error::NoSuchAccessKey),
            Op::Free { generation, ranges } => {
                self.when(*generation != 0, Error::Changed);
                let is_given =
                    |(address, len): &(u64, u64)| is_blocks(*address, *len) && address + len <= model.end;
                self.when(!ranges.iter().all(is_given), Error::Invalid);
            }
            Op::Reserve { reservation, len } => {
                let is_number = (1..1 << 63).contains(&reservation.0);
                self.when(!is_number || *len == 0 || *len > 2 * PART_BYTES_MAX, Error::Invalid);
            }
            Op::Abandon(extent) => self.when(!is_blocks(extent.address, extent.span), Error::Invalid),
            // Its reader knows whether that is true.
            Op::IsIntact { mark, .. } => {
                self.when(mark.generation != 0, Error::Freed);
                self.may.push(Error::Freed);
            }
            _ => {}
        }
    }

    pub fn of(model: &Model, op: &Op, at: &Moment) -> Self {
        let bucket = match op {
            Op::List(ListQuery { bucket, .. })
            | Op::DeleteBucket { bucket, .. }
            | Op::SetBucket { bucket, .. } => Some(*bucket),
            Op::Put { name, .. }
            | Op::Copy { name, .. }
            | Op::CopyPart { name, .. }
            | Op::Delete { name, .. }
            | Op::Change { name, .. }
            | Op::CreateUpload { name, .. }
            | Op::PutPart { name, .. }
            | Op::Complete { name, .. }
            | Op::Abort { name, .. } => Some(name.bucket),
            _ => None,
        };
        let mut all = Self::default();
        if let Op::Copy { source, .. } | Op::CopyPart { copy: PartCopy { source, .. }, .. } = op {
            all.when(model.source(source).is_none(), Error::Freed);
        }

        let may_only_grow =
            matches!(op, Op::Change { change: VersionChange::Tags(_), .. } | Op::AddAccessKey(_));
        all.perhaps(at.config.limits.is_pool_full && may_only_grow, Error::NoSpace);
        let frees_nothing = match op {
            Op::SetBucket { setting: BucketSetting::Document { name, text: Some(_), .. }, .. } => {
                ![POLICY, PUBLIC_ACCESS_BLOCK, ACL].contains(&name.as_str())
            }
            Op::SetBucket { setting, .. } => {
                matches!(setting, BucketSetting::Versioning(true) | BucketSetting::Lock(_))
            }
            _ => matches!(op, Op::CreateBucket { .. }),
        };
        all.when(at.config.limits.is_pool_full && frees_nothing, Error::NoSpace);

        match bucket.map(|id| model.held(id)) {
            Some(Some(held)) => all.in_bucket(model, held, op, at),
            Some(None) => all.must.push(Error::NoSuchBucket),
            None => all.in_store(model, op),
        }
        all
    }
}
