//! One seed: leaders, the network, and time.

#[cfg(test)]
mod expiry;
mod faults;
mod snapshots;
#[cfg(test)]
mod truncations;

use self::faults::{Episode, Trouble};
use super::applications::{Application, Job, Scoreboard};
use super::bugs::Bug;
use super::history::History;
use super::host::{Host, Incoming};
use super::kernel::Process;
use super::promises::Tick;
use super::tree::FIRST_MODE;
use super::{HOSTS, NFS_HOST, handle_of, programs};
use crate::image::{BLOCK, Blocks, Image, Shared, device};
use crate::world::{Counts, ask, words};
use crate::{Checked, Simulation, cuts};
use files::{FileSystemConfig, Leader, Request};
use files_gateway::mount::MountEnv;
use files_protocol::*;
use reactor::Mono;
use sim_env::rng::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use volume::{Fault, Now, ReplyTo, VolumeIdentity, VolumeKind, WallTime};
use wire::HoldNumber;

const STEP_MS: u64 = 5;
const RUN_MS: u64 = 25_000;
/// How long applications may take after the last fault.
const JOB_MS_MAX: u64 = 30_000;
/// What one faulty mount may cost a request of another.
const DELAY_MS_MAX: u64 = 5_000;
/// The longest wait while all mounts are sound.
const SOUND_DELAY_MS_MAX: u64 = 1_500;
/// A file system has as many leases as this many holders may have.
const FULL_HOLDERS_MAX: usize = 4;
const TURNS_PER_STEP_MAX: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scenario {
    /// The only fault is one mount that never returns a lease. No other can excuse a delay then.
    OneFault,
    /// No changes of two hosts conflict, and no client expires. Nothing excuses an error then.
    NoConflicts,
    /// Other images fill the pool at times, without the leader's knowledge, while files are saved.
    FullPool,
    Everything,
}

/// A request that the leader has.
struct Submitted {
    host: usize,
    call: Call,
    since_ms: u64,
}

pub struct World {
    steps: Vec<String>,
    rng: Stream,
    config: FileSystemConfig,
    image: Shared,
    leader: Option<Leader>,
    led_since_ms: u64,
    now: Now,
    mounts: Vec<Host>,
    /// How many requests the programs of each host still make, and how many at once.
    jobs: [(u64, usize); HOSTS],
    episodes: Vec<Episode>,
    bug: Option<Bug>,
    snapshot_requested_at: Option<Tick>,
    scenario: Scenario,
    /// Half of a seed's applications are of one kind, so that they meet.
    favourite: Job,
    board: Rc<Scoreboard>,
    /// The clients whose locks an administrator breaks, each with its host.
    evicted: BTreeMap<ClientId, usize>,
    last_connection: u64,
    /// The lost connection of each host, which the leader notices at the latest when the host connects again.
    half_open: [Option<u64>; HOSTS],
    submitted: BTreeMap<ReplyTo, Submitted>,
    history: History,
    /// Every file that there has been.
    inodes: BTreeSet<Inode>,
    /// The host that has just had an answer after which a fault is telling.
    exposed: Option<usize>,
}

