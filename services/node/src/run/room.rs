//! How much flattening may still write before a slice reaches `backfillfull`.
//!
//! Slices report their use a second or two late, which is enough for a few workers to fill them. So the workers of a leader enter
//! what they write into one ledger, and add to each report what it may not show yet.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::txn::forecast::NodeReports;
use placement::{Image, ImagePools, Settings, key, pg_of};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use support_os::deadline::Stopwatch;
use wire::{ImageId, ObjectId, PoolId, SliceId};

/// Seconds after which a write is taken to be in its slices' reports.
const REPORT_LAG_S: u64 = 5;
/// Seconds for which a worker goes by the reports that it has read.
const FRESH_S: u64 = 1;
/// Seconds for which the ledger keeps a write: far longer than any report that is still used lacks it.
const KEPT_S: u64 = 60;
/// The second under which writes are entered while they are in flight.
const IN_FLIGHT: u64 = u64::MAX;

/// What the workers have written lately. Clones share it.
#[derive(Clone)]
pub(super) struct Ledger {
    start: Stopwatch,
    /// Bytes by slice, and by the second in which they were done.
    written: Arc<Mutex<BTreeMap<(SliceId, u64), u64>>>,
}

impl Default for Ledger {
    fn default() -> Self {
        Self { start: Stopwatch::start(), written: Arc::default() }
    }
}

impl Ledger {
    fn second(&self) -> u64 {
        self.start.elapsed().as_secs()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(SliceId, u64), u64>> {
        self.written.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The right to write some bytes. It is dropped when the write has ended.
pub(super) struct Grant {
    ledger: Ledger,
    slices: Vec<SliceId>,
    bytes: u64,
}

impl Drop for Grant {
    fn drop(&mut self) {
        let (second, mut written) = (self.ledger.second(), self.ledger.lock());
        for slice in &self.slices {
            written.entry((*slice, IN_FLIGHT)).and_modify(|bytes| *bytes -= self.bytes);
            *written.entry((*slice, second)).or_default() += self.bytes;
        }
    }
}

/// The answer to a worker that wants to write.
pub(super) enum Answer {
    Go(Grant),
    /// The reports have to catch up first.
    Wait,
    /// A slice has reached `backfillfull`.
    Full,
}

/// The reports for one image's pools, as a worker has read them.
pub(super) struct Room {
    ledger: Ledger,
    image: ImageId,
    pools: ImagePools,
    /// When they were read, in the ledger's seconds.
    read_at: u64,
    percent: u8,
    /// The slices of each placement group.
    members: BTreeMap<PoolId, Vec<Vec<SliceId>>>,
    /// Used and usable bytes of those that are up.
    use_of: BTreeMap<SliceId, (u64, u64)>,
    /// Those that would be written and have not reported since they were opened. They may be full.
    silent: BTreeSet<SliceId>,
}

impl Room {
    pub(super) fn read(cluster: &mut Cluster, ledger: &Ledger, image: &Image) -> Result<Self, Error> {
        let read_at = ledger.second();
        let mut prefixes = vec![key::SETTINGS.to_owned(), key::STATS.to_owned()];
        prefixes.extend(image.pools().iter().map(key::pgs_of));
        let keys = cluster.keys(&prefixes)?;

        let mut records = Vec::new();
        let mut members: BTreeMap<PoolId, Vec<Vec<SliceId>>> = BTreeMap::new();
        for pool in image.pools().iter() {
            for record in keys.all::<placement::PgRecord>(&key::pgs_of(pool))? {
                members.entry(pool).or_default().push(Vec::from_iter(record.slices()));
                records.push(record);
            }
        }

        let reports = NodeReports::of(&keys)?;
        let open = reports.slices().filter(|(_, stat)| stat.is_open() && stat.size_bytes > 0);
        let all = BTreeMap::from_iter(open.map(|(slice, stat)| (slice, (stat.used_bytes, stat.size_bytes))));
        // A placement group that is down may come back with any of its slices.
        let will_write = |record: &placement::PgRecord| match record.acting.is_empty() {
            true => Vec::from_iter(record.slices()),
            false => record.acting.clone(),
        };
        ledger.lock().retain(|(_, second), bytes| *bytes > 0 && second.saturating_add(KEPT_S) > read_at);
        Ok(Self {
            ledger: ledger.clone(),
            image: image.id,
            pools: image.pools(),
            read_at,
            percent: keys.get::<Settings>(key::SETTINGS)?.unwrap_or_default().backfillfull_percent,
            use_of: members
                .values()
                .flatten()
                .flatten()
                .filter_map(|slice| Some((*slice, *all.get(slice)?)))
                .collect(),
            silent: records.iter().flat_map(will_write).filter(|slice| !all.contains_key(slice)).collect(),
            members,
        })
    }

    /// Whether it has to be read again.
    pub(super) fn is_stale(&self) -> bool {
        self.ledger.second() >= self.read_at + FRESH_S
    }

    /// Whether any slice of the pool has reached `backfillfull`, or may have.
    pub(super) fn may_be_full(&self) -> bool {
        !self.silent.is_empty() || self.use_of.keys().any(|slice| self.reaches(*slice, 0))
    }

    fn reaches(&self, slice: SliceId, more_bytes: u64) -> bool {
        self.use_of
            .get(&slice)
            .is_some_and(|(used, size)| Settings::reaches(used + more_bytes, *size, self.percent))
    }

    /// Asks for room in an object. A slice passes the threshold by one object at most.
    pub(super) fn ask(&self, index: u64, bytes: u64) -> Answer {
        let pool = self.pools.at(index);
        let members = self.members.get(&pool).map_or(&[][..], Vec::as_slice);
        let pg = pg_of(ObjectId { pool, image: self.image, index }, members.len() as u32);
        let slices = members.get(pg.index as usize).filter(|_| bytes > 0).cloned().unwrap_or_default();
        if slices.iter().any(|slice| self.reaches(*slice, 0)) {
            return Answer::Full;
        }
        let (since, mut written) = (self.read_at.saturating_sub(REPORT_LAG_S), self.ledger.lock());
        let unreported =
            |slice: SliceId| written.range((slice, since)..=(slice, IN_FLIGHT)).map(|(_, bytes)| bytes).sum();
        if slices.iter().any(|slice| self.silent.contains(slice) || self.reaches(*slice, unreported(*slice)))
        {
            return Answer::Wait;
        }
        slices.iter().for_each(|slice| *written.entry((*slice, IN_FLIGHT)).or_default() += bytes);
        Answer::Go(Grant { ledger: self.ledger.clone(), slices, bytes })
    }
}
