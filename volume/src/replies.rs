//! The replies to the last changes, stored in the same transactions. A change that comes again is answered from here.

use crate::{Database, Error, params};
use std::collections::BTreeMap;

/// Changes that are remembered.
pub const REPLIES_MAX: u64 = 1 << 16;

type Name = [u8; 16];

struct Entry {
    /// How many changes came before it.
    number: u64,
    reply: u64,
}

/// A ring of rows, and an index of it in memory.
#[derive(Default)]
pub struct Replies {
    known: BTreeMap<Name, Entry>,
    slots: BTreeMap<u64, Name>,
    next: u64,
}

impl Replies {
    /// Reads all.
    pub fn load(database: &Database) -> Result<Self, Error> {
        let mut all = Self::default();
        database.each("SELECT slot, number, name, reply FROM replies", [], |row| {
            all.slots.insert(row.get(0)?, row.get(2)?);
            all.known.insert(row.get(2)?, Entry { number: row.get(1)?, reply: row.get(3)? });
            all.next = all.next.max(row.get::<_, u64>(1)? + 1);
            Ok(())
        })?;
        Ok(all)
    }

    /// What was remembered of a change.
    pub fn recall(&self, name: &Name) -> Option<u64> {
        self.known.get(name).map(|entry| entry.reply)
    }

    /// The number that the next change gets.
    pub fn next_number(&self) -> u64 {
        self.next
    }

    /// The number and the name of each change whose name begins with these bytes.
    pub fn with_prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (u64, Name)> + 'a {
        let first: Name = std::array::from_fn(|index| prefix.get(index).copied().unwrap_or(0));
        let found = self.known.range(first..).take_while(|(name, _)| name.starts_with(prefix));
        found.map(|(name, entry)| (entry.number, *name))
    }

    /// Remembers a change in place of the oldest.
    pub fn remember(&mut self, database: &Database, name: Name, reply: u64) -> Result<(), Error> {
        let slot = self.next % REPLIES_MAX;
        let sql = "INSERT INTO replies VALUES (?1, ?2, ?3, ?4) ON CONFLICT DO UPDATE SET number = ?2, name = ?3, reply = ?4";
        database.run(sql, params![slot, self.next, name, reply])?;
        if let Some(oldest) = self.slots.insert(slot, name) {
            self.known.remove(&oldest);
        }
        self.known.insert(name, Entry { number: self.next, reply });
        self.next += 1;
        Ok(())
    }
}