impl Simulation for World {
    type Bug = Bug;
    const BUGS: &[Bug] = Bug::ALL;

    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut rng = Stream::new(seed, "leases");
        let holder_leases_max = (rng.below(4) == 0).then(|| rng.between(1, 5) as usize);
        let scenario = match seed % 16 {
            1 | 9 => Scenario::OneFault,
            5 | 13 => Scenario::NoConflicts,
            3 => Scenario::FullPool,
            _ => Scenario::Everything,
        };
        let racy = Job::RACY[seed as usize % Job::RACY.len()];
        Self {
            steps: Vec::new(),
            config: FileSystemConfig {
                planted: bug.and_then(Bug::of_leader).into(),
                holder_leases_max,
                ..FileSystemConfig::default()
            },
            image: Image::shared(Blocks::default(), rng.fork(), BLOCK),
            rng,
            leader: None,
            led_since_ms: 0,
            now: Now { mono: Mono(0), wall: WallTime::new(1 << 30, 0) },
            mounts: Vec::new(),
            jobs: [(0, 0); HOSTS],
            episodes: Vec::new(),
            scenario,
            bug,
            snapshot_requested_at: None,
            favourite: if scenario == Scenario::FullPool { Job::SaveConfig } else { racy },
            board: Rc::default(),
            evicted: BTreeMap::new(),
            last_connection: 0,
            half_open: [None; HOSTS],
            submitted: BTreeMap::new(),
            history: History::default(),
            inodes: BTreeSet::new(),
            exposed: None,
        }
    }

    fn run(&mut self) -> Checked {
        if self.bug.and_then(Bug::victim).is_some_and(|victim| victim != self.favourite) {
            return Ok(());
        }

        let broken = reactor::invariant::broken();
        self.set_up()?;
        while self.now.mono_ms() < RUN_MS {
            self.disturb()?;
            self.step()?;
        }

        self.read_back()?;
        ensure!(reactor::invariant::broken() == broken, "an invariant is broken");
        Ok(())
    }

    fn steps(&self) -> &[String] {
        &self.steps
    }

    fn counts(&self) -> Counts {
        self.image.borrow().counts.clone()
    }
}

/// Each file of an answer is marked with its lease, `S` or `X`.
fn describe(answer: &Answer) -> String {
    let mut reply = match answer {
        Ok(Reply { body: recalls @ Body::Recalls { .. }, .. }) => return format!("{recalls:?}"),
        Ok(reply) => reply.clone(),
        Err(error) => return format!("{error:?}"),
    };
    let files = reply.attrs_mut().map(|attr| {
        let lease = Grant::detach(attr).map_or("", |grant| if grant.is_exclusive { "X" } else { "S" });
        format!("{}{lease} ", attr.handle.inode.0)
    });
    files.collect()
}

impl World {
    fn log(&mut self, words: String) {
        self.steps.push(format!("{:>7} ms  {words}", self.now.mono_ms()));
    }

    fn count(&self, what: &'static str, count: u64) {
        *self.image.borrow_mut().counts.entry(what).or_default() += count;
    }

    fn set_up(&mut self) -> Checked {
        self.take_over()?;
        let leader = self.leader.as_mut().ok_or("there is no leader")?;

        for name in 1..=self.rng.between(2, 8) as u8 {
            let op = Op::Create(Create::new(&[name], FileKind::Directory, FIRST_MODE));
            let call = Call { credentials: Credentials::default(), handle: handle_of(Inode::ROOT), op };
            let top = ask(leader, self.now, call)??.child.ok_or("the answer has no child")?.handle.inode;
            self.history.add_top(top);
            self.inodes.insert(top);
        }

        let tops = Vec::from_iter(self.inodes.iter().copied());
        for host in 0..HOSTS {
            let mode = self.rng.weighted((1, LeaseMode::Cache), &[(2, LeaseMode::Buffered)]);
            self.mounts.push(Host::new(
                (1..NFS_HOST).contains(&host).then_some(mode),
                &tops,
                self.image.clone(),
                self.bug.and_then(Bug::of_mount),
                self.rng.fork(),
            ));
        }

        self.start_job(0, Job::SetUp);
        self.finish_jobs()?;
        if self.scenario == Scenario::OneFault {
            self.add_episode(1, Trouble::Stubborn, RUN_MS);
        }
        Ok(())
    }

    /// The next leader starts at once, which leaves the caches the most time.
    fn take_over(&mut self) -> Checked {
        self.log("takeover".into());
        self.count("takeovers", 1);
        self.image.borrow_mut().fence();
        self.submitted.clear();
        for mount in &mut self.mounts {
            mount.disconnect();
        }

        self.now.wall.0 += (self.rng.below(600) as i64 - 300) * 1_000_000;
        let hold = HoldNumber(self.image.borrow().hold);
        let identity = VolumeIdentity { hold, seed: self.rng.bits(), ..VolumeIdentity::default() };
        let leader = Leader::open_with(device(&self.image), identity, self.config, self.now)?;

        let (db, _) = leader.kind().storage();
        let stored = db.query_all("SELECT name FROM replies", [], |row| row.get(0).map(IdempotencyKey))?;
        self.leader = Some(leader);
        self.led_since_ms = self.now.mono_ms();
        self.history.take_over(&stored.into_iter().collect(), &self.mounts)
    }

