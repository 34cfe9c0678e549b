//! A mount with its connection. It follows `files/fuse/src/leases.rs` for the cache, and `volume/client/src/route.rs` for the calls.

use super::handle_of;
use super::programs::Programs;
use files_gateway::{Cache, CacheMiss, FilesProtocol};
use files_protocol::*;
use reactor::Mono;
use sim_env::rng::Stream;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use volume_client::ChangeLog;

/// The longest that a sound mount takes to make its kernel forget something.
const INVALIDATION_MS_MAX: u64 = 40;

struct Pending {
    call: Call,
    sent_at: Mono,
    /// `None` if nobody waits for the answer.
    miss: Option<CacheMiss>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unsubscribed { until: Mono },
    Subscribing { is_out_of_step: bool },
    Subscribed,
}

pub struct Mount {
    /// `None` for a plain client, such as an older mount.
    mode: Option<LeaseMode>,
    pub cache: Cache,
    pub log: ChangeLog<FilesProtocol>,
    pub programs: Programs,
    /// `None` from the loss of a connection until the next.
    pub connection: Option<u64>,
    /// The calls and answers that are on their way, each with its number.
    pub outgoing: VecDeque<(u64, Call)>,
    pub incoming: VecDeque<(u64, Answer)>,
    /// It renews its leases, but returns none.
    pub is_stubborn: bool,
    /// Its own clock, which also runs while it hangs.
    pub now: Mono,
    clock_percent: u64,
    rng: Stream,
    stage: Stage,
    pending: BTreeMap<u64, Pending>,
    last_id: u64,
    returns: Vec<(Mono, Vec<Inode>)>,
    succeeded: BTreeSet<IdempotencyKey>,
}

impl Mount {
    pub fn new(mode: Option<LeaseMode>, tops: &[Inode], mut rng: Stream) -> Self {
        Self {
            mode,
            cache: Cache::default(),
            log: ChangeLog::default(),
            programs: Programs::new(tops),
            connection: None,
            outgoing: VecDeque::new(),
            incoming: VecDeque::new(),
            is_stubborn: false,
            now: Mono(0),
            clock_percent: rng.between(95, 105),
            rng,
            stage: Stage::Unsubscribed { until: Mono(0) },
            pending: BTreeMap::new(),
            last_id: 0,
            returns: Vec::new(),
            succeeded: BTreeSet::new(),
        }
    }

    pub fn set_clock(&mut self, now: Mono) {
        self.now = Mono(now.0 / 100 * self.clock_percent);
    }

    pub fn lease(&self, inode: Inode) -> Option<(Attr, Grant)> {
        self.cache.lease(handle_of(inode), self.now)
    }

    /// The calls that programs wait for.
    pub fn awaited(&self) -> impl Iterator<Item = &Call> {
        let calls =
            self.pending.values().filter(|pending| pending.miss.is_some()).map(|pending| &pending.call);
        calls.filter(|call| call.op.uses_leases() || call.op == Op::Sync)
    }

    /// Whether the mount has been told that a change has succeeded, or is about to be.
    pub fn hears_of(&self, key: IdempotencyKey) -> bool {
        let has_key = |id| {
            self.pending.get(id).is_some_and(|pending| pending.call.credentials.idempotency_key == Some(key))
        };
        self.succeeded.contains(&key)
            || self.incoming.iter().any(|(id, answer)| answer.is_ok() && has_key(id))
    }

    pub fn call(&mut self, inode: Inode, op: Op) {
        let key = IdempotencyKey(u128::from(self.rng.bits()).to_le_bytes());
        let credentials = Credentials {
            is_kernel_checked: op.uses_leases(),
            idempotency_key: Some(key),
            ..Credentials::default()
        };
        let handle = handle_of(inode);
        self.send(Call { credentials, handle, op }, Some(self.cache.miss(handle)));
    }

    fn send(&mut self, call: Call, miss: Option<CacheMiss>) {
        self.last_id += 1;
        self.outgoing.push_back((self.last_id, call.clone()));
        self.pending.insert(self.last_id, Pending { call, sent_at: self.now, miss });
    }

