//! Who leads. A volume without a holder is tried by all services, the least busy first. Its exclusive hold admits one.
//!
//! A service tries a volume that is needed, or whose own work is due (`visits`). It tries the others only to fill its `cache`.
//! A leader ends when the cache evicts it, or if another service has a better `standing`, which then comes first.

use crate::cache::LeaderCache;
use crate::standing::{Cost, Standing};
use crate::visits::{Leadership, Visits};
use crate::{Bounds, Bug, Host, Record, STEP_MS, StepContext, Volume};
use placement::files::{Kind, LEADS_MAX, service_key};
use reactor::{Backoff, Mono, Retry};
use std::collections::BTreeMap;
use wire::ImageId;

/// How long a service waits for each one that is less busy, in milliseconds.
const RANK_MS: u64 = 200;
/// The pause after a failure to lead.
pub const RETRY_MS: u64 = 2_000;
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

pub(crate) struct LeaderElection {
    leaders_max: usize,
    cache: LeaderCache,
    visits: Visits,
    /// When each volume without a holder is tried.
    due: BTreeMap<ImageId, Mono>,
    /// The volumes for which this service has given way lately.
    handovers: BTreeMap<ImageId, Retry>,
    /// In the last step a volume was left without a leader, although the cache had room for it.
    has_declined: bool,
    /// A failure stays until some service leads the volume, or this one no longer tries it.
    pub failures: BTreeMap<ImageId, String>,
}

fn is_eligible(volume: &Volume) -> bool {
    volume.can_lead && !volume.options.stopped
}

impl LeaderElection {
    pub(crate) fn new(bounds: Bounds) -> Self {
        Self {
            leaders_max: bounds.leaders_max,
            cache: LeaderCache::new(bounds),
            visits: Visits::new(bounds.visit_retry_ms),
            due: BTreeMap::new(),
            handovers: BTreeMap::new(),
            has_declined: false,
            failures: BTreeMap::new(),
        }
    }

    /// Whether this service leaves volumes without a leader until they are needed. If all do, `status` calls those idle.
    pub(crate) fn waits_for_demand(&self) -> bool {
        self.cache.is_full() || self.has_declined
    }

