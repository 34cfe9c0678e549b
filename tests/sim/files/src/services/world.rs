//! One seed: rounds of faults, each followed by a calm time in which the services have to settle.

use super::machine::{
    Environment, FIRST_RELEASE, GIVES_WAY, GRACE_MS, LEADS, Machine, Message, NEIGHBOUR, NOTICE_MS, OWN,
    REMOVES_ADDRESS, Shared,
};
use super::mounts::{Mount, leader_of};
use super::users::{LISTED_MS, Use, date_ms};
use super::{PERCENT, checks, metadata};
use crate::world::Counts;
use crate::{Checked, Simulation};
use meta::view::View;
use placement::files::{ADDRESS, Export, FsOptions, Kind, service_key};
use reactor::Mono;
use reactor::Planted;
use serve_election::{Bounds, Bug, Election, Host, STEP_MS, Volume};
use sim_env::rng::Stream;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use wire::{ImageId, SessionId};

const ROUNDS: u32 = 3;
/// One in so many volumes is a file system. No seed has fewer volumes.
const VOLUMES: u64 = 3;
const NEWEST_RELEASE: u32 = 3;
/// The longest time of faults, and the longest single fault, in milliseconds.
const STORM_MS: u64 = 15_000;
const FAULT_MS: u64 = 5_000;
/// From the start of the last fault until leaders and the address have to be in place.
const SETTLE_MS: u64 = FAULT_MS + 10_000;
/// How long nothing may move after that. It is longer than every pause before a retry.
const STABLE_MS: u64 = GRACE_MS;
/// From an exclusion until the leaders have left.
const EXCLUSION_MS: u64 = 3_000;
/// From the first call or a mount until the volume has a leader, without faults.
const WAKE_MS: u64 = 2_000;
/// From the last use of a volume until its leader has retired, and the stores that waited for its slot have been visited.
const DRAIN_MS: u64 = LISTED_MS + 10_000;
/// How often users come or go in the time without faults.
const USE_CHANGES: u32 = 6;

const FREE_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 50));
const FREE_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x50));
const ANY_V4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
const ANY_V6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
const BINDINGS: [Option<IpAddr>; 6] =
    [Some(ANY_V6), Some(ANY_V6), Some(ANY_V6), Some(ANY_V4), Some(OWN), None];

/// What the last part of a seed does to each host, with a chance in percent.
#[derive(Clone, Copy)]
enum NetworkFault {
    Exclusion { percent: u32 },
    MissedByMounts { percent: u32 },
}

/// A running service.
struct Process {
    election: Election,
    view: View,
    /// How much of the metadata's log was sent to it, and how much has arrived.
    sent: usize,
    heard: usize,
    on_record_since: Option<Mono>,
    is_leaving: bool,
}

pub struct World {
    shared: Shared,
    machines: Vec<Machine>,
    processes: Vec<Option<Process>>,
    mounts: [Mount; 2],
    sessions: u64,
    /// Draws users and bounds. It is `None` in a seed without users, whose services have the default bounds and so lead all volumes.
    demand: Option<Stream>,
    /// Each service that starts gets these, with a smaller cache.
    bounds: Bounds,
    planted: Planted<Bug>,
}

/// Bounds that a few volumes reach within seconds.
fn draw_bounds(rng: &mut Stream) -> Bounds {
    let warm_max = rng.between(0, 3) as usize;
    Bounds {
        leaders_max: warm_max + rng.between(1, 3) as usize,
        warm_max,
        visits_max: rng.between(1, 2) as usize,
        idle_after_ms: rng.between(1_500, 3_000),
        unused_idle_after_ms: rng.between(500, 1_500),
        visit_retry_ms: rng.between(500, 2_000),
    }
}

fn pick<T: Copy>(rng: &mut Stream, all: &[T]) -> T {
    all[rng.below(all.len() as u64) as usize]
}

/// Delivers the messages that are due. Requests also arrive after their sender's death.
fn deliver(env: &mut Environment<'_>, mut process: Option<&mut Process>) {
    let now = env.shared.now;
    for (arrival, message) in std::mem::take(&mut env.machine.in_flight) {
        let is_unread = now < env.machine.paused_until && !matches!(message, Message::Request(..));
        if now < arrival || is_unread || !env.is_connected() {
            let is_lost = !env.is_connected()
                && !matches!(message, Message::Watch(_))
                && env.shared.rng.chance(5 * PERCENT);
            if !is_lost {
                env.machine.in_flight.push((arrival, message));
            }
            continue;
        }

        match (message, &mut process) {
            (Message::Request(session, ticket, request), _) => {
                if let Some(reply) = env.shared.metadata.execute(now, request) {
                    env.post(Message::Reply(session, ticket, reply));
                }
            }
            (Message::Reply(session, ticket, reply), Some(Process { election, .. }))
                if session == env.machine.session =>
            {
                election.on_reply(now, ticket, &reply);
            }
            (Message::Watch(end), Some(Process { election, view, heard, .. })) if end > *heard => {
                for (key, item) in &env.shared.metadata.log[*heard..end] {
                    metadata::apply(view, key, item.as_ref());
                    election.on_change(key, item.as_ref());
                }
                *heard = end;
            }
            _ => {}
        }
    }
}

