//! One seed: leaders, the network, the faults of mounts, and time.

use super::history::History;
use super::mount::Mount;
use super::tree::FIRST_MODE;
use super::{handle_of, programs};
use crate::image::{BLOCK, Blocks, Image, Shared, device};
use crate::world::{Counts, ask, words};
use crate::{Checked, Simulation, cuts};
use files::{Bug, FileSystemConfig, Leader, Request};
use files_protocol::*;
use reactor::Mono;
use sim_env::rng::Stream;
use std::collections::{BTreeMap, BTreeSet};
use volume::{Fault, Now, Range, ReplyTo, VolumeIdentity, VolumeKind, WallTime};
use wire::HoldNumber;

const STEP_MS: u64 = 5;
const RUN_MS: u64 = 25_000;
/// The first host is a plain client, and reads everything in the end.
const HOSTS: usize = 6;
/// What one faulty mount may cost a request of another.
const DELAY_MS_MAX: u64 = 5_000;
/// The longest wait while all mounts are sound.
const SOUND_DELAY_MS_MAX: u64 = 1_500;
/// A file system has as many leases as this many holders may have.
const FULL_HOLDERS_MAX: usize = 4;
const TURNS_PER_STEP_MAX: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Trouble {
    Hung,
    /// Its programs go on, but no message gets through.
    CutOff,
    /// Only its answers are delayed.
    Deaf,
    Stubborn,
}

struct Episode {
    host: usize,
    trouble: Trouble,
    span_ms: Range,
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
    mounts: Vec<Mount>,
    /// How many requests the programs of each host still make, and how many at once.
    jobs: [(u64, usize); HOSTS],
    episodes: Vec<Episode>,
    /// The only fault is one mount that never returns a lease. No other can excuse a delay then.
    has_one_fault: bool,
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
    const BUGS: &[Bug] = &Bug::OF_LEASES;

    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut rng = Stream::new(seed, "leases");
        let holder_leases_max = (rng.below(4) == 0).then(|| rng.between(1, 5) as usize);
        Self {
            steps: Vec::new(),
            config: FileSystemConfig {
                planted: bug.into(),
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
            has_one_fault: seed % 8 == 1,
            last_connection: 0,
            half_open: [None; HOSTS],
            submitted: BTreeMap::new(),
            history: History::default(),
            inodes: BTreeSet::new(),
            exposed: None,
        }
    }

