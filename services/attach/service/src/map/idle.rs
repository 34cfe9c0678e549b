//! A device that is mapped on demand holds its image only while somebody has it open. Otherwise it is *idle*: it keeps its path and its
//! number, and the cluster knows nothing of it. These are the rules for both drivers.
//!
//! The kernel drops all that it has cached of a device when the last user closes it, and caches nothing without a request.
//! Invariant: a device is idle only if it was seen closed, and no request has been answered since. So an idle device is as good as
//! a new one, whatever happens to its image, and needs no fence.

use super::Directory;
use crate::Error;
use crate::device::{self, Backend, Device, OpenDevices, Progress};
use crate::error::MapError;
use crate::own_image::refused_use;
use crate::record::{Idleness, Record, Store};
use rustix::thread::{CapabilitySet, capabilities};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use support_os::deadline::Stopwatch;

/// How long a device keeps its image after its last request, and after `drystone map`. A program that is about to open it then has no
/// delay.
const RELEASE_AFTER: Duration = Duration::from_secs(2);
/// How often it is looked whether devices without requests are open.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// How long requests wait for an image that another host has. That host's device may be about to release it.
const REFUSAL_LIMIT: Duration = Duration::from_secs(10);
/// How long the store's lock is waited for. Whoever unmaps a ublk device has it, and waits for the thread that calls.
const LOCK_LIMIT: Duration = Duration::from_secs(1);

/// A device that was seen closed.
#[derive(Clone, Copy)]
pub struct Closed {
    /// What its requests had done before that.
    pub progress: Progress,
    /// It was seen open since it took its image. Otherwise the machine of a migration may be still to come, and needs its admission.
    pub was_open: bool,
}

/// Finds the devices that can release their images.
pub struct UnusedDevices {
    /// What the requests of each device did at the last look, and since when that has been so.
    quiet: BTreeMap<Device, (Progress, Stopwatch)>,
    open: OpenDevices,
    seen_open: BTreeSet<Device>,
    last_look: Stopwatch,
    has_warned: bool,
}

impl UnusedDevices {
    pub fn new() -> Self {
        Self {
            quiet: BTreeMap::new(),
            open: OpenDevices::default(),
            seen_open: BTreeSet::new(),
            last_look: Stopwatch::start(),
            has_warned: false,
        }
    }

    /// Those of these devices that are closed.
    pub fn among(&mut self, devices: impl Iterator<Item = Device>) -> BTreeMap<Device, Closed> {
        if self.last_look.elapsed() < LOOK_INTERVAL {
            return BTreeMap::new();
        }
        self.last_look = Stopwatch::start();

        let devices = BTreeSet::from_iter(devices);
        self.seen_open.retain(|device| devices.contains(device));

        let mut before = std::mem::take(&mut self.quiet);
        for device in devices {
            let Some(progress) = device::progress(device).filter(|now| now.in_flight == 0) else { continue };
            let unchanged = before.remove(&device).filter(|(then, _)| *then == progress);
            self.quiet.insert(device, unchanged.unwrap_or((progress, Stopwatch::start())));
        }

        let due = self.quiet.iter().filter(|(_, (_, since))| since.elapsed() >= RELEASE_AFTER);
        let due: BTreeSet<Device> = due.map(|(device, _)| *device).collect();
        if due.is_empty() || !self.sees_all_processes() {
            return BTreeMap::new();
        }

        let closed = self.open.closed(due.clone());
        self.seen_open.extend(due.into_iter().filter(|device| !closed.contains(device)));

        let describe = |device: Device| {
            let (progress, _) = self.quiet.get(&device)?;
            Some((device, Closed { progress: *progress, was_open: self.seen_open.contains(&device) }))
        };
        closed.into_iter().filter_map(describe).collect()
    }

    fn sees_all_processes(&mut self) -> bool {
        let sees_all = capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_PTRACE));
        if !sees_all && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "devices never release their images: their users cannot be seen without CAP_SYS_PTRACE"
            );
        }
        sees_all
    }
}

