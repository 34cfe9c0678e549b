//! What a leader's thread does when its volume fails from damage or for lack of space. Any other service would fail in the same way,
//! so it keeps the hold, and serves reads. If the volume cannot even be read, it answers every call with an error.

use super::{LeaderLoop, SharedState, identify};
use crate::lead::Lead;
use crate::locked;
use reactor::Mono;
use volume::{Fault, Leader};
use volume_client::{Error, ImageDevice, Protocol};

/// The interval at which a leader without space tries a write.
const SPACE_PROBE_MS: u64 = 5_000;
/// The interval at which a damaged volume is opened on trial, since a good copy may have come back with its disk.
const DAMAGE_PROBE_MS: u64 = 30_000;

/// Why the volume is not written, and when the thread next looks whether that is over.
#[derive(Clone, Copy)]
pub(super) struct Degradation {
    fault: Fault,
    /// The leader that has failed was past its takeover.
    was_running: bool,
    probe_at: Mono,
}

fn next_probe(now: Mono, fault: Fault) -> Mono {
    now.plus_ms(if fault == Fault::NoSpace { SPACE_PROBE_MS } else { DAMAGE_PROBE_MS })
}

impl<L: Lead> LeaderLoop<'_, L> {
    /// Leads the volume as far as it allows. Each failure goes one stage down, so there are at most three rounds.
    pub(super) fn lead(mut self) -> Result<(), Error> {
        let image = &self.task.plan.admission.image;
        let name = image.split_once('/').map_or(image.as_str(), |(_, name)| name);
        let repair = format!("`drystone {} repair {name}` rebuilds its names", L::Protocol::KIND.command());

        let Some(error) = self.run_stage()? else { return Ok(()) };
        let fault = if error.is_no_space() { Fault::NoSpace } else { Fault::Damaged };
        let remedy = if error.is_no_space() { "free some space, or add a disk" } else { &repair };
        tracing::warn!("{image} cannot be changed: {error}; {remedy}");
        self.degrade(fault);

        let Some(error) = self.run_stage()? else { return Ok(()) };
        tracing::error!("{image} cannot be read: {error}; {repair}");
        self.degrade(Fault::Damaged);
        self.run()
    }

    /// Opens the volume and leads it. Returns the error that has ended that, if another service would meet it too.
    fn run_stage(&mut self) -> Result<Option<volume::Error>, Error> {
        let result = self.open().map_err(Error::from).and_then(|leader| {
            self.leader = Some(leader);
            self.run()
        });

        match result {
            Err(Error::Volume(error)) if error.is_damage() || error.is_no_space() => Ok(Some(error)),
            other => other.map(|()| None),
        }
    }

    fn open(&self) -> volume::Result<Leader<L::Kind>> {
        let event_loop = &self.pump.event_loop;
        let identity = identify(&mut event_loop.borrow_mut(), self.task.plan.image, self.pump.handle);
        let now = self.task.now(&mut event_loop.borrow_mut());
        let SharedState { config, file_system, .. } = *locked(&self.task.shared);
        let config = L::config(config, file_system);

        let pump = self.pump.clone();
        let device = ImageDevice::boxed(event_loop, pump.handle, move || pump.handle_events());
        match self.degradation {
            None => Leader::open_with(device, identity, config, now),
            Some(degradation) => Leader::open_read_only(device, identity, config, now, degradation.fault),
        }
    }

    /// Drops the leader and its connections. The gateways then send their calls again, as after any takeover.
    fn degrade(&mut self, fault: Fault) {
        let was_running = self.leader.take().is_some();
        self.published = None;

        let mut event_loop = self.pump.event_loop.borrow_mut();
        event_loop.with(|_, env| self.pump.front.borrow_mut().close_all(env));
        self.degradation =
            Some(Degradation { fault, was_running, probe_at: next_probe(event_loop.mono(), fault) });
    }

    /// Whether a new leader would do better than this one.
    pub(super) fn has_recovered(&mut self, now: Mono) -> bool {
        let Some(Degradation { fault, was_running, .. }) =
            self.degradation.filter(|degradation| degradation.probe_at <= now)
        else {
            return false;
        };

        let has_recovered = match &self.leader {
            None => self.open().is_ok(),
            Some(leader) if fault == Fault::NoSpace => leader.probe_writing(),
            // Of damage that only a later change has met, a trial would show nothing.
            Some(_) if was_running => false,
            Some(_) => self.open().is_ok_and(|trial| trial.is_takeover_complete() && trial.probe_writing()),
        };

        let probe_at = next_probe(self.pump.event_loop.borrow_mut().mono(), fault);
        self.degradation = Some(Degradation { fault, was_running, probe_at });
        has_recovered
    }
}