    pub(crate) fn on_ended(&mut self, now: Mono, volume: ImageId, result: Result<(), String>) {
        self.cache.remove(volume);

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

    pub(crate) fn stop_all(&mut self, host: &mut dyn Host) {
        for volume in self.cache.volumes() {
            self.cache.stop(volume, host);
        }
    }

    pub(crate) fn step(&mut self, context: &StepContext<'_>, host: &mut dyn Host) {
        self.plan_visits(context);
        self.stop_leaders(context, host);
        self.forget_past_attempts(context);
        self.start_leaders(context, host);
    }

    fn plan_visits(&mut self, context: &StepContext<'_>) {
        let StepContext { now, date_ms, peers, volumes, planted, .. } = *context;
        let Some(date_ms) = date_ms else { return };
        if planted.has(Bug::StoresNeverVisited) {
            return;
        }

        let leadership = |store: &ImageId, volume: &Volume| match volume.work_due_ms {
            None if !peers.leader_hosts.contains_key(store) => Leadership::Vacant,
            due_ms => Leadership::Led { work_due_ms: due_ms.unwrap_or(0) },
        };
        let stores = volumes.iter().filter(|(_, it)| it.kind == Kind::Store && !it.options.stopped);
        let has_room = self.cache.admits_visit(context);
        self.visits.step(stores.map(|(store, it)| (*store, leadership(store, it))), now, date_ms, has_room);
    }

    fn stop_leaders(&mut self, context: &StepContext<'_>, host: &mut dyn Host) {
        for image in self.cache.volumes() {
            match context.volumes.get(&image).filter(|volume| is_eligible(volume)) {
                Some(volume) => self.give_way(image, volume.kind, context, host),
                None if context.planted.has(Bug::StoppedVolumeLed) => {}
                None => self.cache.stop(image, host),
            }
        }
        self.cache.evict(context, host);
    }

    fn forget_past_attempts(&mut self, context: &StepContext<'_>) {
        let StepContext { now, peers, volumes, planted, .. } = *context;
        let eligible = |image: &ImageId| volumes.get(image).filter(|volume| is_eligible(volume));

        // A failure with a volume that this service no longer tries would never end. But it outlasts its pause, or volumes that fail
        // would take turns at the cache's last slot without any.
        let mut failures = std::mem::take(&mut self.failures);
        failures.retain(|image, _| {
            let Some(volume) = eligible(image) else { return false };
            let is_tried = self.is_demanded(*image, volume, context) || !self.cache.is_full();
            let mut is_recent =
                self.cache.contains(*image) || self.due.get(image).is_some_and(|due| now < *due);
            if planted.has(Bug::FullCacheEndsPause) {
                is_recent = false;
            }
            (is_tried || is_recent) && !peers.leader_hosts.contains_key(image)
        });
        self.failures = failures;

        self.due.retain(|image, _| eligible(image).is_some());
        self.handovers.retain(|_, retry| now < retry.due_at().plus_ms(HANDOVER_PAUSE.max_ms));
    }

    fn start_leaders(&mut self, context: &StepContext<'_>, host: &mut dyn Host) {
        self.has_declined = false;

        for (&image, volume) in context.volumes.iter().filter(|(_, volume)| is_eligible(volume)) {
            let is_vacant = !self.cache.contains(image) && !context.peers.is_held(image);
            if is_vacant
                && (self.is_demanded(image, volume, context) || self.offer_to_cache(image, volume, context))
            {
                self.compete(image, volume.kind, context, host);
            } else if !self.failures.contains_key(&image) {
                // The next vacancy is ranked again. The pause after a failure has to outlast the failed leader's own hold.
                self.due.remove(&image);
            }
        }
    }

    fn is_demanded(&self, image: ImageId, volume: &Volume, context: &StepContext<'_>) -> bool {
        if context.planted.has(Bug::DemandIgnored) {
            return self.visits.is_waiting(image);
        }
        volume.is_needed || self.visits.is_waiting(image)
    }

    /// Returns whether the cache takes a volume that nobody needs.
    fn offer_to_cache(&mut self, image: ImageId, volume: &Volume, context: &StepContext<'_>) -> bool {
        if self.cache.is_full() || context.planted.has(Bug::CacheNeverFilled) {
            return false;
        }
        if context.planted.has(Bug::FaultyHostFillsCache) {
            return true;
        }

        // The leader would give way to a service that does not take it, and so be started and stopped for ever.
        let is_declined = self.is_behind_waiting_rival(image, volume.kind, context);
        self.has_declined |= is_declined;
        !is_declined
    }

    /// Whether a service that waits for demand would come first by its standing. This is asked of all vacant volumes in each step, so it
    /// does not compute their ranks.
    fn is_behind_waiting_rival(&self, image: ImageId, kind: Kind, context: &StepContext<'_>) -> bool {
        let peers = context.peers;
        let own_cost = Standing::of(context.own, image, peers).cost;
        if own_cost == Cost::default() {
            return false;
        }

        let has_failed = self.failures.contains_key(&image);
        peers.others.values().any(|rival| {
            rival.may_lead(kind)
                && rival.details.leads_on_demand
                && (has_failed || !rival.service.failures.contains_key(&image))
                && Standing::of(rival, image, peers).cost < own_cost
        })
    }

    fn give_way(&mut self, image: ImageId, kind: Kind, context: &StepContext<'_>, host: &mut dyn Host) {
        let StepContext { now, is_tick, has_lease, own, peers, planted, .. } = *context;
        if !is_tick || !has_lease {
            return;
        }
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
                && peers.volumes_led(&rival.service.host) < LEADS_MAX
        };
        let mut rivals = peers.others.values().filter(can_lead);
        if let Some(rival) = rivals.find(|rival| standing.gives_way_to(&Standing::of(rival, image, peers))) {
            self.handovers.entry(image).or_default().failed(now, HANDOVER_PAUSE);
            self.cache.stop(image, host);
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

        if self.cache.has_free_slot() {
            match host.start_leader(image) {
                Ok(()) => self.cache.insert(image),
                Err(why) => self.fail(now, image, why),
            }
        } else if !self.cache.has_stopping_leader() {
            self.fail(now, image, format!("it leads {} file systems and stores already", self.leaders_max));
        }
    }

    /// On a sound network all releases compute the same order.
    fn rank(&self, image: ImageId, kind: Kind, context: &StepContext<'_>) -> Rank {
        let peers = context.peers;
        let rank_key = |key: &str, record: &Record, failures: &BTreeMap<ImageId, String>| RankKey {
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
