//! What applications have been told, and what they may therefore expect. It knows nothing of leases or requests.

use super::page_cache::PAGE_BYTES;
use crate::Checked;
use files_protocol::Handle;
use std::collections::{BTreeMap, BTreeSet};

/// Orders the events of all hosts. It also serves as a unique value.
pub type Tick = u64;

/// A page without a zero byte. All its bytes have the same mark: see `crate::model::mark_of`.
pub fn encode(value: Tick) -> Vec<u8> {
    (0..PAGE_BYTES).map(|digit| (((value >> (4 * digit)) as u8) << 4) | 1).collect()
}

pub fn decode(bytes: &[u8]) -> Checked<Tick> {
    let value = bytes.iter().rev().fold(0, |value, byte| (value << 4) | u64::from(byte >> 4));
    ensure!(encode(value) == bytes, "a file has {bytes:?}, which nobody has written");
    Ok(value)
}

/// What the faults of a host excuse.
#[derive(Clone, Copy, Default)]
pub struct Excuses {
    /// Its unsynced writes may be invisible or lost, and its calls may fail.
    pub may_be_evicted: bool,
    /// Its client has expired or was broken, or it may have opened a file whose creation was lost.
    pub may_lose_opens: bool,
}

pub struct Version {
    pub host: usize,
    /// Versions that begin after this are newer. Under a lock that is when the lock was granted.
    pub ordered_at: Option<Tick>,
    pub written_at: Option<Tick>,
    pub synced_at: Option<Tick>,
}

#[derive(Default)]
pub struct Promises {
    last_tick: Tick,
    pub excuses: BTreeMap<usize, Excuses>,
    /// The versions of files that are overwritten as a whole, by name and value. A value is the tick at which its write began.
    pub versions: BTreeMap<(&'static str, Tick), Version>,
    /// The documents that were synced, each with the folder of the archive to which it may have moved.
    pub documents: BTreeMap<Tick, u64>,
    /// The directories in which a rename has been synced.
    pub moved_in: BTreeSet<Handle>,
    pub was_pool_full: bool,
}

impl Promises {
    pub fn tick(&mut self) -> Tick {
        self.last_tick += 1;
        self.last_tick
    }

    pub fn excuses_of(&self, host: usize) -> Excuses {
        self.excuses.get(&host).copied().unwrap_or_default()
    }

    /// Judges a read that has begun at a tick.
    pub fn judge_read(&self, name: &'static str, began: Tick, bytes: &[u8]) -> Checked {
        let value = decode(bytes)?;
        let found = self.versions.get(&(name, value)).ok_or("a file has the value of another")?;
        let Some(ordered_at) = found.ordered_at else { return Ok(()) };

        let precedes = |tick: Option<Tick>| tick.is_some_and(|tick| tick < began);
        for ((_, later), version) in self.versions.range((name, ordered_at + 1)..(name, Tick::MAX)) {
            let Version { host, .. } = *version;
            ensure!(
                !precedes(version.synced_at),
                "the {name} has {value} of host {}, over the later, synced {later} of host {host}",
                found.host
            );
            ensure!(
                !precedes(version.written_at) || self.excuses_of(host).may_be_evicted,
                "the {name} has {value}, and lacks {later} of the sound host {host}"
            );
        }
        Ok(())
    }
}