    /// Makes a program's request, and returns whether the cache has answered it.
    pub fn run_program(&mut self) -> bool {
        let (inode, op) = self.programs.draw(&mut self.rng);
        let cached = self.cache.answer(handle_of(inode), &op, self.now);
        match &cached {
            Some(answer) => self.programs.note_answer(inode, &op, answer),
            None => self.call(inode, op),
        }

        if self.log.bytes() > 0 && self.rng.below(16) == 0 {
            self.call(Inode::ROOT, Op::Sync);
        }
        cached.is_some()
    }

    /// Kills a program that waits for a change, and returns its call.
    pub fn kill_program(&mut self) -> Option<Call> {
        let pending = self.pending.values_mut().find(|pending| pending.call.op.changes_files())?;
        pending.miss.take()?;
        let call = pending.call.clone();
        self.drop_caches();
        Some(call)
    }

    /// Some of the answers on their way still arrive.
    pub fn disconnect(&mut self) -> Option<u64> {
        let connection = self.connection.take()?;
        self.incoming.truncate(self.rng.below(self.incoming.len() as u64 + 1) as usize);
        Some(connection)
    }

    pub fn connect(&mut self, connection: u64) {
        self.connection = Some(connection);
        self.pending.retain(|_, pending| pending.miss.is_some());
        let awaited = Vec::from_iter(self.pending.iter().map(|(id, pending)| (*id, pending.call.clone())));

        self.outgoing.clear();
        let replays = self.log.replays().to_vec();
        for call in replays {
            self.send(call, None);
        }
        self.outgoing.extend(awaited);
    }

    /// The log sees answers in their order, but the tasks that wait for them run in any. Returns that order.
    pub fn receive(&mut self, count: usize) -> Vec<u64> {
        let mut answers = Vec::from_iter(self.incoming.drain(..count));
        for (id, answer) in &answers {
            let call = &self.pending[id].call;
            self.log.on_answer(call, answer);
            self.succeeded.extend(call.credentials.idempotency_key.filter(|_| answer.is_ok()));
        }

        self.rng.shuffle(&mut answers);
        for (id, answer) in &mut answers {
            let Some(Pending { call, sent_at, miss: Some(miss) }) = self.pending.remove(id) else { continue };
            if matches!(call.op, Op::Subscribe(_) | Op::AwaitRecalls) {
                self.begin_term(sent_at, answer);
            } else if self.cache.learn(miss, &call.op, answer).is_err() {
                self.drop_caches();
            }
            self.programs.note_answer(call.handle.inode, &call.op, answer);
        }
        answers.into_iter().map(|(id, _)| id).collect()
    }

    fn begin_term(&mut self, sent_at: Mono, answer: &Answer) {
        let stage = std::mem::replace(&mut self.stage, Stage::Subscribed);
        let Ok(Reply { body: Body::Recalls { valid_ms, inodes }, .. }) = answer else {
            return self.drop_caches();
        };

        let valid_until = sent_at.plus_ms(*valid_ms);
        match stage {
            Stage::Subscribing { is_out_of_step: true } => return self.drop_caches(),
            Stage::Subscribed => self.cache.renew(valid_until, inodes),
            _ => self.cache.reset(Some(valid_until)),
        }
        if !inodes.is_empty() {
            self.returns.push((self.now.plus_ms(self.rng.below(INVALIDATION_MS_MAX)), inodes.clone()));
        }
        self.call(Inode::ROOT, Op::AwaitRecalls);
    }

    fn drop_caches(&mut self) {
        self.cache.reset(None);
        if let Stage::Subscribing { is_out_of_step } = &mut self.stage {
            *is_out_of_step = true;
            return;
        }

        self.stage = Stage::Unsubscribed { until: self.now.plus_ms(self.rng.below(INVALIDATION_MS_MAX)) };
        self.returns.clear();
        for pending in self.pending.values_mut() {
            pending.miss.take_if(|_| matches!(pending.call.op, Op::AwaitRecalls | Op::Return(_)));
        }
    }

    /// Subscribes and returns leases when that is due.
    pub fn maintain_leases(&mut self) {
        if self.mode.is_some() && matches!(self.stage, Stage::Unsubscribed { until } if until <= self.now) {
            self.stage = Stage::Subscribing { is_out_of_step: false };
            self.call(Inode::ROOT, Op::Subscribe(self.mode));
        }

        while !self.is_stubborn
            && let Some(index) = self.returns.iter().position(|(due, _)| *due <= self.now)
        {
            let (_, inodes) = self.returns.remove(index);
            self.call(Inode::ROOT, Op::Return(inodes));
        }
    }
}
