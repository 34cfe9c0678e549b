//! Checks the volumes with lost data that this service leads, so that their warnings follow what users replace or delete.

use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use meta::problems::bad_data_digest;
use meta::view::View;
use placement::files::Kind;
use placement::losses::VolumeVerdict;
use reactor::{Backoff, Mono};
use serve_election::PartFailure;
use std::collections::BTreeMap;
use support_os::supervised::SupervisedThread;
use wire::ImageId;

/// The interval at which the volumes are polled.
const POLL_MS: u64 = 1_000;
/// The pause before a check doubles within these bounds, until its result changes.
const PAUSE: Backoff = Backoff { min_ms: 5_000, max_ms: 900_000 };
/// A pause is at least this many times as long as the check before it.
const PAUSE_FACTOR: u64 = 20;
/// The pause for a volume that has not changed, or whose damage only waits for the end of a retention.
const IDLE_PAUSE_MS: u64 = 86_400_000;

/// What the metadata says about a volume's damage.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Damage {
    verdict: Option<VolumeVerdict>,
    bad_blocks: Option<u32>,
}

impl Damage {
    fn of(view: &View, volume: ImageId) -> Option<Self> {
        // The warning of bad blocks ends when they are freed, and only in a store can a lock prevent that.
        let is_store = Kind::of(&view.image_records().get(&volume)?.name) == Some(Kind::Store);
        let bad_blocks = if is_store { bad_data_digest(view, volume) } else { None };
        let verdict = view.files.losses.verdict(volume);
        (verdict.is_some() || bad_blocks.is_some()).then_some(Self { verdict, bad_blocks })
    }
}

struct Schedule {
    damage: Damage,
    /// The leader's commits at the start of the last check, if that has succeeded.
    checked_commits: Option<u64>,
    /// The leader's commits at the start of the running check, unless the damage has changed since.
    checking_commits: Option<u64>,
    started_at: Mono,
    paused_at: Mono,
    last_duration_ms: u64,
    thread: SupervisedThread<Error>,
}

impl Schedule {
    fn new(damage: Damage, now: Mono) -> Self {
        Self {
            damage,
            checked_commits: None,
            checking_commits: None,
            started_at: now,
            paused_at: now,
            last_duration_ms: 0,
            thread: SupervisedThread::new("check", PAUSE, now.plus_ms(PAUSE.min_ms)),
        }
    }

    /// Other damage makes all checks so far worthless.
    fn update(&mut self, damage: Damage, now: Mono) {
        if self.damage != damage {
            self.damage = damage;
            self.checked_commits = None;
            self.checking_commits = None;
            self.paused_at = now;
            self.thread.reset(now.plus_ms(PAUSE.min_ms));
        }
    }

    fn due(&self, commits: u64) -> Mono {
        let is_retained =
            self.damage.verdict == Some(VolumeVerdict::Retained { bad_blocks: self.damage.bad_blocks });
        let is_idle = self.checked_commits.is_some_and(|checked| is_retained || checked == commits);
        let due_at = if is_idle { self.paused_at.plus_ms(IDLE_PAUSE_MS) } else { self.thread.due_at() };
        due_at.max(self.paused_at.plus_ms(self.last_duration_ms * PAUSE_FACTOR))
    }

    fn reap(&mut self, volume: ImageId, now: Mono) {
        if !self.thread.poll(now) {
            return;
        }

        self.checked_commits = self.checking_commits.take();
        if let Some(error) = self.thread.failure() {
            tracing::info!(%volume, %error, "the volume will be checked later");
            self.checked_commits = None;
        }

        self.paused_at = now;
        // The end is noticed only at the next poll.
        self.last_duration_ms = (now.since(self.started_at) / 1_000_000).saturating_sub(POLL_MS);
    }
}

/// One check runs at a time.
pub(crate) struct Rechecks {
    contact: Contact,
    schedules: BTreeMap<ImageId, Schedule>,
    poll_at: Mono,
}

impl Rechecks {
    pub(crate) fn new(contact: &Contact) -> Self {
        Self { contact: contact.clone(), schedules: BTreeMap::new(), poll_at: Mono(0) }
    }

    /// `led` has the volumes that this service leads, each with its leader's count of commits.
    pub(crate) fn step(&mut self, view: &View, led: impl Iterator<Item = (ImageId, u64)>, now: Mono) {
        if now < self.poll_at {
            return;
        }
        self.poll_at = now.plus_ms(POLL_MS);
        for (volume, schedule) in &mut self.schedules {
            schedule.reap(*volume, now);
        }

        let mut unwanted = std::mem::take(&mut self.schedules);
        let mut candidates = Vec::new();
        for (volume, commits) in led {
            let Some(damage) = Damage::of(view, volume) else { continue };
            let mut schedule = unwanted.remove(&volume).unwrap_or_else(|| Schedule::new(damage, now));
            schedule.update(damage, now);
            candidates.push((schedule.due(commits), volume, commits));
            self.schedules.insert(volume, schedule);
        }

        // A cancelled check keeps the next one waiting until it has ended.
        for (volume, schedule) in unwanted {
            if schedule.thread.is_running() {
                schedule.thread.cancel();
                self.schedules.insert(volume, schedule);
            }
        }

        if !self.schedules.values().any(|schedule| schedule.thread.is_running())
            && let Some((due, volume, commits)) = candidates.into_iter().min()
            && due <= now
        {
            self.start(view, volume, commits, now);
        }
    }

    fn start(&mut self, view: &View, volume: ImageId, commits: u64, now: Mono) {
        let Some(schedule) = self.schedules.get_mut(&volume) else { return };
        let Some(name) = view.image_records().get(&volume).map(|image| image.name.clone()) else { return };
        let Some(kind) = Kind::of(&name) else { return };
        let contact = self.contact.clone();

        schedule.checking_commits = Some(commits);
        schedule.started_at = now;
        schedule.thread.spawn(now, move |stop| {
            admin_volumes::check::recheck(&mut contact.connect()?, kind, &name, stop)
        });
    }

    /// Whether a damaged volume has not been checked under its present leader.
    pub(crate) fn is_pending(&self, volume: ImageId) -> bool {
        self.schedules.get(&volume).is_some_and(|schedule| schedule.checked_commits.is_none())
    }

    /// Reports that checks keep failing. It has no names, as the service's record is not the volume's owner's alone.
    pub(crate) fn failure(&self) -> Option<PartFailure> {
        let is_failing = self.schedules.values().any(|schedule| schedule.thread.lasting_failure().is_some());
        let sentence = "cannot check a damaged volume again, and its log says why";
        is_failing.then(|| PartFailure { sentence: sentence.to_owned(), is_optional: true })
    }

    /// Cancels the running check without waiting for it. The cluster removes its snapshot if the process ends first.
    pub(crate) fn cancel(&self) {
        for schedule in self.schedules.values() {
            schedule.thread.cancel();
        }
    }
}
