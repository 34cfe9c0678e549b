//! The replies to the last changes, stored in the same transactions. A change that comes again is answered from here.
//!
//! # Invariants
//!
//! - Sequence numbers rise, and a change's slot is its number modulo [`REPLIES_MAX`].
//! - A reply is in memory only after its row was written, and only as long as it has its slot.

use crate::{Database, Error, Fault, Result, params};
use reactor::invariant::holds;
use std::collections::BTreeMap;

/// The number of changes whose replies are kept.
pub const REPLIES_MAX: u64 = 1 << 16;
/// Gateways repeat their changes as soon as there is a leader, and NFS clients within this time.
pub const REPETITION_MS_MAX: u64 = 120_000;
/// A reply whose slot is on a lost page is tried this many slots further on, and so many times in all.
const SKIPPED_SLOTS: usize = 64;
const TRIES_MAX: usize = 64;

type IdempotencyKey = [u8; 16];

struct StoredReply {
    /// The change's sequence number.
    number: u64,
    /// What the kind of volume needs to build the reply again.
    reply: u64,
}

/// The index in memory of the table `replies`, which is a ring of rows.
#[derive(Default)]
pub struct Replies {
    by_key: BTreeMap<IdempotencyKey, StoredReply>,
    slots: BTreeMap<u64, IdempotencyKey>,
    next_number: u64,
    /// The table has a lost page, so each slot has to be tried in a step of its own.
    pub(crate) is_damaged: bool,
}

impl Replies {
    /// Leaves out the replies on pages that are lost together with their spare copies.
    pub(crate) fn load(db: &Database) -> Result<Self> {
        let mut replies = Self::default();
        let mut from = 0;
        while from < REPLIES_MAX && db.attempt(|| replies.load_from(db, from))?.is_none() {
            replies.is_damaged = true;
            from = replies.slots.last_key_value().map_or(from, |(slot, _)| from.max(*slot)) + 1;
        }
        Ok(replies)
    }

    fn load_from(&mut self, db: &Database, first_slot: u64) -> Result {
        db.for_each_row(
            "SELECT slot, number, name, reply FROM replies WHERE slot >= ?",
            [first_slot],
            |row| {
                let (slot, number, key, reply) = row.try_into()?;
                self.slots.insert(slot, key);
                self.by_key.insert(key, StoredReply { number, reply });
                self.next_number = self.next_number.max(number + 1);
                Ok(())
            },
        )
    }

    pub fn get(&self, key: &IdempotencyKey) -> Option<u64> {
        self.by_key.get(key).map(|stored| stored.reply)
    }

    /// The sequence number that the next change gets.
    pub fn next_number(&self) -> u64 {
        self.next_number
    }

    /// The sequence number and the key of each change whose key begins with these bytes.
    pub fn with_prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (u64, IdempotencyKey)> + 'a {
        let lowest_key: IdempotencyKey = std::array::from_fn(|index| prefix.get(index).copied().unwrap_or(0));
        self.by_key
            .range(lowest_key..)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, stored)| (stored.number, *key))
    }

    /// Stores the reply to a change, in place of the oldest one if the ring is full. It cannot be undone, so it must end its step.
    pub fn insert(&mut self, db: &Database, key: IdempotencyKey, reply: u64) -> Result {
        let number = self.write_row(db, key, reply).inspect_err(|_| self.is_damaged = true)?;
        holds(number >= self.next_number);

        if let Some(oldest) = self.slots.insert(number % REPLIES_MAX, key) {
            self.by_key.remove(&oldest);
        }
        self.by_key.insert(key, StoredReply { number, reply });
        self.next_number = number + 1;
        Ok(())
    }

    /// Returns the sequence number that the change has got.
    fn write_row(&self, db: &Database, key: IdempotencyKey, reply: u64) -> Result<u64> {
        let sql = "INSERT INTO replies VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO UPDATE SET number = ?2, name = ?3, reply = ?4";
        let write =
            |number: u64| db.execute(sql, params![number % REPLIES_MAX, number, key, reply]).map(|_| number);
        if !self.is_damaged {
            return write(self.next_number);
        }

        for number in (self.next_number..).step_by(SKIPPED_SLOTS).take(TRIES_MAX) {
            if db.attempt(|| write(number))?.is_some() {
                return Ok(number);
            }
        }
        Err(Error::Device(Fault::Damaged))
    }
}
