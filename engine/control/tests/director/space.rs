//! Healing by space, from the nodes' reports to the records. Each host has two slices, so one is the only place for the other's copies.

use super::world::*;
use engine_control::Planted;
use engine_control::director::Director;
use engine_control::txn::forecast::{Forecast, NodeReports};
use engine_control::txn::votes::Roster;
use engine_control::view::View;
use engine_control::what_if::{StopImpact, StopVerdict};
use placement::{NodeStats, PgRecord, PgStat, Settings, SliceStat, key};
use wire::{DiskUuid, NodeId, OBJECT_BYTES, SliceId};

const DEAD: SliceId = SliceId(30);
const SIBLING: SliceId = SliceId(31);
const SLICE_BYTES: u64 = 1 << 30;
/// The PGs of each slice while all are there.
const SHARE: usize = PGS as usize / 2;
const SCHEMES: [fn() -> World; 2] = [|| World::new(3, 3, 2), || World::coded(3, 2, 1)];

/// What a node reports if all PGs have this size, and a copy takes its room at once.
pub fn report_of(view: &View, pg_bytes: u64, node: NodeId) -> NodeStats {
    let copy_bytes = pg_bytes / view.scheme(POOL).needed() as u64;
    let mut stats = NodeStats::default();

    for slice in view.nodes()[&node].slices().filter(|slice| view.serves(*slice)) {
        let held = view.pgs().iter().filter(|(_, entry)| entry.record.acting.contains(&slice));
        let mut stat = SliceStat { size_bytes: SLICE_BYTES, state: "open".into(), ..SliceStat::default() };

        for (pg, entry) in held {
            let record = &entry.record;
            stat.used_bytes += copy_bytes;
            if record.primary == Some(slice) {
                let objects = pg_bytes / OBJECT_BYTES as u64;
                let state = "active".into();
                let stat = PgStat { state, epoch: record.epoch, objects, bytes: Some(pg_bytes), missing: 0 };
                stats.pgs.insert(pg.to_string(), stat);
            }
        }
        stats.slices.insert(slice.to_string(), stat);
    }
    stats
}

impl World {
    /// From now on a slice with its share of the PGs is this full.
    fn fill(&mut self, percent: u64) {
        let copy_bytes = SLICE_BYTES * percent / 100 / SHARE as u64;
        self.pg_bytes = Some(copy_bytes * self.view.scheme(POOL).needed() as u64);
    }

    /// Lets all come to rest, with every PG served.
    fn rest(&mut self) {
        self.live_on(10_000);
        let records = self.records();
        assert!(records.values().all(|entry| entry.record.primary.is_some()), "{records:?}");

        self.live_on(15_000);
        assert_eq!(self.records(), records, "nothing goes back and forth");
    }

    fn lose_slice_at(&mut self, percent: u64) {
        self.fill(percent);
        self.live_on(1500);
        self.fail(3, &[DEAD]);
        self.rest();
    }

    fn pgs_where(&self, test: impl Fn(&PgRecord) -> bool) -> usize {
        self.view.pgs().values().filter(|entry| test(&entry.record)).count()
    }

    fn degraded_pgs(&self) -> usize {
        self.pgs_where(|record| record.in_sync.len() < 3)
    }

    fn sibling_percent(&self) -> u64 {
        let report = report_of(&self.view, self.pg_bytes.unwrap(), NodeId(3));
        report.slices[&SIBLING.to_string()].used_bytes * 100 / SLICE_BYTES
    }

    fn replace_director(&mut self, planted: Planted) {
        self.director = Director::new(planted);
        self.director.lead(&self.view, self.now);
    }
}

#[test]
fn pgs_stay_degraded_rather_than_fill_the_sibling_of_a_dead_slice_also_under_a_new_director() {
    for mut world in SCHEMES.map(|world| world()) {
        // Each copy takes 16 %, so only one more fits.
        world.lose_slice_at(64);
        assert_eq!(world.degraded_pgs(), SHARE - 1);
        assert!(world.sibling_percent() < 85);

        let records = world.records();
        world.replace_director(Planted::none());
        world.rest();
        assert_eq!(world.records(), records);
    }
}