impl Process {
    /// Returns whether it continues running.
    fn step(&mut self, env: &mut Environment<'_>) -> bool {
        let now = env.shared.now;
        let end = env.shared.metadata.log.len();
        if std::mem::replace(&mut self.sent, end) < end {
            env.post(Message::Watch(end));
        }

        let mut volumes = env.shared.volumes.clone();
        for (image, volume) in &mut volumes {
            volume.can_lead = env.machine.may_lead;
            volume.is_needed = self.view.is_needed(*image);
            volume.work_due_ms = self.view.files.work_due_ms.get(image).copied();
            volume.activity = env.machine.leaders.get(image).and_then(|thread| thread.activity);
        }
        let own = (self.heard > 0).then(|| env.machine.record(&volumes));
        self.election.step(now, Some(date_ms(now)), own, &volumes, env);

        if env.is_connected() {
            env.run_leaders(&mut self.election);
        }
        let has_left = self.is_leaving && self.election.has_left(now);
        if has_left {
            env.remove_address();
        }
        !has_left
    }

    /// Keeps the times by which migrations are judged.
    fn track_record(&mut self, env: &mut Environment<'_>) {
        let now = env.shared.now;
        if !env.machine.may_lead || env.shared.metadata.lease_of(&service_key(env.machine.session)).is_none()
        {
            self.on_record_since = None;
        } else if self.on_record_since.get_or_insert(now).plus_ms(NOTICE_MS) <= now {
            env.shared.last_seen.insert(env.machine.release, now);
        }
    }
}

impl World {
    fn with_demand(seed: u64, bug: Option<Bug>, mut demand: Option<Stream>) -> Self {
        let mut rng = Stream::new(seed, "services");
        let hosts = rng.between(2, 4) as usize;
        let machine = |index| {
            let release = FIRST_RELEASE + u32::from(rng.chance(70 * PERCENT));
            Machine { index, release, has_carrier: true, ..Machine::default() }
        };
        let machines = (0..hosts).map(machine).collect();
        let shared = Shared {
            now: Mono(0),
            rng,
            metadata: Default::default(),
            address: None,
            volumes: Default::default(),
            users: Default::default(),
            formats: Default::default(),
            last_seen: Default::default(),
            answering: Vec::new(),
            cached: None,
            violation: None,
            steps: Vec::new(),
            counts: Counts::new(),
        };
        let processes = (0..hosts).map(|_| None).collect();
        let bounds = demand.as_mut().map_or(Bounds::DEFAULT, draw_bounds);
        Self {
            shared,
            machines,
            processes,
            mounts: Default::default(),
            sessions: 0,
            demand,
            bounds,
            planted: bug.into(),
        }
    }

    /// Starts a service with new flags, and sometimes in the next release.
    fn start(&mut self, index: usize) {
        let rng = &mut self.shared.rng;
        let machine = &mut self.machines[index];
        self.sessions += 1;
        machine.session = SessionId(self.sessions);
        machine.release = NEWEST_RELEASE.min(machine.release + u32::from(rng.chance(40 * PERCENT)));
        machine.may_lead = rng.chance(85 * PERCENT);
        machine.may_add = rng.chance(90 * PERCENT);
        machine.nfs = pick(rng, &BINDINGS);
        machine.s3 = pick(rng, &BINDINGS);
        machine.bounds = self.bounds;
        if let Some(demand) = &mut self.demand
            && demand.chance(30 * PERCENT)
        {
            machine.bounds.warm_max = demand.between(0, self.bounds.warm_max as u64) as usize;
        }
        machine.leaders.clear();
        machine.in_flight.retain(|(_, message)| !matches!(message, Message::Watch(_)));

        let election = Election::new(machine.session, GRACE_MS, machine.bounds, self.planted);
        self.processes[index] = Some(Process {
            election,
            view: View::default(),
            sent: 0,
            heard: 0,
            on_record_since: None,
            is_leaving: false,
        });
        self.shared.note(index, "starts");
    }

