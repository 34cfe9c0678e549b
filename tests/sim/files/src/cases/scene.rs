//! A leader, a write-back mount whose every message a test sends itself, and another host without a cache.

use super::*;
use files::Bug;
use std::collections::BTreeMap;

/// The gateways, which have joined as the clients with the same numbers.
pub const MOUNT: u64 = 7;
pub const OTHER: u64 = 8;

pub struct Scene {
    pub volume: Volume,
    pub config: FileSystemConfig,
    /// The mount's present id.
    pub client: ClientId,
    pub replays: Vec<Call>,
    answers: BTreeMap<u64, Answer>,
    last_request: u64,
}

pub fn write(offset: Option<u64>, bytes: &[u8]) -> Op {
    Op::Write { offset, bytes: bytes.to_vec() }
}

pub fn remove(name: &str) -> Op {
    Op::Remove { name: name.into(), mode: RemoveMode::File }
}

/// The case has to hold, and to fail with the bug.
pub fn holds_without(bug: Bug, case: impl Fn(Scene) -> bool) {
    assert!(case(Scene::new(None)));
    assert!(!case(Scene::new(Some(bug))), "{bug:?} is not noticed");
}

impl Scene {
    pub fn new(bug: Option<Bug>) -> Self {
        let mut scene = Self {
            volume: Volume::new(),
            config: FileSystemConfig { planted: bug.into(), ..FileSystemConfig::default() },
            client: ClientId(MOUNT),
            replays: Vec::new(),
            answers: BTreeMap::new(),
            last_request: 0,
        };
        scene.join(MOUNT);
        scene.join(OTHER);
        scene.subscribe(LeaseMode::Buffered);
        scene
    }

    pub fn join(&mut self, gateway: u64) {
        self.ask(gateway, ROOT, Op::Join { verifier: 0, label: String::new() }).unwrap();
    }

    pub fn subscribe(&mut self, mode: LeaseMode) {
        self.ask(MOUNT, ROOT, Op::Subscribe(Some(mode))).unwrap();
    }

    fn call(&self, gateway: u64, handle: Handle, op: Op) -> Call {
        let credentials = Credentials {
            is_kernel_checked: true,
            client: Some(if gateway == MOUNT { self.client } else { ClientId(gateway) }),
            idempotency_key: Some(IdempotencyKey(u128::from(self.last_request).to_le_bytes())),
            ..Credentials::default()
        };
        Call { credentials, handle, op }
    }

    fn submit(&mut self, gateway: u64, call: Call) -> u64 {
        self.last_request += 1;
        let reply_to = ReplyTo { connection: gateway, request: self.last_request };
        self.volume.leader.submit(Request { reply_to, gateway, call });
        self.last_request
    }

    /// Returns the request's number.
    pub fn send(&mut self, gateway: u64, handle: Handle, op: Op) -> u64 {
        self.submit(gateway, self.call(gateway, handle, op))
    }

    /// Lets the leader work while the clock stands still.
    pub fn poll(&mut self, request: u64) -> Option<Answer> {
        self.volume.leader.set_config(self.config);
        for _ in 0..8 {
            self.volume.turn();
        }

        let answers = self.volume.leader.answers(self.volume.now.mono, Mono(u64::MAX));
        self.answers.extend(answers.map(|(reply_to, answer)| (reply_to.request, answer)));
        self.answers.remove(&request)
    }

    pub fn wait(&mut self, request: u64) -> Answer {
        for _ in 0..10 {
            if let Some(answer) = self.poll(request) {
                return answer;
            }
            self.volume.pass(1);
        }
        panic!("request {request} gets no answer");
    }

    pub fn ask(&mut self, gateway: u64, handle: Handle, op: Op) -> Answer {
        let call = self.call(gateway, handle, op);
        let request = self.submit(gateway, call.clone());
        let reply = self.wait(request)?;

        if let Body::Changed(Change { receipt: Some(receipt), .. }) = reply.body.clone() {
            let op = volume::codec::encode(&call.op).unwrap();
            self.replays.push(Call { op: Op::Replay { receipt, op }, ..call });
        }
        Ok(reply)
    }

    pub fn flush(&mut self, file: Handle, offset: Option<u64>, bytes: &[u8]) -> Result<(), Error> {
        self.ask(MOUNT, file, write(offset, bytes).into_flush()).map(drop)
    }

    pub fn replay(&mut self) -> Vec<Option<Error>> {
        let requests = Vec::from_iter(self.replays.clone().into_iter().map(|call| self.submit(MOUNT, call)));
        requests.into_iter().map(|request| self.wait(request).err()).collect()
    }

    /// Creates and opens a file durably, and returns it with the space that the mount is granted.
    pub fn create(&mut self, gateway: u64, name: &str) -> (Handle, u64) {
        let create = Create { open: true, ..Create::new(name.as_bytes(), FileKind::File, 0o644) };
        let mut attr = self.ask(gateway, ROOT, Op::Create(create)).unwrap().child.unwrap();
        self.ask(gateway, ROOT, Op::Sync).unwrap();
        self.replays.clear();
        (attr.handle, Grant::detach(&mut attr).map_or(0, |grant| grant.space_bytes))
    }

    pub fn recalls(&mut self) -> Vec<Inode> {
        let Body::Recalls { inodes, .. } = self.ask(MOUNT, ROOT, Op::AwaitRecalls).unwrap().body else {
            panic!()
        };
        inodes
    }

    pub fn take_over(&mut self) {
        self.volume.take_over();
        self.volume.now.wall.0 += 1_000_000_000;
        self.volume.leader.set_config(self.config);
    }

    /// Lets the mount's leases lapse, in the order of the letters: `w` waits for 6 seconds, and `t` is a takeover.
    pub fn outage(&mut self, events: &str) {
        for event in events.chars() {
            if event == 't' { self.take_over() } else { self.volume.pass(6) }
        }
    }

    pub fn read(&mut self, gateway: u64, file: Handle) -> Result<Vec<u8>, Error> {
        let Body::Map { pieces, .. } = self.ask(gateway, file, Op::Map { offset: 0, len: u32::MAX })?.body
        else {
            panic!()
        };
        let blocks = &self.volume.image.borrow().blocks;
        Ok(pieces.iter().flat_map(|piece| blocks.read(piece.address, piece.len as usize)).collect())
    }
}
