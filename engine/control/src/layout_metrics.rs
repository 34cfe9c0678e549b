//! Classes, racks and numbers of PGs, for Prometheus.

use crate::metrics::registered;
use crate::stats::Stats;
use crate::view::View;
use meta::pg_count::PgShortage;
use placement::layout::Level;
use prometheus::{IntGaugeVec, Opts, Registry};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;
use wire::PoolId;

pub(crate) struct LayoutMetrics {
    classes: IntGaugeVec,
    down: IntGaugeVec,
    lacking: IntGaugeVec,
    /// The PGs that each pool should have. A scrape judges one pool, as that reads all of its records.
    wanted: RefCell<BTreeMap<PoolId, u32>>,
    judged_last: Cell<PoolId>,
}

impl LayoutMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str, labels: &[&str]| {
            registered(registry, IntGaugeVec::new(Opts::new(name, help), labels)?)
        };
        Ok(Self {
            classes: gauge(
                "drystone_slice_class",
                "The class of a slice's disk, and whether an SSD is in front of it; always 1.",
                &["slice", "class", "paired"],
            )?,
            down: gauge(
                "drystone_domains_down",
                "Racks, rooms or sites none of whose nodes is up.",
                &["level"],
            )?,
            lacking: gauge(
                "drystone_pool_lacking_pgs",
                "PGs that a pool should have besides, as their number limits its capacity or balance.",
                &["pool"],
            )?,
            wanted: RefCell::default(),
            judged_last: Cell::default(),
        })
    }

    pub(crate) fn set(&self, view: &View, own: &Stats) {
        self.classes.reset();
        for (slice, _) in own.slices() {
            let node = view.home(slice).and_then(|home| view.nodes().get(&home.node));
            let disk = node.and_then(|node| {
                node.disks.iter().find(|disk| disk.slices.iter().any(|one| one.id == slice))
            });
            let (class, paired) =
                disk.map(|disk| crate::slow_disks::kind_of(view, disk.uuid)).unwrap_or_default();
            self.classes
                .with_label_values::<&str>(&[
                    &slice.to_string(),
                    class.unwrap_or_default(),
                    &paired.to_string(),
                ])
                .set(1);
        }
        let dark = meta::domains::down_domains(view);
        for level in Level::ALL {
            let count = dark.iter().filter(|dark| dark.level == level).count();
            self.down.with_label_values(&[level.word()]).set(count as i64);
        }
        let (pools, mut wanted) = (view.pools(), self.wanted.borrow_mut());
        wanted.retain(|pool, _| pools.contains_key(pool));
        let later = pools.range((Bound::Excluded(self.judged_last.get()), Bound::Unbounded));
        if let Some((id, pool)) = later.chain(pools).next() {
            let shortage = PgShortage::of(view, &view.room(), pool).filter(|shortage| shortage.is_severe);
            wanted.insert(*id, shortage.map_or(0, |shortage| shortage.wanted));
            self.judged_last.set(*id);
        }
        self.lacking.reset();
        for pool in pools.values() {
            let count = wanted.get(&pool.id).map_or(0, |wanted| wanted.saturating_sub(pool.pg_count));
            self.lacking.with_label_values(&[&pool.name]).set(count.into());
        }
    }
}
