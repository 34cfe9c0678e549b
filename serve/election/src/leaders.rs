//! Who leads. A volume without a holder is tried by all services, the least busy first. Its exclusive hold admits one.

use crate::{Bug, Host, STEP_MS, StepContext};
use placement::files::{Kind, service_key};
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

pub use placement::files::LEADS_MAX;

/// How long a service waits for each one that is less busy, in milliseconds.
const RANK_MS: u64 = 200;
/// The pause after a failure to lead.
const RETRY_MS: u64 = 2_000;

/// The order in which services try to lead a volume, the least first. The fields are compared from top to bottom.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankKey {
    has_failed: bool,
    volumes_led: usize,
    tie_break: u32,
}

#[derive(Default)]
pub(crate) struct LeaderElection {
    /// The leaders that were started and have not ended.
    running: BTreeSet<ImageId>,
    /// When each volume without a holder is tried.
    due: BTreeMap<ImageId, Mono>,
    /// A failure stays until some service leads the volume.
    pub failures: BTreeMap<ImageId, String>,
}

impl LeaderElection {
    pub(crate) fn on_ended(&mut self, now: Mono, volume: ImageId, result: Result<(), String>) {
        let was_running = self.running.remove(&volume);
        assert!(was_running, "only a leader that was started can end");

        match result {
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

        self.failures.retain(|image, _| is_wanted(image) && !peers.leader_hosts.contains_key(image));
        self.due.retain(|image, _| is_wanted(image));

        for (image, volume) in volumes.iter().filter(|(image, _)| is_wanted(image)) {
            if !self.running.contains(image) && !peers.is_held(*image) {
                self.compete(*image, volume.kind, context, host);
            } else if !self.failures.contains_key(image) {
                // The next vacancy is ranked again. The pause after a failure has to outlast the failed leader's own hold.
                self.due.remove(image);
            }
        }
    }

    fn compete(&mut self, image: ImageId, kind: Kind, context: &StepContext<'_>, host: &mut dyn Host) {
        if context.planted.has(Bug::FailureIsFinal) && self.failures.contains_key(&image) {
            return;
        }

        let now = context.now;
        let due = match self.due.get(&image) {
            Some(due) => *due,
            None => now.plus_ms(self.rank(image, kind, context) * RANK_MS),
        };
        self.due.insert(image, due);
        if now < due {
            return;
        }

        if self.running.len() >= LEADS_MAX {
            self.fail(now, image, format!("it leads {LEADS_MAX} file systems and stores already"));
        } else if let Err(why) = host.start_leader(image) {
            self.fail(now, image, why);
        } else {
            self.running.insert(image);
        }
    }

    /// How many services should try to lead a volume before this one. All releases compute the same order.
    fn rank(&self, image: ImageId, kind: Kind, context: &StepContext<'_>) -> u64 {
        let peers = context.peers;
        let rank_key = |key: &str, host: &str, failures: &BTreeMap<ImageId, String>| RankKey {
            has_failed: failures.contains_key(&image),
            volumes_led: peers.leader_hosts.values().filter(|other| *other == host).count(),
            tie_break: wire::block_crc(format!("{image}{key}").as_bytes()).swap_bytes(),
        };
        let own = rank_key(&service_key(peers.session), &context.own.service.host, &self.failures);

        let mut rank = 0;
        for (key, other) in &peers.others {
            if other.may_lead(kind) && rank_key(key, &other.service.host, &other.service.failures) < own {
                rank += 1;
            }
        }
        rank
    }
}
