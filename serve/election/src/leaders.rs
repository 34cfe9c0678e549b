//! Who leads. A volume without a holder is tried by all services, the least busy first. Its exclusive hold admits one.
//! Beyond its warm leaders a service tries only the volumes that are needed, and lets those go again when they are idle.
//! A leader ends by itself if another service has a better `standing`, which then comes first.

use crate::standing::{Cost, Standing};
use crate::{Bug, Demand, Host, Record, STEP_MS, StepContext};
use collections::{SortedMap, SortedSet};
use placement::files::{Kind, WARM_LEADERS, service_key};
use reactor::{Backoff, Mono, Retry};
use wire::ImageId;

pub use placement::files::LEADS_MAX;

/// How long a service waits for each one that is less busy, in milliseconds.
const RANK_MS: u64 = 200;
/// The pause after a failure to lead.
const RETRY_MS: u64 = 2_000;
/// How long a service waits for those of a better standing, beside their rank: time to take the hold on a busy host.
const STANDING_MS: u64 = 2_000;
/// The pause before a service gives way again for the same volume. Each handover pauses all its clients.
const HANDOVER_PAUSE: Backoff = Backoff { min_ms: 10_000, max_ms: 600_000 };

/// The order in which services try to lead a volume, the least first. The fields are compared from top to bottom.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankKey {
    has_failed: bool,
    cost: Cost,
    volumes_led: usize,
    tie_break: u32,
}

/// A service's place in that order, for one volume.
#[derive(Default)]
struct Rank {
    /// The services that try before it.
    ahead: u64,
    /// One of them has a better standing.
    is_behind_by_standing: bool,
}

#[derive(Default)]
pub(crate) struct LeaderElection {
    /// The leaders that were started and have not ended.
    running: SortedSet<ImageId>,
    /// Those of them that were started on demand. The others are warm.
    on_demand: SortedSet<ImageId>,
    pub warm_max: usize,
    /// When each volume without a holder is tried.
    due: SortedMap<ImageId, Mono>,
    /// The volumes for which this service has given way lately.
    handovers: SortedMap<ImageId, Retry>,
    /// A failure stays until some service leads the volume.
    pub failures: SortedMap<ImageId, String>,
}

impl LeaderElection {
    pub(crate) fn new() -> Self {
        Self { warm_max: WARM_LEADERS, ..Self::default() }
    }

    pub(crate) fn has_warm_slot(&self) -> bool {
        self.running.len() - self.on_demand.len() < self.warm_max
    }

    pub(crate) fn on_ended(&mut self, now: Mono, volume: ImageId, result: Result<(), String>) {
        let was_running = self.running.remove(&volume);
        assert!(was_running, "only a leader that was started can end");
        self.on_demand.remove(&volume);

        match result {
            // The vacancy is ranked, or this service would be the first to fill it.
            Ok(()) if self.handovers.contains_key(&volume) => {
                self.due.remove(&volume);
            }
            Ok(()) => {
                self.due.insert(volume, now.plus_ms(STEP_MS));
            }
            Err(why) => self.fail(now, volume, why),
        }
    }

    fn fail(&mut self, now: Mono, volume: ImageId, why: String) {
        self.due.insert(volume, now.plus_ms(RETRY_MS));
        self.failures.insert(volume, why);
    }

    pub(crate) fn stop_all(&self, host: &mut dyn Host) {
        for volume in &self.running {
            host.stop_leader(*volume);
        }
    }

