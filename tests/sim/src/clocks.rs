//! Wrong wall clocks under the trash and schedules. One machine's clock jumps by up to a month either way: a node's, the
//! administrator's, or that of a node on which the administrator works. Judged by true time, nothing may go early, and everything
//! that is due must go.

use crate::options::Options;
use crate::world::{Over, POOL, World};
use engine_control::clock::{CLOCK, ClockReading, ClusterTime, OFF_MAX_MS};
use engine_control::date::{DAY_S, HOUR_S, later};
use engine_control::txn::{self, AdminError, Keys, images};
use placement::layers::{self, ImageOptions, Snapshot};
use placement::{Image, ImageState, key};
use sim_env::clock::{MS, Nanos, NodeClock, SEC};
use sim_env::rng::Stream;
use std::collections::BTreeMap;
use wire::control::{MetaReply, MetaRequest};
use wire::{ImageId, Layer, Revision};

/// Between two looks at the metadata.
const LOOK_NS: Nanos = 100 * MS;
/// For what is due.
const DUE_LIMIT_NS: Nanos = 60 * SEC;
/// The most by which a clock is wrong.
const WRONG_MAX_S: u64 = 31 * DAY_S;
/// The image with the schedule.
const SCHEDULED: &str = "scheduled";
/// How the names of images begin that are made for the trash.
const DOOMED: &str = "doomed";

impl Options {
    /// What a seed decides for wrong clocks: the light load and the faults of a year, on one to five nodes.
    pub fn draw_clocks(seed: u64) -> Self {
        let mut options = Self::draw_year(seed);
        let mut rng = Stream::new(seed, "clocks");
        (options.nodes, options.voters, options.copies) =
            rng.weighted((3, (1, 1, 1)), &[(2, (2, 1, 2)), (3, (3, 3, 2)), (1, (5, 3, 2))]);
        (options.year, options.clocks, options.min_copies) = (None, true, options.copies);
        (options.images, options.clients, options.image_bytes) = (1, 1, 4096 * 64);
        (options.safety_ns, options.fault_every_ns) = (25 * SEC, 6 * SEC);
        options
    }
}

/// An image on its way through the trash.
struct Entry {
    /// When the first command for it was given.
    since: Nanos,
    lasts_s: u64,
}

struct Clocks<'a> {
    world: &'a mut World,
    rng: Stream,
    period_s: u64,
    keep: u32,
    scheduled: ImageId,
    /// The node whose clock is wrong, if any.
    wrong_node: Option<usize>,
    is_caller_wrong: bool,
    off_ms: i64,
    /// The cluster must know the date: it has more than the one wrong clock.
    is_date_true: bool,
    /// The request in flight, and when it was made.
    asked: Option<(u64, Nanos)>,
    /// What has a higher revision than one of these was written after that time.
    revisions: BTreeMap<Revision, Nanos>,
    entries: BTreeMap<ImageId, Entry>,
    /// The snapshots that exist, each with a time before the leader decided to take it.
    snapshots: BTreeMap<Layer, Nanos>,
    /// The newest one, and a time before it was written.
    newest: Option<(Layer, Nanos)>,
}

impl World {
    pub(crate) fn live_with_wrong_clocks(&mut self) -> Result<(), Over> {
        let mut clocks = Clocks::new(self)?;
        // Hosts begin minutes apart, which is longer than a run.
        (0..clocks.world.cluster.nodes.len()).for_each(|node| clocks.set_clock(node, 0));
        clocks.expect_progress("with right clocks", 0)?;
        let end = clocks.now() + clocks.world.cluster.options.safety_ns;
        while clocks.now() < end {
            if clocks.rng.chance(100_000) {
                clocks.jump();
            }
            clocks.look()?;
            clocks.administer()?;
        }
        clocks.finish()
    }
}

impl<'a> Clocks<'a> {
    fn new(world: &'a mut World) -> Result<Self, Over> {
        let mut rng = Stream::new(world.cluster.options.seed, "wrong clocks");
        let (period_s, keep) = (rng.between(1, 3), rng.between(3, 5) as u32);
        let (is_node_wrong, is_caller_wrong) =
            rng.weighted((3, (true, false)), &[(2, (true, true)), (1, (false, true))]);
        let wrong_node = is_node_wrong.then(|| rng.below(world.cluster.nodes.len().min(3) as u64) as usize);
        world.change("image", |keys| Ok(txn::create_image(keys, POOL, SCHEDULED, 4096, 0)?.1))?;
        let scheduled = world.keys().get(&key::image_name(SCHEDULED)).ok().flatten().ok_or(Over)?;
        world.change("schedule", |keys| {
            Ok(images::change_options(keys, scheduled, |options| {
                options.schedule = [(period_s, keep)].into()
            })?
            .1)
        })?;
        world.until(DUE_LIMIT_NS, "the cluster's time", |cluster| {
            (!cluster.board.borrow().keys.contains_key(CLOCK)).then(|| "it is not stored".to_owned())
        })?;
        Ok(Self {
            is_date_true: wrong_node.is_none() || world.cluster.nodes.len() > 1,
            world,
            rng,
            period_s,
            keep,
            scheduled,
            wrong_node,
            is_caller_wrong,
            off_ms: 0,
            asked: None,
            revisions: BTreeMap::new(),
            entries: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            newest: None,
        })
    }