    fn run(&mut self) -> Checked {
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
        leader.migrate(files::FORMAT)?;

        for name in 1..=self.rng.between(2, 8) as u8 {
            let op = Op::Create(Create::new(&[name], FileKind::Directory, FIRST_MODE));
            let call = Call { credentials: Credentials::default(), handle: handle_of(Inode::ROOT), op };
            let top = ask(leader, self.now, call)??.child.ok_or("the answer has no child")?.handle.inode;
            self.history.add_top(top);
            self.inodes.insert(top);
        }

        if self.has_one_fault {
            self.episodes.push(Episode { host: 1, trouble: Trouble::Stubborn, span_ms: 0..RUN_MS });
        }

        let tops = Vec::from_iter(self.inodes.iter().copied());
        for host in 0..HOSTS {
            let mode = self.rng.weighted((1, LeaseMode::Cache), &[(2, LeaseMode::WriteBack)]);
            self.mounts.push(Mount::new((host > 0).then_some(mode), &tops, self.rng.fork()));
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

    fn begin_episode(&mut self, host: usize) {
        let trouble = self.rng.weighted(
            (1, Trouble::Hung),
            &[(1, Trouble::CutOff), (1, Trouble::Deaf), (1, Trouble::Stubborn)],
        );
        let len_ms = if self.rng.coin() { self.rng.below(500) } else { self.rng.between(3_000, 10_000) };
        let now_ms = self.now.mono_ms();
        let span_ms = now_ms..RUN_MS.min(now_ms + len_ms);

        self.log(format!("host {host} is {trouble:?} until {}", span_ms.end));
        self.count("mounts that hang, are cut off or return nothing", 1);
        self.episodes.push(Episode { host, trouble, span_ms });
    }

    fn disturb(&mut self) -> Checked {
        let any_host = self.rng.below(HOSTS as u64) as usize;
        if self.rng.below(120) == 0 {
            self.jobs[any_host] = (self.rng.between(3, 40), self.rng.between(1, 4) as usize);
            self.mounts[any_host].programs.begin_job(&mut self.rng);
        }

        if self.has_one_fault {
            return Ok(());
        }

        // A mount that comes back may have missed more than one leader.
        let is_one_back =
            self.episodes.iter().any(|episode| episode.span_ms.end / STEP_MS == self.now.mono_ms() / STEP_MS);
        if is_one_back && self.rng.below(3) == 0 {
            self.take_over()?;
        }

        let (host, odds) = self.exposed.take().map_or((any_host, 6000), |host| (host, 150));
        match self.rng.below(odds) {
            0 => self.take_over()?,
            1 => self.image.borrow_mut().dies_in = Some(self.rng.below(12)),
            2 => self.begin_episode(host),
            3 if self.mounts[host].log.bytes() > 0 => {
                self.begin_episode(host);
                self.take_over()?;
            }
            4..7 => {
                self.half_open[host] = self.mounts[host].disconnect().or(self.half_open[host]);
                self.log(format!("host {host} loses its connection"));
                self.count("lost connections", 1);
            }
            7..11 => {
                let Some(call) = self.mounts[host].kill_program() else { return Ok(()) };
                self.history.note_abandoned(call.handle.inode, &call.op);
                self.log(format!("host {host} abandons {}", words(&call)));
                self.count("killed programs", 1);
            }
            _ => {}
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
        self.run_leader()?;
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
        self.mounts[host].set_clock(self.now.mono);
        self.mounts[host].is_stubborn = trouble == Some(Trouble::Stubborn);
        if trouble == Some(Trouble::Hung) {
            return Ok(());
        }

        if matches!(trouble, None | Some(Trouble::Stubborn)) {
            self.deliver_answers(host)?;
        }
        self.mounts[host].maintain_leases();
        while self.jobs[host].0 > 0 && self.mounts[host].awaited().count() < self.jobs[host].1 {
            self.jobs[host].0 -= 1;
            let is_cached = self.mounts[host].run_program();
            self.count("requests that a cache answers", is_cached.into());
        }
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
            (op, Ok(_)) => ("answers: done", matches!(op, Op::Sync | Op::Return(_))),
            (_, Err(_)) => ("answers: refused", false),
        };
        self.log(format!("host {host} gets {} ({outcome}): {}", reply_to.request, describe(&answer)));
        self.count(outcome, 1);
        self.count("waits of over 3 s", (self.now.mono_ms() - since_ms > 3000).into());
        if is_telling {
            self.exposed = Some(host);
        }

        self.history.judge(host, &call, &answer, leaves, &self.mounts)?;
        match &answer {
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

        let mount = &mut self.mounts[host];
        if leaves && mount.connection == Some(reply_to.connection) {
            mount.incoming.push_back((reply_to.request, answer));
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
        while self.mounts.iter().any(|mount| mount.awaited().next().is_some()) {
            ensure!(self.now.mono < end, "a call gets no answer");
            self.step()?;
        }
        Ok(())
    }

    /// After a sync of every mount, a new leader has to have everything.
    fn read_back(&mut self) -> Checked {
        self.image.borrow_mut().dies_in = None;
        self.jobs = [(0, 0); HOSTS];
        self.finish_calls()?;
        self.mounts.iter_mut().for_each(|mount| mount.call(Inode::ROOT, Op::Sync));
        self.finish_calls()?;

        self.take_over()?;
        ensure!(self.history.owed_count() == 0, "{} synced changes are lost", self.history.owed_count());
        for (inode, node) in &self.history.tree.0 {
            let data = (!node.is_dir).then_some(Op::Map { offset: 0, len: u32::MAX });
            programs::reads(node.is_dir)
                .into_iter()
                .chain(data)
                .for_each(|op| self.mounts[0].call(*inode, op));
        }
        self.finish_calls()?;

        cuts::check(&self.image.borrow().blocks)?;
        self.image.borrow_mut().wrong.take().map_or(Ok(()), |wrong| Err(wrong.into()))
    }
}
