//! Keys under faults. The cluster begins open or closed. While the usual workload runs, an administrator closes it, changes the
//! cluster's secret and the workload's key again and again, switches encryption, and makes and removes a guest's key. Nodes write
//! their files of secrets late, and lose what they have not written when they die.
//!
//! The workload must notice nothing. Intruders try all the while, and must get nowhere: one without a key, one with a key for other
//! images, and the guest from a second after its removal.

use crate::cluster::{CLUSTER, Cluster, NodeState, node_ip};
use crate::options::Options;
use crate::workload::image_name;
use crate::world::{Over, POOL, World};
use client::{AdminDone, ClientCore, ImageHandle, Op, OpenMode};
use engine_control::txn::put;
use placement::access::{ACCESS, KeyRecord, KeySecret, SECRET_CHANGE, SecretChange, SecretStep, key_of};
use reactor::{Env, Event, IoBuf, Service, Token};
use sim_env::clock::{MS, Nanos, NodeClock, SEC};
use sim_env::rng::Stream;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::rc::Rc;
use wire::access::{Clients, Key, NodeSecrets, Policy, Rights, Secret};
use wire::control::{MetaReply, MetaRequest, Write};

/// From the answer to a removal until the key opens nothing any more.
const REVOKED_NS: Nanos = SEC;
/// For a change of the secret without faults.
const CHANGE_LIMIT_NS: Nanos = 60 * SEC;
const TRY: Token = Token(0xac << 56);
const TRY_MS: u64 = 100;

/// What the machines have in their files.
#[derive(Default)]
pub(crate) struct Files {
    /// By the node's index.
    nodes: RefCell<BTreeMap<usize, NodeSecrets>>,
    /// The workload's key.
    work: Cell<Option<Key>>,
}

impl Files {
    /// Half of the clusters with keys are closed from the start.
    pub(crate) fn new(options: &Options) -> Rc<Self> {
        let (files, mut rng) = (Self::default(), Stream::new(options.seed, "first secret"));
        if options.keys && rng.coin() {
            let first = NodeSecrets::closed(CLUSTER, draw(&mut rng).secret());
            files.nodes.replace((0..options.nodes).map(|index| (index, first.clone())).collect());
        }
        Rc::new(files)
    }

    pub(crate) fn of_node(&self, index: usize) -> Option<NodeSecrets> {
        self.nodes.borrow().get(&index).cloned()
    }

    /// What root has, on the node that is furthest.
    pub(crate) fn of_root(&self) -> Option<Key> {
        self.nodes.borrow().values().max_by_key(|file| file.revision)?.key()
    }

    pub(crate) fn of_workload(&self) -> Option<Key> {
        self.work.get()
    }
}

fn draw(rng: &mut Stream) -> Key {
    let words: [_; 4] = std::array::from_fn(|_| rng.bits().to_le_bytes());
    Key::new(CLUSTER, Secret::new(words.as_flattened().try_into().unwrap_or_default()))
}

/// What an intruder and the harness share.
#[derive(Default)]
struct Watch {
    key: Cell<Option<Key>>,
    /// What it begins from then on must fail.
    barred_from: Cell<Option<Nanos>>,
    /// When it began the last thing that succeeded, and what that was.
    got_in: Cell<Option<(Nanos, &'static str)>>,
}

/// Opens the workload's image, reads it and writes to the metadata, for ever.
struct Intruder {
    core: ClientCore,
    watch: Rc<Watch>,
    now: Rc<crate::workload::WorkloadState>,
    image: Option<ImageHandle>,
    /// Since when its request is in flight.
    asked: Option<Nanos>,
}

impl Intruder {
    fn try_again(&mut self, env: &mut dyn Env) {
        let now = self.now.now.get();
        if let (Some(image), Ok(buf)) = (self.image, IoBuf::heap(wire::BLOCK_BYTES))
            && !self.core.is_busy()
            && self.core.submit(env, image, Op::Read { offset: 0, buf }, now).is_err()
        {
            self.image.take().into_iter().for_each(|image| self.core.close(env, image));
        }
        if self.asked.is_none() {
            self.asked = Some(now);
            let writes = vec![Write::Delete { key: "/sim/intruder".to_owned() }];
            match self.image.is_none() && env.random().is_multiple_of(2) {
                true => self.core.open(env, &image_name(0), OpenMode::ReadOnly),
                false => self.core.meta(env, MetaRequest::Txn { compares: Vec::new(), writes }),
            };
        }
    }