    fn set_address(&mut self) {
        let choices = [Some(FREE_V4), Some(FREE_V4), Some(FREE_V4), Some(FREE_V6), Some(NEIGHBOUR), None];
        self.shared.address = pick(&mut self.shared.rng, &choices);
        match self.shared.address {
            Some(address) => self.shared.metadata.put(ADDRESS.to_owned(), format!("\"{address}/24\""), None),
            None => self.shared.metadata.delete(ADDRESS),
        }
    }

    fn set_volume(&mut self, number: u64) -> Checked {
        let kind = if number.is_multiple_of(VOLUMES) { Kind::FileSystem } else { Kind::Store };
        let mut options = FsOptions { stopped: self.shared.rng.chance(20 * PERCENT), ..FsOptions::default() };
        if self.shared.rng.chance(75 * PERCENT) {
            match kind {
                Kind::Store => options.port = Some(9000 + number as u16),
                _ => options.exports.push(Export::to("192.0.2.0/24".parse()?)),
            }
        }
        self.shared.volumes.insert(
            ImageId(number),
            Volume { kind, options, can_lead: false, is_needed: false, work_due_ms: None, activity: None },
        );
        Ok(())
    }

    /// A user of some volume comes or goes.
    fn change_use(&mut self) {
        let Some(demand) = &mut self.demand else { return };
        let image = ImageId(demand.below(self.shared.volumes.len() as u64));
        let can_be_mounted = self.shared.volumes[&image].kind == Kind::FileSystem;

        let uses = &mut self.shared.users.uses;
        let what = if uses.remove(&image).is_some() {
            "a user leaves"
        } else if can_be_mounted && demand.chance(60 * PERCENT) {
            uses.insert(image, Use::QuietMount);
            "a volume is mounted"
        } else {
            uses.insert(image, Use::Calls);
            "a gateway begins to call"
        };
        self.shared.note_use(image, what);
    }

    /// Gives a store work of its own, which is due within this time.
    fn schedule_work(&mut self, image: ImageId, within_ms: u64) {
        if let Some(demand) = &mut self.demand
            && self.shared.volumes[&image].kind == Kind::Store
        {
            let due = self.shared.now.plus_ms(demand.below(within_ms));
            self.shared.users.work_due.entry(image).or_insert(due);
        }
    }

    fn inject_fault(&mut self) -> Checked {
        let now = self.shared.now;
        let rng = &mut self.shared.rng;
        // The holder's faults matter most.
        let index = match self.shared.cached {
            Some(holder) if rng.chance(40 * PERCENT) => holder,
            _ => rng.below(self.machines.len() as u64) as usize,
        };
        let until = now.plus_ms(rng.below(FAULT_MS));
        let machine = &mut self.machines[index];
        let Some(process) = &mut self.processes[index] else {
            self.start(index);
            return Ok(());
        };

        let what = match rng.below(15) {
            0 => {
                self.processes[index] = None;
                "crashes"
            }
            1 => {
                process.is_leaving = true;
                process.election.leave(now, &mut Environment { machine, shared: &mut self.shared });
                "stops"
            }
            2 | 3 => {
                machine.paused_until = until;
                "pauses"
            }
            4 | 5 => {
                machine.partitioned_until = until;
                "is partitioned"
            }
            6..=8 => {
                machine.slow_until = until;
                "has a slow network"
            }
            9 | 10 => {
                machine.has_carrier = !machine.has_carrier;
                if machine.has_carrier { "gets its carrier" } else { "loses its carrier" }
            }
            11 => {
                machine.leaders_fail_until = until;
                "cannot open volumes"
            }
            12 => {
                machine.s3 = pick(rng, &BINDINGS);
                machine.are_ports_taken = rng.chance(30 * PERCENT);
                "has a part that fails or starts"
            }
            13 => {
                let number = rng.below(self.shared.volumes.len() as u64);
                self.set_volume(number)?;
                "changes a volume"
            }
            _ => {
                self.set_address();
                "sets the address"
            }
        };
        self.shared.note(index, what);
        Ok(())
    }

    /// Kernels end lifetimes, and the client now and then believes whichever host answers for the address.
    fn step_segment(&mut self) {
        let shared = &mut self.shared;
        shared.answering.clear();
        for machine in &mut self.machines {
            machine.added.take_if(|(_, until)| *until <= shared.now);
            if let Some((address, _)) = machine.added.filter(|_| machine.has_carrier) {
                shared.answering.push((machine.index, address));
            }
        }

        // Only a contest is modelled: to ask again later would take a real client half a minute, and hide a missing announcement.
        if shared.answering.len() > 1 {
            let (host, address) = pick(&mut shared.rng, &shared.answering);
            if Some(address) == shared.address {
                shared.cached = Some(host);
            }
        }
    }

