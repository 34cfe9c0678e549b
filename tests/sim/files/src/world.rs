//! One seed: leaders that come and go, the gateway between them and the groups, and time.

use crate::group::{Group, Owners};
use crate::image::{BLOCK, Blocks, Image, Shared, device};
use crate::model::{File, Tree, pattern};
use crate::work::Work;
use crate::{Checked, Simulation, cuts};
use files::{Bug, FileSystemConfig, Leader, Request};
use files_gateway::FilesProtocol;
use files_protocol::*;
use reactor::Mono;
use sim_env::rng::Stream;
use std::collections::{BTreeMap, BTreeSet};
use volume::{Fault, Limits, Now, ReplyTo, VolumeIdentity, WallTime};
use volume_client::{Protocol, ReplayLog};
use wire::HoldNumber;

/// How often each thing has happened.
pub type Counts = BTreeMap<&'static str, u64>;

const GROUPS: usize = 3;
/// How long a hold lasts, in milliseconds.
const HOLD_MS: u64 = 2_000;
/// Turns within which a leader has to answer when nothing disturbs it.
const TURNS_MAX: usize = 1000;
/// The request of a call whose answer nobody waits for.
const UNHEARD: u64 = u64::MAX;

/// Has a leader answer a call that needs no file data.
pub fn ask(leader: &mut Leader, now: Now, call: Call) -> Checked<Answer> {
    leader.submit(Request { reply_to: ReplyTo::default(), gateway: 0, call });
    for _ in 0..TURNS_MAX {
        leader.turn(now)?;
        if let Some((_, answer)) =
            leader.answers(now.mono, Mono(u64::MAX)).find(|(reply_to, _)| *reply_to == ReplyTo::default())
        {
            return Ok(answer);
        }
    }
    Err("a call gets no answer".into())
}

pub fn words(call: &Call) -> String {
    let op = match &call.op {
        Op::Write { offset, bytes } => format!("Write {} at {offset:?}", bytes.len()),
        Op::SetXattr { mode, .. } => format!("SetXattr {mode:?}"),
        Op::SetAttr { changes, .. } => format!("SetAttr size {:?}, mode {:?}", changes.size, changes.mode),
        Op::Create(new) => {
            format!("Create {:?} {:?}, {:?}, open {}", new.kind, new.name, new.existing, new.open)
        }
        Op::Link { name, file } => format!("Link {name:?} to {:?}", file.inode),
        Op::Rename { name, to, to_name, mode } => {
            format!("Rename {name:?} to {:?} {to_name:?}, {mode:?}", to.inode)
        }
        Op::Flush(_) => {
            return format!("flush of {}", words(&Call { op: call.op.clone().into_plain(), ..call.clone() }));
        }
        Op::Replay { receipt, .. } => format!("Replay on {:?}", receipt.inodes),
        op => format!("{op:?}"),
    };
    format!(
        "{:?} {op}{}",
        call.handle.inode,
        call.credentials.client.map(|it| format!(" by {}", it.0)).unwrap_or_default()
    )
}

pub struct World {
    steps: Vec<String>,
    rng: Stream,
    bug: Option<Bug>,
    image: Shared,
    leader: Option<Leader>,
    /// One that has paused, and the end of its hold.
    former: Option<(Leader, Mono)>,
    limits: Limits,
    now: Now,
    /// The gateway's connection. Answers on earlier ones are lost.
    connection: u64,
    replays: ReplayLog<Call>,
    renew_at_ms: u64,
    groups: Vec<Group>,
    /// Groups that have not looked at their file since the last takeover.
    wary: BTreeSet<usize>,
    owners: Owners,
    /// Writes of gateways to addresses that they have given up, each with its hold; and the blocks of those that have landed.
    late: Vec<(u64, u64)>,
    landed: BTreeSet<u64>,
    is_heavy: bool,
}

