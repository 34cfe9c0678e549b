//! A service's sampling thread. It polls the nodes once for all callers of the API, notes which are up, and records the used space.

use super::history::{INTERVAL, RateBuffer, RateHistory};
use super::{RateMeter, RateSample, capacity};
use crate::health::sightings::NodeSightings;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use client::{AdminError, Options};
use meta::date::WEEK_S;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch, wall_ms};
use support_os::{process, random_u128};
use wire::access::KeyRole;

/// The timeout for metadata requests. It is long enough to fail over from a node that hangs.
const METADATA_TIMEOUT_MS: u64 = 4_000;
/// With more services than this, each samples only on demand, because each costs every node a connection.
const SERVICES_MAX: usize = 8;
/// How long sampling on demand continues after the last request.
const DEMAND_LIFETIME: Duration = Duration::from_secs(WEEK_S);
/// How often the services are counted, and how often a key that may not record the used space is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Clone)]
struct TimedSample {
    sample: Arc<RateSample>,
    /// The time since the sampler started.
    taken_at: Duration,
}

struct SharedState {
    history: RateBuffer,
    latest: Result<TimedSample, AdminError>,
    demand_expiry: Deadline,
    sightings: Arc<NodeSightings>,
}

impl SharedState {
    /// Stores the outcome of one round. `Ok(None)` means that there was no demand.
    fn publish(&mut self, now: Duration, outcome: Result<Option<RateSample>, Error>) {
        match outcome {
            Ok(None) => self.latest = Err(no_answer()),
            Ok(Some(sample)) => {
                self.history.add(now, Some(&sample));
                self.latest = Ok(TimedSample { sample: Arc::new(sample), taken_at: now });
            }
            Err(error) => {
                tracing::debug!("the nodes were not asked for their load: {error}");
                self.history.add(now, None);
                self.latest = match error {
                    Error::Admin { source, .. } => Err(source),
                    _ => Err(no_answer()),
                };
            }
        }
    }
}

/// The handle of the sampling thread. Dropping it ends the thread.
pub struct Sampler {
    state: Arc<Mutex<SharedState>>,
    clock: Stopwatch,
}

impl Sampler {
    /// Starts the thread. If the cluster cannot be reached, `latest` reports that.
    pub fn start(contact: Contact) -> Result<Self, Error> {
        let state = Arc::new(Mutex::new(SharedState {
            history: RateBuffer::new(random_u128()? as u64),
            latest: Err(no_answer()),
            sightings: Arc::default(),
            demand_expiry: Deadline::after(Duration::ZERO),
        }));
        let clock = Stopwatch::start();

        let weak_state = Arc::downgrade(&state);
        process::spawn_thread("rates", move || run(&contact, &weak_state, clock))?;
        Ok(Self { state, clock })
    }

    /// Returns the last sample and its age, or the reason why the last attempt failed.
    pub fn latest(&self) -> Result<(Arc<RateSample>, Duration), Error> {
        let latest = self.lock_and_renew_demand().latest.clone();
        match latest {
            Ok(TimedSample { sample, taken_at }) => {
                Ok((sample, self.clock.elapsed().saturating_sub(taken_at)))
            }
            Err(source) => Err(Error::Admin { what: "ask the nodes for their load".into(), source }),
        }
    }

    /// Returns the points after a cursor, or those of the last hour.
    pub fn history(&self, cursor: Option<&str>) -> RateHistory {
        self.lock_and_renew_demand().history.since(cursor, self.clock.elapsed(), wall_ms())
    }

    pub fn sightings(&self) -> Arc<NodeSightings> {
        lock(&self.state).sightings.clone()
    }

    fn lock_and_renew_demand(&self) -> MutexGuard<'_, SharedState> {
        let mut state = lock(&self.state);
        state.demand_expiry = Deadline::after(DEMAND_LIFETIME);
        state
    }
}

/// Poisoning is ignored, because the state is only statistics.
fn lock(state: &Mutex<SharedState>) -> MutexGuard<'_, SharedState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn no_answer() -> AdminError {
    AdminError::NoAnswer { last: wire::Status::NotActive }
}

/// The thread's own state, once it has a client of the cluster.
struct SamplerWorker {
    cluster: Cluster,
    meter: RateMeter,
    sightings: Arc<NodeSightings>,
    is_on_demand: bool,
    next_service_count: Deadline,
    next_capacity_point: Deadline,
}

impl SamplerWorker {
    fn connect(contact: &Contact) -> Result<Self, Error> {
        let options = Options { admin_timeout_ms: METADATA_TIMEOUT_MS, ..Options::default() };
        let cluster = contact.connect_with(&contact.addresses()?, options)?;

        let now = Deadline::after(Duration::ZERO);
        Ok(Self {
            cluster,
            meter: RateMeter::default(),
            sightings: Arc::default(),
            is_on_demand: false,
            next_service_count: now,
            next_capacity_point: now,
        })
    }

    fn run_round(&mut self, state: &Mutex<SharedState>, clock: Stopwatch) {
        let demand_expiry = lock(state).demand_expiry;
        let outcome = self.sample(demand_expiry);
        let is_reachable = outcome.is_ok();

        let now = clock.elapsed();
        lock(state).sightings = self.sightings.clone();
        lock(state).publish(now, outcome);

        if is_reachable && self.next_capacity_point.passed() {
            let pause = self.record_capacity().unwrap_or_else(|error| {
                tracing::info!("the used space was not recorded: {error}");
                capacity::RETRY_INTERVAL
            });
            self.next_capacity_point = Deadline::after(pause);
        }
    }

    fn sample(&mut self, demand_expiry: Deadline) -> Result<Option<RateSample>, Error> {
        Arc::make_mut(&mut self.sightings).update(&mut self.cluster)?;

        if self.next_service_count.passed() {
            self.is_on_demand = self.cluster.range(placement::files::SERVICES)?.len() > SERVICES_MAX;
            self.next_service_count = Deadline::after(RECHECK_INTERVAL);
        }

        if self.is_on_demand && demand_expiry.passed() {
            // Dropping the meter closes its connections to the nodes.
            self.meter = RateMeter::default();
            return Ok(None);
        }
        self.meter.sample(&mut self.cluster).map(Some)
    }

    /// Returns the time until the next attempt.
    fn record_capacity(&mut self) -> Result<Duration, Error> {
        if self.cluster.rights()?.role != KeyRole::Admin {
            return Ok(RECHECK_INTERVAL);
        }
        capacity::record(&mut self.cluster)
    }
}

fn run(contact: &Contact, state: &Weak<Mutex<SharedState>>, clock: Stopwatch) {
    let mut worker = None;
    while let Some(state) = state.upgrade() {
        let next_round = Deadline::after(INTERVAL);

        if worker.is_none() {
            match SamplerWorker::connect(contact) {
                Ok(connected) => worker = Some(connected),
                Err(error) => lock(&state).publish(clock.elapsed(), Err(error)),
            }
        }
        if let Some(worker) = &mut worker {
            worker.run_round(&state, clock);
        }

        while !next_round.passed() {
            std::thread::park_timeout(next_round.remaining());
        }
    }
}