    fn start_job(&mut self, host: usize, job: Job) {
        let host = match job {
            Job::CacheState | Job::BufferState => NFS_HOST,
            _ if host == NFS_HOST => 0,
            _ => host,
        };
        let pid = self.board.promises.borrow_mut().tick() as u32;
        self.log(format!("{job:?} {pid} starts on host {host}"));
        self.count("applications", 1);
        self.board.running.update(|running| running + 1);

        let mount = &self.mounts[host].mount;
        let application =
            Application { process: Process { mount: mount.clone(), pid }, host, board: self.board.clone() };
        mount.env.spawn(application.run(job));
    }

    fn finish_jobs(&mut self) -> Checked {
        let end = self.now.mono.plus_ms(JOB_MS_MAX);
        while self.board.running.get() > 0 {
            ensure!(self.now.mono < end, "an application hangs");
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Checked {
        self.now.mono = self.now.mono.plus_ms(STEP_MS);
        self.now.wall.0 += STEP_MS as i64 * 1_000_000;
        let now_ms = self.now.mono_ms();
        if now_ms > self.led_since_ms + LEASE_TERM_MS {
            self.history.end_grace();
        }

        if self.rng.below(8) == 0 {
            (0..HOSTS).for_each(|host| self.close_half_open(host));
        }
        (0..HOSTS).try_for_each(|host| self.run_mount(host))?;
        for event in self.board.events.take() {
            self.log(event);
        }
        if let Some(wrong) = self.board.wrong.take() {
            return Err(wrong.into());
        }

        self.run_leader()?;
        self.take_due_snapshot()?;
        self.judge_delays()
    }

    fn close_half_open(&mut self, host: usize) {
        if let Some((leader, connection)) = self.leader.as_mut().zip(self.half_open[host].take()) {
            leader.forget(connection);
        }
    }

    /// How many of the messages on their way arrive in this step.
    fn arrivals(&mut self, count: usize) -> usize {
        if count > 0 && self.rng.coin() { self.rng.below(count as u64) as usize } else { count }
    }

    fn run_mount(&mut self, host: usize) -> Checked {
        let now_ms = self.now.mono_ms();
        let episode =
            self.episodes.iter().find(|episode| episode.host == host && episode.span_ms.contains(&now_ms));
        let trouble = episode.map(|episode| episode.trouble);
        self.mounts[host].mount.env.clock.advance_to(self.now.mono);
        if trouble == Some(Trouble::Hung) {
            return Ok(());
        }

        if matches!(trouble, None | Some(Trouble::Stubborn)) {
            self.deliver_answers(host)?;
        }
        self.mounts[host].executor.run_until_stalled();
        while self.jobs[host].0 > 0 && self.mounts[host].request_count() < self.jobs[host].1 {
            self.jobs[host].0 -= 1;
            let is_cached = self.mounts[host].run_program();
            self.count("requests that a cache answers", is_cached.into());
        }

        self.mounts[host].send(trouble == Some(Trouble::Stubborn));
        if trouble != Some(Trouble::CutOff) {
            self.deliver_calls(host);
        }
        Ok(())
    }

    fn deliver_answers(&mut self, host: usize) -> Checked {
        let count = self.arrivals(self.mounts[host].incoming.len());
        if count > 0 {
            let order = self.mounts[host].receive(count);
            self.log(format!("host {host} learns {order:?}"));
            let judged = self.history.judge_cache(host, &self.mounts[host], &self.inodes)?;
            self.count("cached answers that are judged", judged);
        }

        let mount = &mut self.mounts[host];
        if mount.connection.is_none() && mount.incoming.is_empty() && self.rng.coin() {
            self.history.judge_log(host, mount)?;
            self.last_connection += 1;
            mount.connect(self.last_connection);
            self.close_half_open(host);
        }
        Ok(())
    }

    fn deliver_calls(&mut self, host: usize) {
        let Some(connection) = self.mounts[host].connection else { return };
        for _ in 0..self.arrivals(self.mounts[host].outgoing.len()) {
            let Some((request, call)) = self.mounts[host].outgoing.pop_front() else { break };
            self.log(format!("host {host} sends {request}: {}", words(&call)));

            // The tree has no files without a name, so those of the history stay stale, as they do in a full pool.
            if call.op == Op::Revive && self.inodes.contains(&call.handle.inode) {
                self.mounts[host].incoming.push_back(Incoming {
                    id: request,
                    key: None,
                    answer: Err(Error::Stale),
                });
                continue;
            }

            let reply_to = ReplyTo { connection, request };
            self.submitted
                .insert(reply_to, Submitted { host, call: call.clone(), since_ms: self.now.mono_ms() });
            if let Some(leader) = &mut self.leader {
                leader.submit(Request { reply_to, gateway: 1 + host as u64, call });
            }
        }
    }

    /// The leader gets only the turns that it asks for, so that a missing wake-up shows as a delay.
    fn run_leader(&mut self) -> Checked {
        let mut has_io = self.image.borrow().is_busy();
        while has_io && self.rng.below(4) > 0 && self.image.borrow_mut().advance() {}

        for _ in 0..TURNS_PER_STEP_MAX {
            let leader = self.leader.as_mut().ok_or("there is no leader")?;
            if !std::mem::take(&mut has_io) && leader.due() > self.now.mono {
                return Ok(());
            }

            let commits = leader.commits();
            let is_alive = match leader.turn(self.now) {
                Err(volume::Error::Device(Fault::Lost)) if self.image.borrow().dies_in == Some(0) => false,
                result => result.map(|()| true)?,
            };
            let has_committed = leader.commits() > commits;
            let leases = leader.kind().lease_count() as usize;
            let bound = FULL_HOLDERS_MAX * self.config.holder_leases_max.unwrap_or(HOLDER_LEASES_MAX);
            ensure!(leases <= bound, "there are {leases} leases, where {bound} are allowed");

            // The commit in which a leader dies may count, so the history needs those answers too.
            for (reply_to, answer) in Vec::from_iter(leader.answers(self.now.mono, Mono(u64::MAX))) {
                self.take_answer(reply_to, answer, is_alive)?;
            }
            self.history.end_turn(has_committed)?;
            if !is_alive {
                self.take_over()?;
            }
        }
        Err("the leader never rests".into())
    }

    fn take_answer(&mut self, reply_to: ReplyTo, answer: Answer, leaves: bool) -> Checked {
        let Submitted { host, call, since_ms } =
            self.submitted.remove(&reply_to).ok_or("an answer to nothing")?;
        let (outcome, is_telling) = match (&call.op, &answer) {
            (Op::Replay { .. }, Ok(Reply { before: Some(_), .. })) => ("answers: replayed", true),
            (Op::Replay { .. }, Err(_)) => ("answers: late replay refused", true),
            (_, Ok(Reply { body: Body::Changed(Change { receipt: Some(_), .. }), .. })) => {
                ("answers: volatile", true)
            }
            (Op::Delegate { .. }, Ok(Reply { body: Body::Applied(true), .. })) => {
                ("answers: delegated", true)
            }
            (Op::Rejoin(_), Ok(_)) => ("answers: rejoined after a conflict", true),
            (Op::Adopt { .. } | Op::Flush(BufferedChange::Adopt { .. }), Err(Error::Expired)) => {
                ("answers: direct write fenced", false)
            }
            (_, Err(Error::Expired)) => ("answers: fenced", false),
            (op, Ok(_)) => ("answers: done", matches!(op, Op::Sync | Op::Return(_))),
            (_, Err(_)) => ("answers: refused", false),
        };
        self.log(format!("host {host} gets {} ({outcome}): {}", reply_to.request, describe(&answer)));
        self.count(outcome, 1);
        self.count("waits of over 3 s", (self.now.mono_ms() - since_ms > 3000).into());
        if is_telling {
            self.exposed = Some(host);
        }

        self.judge_answer(host, &call, &answer, leaves)?;

        let mount = &mut self.mounts[host];
        if leaves && mount.connection == Some(reply_to.connection) {
            mount.incoming.push_back(Incoming {
                id: reply_to.request,
                key: call.credentials.idempotency_key,
                answer,
            });
        }
        Ok(())
    }

    fn judge_answer(&mut self, host: usize, call: &Call, answer: &Answer, leaves: bool) -> Checked {
        match (&call.op, answer) {
            (Op::Evict(client), _) => self.history.note_eviction(self.evicted[client]),
            (Op::Replay { .. }, Err(error)) => {
                let mut promises = self.board.promises.borrow_mut();
                let excuses = promises.excuses.entry(host).or_default();
                excuses.may_lose_opens = true;
                excuses.may_be_evicted |= self.scenario == Scenario::FullPool && *error == Error::NoSpace;
            }
            // A gateway repeats opens and closes, also those of a client that has left.
            (op, Err(Error::Expired)) if op.uses_leases() => {
                ensure!(
                    self.board.promises.borrow().excuses_of(host).may_be_evicted,
                    "host {host} is evicted without a cause"
                );
                self.history.note_abandoned(call.handle.inode, op);
                return Ok(());
            }
            _ => {}
        }

        let is_of_holder = matches!(call.op, Op::Subscribe(_) | Op::AwaitRecalls | Op::Return(_) | Op::Sync);
        if !is_of_holder && !self.inodes.contains(&call.handle.inode) {
            return Ok(());
        }

        self.history.judge(host, call, answer, leaves, &self.mounts)?;
        match answer {
            Ok(Reply { body: Body::Map { pieces, .. }, .. }) => {
                self.history.judge_data(
                    call.handle.inode,
                    pieces,
                    &self.image.borrow().blocks,
                    &self.mounts,
                )?;
            }
            Ok(Reply { child: Some(child), before: Some(_), .. }) => {
                _ = self.inodes.insert(child.handle.inode)
            }
            _ => {}
        }
        Ok(())
    }

    fn judge_delays(&self) -> Checked {
        let now_ms = self.now.mono_ms();
        for (reply_to, Submitted { host, call, since_ms }) in &self.submitted {
            let waited_ms = now_ms - since_ms;
            if waited_ms > SOUND_DELAY_MS_MAX && self.mounts[*host].connection == Some(reply_to.connection) {
                let faults =
                    self.episodes.iter().filter(|episode| episode.span_ms.end >= *since_ms).count() as u64;
                ensure!(
                    waited_ms <= faults * DELAY_MS_MAX,
                    "host {host} has waited {waited_ms} ms for {}, beside {faults} faults",
                    words(call)
                );
            }
        }
        Ok(())
    }

    fn finish_calls(&mut self) -> Checked {
        let end = self.now.mono.plus_ms(DELAY_MS_MAX);
        while self.mounts.iter().any(|mount| mount.request_count() > 0) {
            ensure!(self.now.mono < end, "a call gets no answer");
            self.step()?;
        }
        Ok(())
    }

    /// After a sync of every mount, a new leader has to have everything.
    fn read_back(&mut self) -> Checked {
        self.image.borrow_mut().dies_in = None;
        self.image.borrow_mut().is_full = false;
        self.jobs = [(0, 0); HOSTS];
        while self.episodes.iter().any(|episode| self.now.mono_ms() < episode.span_ms.end) {
            self.step()?;
        }
        self.finish_calls()?;
        self.finish_jobs()?;
        self.mounts.iter_mut().for_each(|mount| mount.request(Inode::ROOT, Op::Sync));
        self.finish_calls()?;

        self.take_over()?;
        ensure!(self.history.owed_count() == 0, "{} synced changes are lost", self.history.owed_count());
        for (inode, node) in &self.history.tree.0 {
            let data = (!node.is_dir).then_some(Op::Map { offset: 0, len: u32::MAX });
            programs::reads(node.is_dir)
                .into_iter()
                .chain(data)
                .for_each(|op| self.mounts[0].request(*inode, op));
        }
        self.finish_calls()?;
        self.start_job(0, Job::Verify);
        self.finish_jobs()?;
        ensure!(self.snapshot_requested_at.is_none(), "a snapshot is never taken");

        cuts::check(&self.image.borrow().blocks)?;
        self.image.borrow_mut().wrong.take().map_or(Ok(()), |wrong| Err(wrong.into()))
    }
}
