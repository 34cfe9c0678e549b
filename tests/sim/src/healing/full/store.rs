//! An S3 store in the pool. Its leader and its limits are those that ship; the script takes the parts of gateway and supervisor.

use super::link::{Holder, LinkDevice, STORE};
use crate::healing::script::Script;
use crate::world::{Over, POOL};
use engine_control::txn::edit::Edit;
use engine_control::txn::files::FsChange;
use placement::files::FsOptions;
use reactor::Mono;
use s3::{Leader, Request, StoreConfig};
use s3_protocol::{
    Answer, BeginRequest, BucketId, Call, Condition, Details, Extent, ObjectData, ObjectName, Op, Reply,
    ReservationId,
};
use serve_election::FullSlices;
use sim_env::clock::{MS, NodeClock, SEC};
use sim_env::universe::HostId;
use std::net::Ipv4Addr;
use volume::{Device, Fault, Io, Now, ReplyTo, VolumeIdentity, WallTime};
use wire::OBJECT_BYTES;

const BUCKET: &str = "bucket";
const HOST_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 9, 2);
const SIZE_BYTES: u64 = OBJECT_BYTES as u64;
/// Each object begins another stripe, so that they spread over the PGs as the objects of a large store do.
const STRIDE_BYTES: u64 = placement::PG_STRIPE_OBJECTS * SIZE_BYTES;
/// It stands for the default's quarter of an hour, for which downloads may still read a deleted object.
const KEEP_DELETED_MS: u64 = 15_000;
/// Within this many seconds the store has a leader, and that has answered a call.
const ANSWER_LIMIT_S: u64 = 30;
/// The most turns of the leader in one second of the script, and the time between two.
const TURNS_MAX: usize = 16;
const TURN_MS: u64 = 20;
/// The tag of the gateway's own reads and writes.
const GATEWAY_TAG: u64 = 1 << 59;

/// An object, whose key and contents follow from its number.
#[derive(Clone, Copy)]
pub(super) struct StoredObject {
    pub(super) number: u64,
    pub(super) address: u64,
}

pub(super) struct Store {
    host: HostId,
    device: LinkDevice,
    leader: Option<Leader>,
    full_slices: FullSlices,
    /// Why the last leader has ended, for complaints.
    last_error: Option<volume::Error>,
    /// The last number that a call, a reservation or an object has got.
    last_number: u64,
    bucket: BucketId,
}

fn contents_of(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(OBJECT_BYTES / size_of::<u64>())
}

impl Store {
    /// Creates the store with its bucket, and starts its service.
    pub(super) fn create(script: &mut Script) -> Result<Self, Over> {
        let no_quota = FsChange::Quota { bytes: None, files: None };
        let creation = Edit::CreateStore {
            pool: POOL.to_owned(),
            names_pool: None,
            name: STORE.to_owned(),
            labels: Vec::new(),
            changes: Box::new([no_quota.clone(), no_quota]),
        };
        script.world.change("store", |keys| Ok(creation.plan(keys, 0)?.1))?;

        let mut store = Self {
            host: script.world.cluster.universe.add_host(HOST_IP, NodeClock::default()),
            device: LinkDevice::default(),
            leader: None,
            full_slices: FullSlices::default(),
            last_error: None,
            last_number: 0,
            bucket: BucketId::default(),
        };
        store.restart(script);

        let create =
            Op::CreateBucket { name: BUCKET.to_owned(), owner: "ann".to_owned(), is_lockable: false };
        store.require(script, vec![create])?;
        let begin = Op::Begin(BeginRequest { bucket: Some(BUCKET.to_owned()), ..BeginRequest::default() });
        let Some(Reply::Begun(begun)) = store.require(script, vec![begin])?.pop() else { return Err(Over) };
        store.bucket = begun.bucket.ok_or(Over)?.id;
        Ok(store)
    }

