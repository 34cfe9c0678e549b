//! The replies to the last changes, stored in the same transactions. A change that comes again is answered from here.

use crate::{Database, Result, params};
use std::collections::BTreeMap;

/// The number of changes whose replies are kept.
pub const REPLIES_MAX: u64 = 1 << 16;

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
}

impl Replies {
    pub(crate) fn load(db: &Database) -> Result<Self> {
        let mut replies = Self::default();
        db.for_each_row("SELECT slot, number, name, reply FROM replies", [], |row| {
            let (slot, number, key, reply) = row.try_into()?;
            replies.slots.insert(slot, key);
            replies.by_key.insert(key, StoredReply { number, reply });
            replies.next_number = replies.next_number.max(number + 1);
            Ok(())
        })?;
        Ok(replies)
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

    /// Stores the reply to a change, in place of the oldest one if the ring is full.
    pub fn insert(&mut self, db: &Database, key: IdempotencyKey, reply: u64) -> Result {
        let number = self.next_number;
        let slot = number % REPLIES_MAX;
        let sql = "INSERT INTO replies VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO UPDATE SET number = ?2, name = ?3, reply = ?4";
        db.execute(sql, params![slot, number, key, reply])?;

        if let Some(oldest) = self.slots.insert(slot, key) {
            self.by_key.remove(&oldest);
        }
        self.by_key.insert(key, StoredReply { number, reply });
        self.next_number += 1;
        Ok(())
    }
}
