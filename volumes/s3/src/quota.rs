//! The quotas of a bucket and of the whole store. A change that frees as much as it adds is allowed even above a quota.

use crate::state::{Outcome, State};
use s3_protocol::{Bucket, Error, PART_BYTES_MAX};
use volume::require;

/// What a change adds to the counts that quotas limit, or frees of them. An upload counts as an object.
#[derive(Clone, Copy)]
pub(crate) struct QuotaCharge {
    pub bytes: u64,
    pub objects: u64,
}

impl QuotaCharge {
    pub(crate) const NONE: Self = Self { bytes: 0, objects: 0 };

    pub(crate) fn object(bytes: u64) -> Self {
        Self { bytes, objects: 1 }
    }

    pub(crate) fn part(bytes: u64) -> Self {
        Self { bytes, objects: 0 }
    }
}

fn headroom(limit: Option<u64>, used: u64, freed: u64) -> Option<u64> {
    Some(limit?.saturating_sub(used).saturating_add(freed))
}

impl State {
    /// The bytes that the quotas still allow if `freed` are taken out first, or `None` without a quota.
    pub(crate) fn bytes_allowed(&self, bucket: &Bucket, freed: u64) -> Option<u64> {
        let in_bucket = headroom(bucket.quota.bytes, bucket.usage.bytes, freed);
        let in_store = headroom(self.config.limits.bytes, self.buckets.total.bytes, freed);
        [in_bucket, in_store].into_iter().flatten().min()
    }

    fn objects_allowed(&self, bucket: &Bucket, freed: u64) -> Option<u64> {
        let total = self.buckets.total;
        let in_bucket = headroom(bucket.quota.objects, bucket.usage.objects + bucket.usage.uploads, freed);
        let in_store = headroom(self.config.limits.files, total.objects + total.uploads, freed);
        [in_bucket, in_store].into_iter().flatten().min()
    }

    /// Refuses a change that frees nothing in a full pool. The space that such a pool keeps for the database is for deleting.
    pub(crate) fn require_free_pool(&self) -> Outcome {
        require(!self.config.limits.is_pool_full, Error::NoSpace)
    }

    /// Refuses unless what is added fits in place of what is freed.
    pub(crate) fn require_space(&self, bucket: &Bucket, added: QuotaCharge, freed: QuotaCharge) -> Outcome {
        require(added.bytes <= PART_BYTES_MAX, Error::TooLarge)?;
        // Data that the pool has taken gets its row.
        if added.bytes == 0 {
            self.require_free_pool()?;
        }
        self.require_quota(bucket, added, freed)
    }

    /// Shared data counts for each of its owners.
    pub(crate) fn require_quota(&self, bucket: &Bucket, added: QuotaCharge, freed: QuotaCharge) -> Outcome {
        if let Some(allowed) = self.bytes_allowed(bucket, freed.bytes) {
            require(added.bytes <= allowed, Error::QuotaExceeded)?;
        }
        if let Some(allowed) = self.objects_allowed(bucket, freed.objects) {
            require(added.objects <= allowed, Error::QuotaExceeded)?;
        }
        Ok(())
    }
}
