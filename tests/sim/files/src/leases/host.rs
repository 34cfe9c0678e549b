//! A host: the mount that ships, its programs, and its connection to the leader.

use super::clock::Clock;
use super::env::{Mount, SimEnv};
use super::handle_of;
use super::programs::Programs;
use crate::image::Shared;
use files_gateway::mount::{Bug, MountClient, MountEnv, kernel_credentials};
use files_protocol::*;
use sim_env::rng::Stream;
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use volume_client::{Executor, TaskId};

/// An answer on its way.
pub struct Incoming {
    pub id: u64,
    pub key: Option<IdempotencyKey>,
    pub answer: Answer,
}

pub struct Host {
    pub executor: Rc<Executor>,
    pub mount: Mount,
    pub programs: Rc<RefCell<Programs>>,
    /// `None` from the loss of a connection until the next.
    pub connection: Option<u64>,
    /// The calls that are on their way, each with its number.
    pub outgoing: VecDeque<(u64, Call)>,
    pub incoming: VecDeque<Incoming>,
    /// The id under which the mount has last called.
    pub client: Option<ClientId>,
    /// The returns that a stubborn host has not sent.
    withheld: Vec<(u64, Call)>,
    /// The requests of `programs`, as long as their tasks run.
    requests: Vec<(TaskId, Weak<Call>)>,
    succeeded: BTreeSet<IdempotencyKey>,
    rng: Stream,
}

impl Host {
    pub fn new(
        mode: Option<LeaseMode>,
        tops: &[Inode],
        image: Shared,
        bug: Option<Bug>,
        mut rng: Stream,
    ) -> Self {
        let executor = Rc::<Executor>::default();
        let env = SimEnv::new(Clock::new(rng.fork()), &executor, image);
        let mount = MountClient::new(env, handle_of(Inode::ROOT), String::new(), mode, bug.into());
        mount.env.mount.replace(Rc::downgrade(&mount));

        let starting = mount.clone();
        mount.env.spawn(async move {
            reactor::invariant::holds(starting.join(ClientId(starting.env.random())).await.is_ok());
            starting.start();
            starting.start_caching();
        });
        Self {
            executor,
            mount,
            programs: Rc::new(Programs::new(tops).into()),
            connection: None,
            outgoing: VecDeque::new(),
            incoming: VecDeque::new(),
            client: None,
            withheld: Vec::new(),
            requests: Vec::new(),
            succeeded: BTreeSet::new(),
            rng,
        }
    }

    pub fn lease(&self, inode: Inode) -> Option<(Attr, Grant)> {
        self.mount.cache.borrow().lease(handle_of(inode), self.mount.env.now())
    }

    pub fn cached_answer(&self, inode: Inode, op: &Op) -> Option<Answer> {
        self.mount.cache.borrow().answer(handle_of(inode), op, self.mount.env.now())
    }

    pub fn awaited(&self) -> Vec<Rc<Call>> {
        self.mount.env.awaited()
    }

    pub fn replays(&self) -> Vec<Call> {
        self.mount.env.calls.borrow().changes.replays().to_vec()
    }

    pub fn request_count(&self) -> usize {
        self.requests.iter().filter(|(_, call)| call.strong_count() > 0).count()
    }

    /// Whether the mount has been told that a change has succeeded, or is about to be.
    pub fn hears_of(&self, key: IdempotencyKey) -> bool {
        self.succeeded.contains(&key)
            || self.incoming.iter().any(|it| it.answer.is_ok() && it.key == Some(key))
    }

    /// Makes a request without the kernel.
    pub fn request(&mut self, inode: Inode, op: Op) {
        let call = Rc::new(Call { credentials: kernel_credentials(), handle: handle_of(inode), op });
        let running = Rc::downgrade(&call);
        let mount = self.mount.clone();
        let programs = self.programs.clone();

        let task = self.mount.env.spawn(async move {
            if call.op == Op::Sync {
                reactor::invariant::holds(mount.sync_all().await.is_ok());
                return;
            }

            let answer = match call.op.clone() {
                // A client reads only files that it has open, and those outlive their names.
                op @ Op::Map { .. } => mount.env.call(&call.credentials, call.handle, op).await,
                op => mount.call(&call.credentials, call.handle, None, op).await,
            };
            programs.borrow_mut().note_answer(inode, &call.op, &answer);
        });
        self.requests.retain(|(_, call)| call.strong_count() > 0);
        self.requests.push((task, running));
    }

    /// Makes a program's request, and returns whether the cache has answered it.
    pub fn run_program(&mut self) -> bool {
        let (inode, op) = self.programs.borrow_mut().draw(&mut self.rng);
        let is_cached = self.cached_answer(inode, &op).is_some();
        self.request(inode, op);
        if self.rng.below(16) == 0 {
            self.request(Inode::ROOT, Op::Sync);
        }

        self.executor.run_until_stalled();
        is_cached
    }

    /// Kills a program that waits for a change, and returns its call.
    pub fn kill_program(&mut self) -> Option<Rc<Call>> {
        let mut running = self.requests.iter().filter_map(|(task, call)| Some((*task, call.upgrade()?)));
        let (task, call) = running.find(|(_, call)| call.op.changes_files())?;
        self.executor.cancel(task);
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
        self.outgoing.clear();
        self.withheld.clear();

        let env = &self.mount.env;
        env.calls.borrow_mut().requeue_all(&mut env.ids.borrow_mut());
    }

    /// Puts the mount's calls on their way. A stubborn host holds its returns back.
    pub fn send(&mut self, is_stubborn: bool) {
        if !is_stubborn && !self.withheld.is_empty() {
            self.outgoing.extend(self.withheld.drain(..));
        }

        let env = &self.mount.env;
        let mut calls = env.calls.borrow_mut();
        while let Some((id, call)) = calls.next_to_send(env.now()) {
            if call.credentials.is_kernel_checked {
                self.client = call.credentials.client.or(self.client);
            }
            if matches!(call.op, Op::Subscribe(_)) {
                self.outgoing.extend(self.withheld.drain(..));
            }

            if is_stubborn && matches!(call.op, Op::Return(_)) {
                self.withheld.push((id, call.clone()));
            } else {
                self.outgoing.push_back((id, call.clone()));
            }
        }
    }

    /// Hands answers to the mount, and returns their numbers.
    pub fn receive(&mut self, count: usize) -> Vec<u64> {
        let env = &self.mount.env;
        let mut ids = Vec::new();
        for Incoming { id, key, answer } in self.incoming.drain(..count) {
            self.succeeded.extend(key.filter(|_| answer.is_ok()));
            env.calls.borrow_mut().on_answer(id, answer, env.now());
            ids.push(id);
        }

        self.executor.run_until_stalled();
        ids
    }
}