#[test]
fn withheld_copies_are_made_when_data_is_removed_a_disk_is_added_or_the_slice_is_back() {
    let remedies: [fn(&mut World); 3] = [
        |world| world.fill(40),
        |world| world.add_disk(3, DiskUuid(33), [32, 33].map(SliceId)),
        |world| world.fail(3, &[]),
    ];

    for (case, remedy) in remedies.into_iter().enumerate() {
        for mut world in SCHEMES.map(|world| world()) {
            world.lose_slice_at(64);
            remedy(&mut world);
            world.rest();
            assert_eq!(world.degraded_pgs(), 0, "remedy {case}");
        }
    }
}

#[test]
fn withheld_copies_are_made_when_the_limits_are_raised() {
    let mut world = World::new(3, 3, 2);
    world.lose_slice_at(47);
    assert!(world.degraded_pgs() > 0);

    world.put(key::SETTINGS, &Settings { backfillfull_percent: 96, full_percent: 98, ..Settings::default() });
    world.rest();
    assert_eq!(world.degraded_pgs(), 0);
}

#[test]
fn a_healed_copy_is_given_up_when_clients_need_its_room_and_made_again_when_they_free_it() {
    for mut world in SCHEMES.map(|world| world()) {
        world.lose_slice_at(44);
        assert_eq!(world.degraded_pgs(), 0);

        world.fill(47);
        world.rest();
        assert_eq!(world.degraded_pgs(), 1);
        assert!(world.sibling_percent() < 85);

        world.fill(40);
        world.rest();
        assert_eq!(world.degraded_pgs(), 0);
    }
}

#[test]
fn no_copy_is_given_up_below_the_minimum_or_by_a_pool_that_has_all_its_slices() {
    let mut needs_all = World::new(3, 3, 3);
    needs_all.lose_slice_at(44);
    needs_all.fill(48);

    let mut healthy = World::new(3, 3, 2);
    healthy.fill(96);

    for mut world in [needs_all, healthy] {
        let live = world.view.live()[&NodeId(3)].clone();
        world.put(&key::live(NodeId(3)), &placement::Live { full: vec![SIBLING], ..live });
        world.rest();
        assert!(world.sibling_percent() >= 95);
        assert_eq!(world.degraded_pgs(), 0);
    }
}

#[test]
fn the_forecast_of_a_loss_comes_true() {
    for percent in [40, 50, 64, 85] {
        for mut world in SCHEMES.map(|world| world()) {
            world.fill(percent);
            world.live_on(1500);

            let report = |node: &NodeId| (*node, report_of(&world.view, world.pg_bytes.unwrap(), *node));
            let reports = NodeReports(world.view.nodes().keys().map(report).collect());
            let forecast = Forecast::without(&world.view, &reports, &[DEAD].into());

            world.lose_slice_at(percent);
            assert_eq!(world.degraded_pgs(), forecast.lacking_room, "{percent} %");
            assert_eq!(world.held_by(SIBLING).0, SHARE + forecast.copies, "{percent} %");
        }
    }
}

#[test]
fn the_verdict_on_the_stop_of_a_host_comes_true() {
    use StopVerdict::{Safe, Unsafe};
    for (percent, host, verdict) in [(40, 1, Safe), (64, 1, Unsafe), (64, 3, Safe)] {
        for mut world in SCHEMES.map(|world| world()) {
            world.lose_slice_at(percent);
            let impact = StopImpact::of(&world.view, &Roster::default(), NodeId(host));
            assert_eq!(impact.verdict, verdict, "{percent} %, host {host}");

            world.expire(host);
            world.live_on(3_000);
            assert_eq!(world.pgs_where(|record| record.primary.is_none()), impact.stopped);
        }
    }
}

#[cfg(feature = "planted")]
#[test]
fn the_planted_bugs_of_healing_fill_the_sibling() {
    use engine_control::planted::Bug;
    for (bug, percent_at_loss) in [(Bug::HealingIgnoresSpace, 49), (Bug::HealedCopiesStay, 44)] {
        let mut world = World::new(3, 3, 2);
        world.replace_director(Planted::with(bug));
        world.lose_slice_at(percent_at_loss);

        world.fill(49);
        world.rest();
        assert!(world.sibling_percent() >= 95, "{bug:?}");
    }
}
