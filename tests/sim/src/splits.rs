//! An administrator who splits the pool again and again while clients work, and sometimes calls that off. Faults are aimed at the
//! pause. Seeds take the usual workload, a tree of snapshots and clones, or the loss of the metadata after a split (`ways_back`).

use crate::admin::AdminState;
use crate::corners::Focus;
use crate::options::Options;
use crate::world::{POOL, World};
use placement::split::{SPLITS, Split, Stage, parse_key};
use placement::{PgRecord, key};
use sim_env::clock::{MS, SEC};
use sim_env::rng::Stream;
use wire::PgId;
use wire::control::KeyValue;

/// The pool is not split beyond this.
const PGS_MAX: u32 = 48;

impl Options {
    /// Few PGs on more slices than they fill.
    pub(crate) fn draw_splits(seed: u64, focus: Focus) -> Self {
        let mut rng = Stream::new(seed, "splits");
        let (pg_count, kind) = (rng.between(1, 3) as u32, rng.below(10));
        if focus == Focus::Past || focus == Focus::None && kind == 0 {
            return Self { splits: true, pg_count, slices: 4, ..Self::draw_ways_back(seed) };
        }
        let mut options = Self { splits: true, pg_count, ..Self::draw_for(seed, focus) };
        options.slices = options.slices.max(2);
        if focus != Focus::None {
            return options;
        }
        options.safety_ns = options.safety_ns.min(15 * SEC);
        // An image of one stripe lies in one PG.
        options.image_bytes = rng.weighted((2, 4096 * 4096), &[(1, options.image_bytes)]);
        options.slice_bytes = (16 << 20) + 2 * options.images as u64 * options.image_bytes;
        // What children leave behind is to be erased in the end.
        options.move_every_ns = rng.weighted((2, 20 * SEC), &[(1, 2 * SEC)]);
        let options = options.with_more_trouble();
        if kind < 4 { options.with_layers() } else { options }
    }
}

/// The administrator.
pub(crate) struct Splitter {
    rng: Stream,
    next_at: u64,
    in_flight: Option<u64>,
    /// As it was at the last look.
    seen: Option<Split>,
}

impl Splitter {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: Stream::new(seed, "splitter"), next_at: 0, in_flight: None, seen: None }
    }
}

impl AdminState {
    /// A split that is not over.
    pub(crate) fn split(&self) -> Option<Split> {
        let all = self.decode::<Split>(SPLITS).into_iter();
        all.filter(|(key, _)| matches!(parse_key(key), Some((_, None)))).map(|(_, split)| split).next()
    }

    /// A child begins with the members that its parent has in sync at that moment.
    pub(crate) fn is_unlike_its_parent(&self, item: &KeyValue) -> Option<String> {
        let pg = key::parse_pg(&item.key).filter(|_| !self.keys.contains_key(&item.key))?;
        let parent = self.keys.get(&key::pg(PgId { index: pg.index % self.split()?.from, ..pg }))?;
        let [own, parents] = [item, parent].map(|item| serde_json::from_str::<PgRecord>(&item.value).ok());
        let (own, parents) = own.zip(parents).filter(|_| parent.mod_revision == item.mod_revision)?;
        let are_new = own.primary.is_none() && parents.primary.is_none() && own.epoch == parents.epoch;
        (are_new && !own.in_sync.iter().all(|slice| parents.in_sync.contains(slice)))
            .then(|| format!("split: PG {pg} begins as {own:?}, and its parent is {parents:?}"))
    }
}

impl World {
    /// Asks for the next split when it is due; one request after the other.
    pub(crate) fn split_pool(&mut self) {
        if !self.cluster.options.splits || self.is_healing() {
            return;
        }
        let (now, split) = (self.cluster.universe.now, self.cluster.board.borrow().split());
        if std::mem::replace(&mut self.splitter.seen, split) != split
            && let Some(split) = split.filter(|split| split.stage != Stage::Waiting)
        {
            let what = if split.stage == Stage::Pausing { "pause for a split" } else { "split" };
            *self.nemesis.counts.entry(what).or_default() += 1;
            self.nemesis.say(&self.cluster, &format!("sees {split:?}"));
            if self.splitter.rng.chance(300_000) {
                self.nemesis.strike(&mut self.cluster);
            }
        }
        let is_pausing = split.is_some_and(|split| split.stage == Stage::Pausing);
        if self.splitter.in_flight.is_some_and(|number| !self.answered(number)) {
            return;
        }
        self.splitter.in_flight = None;
        let calls_off = is_pausing && self.splitter.rng.chance(10_000);
        if now < self.splitter.next_at && !calls_off {
            return;
        }
        self.splitter.next_at = now + 100 * MS + self.splitter.rng.latency(SEC);
        let pools = self.cluster.board.borrow().pools();
        let Some(pool) = pools.iter().find(|pool| pool.name == POOL) else { return };
        let times = match split {
            Some(_) if calls_off || self.splitter.rng.chance(100_000) => 1,
            _ => self.splitter.rng.weighted((3, 2), &[(1, 3), (1, 4)]),
        };
        if pool.pg_count * times <= PGS_MAX
            && let Ok((_, request)) = engine_control::split::ask(&self.keys(), POOL, pool.pg_count * times)
        {
            self.splitter.in_flight = Some(self.post(request));
        }
    }
}