    fn succeeded(&self, since: Nanos, what: &'static str) {
        self.watch.got_in.set(self.watch.got_in.get().max(Some((since, what))));
    }
}

impl Service for Intruder {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        env.set_timer(env.now(), TRY);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        let Event::Timer { token: TRY } = event else { return self.core.event(env, event) };
        env.set_timer(env.now().plus_ms(TRY_MS), TRY);
        self.try_again(env);
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.core.flush(env);
        while let Some(done) = self.core.poll() {
            done.result.into_iter().for_each(|()| self.succeeded(done.user, "read a block"));
        }
        while let Some(done) = self.core.poll_admin() {
            match (done, self.asked.take()) {
                (AdminDone::Opened { result: Ok(image), .. }, Some(since)) => {
                    self.image = Some(image);
                    self.succeeded(since, "opened an image");
                }
                (AdminDone::Meta { result: Ok(MetaReply::Applied { .. }), .. }, Some(since)) => {
                    // No restricted key may, at any time.
                    let since = if self.watch.key.get().is_some() { Nanos::MAX } else { since };
                    self.succeeded(since, "changed the metadata");
                }
                _ => {}
            }
        }
    }
}

impl Cluster {
    /// Now and then a running node gets to write its file.
    pub(crate) fn keep_secrets(&mut self, rng: &mut Stream) {
        for (index, node) in
            self.nodes.iter().enumerate().filter(|(_, node)| node.state == NodeState::Running)
        {
            if let Some(wanted) = node.status.get().secrets.filter(|_| rng.chance(100_000)) {
                node.status.kept_secrets(&wanted);
                self.files.nodes.borrow_mut().insert(index, wanted);
            }
        }
    }

    fn start_intruder(&mut self, number: u8, key: Option<Key>) -> Rc<Watch> {
        let watch = Rc::new(Watch { key: Cell::new(key), ..Watch::default() });
        let options =
            client::Options { io_timeout_ms: Some(500), admin_timeout_ms: 500, ..Default::default() };
        let (mut core, own) = (ClientCore::new(self.control_addrs(), options), watch.clone());
        core.set_key(move |_| own.key.get());
        let host = self.universe.add_host(Ipv4Addr::new(10, 0, 4, number), NodeClock::default());
        let intruder =
            Intruder { core, watch: watch.clone(), now: self.desk.clone(), image: None, asked: None };
        self.start_program(host, Box::new(intruder));
        watch
    }
}

/// The administrator.
struct Keeper<'a> {
    world: &'a mut World,
    rng: Stream,
    /// Without a key, with one for other images, and the guest.
    intruders: [Rc<Watch>; 3],
}

impl World {
    /// A cluster that is closed needs the workload's key before that starts.
    pub(crate) fn give_out_keys(&mut self) -> Result<(), Over> {
        if self.cluster.files.of_root().is_none() {
            return Ok(());
        }
        let key = draw(&mut Stream::new(self.cluster.options.seed, "first key"));
        self.put_key("work", workers(), &[key])?;
        self.cluster.files.work.set(Some(key));
        Ok(())
    }

    /// Writes until it is known to be done, however long faults last.
    fn write_surely(&mut self, write: Write) -> Result<(), Over> {
        let request = MetaRequest::Txn { compares: Vec::new(), writes: vec![write] };
        while !matches!(self.ask(request.clone())?, Ok(MetaReply::Applied { .. })) {
            self.pass(200 * MS)?;
            self.stop_faults_when_due();
        }
        Ok(())
    }

    fn put_surely(&mut self, key: &str, value: &impl serde::Serialize) -> Result<(), Over> {
        self.write_surely(put(key.to_owned(), value).map_err(|_| Over)?)
    }

    fn put_key(&mut self, name: &str, rights: Rights, keys: &[Key]) -> Result<(), Over> {
        let secrets = keys.iter().map(|key| KeySecret { verifier: key.secret().verifier(), created_ms: 0 });
        self.put_surely(
            &key_of(name),
            &KeyRecord { name: name.to_owned(), rights, secrets: secrets.collect() },
        )
    }

    fn stop_faults_when_due(&mut self) {
        if self.striking && self.cluster.universe.now > self.cluster.options.safety_ns + 5 * SEC {
            self.striking = false;
            self.nemesis.heal(&mut self.cluster);
            self.bring_all_back();
        }
    }

    pub(crate) fn live_with_keys(&mut self) -> Result<(), Over> {
        let mut rng = Stream::new(self.cluster.options.seed, "keys");
        let keys = [None, Some(draw(&mut rng)), Some(draw(&mut rng))];
        let intruders = [0, 1, 2].map(|at| self.cluster.start_intruder(at as u8 + 1, keys[at]));
        let mut keeper = Keeper { world: self, rng, intruders };
        keeper.close()?;
        while keeper.world.striking {
            keeper.administer()?;
        }
        keeper.change_secret()?;
        keeper.await_change()?;
        keeper.judge_files()
    }
}

fn workers() -> Rights {
    Rights { pools: vec![POOL.to_owned()], ..Rights::default() }
}