    fn run_for(&mut self, duration_ms: u64, fault_percent: u32) -> Checked {
        let end = self.shared.now.plus_ms(duration_ms);
        while self.shared.now < end {
            let now = self.shared.now.plus_ms(self.shared.rng.between(STEP_MS / 2, STEP_MS));
            self.shared.now = now;
            self.shared.metadata.expire_leases(now);
            if self.shared.rng.chance(fault_percent * PERCENT) {
                self.inject_fault()?;
            }
            if self.demand.as_mut().is_some_and(|demand| demand.chance(fault_percent * PERCENT / 2)) {
                self.change_use();
            }
            self.shared.users.step(now, &mut self.shared.metadata);
            self.step_segment();
            for (number, mount) in (1..).zip(&mut self.mounts) {
                mount.step(number, self.shared.volumes.keys().copied(), &mut self.shared.metadata);
            }

            for (machine, slot) in self.machines.iter_mut().zip(&mut self.processes) {
                let env = &mut Environment { machine, shared: &mut self.shared };
                deliver(env, slot.as_mut());
                let Some(process) = slot else { continue };
                process.track_record(env);
                if now >= env.machine.paused_until && !process.step(env) {
                    *slot = None;
                }
            }
            if let Some(violation) = self.shared.violation.take() {
                return Err(violation.into());
            }
        }
        Ok(())
    }

    fn running(&self) -> Vec<&Machine> {
        self.machines.iter().filter(|machine| self.processes[machine.index].is_some()).collect()
    }

    fn set_up(&mut self) -> Checked {
        self.set_address();
        let further = self.demand.as_mut().map_or(0, |demand| demand.between(0, VOLUMES));
        for number in 0..VOLUMES + further {
            self.set_volume(number)?;
            self.shared.formats.insert(ImageId(number), FIRST_RELEASE);
            self.shared.metadata.set_holder(ImageId(number), None);
            self.schedule_work(ImageId(number), SETTLE_MS);
        }

        for index in 0..self.machines.len() {
            self.start(index);
        }
        Ok(())
    }

    fn run_round(&mut self) -> Checked {
        let storm_ms = self.shared.rng.below(STORM_MS);
        let fault_percent = self.shared.rng.between(2, 25) as u32;
        self.run_for(storm_ms, fault_percent)?;

        self.run_for(SETTLE_MS, 0)?;
        checks::leaders(&self.shared, &self.running(), &self.mounts)?;
        checks::address(&self.shared, &self.running())?;
        self.drain()?;
        self.expect_stability(&[LEADS, REMOVES_ADDRESS])?;
        checks::formats(&self.shared, &self.running())
    }

    /// Lets idle leaders retire, and stores do their own work.
    fn drain(&mut self) -> Checked {
        if self.demand.is_some() {
            self.run_for(DRAIN_MS, 0)?;
        }
        checks::retirement(&self.shared, &self.running())?;
        checks::background_work(&self.shared, &self.running())
    }

    /// Without faults users come and go. They leave work in the stores that is due after their leaders have retired.
    fn run_demand(&mut self) -> Checked {
        for _ in 0..USE_CHANGES {
            self.change_use();
            self.run_for(WAKE_MS, 0)?;
            checks::wanted_leaders(&self.shared, &self.running())?;

            for image in Vec::from_iter(self.shared.users.uses.keys().copied()) {
                if leader_of(&self.shared.metadata, image).is_some() {
                    self.schedule_work(image, DRAIN_MS);
                }
            }
        }

        self.shared.users.uses.clear();
        self.run_for(DRAIN_MS, 0)?;
        self.drain()?;
        self.expect_stability(&[LEADS, REMOVES_ADDRESS])?;

        for _ in 0..VOLUMES {
            self.change_use();
        }
        Ok(())
    }

    /// For a while no service can open any volume, so that more volumes fail than a cache holds.
    fn run_failures(&mut self) -> Checked {
        for machine in &mut self.machines {
            machine.leaders_fail_until = self.shared.now.plus_ms(WAKE_MS + STABLE_MS);
        }
        self.run_for(WAKE_MS, 0)?;

        self.clear_failures();
        self.run_for(STABLE_MS, 0)?;
        checks::retries(&self.running(), STABLE_MS)?;

        self.run_for(SETTLE_MS, 0)?;
        checks::leaders(&self.shared, &self.running(), &self.mounts)
    }

    fn clear_failures(&mut self) {
        for machine in &mut self.machines {
            machine.failures.clear();
        }
    }