    fn now(&self) -> Nanos {
        self.world.cluster.universe.now
    }

    fn true_ms(&self) -> u64 {
        NodeClock::default().wall_ms(self.now())
    }

    fn note(&mut self, what: &'static str) {
        *self.world.nemesis.counts.entry(what).or_default() += 1;
    }

    fn fail(&mut self, why: &str) -> Result<(), Over> {
        self.world.violations.push(format!("clocks: at {}, {why}", sim_env::trace::stamp(self.now())));
        Err(Over)
    }

    fn set_clock(&mut self, node: usize, off_ms: i64) {
        let cluster = &mut self.world.cluster;
        cluster.universe.hosts[cluster.nodes[node].host].clock.wall_skew_ms = off_ms;
        self.world.nemesis.say(cluster, &format!("the clock of node {} is off by {off_ms} ms", node + 1));
    }

    fn jump(&mut self) {
        let (least_s, most_s) =
            self.rng.weighted((4, (DAY_S, WRONG_MAX_S)), &[(1, (HOUR_S, DAY_S)), (1, (0, 60)), (1, (0, 0))]);
        self.off_ms =
            self.rng.between(least_s * 1000, most_s * 1000) as i64 * if self.rng.coin() { 1 } else { -1 };
        if let Some(node) = self.wrong_node {
            self.set_clock(node, self.off_ms);
        }
        self.note("clock jump");
    }

    fn judge_date(&mut self, whose: &str, date_ms: u64) -> Result<(), Over> {
        let off_ms = date_ms.abs_diff(self.true_ms());
        match off_ms > 3 * OFF_MAX_MS && self.is_date_true {
            true => self.fail(&format!("the date of {whose} is wrong by {} s", off_ms / 1000)),
            false => Ok(()),
        }
    }

    /// Something has gone that had to last. Monotonic clocks may run fast by their drift.
    fn judge_end(&mut self, what: &str, since: Nanos, lasts_s: u64) -> Result<(), Over> {
        let lasted = self.now() - since;
        match lasted + lasted * u64::from(self.world.cluster.options.drift_ppm) / 1_000_000 < lasts_s * SEC {
            true => self.fail(&format!("{what} has gone after {} ms of its {lasts_s} s", lasted / MS)),
            false => Ok(()),
        }
    }

    /// Lets a moment pass, and judges what has come and gone.
    fn look(&mut self) -> Result<(), Over> {
        self.world.pass(LOOK_NS)?;
        let board = self.world.cluster.board.clone();
        let board = board.borrow();
        let gone = take_unless(&mut self.entries, |id| board.keys.contains_key(&key::image(*id)));
        for (id, entry) in gone {
            self.judge_end(&format!("image {id} in the trash"), entry.since, entry.lasts_s)?;
            self.note("image expired");
        }
        let mut listed: Vec<(String, Snapshot)> =
            board.decode(&layers::key_of(layers::SNAPSHOTS, self.scheduled));
        listed.retain(|(_, snapshot)| !snapshot.hidden);
        let is_listed = |layer: &Layer| listed.iter().any(|(_, snapshot)| snapshot.lineage.layer == *layer);
        let gone = take_unless(&mut self.snapshots, is_listed);
        for (layer, since) in gone {
            // It may have been taken at the very end of its period.
            self.judge_end(&format!("snapshot {layer}"), since, u64::from(self.keep - 1) * self.period_s)?;
            self.note("snapshot expired");
        }
        for (key, snapshot) in &listed {
            let layer = snapshot.lineage.layer;
            if self.newest.is_none_or(|(newest, _)| newest < layer) {
                // The leader decides on a snapshot after the one before it is written.
                self.snapshots.insert(layer, self.newest.map_or(0, |(_, written)| written));
                let before = self.revisions.range(..board.keys[key].mod_revision).next_back();
                self.newest = Some((layer, before.map_or(0, |(_, at)| *at)));
                self.judge_date("a snapshot", snapshot.created_ms)?;
            }
        }
        Ok(())
    }

    /// Makes one request after the other: creates an image, moves it to the trash, or learns the store's revision.
    fn administer(&mut self) -> Result<(), Over> {
        if let Some((number, at)) = self.asked {
            let Some(answer) = self.world.cluster.board.borrow_mut().answers.remove(&number) else {
                return Ok(());
            };
            if let Ok(MetaReply::Range { revision, .. }) = answer {
                self.revisions.insert(revision, at);
            }
        }
        let mut request = MetaRequest::Range { prefix: CLOCK.to_owned(), limit: 1 };
        if self.rng.chance(200_000) {
            let keys = self.world.keys();
            let own_ms =
                self.true_ms().saturating_add_signed(if self.is_caller_wrong { self.off_ms } else { 0 });
            match self.command(&keys, own_ms) {
                Ok((date_ms, command)) => {
                    self.judge_date("a command", date_ms)?;
                    request = command;
                }
                Err(error) => return self.fail(&format!("a command is refused: {error}")),
            }
        }
        self.asked = Some((self.world.post(request), self.now()));
        Ok(())
    }