    pub(crate) fn step(&mut self, context: &StepContext<'_>, host: &mut dyn Host) {
        let StepContext { peers, volumes, planted, .. } = context;
        let is_wanted = |image: &ImageId| {
            volumes.get(image).is_some_and(|volume| volume.can_lead && !volume.options.stopped)
        };

        for image in self.running.iter().filter(|image| !is_wanted(image)) {
            if planted.has(Bug::StoppedVolumeLed) {
                continue;
            }
            host.stop_leader(*image);
        }

        // A failure with a volume that this service no longer tries would never end.
        let has_warm_slot = self.has_warm_slot();
        let is_tried = |image: &ImageId| {
            has_warm_slot || volumes.get(image).is_some_and(|it| it.demand == Demand::Needed)
        };
        self.failures.retain(|image, _| {
            is_wanted(image) && is_tried(image) && !peers.leader_hosts.contains_key(image)
        });
        self.due.retain(|image, _| is_wanted(image));
        self.handovers.retain(|_, retry| context.now < retry.due_at().plus_ms(HANDOVER_PAUSE.max_ms));

        for (image, volume) in volumes.iter().filter(|(image, _)| is_wanted(image)) {
            if context.is_tick && context.has_lease && self.running.contains(image) {
                self.give_way(*image, volume.kind, context, host);
            }

            if self.on_demand.contains(image) && volume.demand == Demand::Idle {
                host.stop_leader(*image);
            }

            let is_tried = volume.demand == Demand::Needed || self.has_warm_slot();
            if is_tried && !self.running.contains(image) && !peers.is_held(*image) {
                self.compete(*image, volume.kind, context, host);
            } else if !self.failures.contains_key(image) {
                // The next vacancy is ranked again. The pause after a failure has to outlast the failed leader's own hold.
                self.due.remove(image);
            }
        }
    }

    fn give_way(&mut self, image: ImageId, kind: Kind, context: &StepContext<'_>, host: &mut dyn Host) {
        let StepContext { now, own, peers, planted, .. } = *context;
        if planted.has(Bug::MissedLeaderStays) {
            return;
        }
        let standing = Standing::of(own, image, peers);
        if standing.cost == Cost::default()
            || self.handovers.get(&image).is_some_and(|retry| !retry.is_due(now))
        {
            return;
        }

        // An older release may not know the volume's format.
        let can_lead = |rival: &&Record| {
            rival.may_lead(kind)
                && rival.format(kind) >= own.format(kind)
                && peers.volumes_led(&rival.service.host) < rival.leads_max()
        };
        let mut rivals = peers.others.values().filter(can_lead);
        if let Some(rival) = rivals.find(|rival| standing.gives_way_to(&Standing::of(rival, image, peers))) {
            self.handovers.entry(image).or_default().failed(now, HANDOVER_PAUSE);
            host.stop_leader(image);
            host.note_handover(image, &rival.service.host);
        }
    }

    fn compete(&mut self, image: ImageId, kind: Kind, context: &StepContext<'_>, host: &mut dyn Host) {
        if context.planted.has(Bug::FailureIsFinal) && self.failures.contains_key(&image) {
            return;
        }

        let now = context.now;
        let due = match self.due.get(&image) {
            Some(due) => *due,
            None => now.plus_ms(self.rank(image, kind, context).ahead * RANK_MS),
        };
        self.due.insert(image, due);
        if now < due {
            return;
        }

        // The standings are compared again, since a rival's record may have been older than the fault that they share.
        if now < due.plus_ms(STANDING_MS) && self.rank(image, kind, context).is_behind_by_standing {
            return;
        }

        if self.running.len() >= LEADS_MAX {
            self.fail(now, image, format!("it leads {LEADS_MAX} file systems and stores already"));
        } else if let Err(why) = host.start_leader(image) {
            self.fail(now, image, why);
        } else {
            if !self.has_warm_slot() {
                self.on_demand.insert(image);
            }
            self.running.insert(image);
        }
    }

    /// On a sound network all releases compute the same order.
    fn rank(&self, image: ImageId, kind: Kind, context: &StepContext<'_>) -> Rank {
        let peers = context.peers;
        let rank_key = |key: &str, record: &Record, failures: &SortedMap<ImageId, String>| RankKey {
            has_failed: failures.contains_key(&image),
            cost: Standing::of(record, image, peers).cost,
            volumes_led: peers.volumes_led(&record.service.host),
            tie_break: wire::block_crc(format!("{image}{key}").as_bytes()).swap_bytes(),
        };
        let own = rank_key(&service_key(peers.session), context.own, &self.failures);

        let mut rank = Rank::default();
        for (key, other) in peers.others.iter().filter(|(_, other)| other.may_lead(kind)) {
            let theirs = rank_key(key, other, &other.service.failures);
            rank.ahead += u64::from(theirs < own);
            rank.is_behind_by_standing |= theirs < own && theirs.cost < own.cost;
        }
        rank
    }
}
