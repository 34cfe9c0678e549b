//! Checks the volumes with lost data that this service leads, so that their warnings follow what users replace or delete.

use admin::cluster::Contact;
use meta::problems::bad_data_digest;
use meta::view::View;
use placement::files::Kind;
use placement::losses::VolumeVerdict;
use reactor::Mono;
use std::collections::BTreeMap;
use std::thread::JoinHandle;
use support_os::Stop;
use wire::ImageId;

/// The interval at which the volumes are looked at.
const LOOK_MS: u64 = 1_000;
/// The pause before a check doubles within these bounds, until its result changes.
const PAUSE_MS_MIN: u64 = 5_000;
const PAUSE_MS_MAX: u64 = 900_000;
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
    paused_at: Mono,
    pause_ms: u64,
    last_duration_ms: u64,
}

impl Schedule {
    fn new(damage: Damage, now: Mono, last_duration_ms: u64) -> Self {
        Self { damage, checked_commits: None, paused_at: now, pause_ms: PAUSE_MS_MIN, last_duration_ms }
    }

    fn due(&self, commits: u64) -> Mono {
        let is_retained =
            self.damage.verdict == Some(VolumeVerdict::Retained { bad_blocks: self.damage.bad_blocks });
        let is_idle = self.checked_commits.is_some_and(|checked| is_retained || checked == commits);
        let pause_ms = if is_idle { IDLE_PAUSE_MS } else { self.pause_ms };
        self.paused_at.plus_ms(pause_ms.max(self.last_duration_ms * PAUSE_FACTOR))
    }
}

struct RunningCheck {
    volume: ImageId,
    damage: Damage,
    commits: u64,
    started_at: Mono,
    stop: Stop,
    /// It returns whether the check came to a result.
    thread: JoinHandle<bool>,
}

/// One check runs at a time.
pub(crate) struct Rechecks {
    contact: Contact,
    schedules: BTreeMap<ImageId, Schedule>,
    running: Option<RunningCheck>,
    look_at: Mono,
}

impl Rechecks {
    pub(crate) fn new(contact: &Contact) -> Self {
        Self { contact: contact.clone(), schedules: BTreeMap::new(), running: None, look_at: Mono(0) }
    }

    /// `led` has the volumes that this service leads, each with its leader's count of commits.
    pub(crate) fn step(&mut self, view: &View, led: impl Iterator<Item = (ImageId, u64)>, now: Mono) {
        if now < self.look_at {
            return;
        }
        self.look_at = now.plus_ms(LOOK_MS);
        self.reap(now);

        let mut before = std::mem::take(&mut self.schedules);
        let mut candidates = Vec::new();
        for (volume, commits) in led {
            let Some(damage) = Damage::of(view, volume) else { continue };
            let schedule = match before.remove(&volume) {
                Some(schedule) if schedule.damage == damage => schedule,
                outdated => Schedule::new(damage, now, outdated.map_or(0, |old| old.last_duration_ms)),
            };
            candidates.push((schedule.due(commits), volume, commits));
            self.schedules.insert(volume, schedule);
        }

        if let Some(running) = &self.running {
            if !self.schedules.contains_key(&running.volume) {
                running.stop.request();
            }
        } else if let Some((due, volume, commits)) = candidates.into_iter().min()
            && due <= now
        {
            self.running = self.start(view, volume, commits, now);
        }
    }

    fn start(&self, view: &View, volume: ImageId, commits: u64, now: Mono) -> Option<RunningCheck> {
        let damage = self.schedules.get(&volume)?.damage;
        let name = view.image_records().get(&volume)?.name.clone();
        let kind = Kind::of(&name)?;
        let contact = self.contact.clone();
        let stop = Stop::never();
        let signal = stop.clone();

        let thread = support_os::process::spawn_or_log("check", move || {
            let outcome = contact
                .connect()
                .and_then(|mut cluster| admin_volumes::check::recheck(&mut cluster, kind, &name, signal));
            outcome.inspect_err(|error| tracing::info!("{name} will be checked later: {error}")).is_ok()
        })?;
        Some(RunningCheck { volume, damage, commits, started_at: now, stop, thread })
    }

    fn reap(&mut self, now: Mono) {
        let Some(check) = self.running.take_if(|check| check.thread.is_finished()) else { return };
        let has_result = check.thread.join().unwrap_or(false);
        let Some(schedule) = self.schedules.get_mut(&check.volume) else { return };

        schedule.checked_commits = (has_result && schedule.damage == check.damage).then_some(check.commits);
        schedule.paused_at = now;
        schedule.pause_ms = PAUSE_MS_MAX.min(2 * schedule.pause_ms);
        // The end is noticed only at the next look.
        schedule.last_duration_ms = (now.since(check.started_at) / 1_000_000).saturating_sub(LOOK_MS);
    }

    /// Cancels the running check without waiting for it. The cluster removes its snapshot if the process ends first.
    pub(crate) fn cancel(&self) {
        if let Some(running) = &self.running {
            running.stop.request();
        }
    }
}