    fn exclude_hosts(&mut self, percent: u32) {
        for machine in &mut self.machines {
            machine.is_excluded = self.shared.rng.chance(percent * PERCENT);
            if machine.is_excluded {
                self.shared.note(machine.index, "is excluded");
            }
        }
    }

    fn hide_hosts_from_mounts(&mut self, percent: u32) {
        for machine in &self.machines {
            for mount in &mut self.mounts {
                if self.shared.rng.chance(percent * PERCENT) {
                    mount.unreachable.insert(machine.index);
                    self.shared.note(machine.index, "is missed by a mount");
                }
            }
        }
    }

    /// After all services were upgraded, some hosts are excluded or missed by mounts. Nothing moves back after the repair.
    fn run_network_fault(&mut self, fault: NetworkFault) -> Checked {
        // A service takes it that its rivals have the slots of their release.
        self.bounds.leaders_max = Bounds::DEFAULT.leaders_max;
        for index in 0..self.machines.len() {
            self.machines[index].release = NEWEST_RELEASE;
            self.start(index);
        }
        self.run_for(SETTLE_MS, 0)?;
        let volumes = self.shared.volumes.keys();
        let before =
            volumes.filter_map(|image| Some((*image, leader_of(&self.shared.metadata, *image)?))).collect();

        let reaction_ms = match fault {
            NetworkFault::Exclusion { percent } => {
                self.exclude_hosts(percent);
                EXCLUSION_MS
            }
            NetworkFault::MissedByMounts { percent } => {
                self.hide_hosts_from_mounts(percent);
                SETTLE_MS
            }
        };

        self.run_for(reaction_ms, 0)?;
        checks::reach(&self.shared, &self.running(), &self.mounts, &before)?;
        self.run_for(SETTLE_MS, 0)?;
        checks::address(&self.shared, &self.running())?;
        self.expect_stability(&[LEADS, REMOVES_ADDRESS])?;

        // A repaired host may fill its cache, which moves nothing.
        self.mounts = Default::default();
        let moves = if self.demand.is_some() { GIVES_WAY } else { LEADS };
        self.expect_stability(&[moves, REMOVES_ADDRESS])
    }

    /// For a while none of these may happen, and then each volume has to be as it should.
    fn expect_stability(&mut self, moves: &[&str]) -> Checked {
        let count = |counts: &Counts| Vec::from_iter(moves.iter().map(|it| counts.get(it).copied()));
        let before = count(&self.shared.counts);
        self.clear_failures();

        self.run_for(STABLE_MS, 0)?;
        ensure!(count(&self.shared.counts) == before, "a leader or the address moves without a fault");
        checks::retries(&self.running(), STABLE_MS)?;
        checks::leaders(&self.shared, &self.running(), &self.mounts)?;
        checks::status(&self.shared, &self.running())
    }
}

impl Simulation for World {
    type Bug = Bug;
    const BUGS: &[Bug] = Bug::ALL;

    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut demand = Stream::new(seed, "demand");
        let has_demand = demand.chance(75 * PERCENT);
        Self::with_demand(seed, bug, has_demand.then_some(demand))
    }

    fn run(&mut self) -> Checked {
        self.set_up()?;
        for _ in 0..ROUNDS {
            self.run_round()?;
        }
        if self.demand.is_some() {
            self.run_demand()?;
            self.run_failures()?;
        }

        let fault = if self.shared.rng.chance(50 * PERCENT) {
            NetworkFault::Exclusion { percent: 50 }
        } else {
            NetworkFault::MissedByMounts { percent: 35 }
        };
        self.run_network_fault(fault)
    }

    fn steps(&self) -> &[String] {
        &self.shared.steps
    }

    fn counts(&self) -> Counts {
        self.shared.counts.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_passes_and_repeats_itself() {
        let [first, second] = [(); 2].map(|()| {
            let mut world = World::new(1, None);
            world.run().unwrap();
            (world.shared.steps, world.shared.metadata.log)
        });
        assert!(first.0.len() > 10 && first == second);
    }

    #[test]
    fn leaders_that_gave_way_come_back_soon_if_all_hosts_are_excluded() {
        let mut seeds_with_handovers = 0;
        for seed in 0..40 {
            let mut world = World::with_demand(seed, None, None);
            world.set_up().unwrap();

            let outcome = world.run_network_fault(NetworkFault::Exclusion { percent: 100 });
            assert!(outcome.is_ok(), "seed {seed}: {outcome:?}");
            seeds_with_handovers += u32::from(world.shared.counts.contains_key(GIVES_WAY));
        }
        assert!(seeds_with_handovers > 0);
    }
}