impl Keeper<'_> {
    fn now(&self) -> Nanos {
        self.world.cluster.universe.now
    }

    fn note(&mut self, what: &'static str) {
        *self.world.nemesis.counts.entry(what).or_default() += 1;
    }

    fn fail(&mut self, why: &str) -> Result<(), Over> {
        self.world.violations.push(format!("keys: at {}, {why}", sim_env::trace::stamp(self.now())));
        Err(Over)
    }

    /// Lets time pass, and judges what the intruders have done.
    fn pass(&mut self, ns: Nanos) -> Result<(), Over> {
        self.world.pass(ns)?;
        self.world.stop_faults_when_due();
        for (watch, who) in self.intruders.clone().iter().zip(["no key", "another key", "a removed key"]) {
            if let Some((since, what)) = watch.got_in.get()
                && since >= watch.barred_from.get().unwrap_or(Nanos::MAX)
            {
                return self.fail(&format!("a client with {who} has {what}"));
            }
        }
        Ok(())
    }

    fn change(&self) -> Option<SecretChange> {
        self.world.keys().get(SECRET_CHANGE).ok().flatten()
    }

    fn ask_for_change(&mut self, again: bool) -> Result<(), Over> {
        let asked = SecretChange { step: SecretStep::Asked, secret: None, without_missing: false, again };
        let before = self.change();
        self.world.put_surely(SECRET_CHANGE, &asked)?;
        while self.change() == before {
            self.pass(50 * MS)?;
        }
        self.note("secret changed");
        Ok(())
    }

    fn change_secret(&mut self) -> Result<(), Over> {
        if self.change().is_none_or(|change| change.step == SecretStep::Done) {
            self.ask_for_change(false)
        } else {
            Ok(())
        }
    }

    fn await_change(&mut self) -> Result<(), Over> {
        let end = self.now() + self.world.cluster.options.safety_ns + CHANGE_LIMIT_NS;
        while self.change().is_none_or(|change| change.step != SecretStep::Done) {
            if self.now() > end {
                return self.fail(&format!("the change of the secret has not ended: {:?}", self.change()));
            }
            self.pass(100 * MS)?;
        }
        Ok(())
    }

    /// As `cluster secure` does it, if the cluster is open. The leader records the policy.
    fn close(&mut self) -> Result<(), Over> {
        if self.world.cluster.files.of_root().is_none() {
            self.ask_for_change(true)?;
            self.await_change()?;
            self.world.give_out_keys()?;
            self.world.put_surely(ACCESS, &Policy { clients: Clients::Keys, encrypt: false })?;
            self.note("cluster closed");
        }
        self.intruders[0].barred_from.set(Some(self.now() + REVOKED_NS));
        self.intruders[1].barred_from.set(Some(0));
        let other = Rights { images: vec!["other*".to_owned()], ..Rights::default() };
        self.world.put_key("other", other, &Vec::from_iter(self.intruders[1].key.get()))
    }

    fn administer(&mut self) -> Result<(), Over> {
        let pause = self.rng.between(20, 1500) * MS;
        match self.rng.below(4) {
            0 => self.change_secret()?,
            1 => {
                let policy = Policy { clients: Clients::Keys, encrypt: self.rng.coin() };
                self.world.put_surely(ACCESS, &policy)?;
                self.note("encryption set");
            }
            2 => {
                let (old, new) = (self.world.cluster.files.of_workload(), draw(&mut self.rng));
                self.world.put_key("work", workers(), &Vec::from_iter(old.into_iter().chain([new])))?;
                self.world.cluster.files.work.set(Some(new));
                self.pass(pause)?;
                self.world.put_key("work", workers(), &[new])?;
                self.note("key changed");
            }
            _ => {
                let (guest, key) = (self.intruders[2].clone(), draw(&mut self.rng));
                guest.barred_from.set(None);
                guest.key.set(Some(key));
                self.world.put_key("guest", Rights { read_only: true, ..workers() }, &[key])?;
                let since = self.now();
                self.pass(pause + SEC)?;
                if guest.got_in.get().is_some_and(|(at, _)| at > since) {
                    self.note("guest let in");
                }
                self.world.write_surely(Write::Delete { key: key_of("guest") })?;
                guest.barred_from.set(Some(self.now() + REVOKED_NS));
                self.pass(2 * REVOKED_NS)?;
            }
        }
        self.pass(pause)
    }

    /// Every node's file has the last secret, and no other.
    fn judge_files(&mut self) -> Result<(), Over> {
        let last = self.change().and_then(|change| change.secret);
        for index in 0..self.world.cluster.nodes.len() {
            let file = self.world.cluster.files.of_node(index);
            let is_right = |file: &NodeSecrets| {
                file.held.len() == 1
                    && file.calls_with == last
                    && file.key().is_some()
                    && !file.admits_keyless_nodes
            };
            if !file.as_ref().is_some_and(is_right) {
                return self.fail(&format!("the node at {} has kept {file:?}, not {last:?}", node_ip(index)));
            }
        }
        Ok(())
    }
}
