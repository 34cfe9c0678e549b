//! One request that asks about all objects of a *stripe*: the 32 neighbours that lie in one PG.
//!
//! It is a `Read` or a `Zero` of no blocks with `FLAG_STRIPE_QUERY`, and changes nothing. The answer names the *vacant* objects: those
//! for which a block query, or a discard, with the same header would have found nothing at that instant. In a clone, its
//! `Referral` has in place of blocks the vacant objects that the parent reaches. In both masks, bit i stands for the stripe's object i.

use crate::{Header, Version};

/// A client's `Read` or `Zero` of no blocks: it is a stripe query.
pub const FLAG_STRIPE_QUERY: u8 = 2;

/// The `version` of an answer that names these objects as vacant.
pub fn encode_vacant(objects: u32) -> Version {
    Version { counter: objects.into(), ..Version::default() }
}

impl Header {
    /// Whether a client's request is a stripe query.
    #[inline]
    pub fn is_stripe_query(&self) -> bool {
        self.flags & FLAG_STRIPE_QUERY != 0
    }

    /// The mask that answers a stripe query. A node that takes the query for a block query leaves it empty.
    pub fn vacant_objects(&self) -> u32 {
        self.version.counter as u32
    }
}