/// Makes a device idle that was closed after its requests had made the progress `seen`, unless it has been mapped or used since.
/// `detach` has to keep further requests from the image, and says whether it could. Returns whether the device is idle.
pub fn release(
    store: &Store,
    backend: &Backend,
    seen: Progress,
    detach: impl FnOnce() -> Result<bool, Error>,
) -> Result<bool, Error> {
    let _lock = store.lock_within(LOCK_LIMIT)?;
    let is_on_demand = store.record(backend).is_some_and(|record| record.on_demand);
    let device =
        device::find(backend).filter(|_| is_on_demand && !store.was_kept_within(backend, RELEASE_AFTER));
    let Some(device) = device else { return Ok(false) };

    let is_untouched = || device::progress(device) == Some(seen);
    if !(is_untouched() && detach()? && is_untouched()) {
        return Ok(false);
    }

    // In this order, so that a crash leaves no device that is neither idle nor fenced.
    store.keep_idleness(backend, Some(Idleness::UntilRequest))?;
    store.forget_fence(backend)?;
    store.tell(backend, None)?;
    tracing::info!(%device, "nobody has it open, so it releases its image");
    Ok(true)
}

impl Directory {
    /// Takes the image of an idle device by `open`, which also says whether it is writable. Then the device is not idle any more.
    pub(super) fn wake<T>(
        &mut self,
        store: &Store,
        (backend, record): (&Backend, &Record),
        idleness: Idleness,
        open: impl FnOnce() -> Result<(T, bool), Error>,
    ) -> Result<T, Error> {
        self.check_name(backend, &record.image)?;
        if !device::find(backend).is_some_and(device::is_read_only) {
            // A request may be that of any program that looks at all disks. It must not fence a host that is silent for a moment.
            if idleness == Idleness::UntilRequest {
                self.refuse_takeover(backend, &record.image)?;
            }
            self.refuse_after_failed_migration(backend, &record.image)?;
            if let Some(source) = self.refusal_of_new_device(backend)? {
                return Err(refused_use(&record.image, source));
            }
        }

        let (opened, is_writable) = open()?;
        self.check_name(backend, &record.image)?;
        let first_hold = is_writable.then(|| self.first_hold(backend)).transpose()?;
        let generation = self.generation(backend)?;

        let _lock = store.lock_within(LOCK_LIMIT)?;
        store.record(backend).ok_or_else(|| MapError::NotMapped(record.image.clone()))?;
        store.keep_first_hold(backend, first_hold)?;
        store.keep_generation(backend, generation)?;
        store.tell(backend, None)?;
        store.keep_idleness(backend, None)?;
        tracing::info!(image = record.image, "its idle device takes it again");
        Ok(opened)
    }
}

/// Decides how long an idle device tries to take its image.
#[derive(Default)]
pub struct Refusals {
    /// When the first and the last of a series came.
    series: Option<(Stopwatch, Stopwatch)>,
}

impl Refusals {
    /// Tells `drystone map` and `map ls` why the image could not be taken. Returns whether the requests that wait are to fail.
    pub fn note(&mut self, store: &Store, backend: &Backend, idleness: Idleness, error: &Error) -> bool {
        if let Err(error) = tell(store, backend, idleness, error) {
            tracing::warn!("{error}");
        }
        if !error.is_refusal() {
            return false;
        }

        let series = self.series.take().filter(|(_, last)| last.elapsed() < REFUSAL_LIMIT);
        let first = series.map_or_else(Stopwatch::start, |(first, _)| first);
        let is_final = first.elapsed() >= REFUSAL_LIMIT;
        self.series = Some((first, Stopwatch::start()));
        is_final
    }
}

fn tell(store: &Store, backend: &Backend, tried_as: Idleness, error: &Error) -> Result<(), Error> {
    let _lock = store.lock_within(LOCK_LIMIT)?;
    if store.idleness(backend) != Some(tried_as) {
        return Ok(());
    }

    // The command adds these words itself.
    let why = match error {
        Error::Admin(admin_cluster::Error::Admin { source, .. }) => source.to_string(),
        other => other.to_string(),
    };
    store.tell(backend, Some(&why))?;

    let is_answer = error.is_refusal() || matches!(error, Error::Map(MapError::NoService { .. }));
    if tried_as == Idleness::Wanted && is_answer {
        store.keep_idleness(backend, Some(Idleness::UntilRequest))?;
    }
    Ok(())
}