impl Simulation for World {
    type Bug = Bug;
    const BUGS: &[Bug] = &Bug::ALL;

    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut rng = Stream::new(seed, "files");
        let tear_bytes = if rng.coin() { 128 << 10 } else { BLOCK };
        let image = Image::shared(Blocks::default(), rng.fork(), tear_bytes);
        let is_heavy = rng.below(12) == 0;
        let now = Now { mono: Mono(0), wall: WallTime::new(1 << 30, 0) };
        Self {
            steps: Vec::new(),
            rng,
            bug,
            image,
            leader: None,
            former: None,
            limits: Limits::default(),
            now,
            connection: 0,
            replays: ReplayLog::default(),
            renew_at_ms: 0,
            groups: Vec::new(),
            wary: BTreeSet::new(),
            owners: Owners::default(),
            late: Vec::new(),
            landed: BTreeSet::new(),
            is_heavy,
        }
    }

    fn run(&mut self) -> Checked {
        let broken = reactor::invariant::broken();
        self.image.borrow_mut().has_ambushes = true;
        while self.leader.is_none() {
            self.take_over()?;
        }
        self.image.borrow_mut().dies_in = None;
        (0..GROUPS).try_for_each(|index| self.add_group(index))?;
        for _ in 0..if self.is_heavy { 300 } else { 90 } {
            self.disturb()?;
            (0..GROUPS).try_for_each(|index| self.begin_batch(index))?;
            self.step()?;
        }
        self.calm_down()?;
        let blocks = self.image.borrow().blocks.clone();
        if cuts::damage(&blocks, &mut self.rng)? {
            self.note("damaged copies");
        }
        self.empty()?;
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

impl World {
    fn now_ms(&self) -> u64 {
        self.now.mono.0 / 1_000_000
    }

    fn note(&mut self, what: &'static str) {
        self.image.borrow_mut().count(what);
        self.steps.push(format!("{:>7} ms  ({what})", self.now_ms()));
    }

    fn pass(&mut self, ms: u64) {
        self.now =
            Now { mono: self.now.mono.plus_ms(ms), wall: WallTime(self.now.wall.0 + ms as i64 * 1_000_000) };
        self.image.borrow_mut().now_ms = self.now_ms();
    }

    fn ask(&mut self, who: Credentials, at: Handle, op: Op) -> Checked<Reply> {
        Ok(ask(
            self.leader.as_mut().ok_or("there is no leader")?,
            self.now,
            Call { credentials: who, handle: at, op },
        )??)
    }

    /// The last one has a quota, as a user or as a tree.
    fn add_group(&mut self, index: usize) -> Checked {
        let root = Handle::root(Default::default());
        let uid = 100 + index as u32;
        let who = Credentials { uid, gid: uid, ..Credentials::default() };
        let made =
            self.ask(who.clone(), root, Op::Create(Create::new(&[uid as u8], FileKind::Directory, 0o755)))?;
        let top = made.child.ok_or("the answer has no child")?.handle;
        let has_quota = index + 1 == GROUPS;
        let (bytes, files) =
            has_quota.then(|| (self.rng.between(8, 80) * BLOCK, self.rng.between(4, 12))).unzip();
        let account = if self.rng.coin() { Account::User(uid) } else { Account::Tree(top.inode) };
        self.ask(Credentials::default(), top, Op::SetQuota { account, bytes, files })?;
        let all = BTreeMap::from([(top.inode, File::new(top, FileKind::Directory, 0o755))]);
        let group = Group::new(who, top, Tree { top: top.inode, files: all, files_max: files }, bytes);
        for client in group.clients().map(Some) {
            self.ask(
                Credentials { client, ..Credentials::default() },
                root,
                Op::Join { verifier: 0, label: String::new() },
            )?;
        }
        self.groups.push(group);
        Ok(())
    }

    fn take_over(&mut self) -> Checked {
        self.image.borrow_mut().fence();
        self.note("takeovers");
        let pause_ms = self.rng.below(3) * 100;
        let skew_ms = self.rng.below(3) as i64 * self.rng.below(400) as i64;
        self.pass(pause_ms);
        self.now.wall.0 -= skew_ms * 1_000_000;
        self.image.borrow_mut().dies_in = (self.rng.below(6) == 0).then(|| self.rng.below(30));
        let identity = VolumeIdentity {
            hold: HoldNumber(self.image.borrow().hold),
            seed: self.rng.bits(),
            ..VolumeIdentity::default()
        };
        let config = FileSystemConfig { planted: self.bug.into(), ..FileSystemConfig::default() };
        self.leader = self.survived(Leader::open_with(device(&self.image), identity, config, self.now))?;
        self.wary.extend(0..GROUPS);
        if self.leader.is_some() && !self.groups.is_empty() {
            cuts::judge(&self.image.borrow().blocks, &self.groups)?;
            if std::mem::take(&mut self.image.borrow_mut().was_ambushed) {
                cuts::judge_reservations(&self.image.borrow().blocks)?;
            }
            self.connect();
        }
        Ok(())
    }

    /// A leader may end only because it was made to.
    fn survived<T>(&mut self, result: Result<T, volume::Error>) -> Checked<Option<T>> {
        if matches!(result, Err(volume::Error::Device(Fault::Lost))) && self.image.borrow().dies_in == Some(0)
        {
            self.note("deaths in a wait");
            return Ok(None);
        }
        Ok(Some(result?))
    }

    fn send(&mut self, request: u64, call: Call) {
        let request =
            Request { reply_to: ReplyTo { connection: self.connection, request }, gateway: 0, call };
        self.leader.iter_mut().for_each(|leader| leader.submit(request.clone()));
    }

    fn unanswered(&self, index: usize) -> Vec<(u64, Call)> {
        let steps =
            self.groups[index].batch.steps.iter().enumerate().filter(|(_, step)| step.outcome.is_none());
        steps.map(|(at, step)| ((at * GROUPS + index) as u64, step.call.clone())).collect()
    }

    fn send_batch(&mut self, index: usize) {
        self.groups[index].batch.sent_ms = self.now_ms();
        self.unanswered(index).into_iter().for_each(|(request, call)| self.send(request, call));
    }

    /// As a gateway does, it repeats the last opens and closes, and then all that has no answer.
    fn connect(&mut self) {
        self.leader.iter_mut().for_each(|leader| leader.forget(self.connection));
        self.connection += 1;
        for call in self.replays.restart([]) {
            self.send(UNHEARD, call);
        }
        (0..GROUPS).for_each(|index| self.send_batch(index));
    }

    fn begin_batch(&mut self, index: usize) -> Checked {
        let group = &mut self.groups[index];
        if !group.batch.steps.is_empty() || self.rng.below(4) == 0 {
            return Ok(());
        }
        let is_wary = self.wary.remove(&index) && self.rng.below(4) > 0;
        Work { group, image: &mut self.image.borrow_mut(), rng: &mut self.rng, is_heavy: self.is_heavy }
            .draw(is_wary);
        for (request, call) in self.unanswered(index) {
            self.steps.push(format!("{:>7} ms  {request}: {}", self.now_ms(), words(&call)));
            if let Op::Join { .. } = call.op {
                self.replays.retain(|it| it.credentials.client != call.credentials.client);
            }
        }
        if self.leader.is_some() && self.rng.below(16) == 0 {
            self.ask_former(index)?;
        }
        self.send_batch(index);
        Ok(())
    }

    /// The leader that has paused continues, and gets a batch first.
    fn ask_former(&mut self, index: usize) -> Checked {
        let Some((mut former, held_until)) = self.former.take() else { return Ok(()) };
        self.note("turns of a former leader");
        for (request, call) in self.unanswered(index) {
            former.submit(Request {
                reply_to: ReplyTo { connection: self.connection, request },
                gateway: 0,
                call,
            });
        }
        if former.turn(self.now).is_ok() {
            let answers = Vec::from_iter(former.answers(self.now.mono, held_until));
            answers.into_iter().try_for_each(|(asker, answer)| self.deliver(asker, &answer))?;
            self.former = Some((former, held_until));
        }
        Ok(())
    }

    fn deliver(&mut self, ReplyTo { connection, request }: ReplyTo, answer: &Answer) -> Checked {
        if connection != self.connection || request == UNHEARD {
            return Ok(());
        }
        let index = request as usize % GROUPS;
        let at = request as usize / GROUPS;
        let now_ms = self.now_ms();
        let said = answer
            .as_ref()
            .map(|reply| (reply.attr.size, reply.attr.ctime.0, reply.child.map(|it| it.handle.inode)));
        self.steps.push(format!("{now_ms:>7} ms  {request} -> {said:?}"));
        self.image.borrow_mut().count(match answer {
            Ok(_) => "answers: done",
            Err(Error::Quota | Error::NoSpace) => "answers: no space, or over quota",
            Err(_) => "answers: other refusals",
        });

        let batch = &self.groups[index].batch;
        let call = batch.steps.get(at).ok_or("an answer to nothing")?.call.clone();
        let sent_at = Mono(0).plus_ms(batch.sent_ms);
        self.replays.on_answer(FilesProtocol::replay_of(call.clone(), answer), sent_at, self.now.mono);

        if let (Op::Adopt { address, len, owner, .. }, Err(_)) = (call.op, answer) {
            self.abandon(owner, address, len.into());
        }
        if self.groups[index].judge(at, answer, &mut self.image.borrow_mut(), &mut self.owners)? {
            self.send_batch(index);
        }
        Ok(())
    }

    fn send_as(&mut self, client: ClientId, op: Op) {
        let who = Credentials { client: Some(client), ..Credentials::default() };
        self.send(UNHEARD, Call { credentials: who, handle: Handle::root(Default::default()), op });
    }

    fn abandon(&mut self, owner: ClientId, address: u64, len: u64) {
        self.send_as(owner, Op::Abandon { address, len });
    }

    fn set_full(&mut self, is_full: bool) {
        self.image.borrow_mut().is_full = is_full;
        // The leader may not have heard of it.
        self.limits.is_pool_full = is_full && self.rng.coin();
        self.limits.is_reserve_low = self.limits.is_pool_full && self.rng.coin();
        self.groups.iter_mut().for_each(|group| group.batch.met_full_pool |= is_full);
    }

    fn disturb(&mut self) -> Checked {
        let some = self.rng.below(12);
        let is_full = self.image.borrow().is_full;
        match self.rng.below(if self.is_heavy { 900 } else { 240 }) {
            0 => self.image.borrow_mut().dies_in = Some(some),
            1 => {
                self.note("deaths between turns");
                self.leader = None;
            }
            2 => {
                self.note("pauses past the hold");
                self.former = self.leader.take().map(|leader| (leader, self.now.mono.plus_ms(HOLD_MS)));
                self.pass(HOLD_MS);
                self.take_over()?;
            }
            3 | 4 => self.image.borrow_mut().cut_in = Some(some),
            5..8 => {
                self.note("lost connections");
                self.connect();
            }
            8..12 => self.pass(if some == 0 { 2 * LEASE_S * 1000 } else { some * 300 }),
            12 => self.now.wall.0 += (some as i64 - 6) * 500_000_000,
            13 | 14 if self.groups.iter().all(|group| !group.batch.is_strict) => {
                self.note("full pools");
                self.set_full(true);
            }
            15..35 if is_full => self.set_full(false),
            35..38 => {
                let group = &mut self.groups[some as usize % GROUPS];
                let [.., owner] = group.clients();
                let (reserved, hold) = &mut group.reserved;
                if !reserved.is_empty() {
                    let address = reserved.start;
                    reserved.start += BLOCK;
                    self.late.push((address, *hold));
                    self.abandon(owner, address, BLOCK);
                }
            }
            38 | 39 => self.land_late(),
            _ => {}
        }
        Ok(())
    }

    fn land_late(&mut self) {
        let hold = self.image.borrow().hold;
        for (address, _) in std::mem::take(&mut self.late).into_iter().filter(|(_, own)| *own == hold) {
            self.image.borrow_mut().write_data(address, &pattern(Inode::ROOT, 0, BLOCK));
            self.landed.insert(address / BLOCK);
            self.note("late writes");
        }
    }

    fn turn(&mut self) -> Checked {
        let Some(mut leader) = self.leader.take() else { return self.take_over() };
        leader.set_config(FileSystemConfig {
            limits: self.limits,
            // At the end no client is waited for.
            keep_expired_s: self.groups.is_empty().then_some(LEASE_S),
            planted: self.bug.into(),
            ..FileSystemConfig::default()
        });
        let turned = leader.turn(self.now);
        let is_alive = self.survived(turned)?.is_some();
        let cut = self.image.borrow_mut().cut.take();
        if let Some(cut) = cut {
            self.note("cuts amid writes");
            cuts::judge(&cut, &self.groups)?;
        }
        let mut answers = Vec::from_iter(
            leader.answers(self.now.mono, self.now.mono.plus_ms(HOLD_MS)).filter(|_| is_alive),
        );
        self.leader = is_alive.then_some(leader);
        if self.image.borrow().has_ambushes && !answers.is_empty() && self.rng.below(200) == 0 {
            self.note("deaths among the answers");
            answers.truncate(self.rng.below(answers.len() as u64) as usize);
            self.leader = None;
        }
        answers.into_iter().try_for_each(|(asker, answer)| self.deliver(asker, &answer))?;
        self.image.borrow_mut().wrong.take().map_or(Ok(()), |wrong| Err(wrong.into()))
    }

    fn step(&mut self) -> Checked {
        let ms = self.rng.weighted((4, 0), &[(3, 1), (3, 20)]);
        self.pass(ms);
        if self.now_ms() >= self.renew_at_ms {
            self.renew_at_ms = self.now_ms() + LEASE_S * 100;
            Vec::from_iter(self.groups.iter().flat_map(Group::clients))
                .into_iter()
                .for_each(|it| self.send_as(it, Op::Renew));
        }
        for _ in 0..self.rng.weighted((1, 0), &[(2, 2), (2, 40)]) {
            self.image.borrow_mut().advance();
        }
        self.turn()
    }

    /// Without further faults every call has to be answered.
    fn calm_down(&mut self) -> Checked {
        self.set_full(false);
        self.image.borrow_mut().has_ambushes = false;
        for _ in 0..TURNS_MAX {
            self.image.borrow_mut().dies_in = None;
            self.former = None;
            self.step()?;
            if self.leader.is_some() && self.groups.iter().all(|group| group.batch.steps.is_empty()) {
                self.image.borrow_mut().dies_in = None;
                self.image.borrow_mut().cut_in = None;
                return cuts::judge(&self.image.borrow().blocks, &self.groups);
            }
        }
        Err("a call gets no answer".into())
    }

    /// Lets the leader work whenever it says that it is due.
    fn idle(&mut self, ms: u64) -> Checked {
        let end = self.now.mono.plus_ms(ms);
        for _ in 0..10 * TURNS_MAX {
            self.turn()?;
            if !self.image.borrow_mut().advance() {
                let due = self.leader.as_ref().map_or(end, Leader::due);
                self.pass(due.since(self.now.mono).div_ceil(1_000_000));
            }
            if self.now.mono >= end {
                return Ok(());
            }
        }
        Err("the leader never rests".into())
    }

    fn remove_below(&mut self, tree: &Tree, dir: &File) -> Checked {
        for (name, inode) in &dir.entries {
            tree.files.get(inode).into_iter().try_for_each(|file| self.remove_below(tree, file))?;
            self.ask(
                Credentials::default(),
                dir.handle,
                Op::Remove { name: name.clone(), mode: RemoveMode::Any },
            )?;
        }
        Ok(())
    }

    /// When all is removed and the leases have ended, only late writes may be left, and a check has to free those.
    fn empty(&mut self) -> Checked {
        for Group { tree, top, .. } in std::mem::take(&mut self.groups) {
            tree.files.get(&top.inode).into_iter().try_for_each(|top| self.remove_below(&tree, top))?;
        }
        self.idle((LEASE_S + 10) * 1000)?;
        self.land_late();
        let leader = self.leader.as_ref().ok_or("there is no leader")?;
        let space = leader.kind().space()?;
        let clients = leader.kind().client_count();
        let locks = leader.kind().lock_count();
        let is_empty = (space.used_bytes, space.files, clients, locks) == (0, 1 + GROUPS as u64, 0, 0);
        ensure!(is_empty, "{space:?}, {clients} clients and {locks} locks are left");
        let left = BTreeSet::from_iter(self.image.borrow().blocks.data());
        ensure!(
            left.is_subset(&self.landed),
            "{} blocks of data are left",
            left.difference(&self.landed).count()
        );
        ensure!(cuts::leaked(&self.image.borrow().blocks)? == left, "the check misses a leak");
        if !left.is_empty() {
            self.note("leaks freed after a check");
            let ranges = left.iter().map(|number| (number * BLOCK, BLOCK)).collect();
            self.ask(
                Credentials::default(),
                Handle::root(Default::default()),
                Op::Free { generation: 0, ranges },
            )?;
            self.idle(10_000)?;
            ensure!(self.image.borrow().blocks.data().next().is_none(), "a leak is not freed");
        }
        Ok(())
    }
}