    /// The next command, and the date that it goes by.
    fn command(&mut self, keys: &Keys, own_ms: u64) -> Result<(u64, MetaRequest), AdminError> {
        let (now, date_ms) = (self.now(), ClockReading::of(keys, own_ms)?.date_ms);
        let is_next = |image: &Image| image.name.starts_with(DOOMED) && image.state() != ImageState::Trashed;
        let Some(image) = keys.all::<Image>(key::IMAGES)?.into_iter().find(is_next) else {
            return Ok((date_ms, txn::create_image(keys, POOL, &format!("{DOOMED}{now}"), 4096, date_ms)?.1));
        };
        let lasts_s = self.rng.between(1, 12) * self.rng.weighted((3, 1), &[(1, DAY_S)]);
        let entry = self.entries.entry(image.id).or_insert(Entry { since: now, lasts_s });
        Ok((date_ms, images::trash(keys, image.id, date_ms, Some(later(date_ms, entry.lasts_s)))?))
    }

    /// The images in the trash that were to last for seconds, and whose date is before this one.
    fn due(&self, date_ms: u64) -> Vec<ImageId> {
        let is_due = |options: &ImageOptions| {
            let is_over = |expires_ms: u64| expires_ms < date_ms;
            options.trashed.as_ref().and_then(|trashed| trashed.expires_ms).is_some_and(is_over)
                && self.entries.get(&options.image).is_some_and(|entry| entry.lasts_s < DAY_S)
        };
        let all = self.world.cluster.board.borrow().decode::<ImageOptions>(layers::OPTIONS);
        all.into_iter().filter(|(_, options)| is_due(options)).map(|(_, options)| options.image).collect()
    }

    /// Waits until the schedule has taken two more snapshots and has no more than a late one too many, and the trash is rid of what
    /// is due at this date.
    fn expect_progress(&mut self, when: &str, date_ms: u64) -> Result<(), Over> {
        let newest = |this: &Self| this.newest.map_or(0, |(layer, _)| layer.0);
        // The cluster takes the date of a leader while its clock is only a little behind. Afterwards it needs a majority of
        // right clocks to catch up.
        let may_lag = self.off_ms.unsigned_abs() <= OFF_MAX_MS || self.world.cluster.nodes.len() <= 2;
        let stored = if may_lag { self.world.keys().get::<ClusterTime>(CLOCK).ok().flatten() } else { None };
        let behind_ms = stored.map_or(0, |time| self.true_ms().saturating_sub(time.date_ms).min(OFF_MAX_MS));
        let (end, before) = (self.now() + DUE_LIMIT_NS + behind_ms * MS, newest(self));
        loop {
            self.look()?;
            let (taken, kept, due) = (newest(self) - before, self.snapshots.len(), self.due(date_ms));
            if taken >= 2 && kept <= self.keep as usize + 1 && due.is_empty() {
                return Ok(());
            }
            if self.now() > end {
                return self.fail(&format!(
                    "{when}, {taken} snapshots were taken, {kept} are kept, and {due:?} are overdue"
                ));
            }
        }
    }

    /// Nodes stop failing, then the wrong clock is set right, then all clocks agree that every date has passed.
    fn finish(&mut self) -> Result<(), Over> {
        self.world.striking = false;
        self.world.nemesis.heal(&mut self.world.cluster);
        self.world.bring_all_back();
        let past_ms = self.true_ms();
        self.expect_progress("with the clock still wrong", if self.is_date_true { past_ms } else { 0 })?;
        self.wrong_node.into_iter().for_each(|node| self.set_clock(node, 0));
        self.expect_progress("with the clock set right", past_ms)?;
        (0..self.world.cluster.nodes.len())
            .for_each(|node| self.set_clock(node, 2 * WRONG_MAX_S as i64 * 1000));
        self.is_date_true = false;
        self.expect_progress("two months later", u64::MAX)?;

        // Space is counted while nobody uses any, and each snapshot would add to the disks' journal of the metadata.
        let scheduled = self.scheduled;
        self.world.change("end of the schedule", |keys| {
            Ok(images::change_options(keys, scheduled, |options| options.schedule.clear())?.1)
        })
    }
}

/// Takes out the entries that do not stay.
fn take_unless<K: Ord, V>(map: &mut BTreeMap<K, V>, stays: impl Fn(&K) -> bool) -> BTreeMap<K, V> {
    let gone;
    (*map, gone) = std::mem::take(map).into_iter().partition(|(key, _)| stays(key));
    gone
}
