//! What a store's leader does for services before 0.8.0: it serves their gateways, and completes what their leaders have stored.

use crate::buckets::store_name;
use crate::state::{Outcome, State};
use s3_protocol::{BeginReply, BucketId, Error, Placement};
use volume::{Result, require};

impl State {
    /// Adapts what was found for a key to a caller that knows neither encryption nor ACLs.
    pub(crate) fn restrict_for_older_gateway(&self, bucket: BucketId, begun: &mut BeginReply) -> Outcome {
        require(!self.encrypts_by_default(bucket)?, Error::Unsupported)?;

        if let Some(object) = &mut begun.object {
            require(!Placement::of(object.content.address).is_encrypted(), Error::Unsupported)?;
            // Its copies would inherit the ACL.
            object.details.set_public(false);
        }
        if let Some(upload) = &begun.upload {
            require(!upload.details.is_encrypted(), Error::Unsupported)?;
        }
        Ok(())
    }

    /// Adds the second copies of names that an earlier release has not stored.
    pub(crate) fn store_bucket_names(&mut self) -> Result {
        if self.db.is_read_only() || self.config.limits.is_pool_full {
            return Ok(());
        }
        self.buckets.all().try_for_each(|bucket| store_name(&self.db, bucket))
    }
}