    /// Kills the service, and starts another, whose leader has to take over.
    pub(super) fn restart(&mut self, script: &mut Script) {
        self.leader = None;
        self.device = LinkDevice::default();

        let cluster = &mut script.world.cluster;
        let core = cluster.new_client(0, &cluster.control_addrs(), client::Options::default());
        cluster.start_program(self.host, Box::new(Holder::new(core, self.device.link.clone())));
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn config(&mut self, script: &Script, now: Now) -> Option<StoreConfig> {
        let (view, reports) = script.map();
        let image = view.image_records().values().find(|image| image.name == STORE)?;
        self.full_slices.follow(view.full(), view.lacks_hardware(), now.mono);

        let limits = self.full_slices.limits(&view, &reports, image, &FsOptions::default(), None);
        let limits = self.leader.as_ref().map_or(limits, |leader| leader.tighten(limits));
        Some(StoreConfig { limits, keep_deleted_ms: KEEP_DELETED_MS, ..StoreConfig::default() })
    }

    /// Takes over if there is no leader, and gives it the turns that are due.
    fn lead(&mut self, script: &mut Script) -> Result<(), volume::Error> {
        let now = now_of(script);
        let Some(config) = self.config(script, now) else { return Ok(()) };
        let Some(hold) = self.device.link.borrow().hold else {
            return if self.leader.is_some() { Err(volume::Error::Device(Fault::Lost)) } else { Ok(()) };
        };

        let leader = match &mut self.leader {
            Some(leader) => leader,
            vacant @ None => {
                let identity = VolumeIdentity { hold, ..VolumeIdentity::default() };
                let open = || Leader::open_with(Box::new(self.device.clone()), identity, config, now);
                vacant.insert(script.world.lend(&self.device.world, open)?)
            }
        };
        leader.set_config(config);

        for _ in 0..TURNS_MAX {
            let now = now_of(script);
            script.world.lend(&self.device.world, || leader.turn(now))?;
            if script.world.run_to(now.mono.0 + TURN_MS * MS).is_err() || leader.due() > now_of(script).mono {
                break;
            }
        }
        Ok(())
    }

    /// A leader that fails is replaced. Without space that continues until there is some, as the service's probes do.
    pub(super) fn tend(&mut self, script: &mut Script) {
        if let Err(error) = self.lead(script) {
            self.last_error = Some(error);
            self.restart(script);
        }
    }

    /// Has these operations answered. They are sent again to each new leader. Returns `None` if none answers in time.
    fn call(&mut self, script: &mut Script, ops: Vec<Op>) -> Result<Option<Vec<Answer>>, Over> {
        let mut calls = Vec::new();
        for op in ops {
            calls.push(Call::new(Default::default(), u128::from(self.next_number()).to_le_bytes(), op));
        }

        let mut answers: Vec<Option<Answer>> = calls.iter().map(|_| None).collect();
        for _ in 0..ANSWER_LIMIT_S {
            if let Some(leader) = self.leader.as_mut().filter(|leader| leader.backlog() == 0) {
                for (request, call) in (0..).zip(&calls).filter(|(at, _)| answers[*at as usize].is_none()) {
                    leader
                        .submit(Request { reply_to: ReplyTo { connection: 0, request }, call: call.clone() });
                }
            }
            self.tend(script);

            for (reply_to, answer) in self.leader.iter_mut().flat_map(|it| it.answers(Mono(0), Mono(1))) {
                answers[reply_to.request as usize] = Some(answer);
            }
            if answers.iter().all(Option::is_some) {
                break;
            }
            script.world.pass(SEC)?;
        }
        Ok(answers.into_iter().collect())
    }

    /// The same for operations that have to succeed.
    fn require(&mut self, script: &mut Script, ops: Vec<Op>) -> Result<Vec<Reply>, Over> {
        let first = format!("{:?}", ops.first());
        let why = match self.call(script, ops)?.map(Result::from_iter) {
            Some(Ok(replies)) => return Ok(replies),
            Some(Err(error)) => error.to_string(),
            None => format!("no answer; the last leader has ended with {:?}", self.last_error),
        };
        Err(script.fail(format!("store: {first:.40}: {why}; the slices have {}", script.fill_levels())))
    }

    /// Reads or writes as a gateway does, beside the leader, which has nothing in flight.
    fn transfer(&mut self, script: &mut Script, io: Io) -> Result<Vec<u8>, Over> {
        let mut device = self.device.clone();
        device.submit(io, GATEWAY_TAG);

        match script.world.lend(&self.device.world, || device.completed(true)) {
            Some(volume::Completion { tag: GATEWAY_TAG, result: Ok(bytes) }) => Ok(bytes),
            other => Err(script.fail(format!("store: a transfer has ended with {other:?}"))),
        }
    }

    fn name_of(&self, object: StoredObject) -> ObjectName {
        ObjectName::new(self.bucket, object.number.to_string())
    }

    pub(super) fn put(&mut self, script: &mut Script, count: u64) -> Result<Vec<StoredObject>, Over> {
        let reservation = ReservationId(self.next_number());
        let reserve = Op::Reserve { reservation, len: count * STRIDE_BYTES };
        let Some(Reply::Reserved { address: first, .. }) = self.require(script, vec![reserve])?.pop() else {
            return Err(Over);
        };

        let mut objects = Vec::new();
        let mut puts = Vec::new();
        for address in (0..count).map(|nth| first + nth * STRIDE_BYTES) {
            let object = StoredObject { number: self.next_number(), address };
            self.transfer(script, Io::Write { address, bytes: contents_of(object.number) })?;

            let extent = Extent { reservation, address, size: SIZE_BYTES, span: SIZE_BYTES };
            objects.push(object);
            puts.push(Op::Put {
                name: self.name_of(object),
                data: ObjectData { extent, ..ObjectData::default() },
                details: Details::default(),
                condition: Condition::default(),
            });
        }
        self.require(script, puts)?;
        Ok(objects)
    }

    pub(super) fn delete(&mut self, script: &mut Script, objects: &[StoredObject]) -> Result<(), Over> {
        let deletion = |object: &StoredObject| Op::Delete {
            name: self.name_of(*object),
            version: None,
            condition: Condition::default(),
            bypasses_governance: false,
        };
        let deletions = objects.iter().map(deletion).collect();
        self.require(script, deletions).map(drop)
    }

    /// Looks an object up, and compares its contents.
    pub(super) fn verify(&mut self, script: &mut Script, object: StoredObject) -> Result<(), Over> {
        let key = Some(object.number.to_string());
        let begin = BeginRequest { bucket: Some(BUCKET.to_owned()), key, ..BeginRequest::default() };
        let address = match self.require(script, vec![Op::Begin(begin)])?.pop() {
            Some(Reply::Begun(begun)) => begun.object.map(|found| found.content.address),
            _ => None,
        };

        let read = Io::Read { address: object.address, len: OBJECT_BYTES };
        if address == Some(object.address) && self.transfer(script, read)? == contents_of(object.number) {
            return Ok(());
        }
        Err(script.fail(format!("lost: object {} of the store is not as it was written", object.number)))
    }
}

/// The store's host has a clock without drift.
fn now_of(script: &Script) -> Now {
    let now = script.world.cluster.universe.now;
    Now { mono: Mono(now), wall: WallTime(now.cast_signed()) }
}
