//! The one thread of a service that asks the nodes for their load, however many callers look, and records the used space.

use super::history::{History, INTERVAL, RateHistory};
use super::{Meter, Sample, capacity};
use crate::Error;
use crate::cluster::{Cluster, Contact};
use client::{AdminError, Options};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch, wall_ms};
use support_os::{process, random_u128};
use wire::access::KeyRole;

/// How long the metadata may take, in milliseconds: enough to leave a node that hangs.
const METADATA_MS: u64 = 4_000;
/// With more services than this, only those sample that somebody has asked: each of them costs every node a connection.
const SERVICES_MAX: usize = 8;
/// For how long they go on then.
const INTEREST: Duration = Duration::from_secs(7 * 24 * 3600);
/// How often the services are counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(300);

struct State {
    history: History,
    /// With the time since the start.
    latest: Result<(Arc<Sample>, Duration), AdminError>,
    wanted_until: Deadline,
}

/// See the module. Dropping it ends the thread.
pub struct Sampler {
    state: Arc<Mutex<State>>,
    clock: Stopwatch,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn no_answer() -> AdminError {
    AdminError::NoAnswer { last: wire::Status::NotActive }
}

impl Sampler {
    /// Starts the thread. A cluster that cannot be reached shows in `latest`.
    pub fn start(contact: Contact) -> Result<Self, Error> {
        let (history, wanted_until) = (History::new(random_u128()? as u64), Deadline::after(Duration::ZERO));
        let state = Arc::new(Mutex::new(State { history, latest: Err(no_answer()), wanted_until }));
        let (shared, clock) = (Arc::downgrade(&state), Stopwatch::start());
        process::thread("rates", move || run(&contact, &shared, clock))?;
        Ok(Self { state, clock })
    }

    fn asked(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        state.wanted_until = Deadline::after(INTEREST);
        state
    }

    /// The last sample and its age, or why the last try has failed.
    pub fn latest(&self) -> Result<(Arc<Sample>, Duration), Error> {
        let latest = self.asked().latest.clone();
        let (sample, at) =
            latest.map_err(|source| Error::Admin { what: "ask the nodes for their load".into(), source })?;
        Ok((sample, self.clock.elapsed().saturating_sub(at)))
    }

    /// The points after a cursor, or those of the last hour.
    pub fn history(&self, since: Option<&str>) -> RateHistory {
        self.asked().history.since(since, self.clock.elapsed(), wall_ms())
    }
}

/// What the thread has.
struct Work {
    cluster: Cluster,
    meter: Meter,
    are_services_few: bool,
    count_due: Deadline,
    record_due: Deadline,
}

impl Work {
    fn new(contact: &Contact) -> Result<Self, Error> {
        let options = Options { admin_timeout_ms: METADATA_MS, ..Options::default() };
        let (cluster, now) =
            (contact.client_of(&contact.addresses()?, options)?, Deadline::after(Duration::ZERO));
        Ok(Self { cluster, meter: Meter::default(), are_services_few: true, count_due: now, record_due: now })
    }

    fn sample(&mut self, is_wanted: bool) -> Result<Option<Sample>, Error> {
        if self.count_due.passed() {
            self.are_services_few = self.cluster.range(placement::files::SERVICES)?.len() <= SERVICES_MAX;
            self.count_due = Deadline::after(COUNT_INTERVAL);
        }
        if is_wanted || self.are_services_few {
            return self.meter.sample(&mut self.cluster).map(Some);
        }
        self.meter = Meter::default();
        Ok(None)
    }

    fn record(&mut self) {
        if !self.record_due.passed() {
            return;
        }
        let recorded = self.cluster.rights().and_then(|rights| match rights.role {
            KeyRole::Admin => capacity::record(&mut self.cluster),
            _ => Ok(COUNT_INTERVAL),
        });
        let recorded =
            recorded.inspect_err(|error| tracing::info!("the used space was not recorded: {error}"));
        self.record_due = Deadline::after(recorded.unwrap_or(capacity::RETRY));
    }
}

fn run(contact: &Contact, state: &Weak<Mutex<State>>, clock: Stopwatch) {
    let mut work = None;
    while let Some(state) = state.upgrade() {
        let (next, is_wanted) = (Deadline::after(INTERVAL), !lock(&state).wanted_until.passed());
        let sampled = work
            .take()
            .map_or_else(|| Work::new(contact), Ok)
            .and_then(|one| work.insert(one).sample(is_wanted));
        let (now, is_reached) = (clock.elapsed(), sampled.is_ok());
        let mut kept = lock(&state);
        kept.latest = match sampled {
            Ok(None) => Err(no_answer()),
            Ok(Some(sample)) => {
                kept.history.add(now, Some(&sample));
                Ok((Arc::new(sample), now))
            }
            Err(error) => {
                tracing::debug!("the nodes were not asked for their load: {error}");
                kept.history.add(now, None);
                Err(if let Error::Admin { source, .. } = error { source } else { no_answer() })
            }
        };
        drop(kept);
        work.iter_mut().filter(|_| is_reached).for_each(Work::record);
        while !next.passed() {
            std::thread::park_timeout(next.left());
        }
    }
}
