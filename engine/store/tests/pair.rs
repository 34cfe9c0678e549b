//! A slice on an SSD and a hard disk: power cuts of both, and one of them going back to an older copy.

use crate::common::*;
use reactor::*;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use store::ssd::{Count, SHARES_MAX, share_bytes};
use store::*;
use wire::*;

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 97 * MIB;
const SSD_BYTES: u64 = 64 * MIB;
const SSD: usize = 1;
/// More than the front holds.
const OBJECTS: u64 = 200;

/// The hard disk and the SSD, both with a volatile cache.
struct Two([TestEnv; 2]);

impl Clock for Two {
    fn now(&self) -> Mono {
        Mono(1)
    }
    fn wall(&self) -> WallMs {
        WallMs(1)
    }
}
impl Rng for Two {
    fn random(&mut self) -> u64 {
        self.0[0].random()
    }
}
impl Timers for Two {
    fn set_timer(&mut self, _: Mono, _: Token) {
        unreachable!()
    }
}
impl Disk for Two {
    fn disk_info(&self, disk: DiskIndex) -> Option<DiskInfo> {
        self.0[usize::from(disk.0)].disk_info(disk)
    }
    fn submit(&mut self, disk: DiskIndex, op: DiskOp, token: Token) -> Result<(), (Full, DiskOp)> {
        self.0[usize::from(disk.0)].submit(disk, op, token)
    }
}
impl Net for Two {
    fn listen(&mut self, _: SocketAddr, _: Framing, _: Token) -> Result<SocketAddr, NetError> {
        unreachable!()
    }
    fn connect(&mut self, _: SocketAddr, _: Framing) -> ConnId {
        unreachable!()
    }
    fn send(&mut self, _: ConnId, _: Frame) -> Result<(), Full> {
        unreachable!()
    }
    fn send_bytes(&mut self, _: ConnId, _: IoBuf) -> Result<(), Full> {
        unreachable!()
    }
    fn close(&mut self, _: ConnId, _: bool) {
        unreachable!()
    }
}
impl Mesh for Two {
    fn core(&self) -> CoreId {
        CoreId(0)
    }
    fn post(&mut self, _: CoreId, msg: MeshMsg) -> Result<(), (Full, MeshMsg)> {
        Err((Full, msg))
    }
}
impl Buffers for Two {
    fn arena(&self) -> &Arena {
        &self.0[0].arena
    }
}

/// A device as somebody else reads it.
struct Seen<'a>(&'a TestEnv);

impl ReadAt for Seen<'_> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        self.0.read_at(offset, buf)
    }
}

fn plan(disk: u64) -> DiskPlan {
    let slices = vec![SliceId(disk)];
    DiskPlan { cluster: CLUSTER, disk: DiskUuid(disk.into()), node: None, disk_bytes: DISK_BYTES, slices }
}

struct Rig {
    env: Two,
    superblock: DiskSuper,
    store: Option<SliceStore>,
    /// The last value that each object was given, and the last one that was acknowledged.
    given: BTreeMap<u64, u64>,
    acked: BTreeMap<u64, u64>,
    counter: u64,
    planted: Option<Bug>,
}

impl Rig {
    /// The second disk of its SSD, open.
    fn new(seed: u64, planted: Option<Bug>) -> Self {
        let kind = DiskKind { write_through: false, ..DiskKind::default() };
        let mut env = Two([DISK_BYTES, SSD_BYTES].map(|bytes| TestEnv::new(bytes, kind, seed + bytes)));
        env.0[0].queue_max = 4;
        let mut table = SsdSuper::new(CLUSTER, DiskUuid(77), SSD_BYTES);
        plan(1).pair(&mut table, 17 * MIB, "").unwrap();
        let PairWrites { superblock, ssd, disk } = plan(2).pair(&mut table, 16 * MIB, "/dev/ssd").unwrap();
        for (device, writes) in env.0.iter_mut().zip([disk, ssd]) {
            writes.iter().for_each(|(at, bytes)| device.write_bytes(*at, bytes));
        }
        let (given, acked) = Default::default();
        let mut rig = Self { env, superblock, store: None, given, acked, counter: 0, planted };
        rig.open().unwrap();
        rig
    }

    fn open(&mut self) -> Result<(), OpenError> {
        let geometry = self.superblock.geometry(&self.superblock.slices[0], DiskIndex(SSD as u16));
        #[cfg(feature = "planted")]
        let options = StoreOptions { planted: self.planted, ..StoreOptions::default() };
        #[cfg(not(feature = "planted"))]
        let options = self.planted.map_or(StoreOptions::default(), |_| unreachable!());
        self.store = Some(SliceStore::open(&mut self.env, DiskIndex(0), geometry, options, TOKENS));
        let opened = |event| if let StoreEvent::Opened(result) = event { Some(result) } else { None };
        self.run(u64::MAX).into_iter().find_map(opened).unwrap().map(drop)
    }

    /// Lets the devices end this many operations, in any order.
    fn run(&mut self, steps: u64) -> Vec<StoreEvent> {
        let (store, mut events) = (self.store.as_mut().unwrap(), Vec::new());
        for _ in 0..steps {
            store.flush(&mut self.env);
            let first = self.env.0[0].below(2) as usize;
            let done = self.env.0[first].complete().or_else(|| self.env.0[1 - first].complete());
            let Some((token, result, op)) = done else { break };
            store.on_event(&mut self.env, token, result, op);
        }
        events.extend(std::iter::from_fn(|| store.poll()));
        for event in &events {
            if let StoreEvent::Done { ticket, result } = event {
                result.unwrap();
                self.acked.insert(ticket % OBJECTS, *ticket);
            }
        }
        events
    }

    /// Writes whole objects in turn; the last ones stay in flight.
    fn write(&mut self, count: u64) {
        for _ in 0..count {
            self.counter += 1;
            let (value, index) = (self.counter, self.counter % OBJECTS);
            let (buf, crcs) = data(&mut self.env.0[0], &[value; 32]);
            for tries in 0.. {
                let (store, bufs) = (self.store.as_mut().unwrap(), std::slice::from_ref(&buf));
                match store.write(&mut self.env, value, object(1, index), version(value), 0, bufs, &crcs) {
                    Err(StoreError::Busy) if tries < 1000 => drop(self.run(8)),
                    other => {
                        other.unwrap();
                        break;
                    }
                }
            }
            self.given.insert(index, value);
            let steps = self.env.0[0].below(6);
            self.run(steps);
        }
    }

    fn cut(&mut self) {
        self.store = None;
        self.env.0.iter_mut().for_each(TestEnv::power_cut);
    }

    fn close(&mut self) {
        self.store.as_mut().unwrap().close(&mut self.env);
        assert!(self.run(u64::MAX).iter().any(|event| matches!(event, StoreEvent::Closed(Ok(())))));
    }

    /// Objects that do not read as acknowledged.
    fn wrong(&mut self) -> usize {
        let mut wrong = 0;
        for (index, acked) in self.acked.clone() {
            self.store.as_mut().unwrap().read(0, object(1, index), 0, 32).unwrap();
            let allowed = acked..=self.given[&index];
            let is_right = |event: &StoreEvent| match event {
                StoreEvent::Read { result: Ok(read), .. } => {
                    allowed.contains(&value_of(&read.data.as_slice()[..B]))
                }
                _ => false,
            };
            wrong += usize::from(!self.run(u64::MAX).iter().any(is_right));
        }
        wrong
    }

    fn check(&self) -> Vec<Finding> {
        let joined = Joined::new(Seen(&self.env.0[0]), Seen(&self.env.0[SSD]), self.superblock.clone());
        let mut report = check::check(&joined, DISK_BYTES, CheckOptions { cluster: None, verify_data: true });
        report.findings.retain(|finding| finding.severity() == Severity::Damage);
        report.findings
    }

    fn copy(&self, device: usize) -> Vec<u8> {
        let mut bytes = vec![0; self.env.0[device].size as usize];
        self.env.0[device].read_bytes(0, &mut bytes);
        bytes
    }

    /// Writes, copies a device, writes more, stops, and puts the copy back. Returns the device as it was before that.
    fn go_back(&mut self, device: usize, orderly: bool) -> Vec<u8> {
        self.write(OBJECTS);
        self.run(u64::MAX);
        let copy = self.copy(device);
        self.write(OBJECTS);
        if orderly {
            self.close()
        } else {
            self.cut()
        }
        let newest = self.copy(device);
        self.env.0[device].write_bytes(0, &copy);
        newest
    }
}

#[test]
fn a_pair_keeps_what_it_has_acknowledged_through_power_cuts() {
    for seed in 0..3 {
        let mut rig = Rig::new(seed, None);
        for _ in 0..4 {
            let count = 60 + rig.env.0[0].below(120);
            rig.write(count);
            rig.cut();
            assert_eq!(rig.check(), [], "seed {seed}");
            rig.open().unwrap();
            assert_eq!(rig.wrong(), 0, "seed {seed}");
        }
        assert!(rig.env.0[0].bytes_written > 8 * MIB, "the hard disk holds what the SSD has no room for");
        assert!(
            rig.copy(SSD)[MIB as usize..18 * MIB as usize].chunks(B).all(|block| *block == [0; B]),
            "another's share"
        );
    }
}

#[test]
fn one_device_that_has_gone_back_is_refused_until_the_right_one_is_there() {
    for (device, orderly) in [(0, true), (0, false), (SSD, true), (SSD, false)] {
        let mut rig = Rig::new(1, None);
        let newest = rig.go_back(device, orderly);
        let Err(OpenError::Pair(why)) = rig.open() else { panic!("device {device} serves") };
        assert!(
            matches!((device, why), (0, PairError::OlderDisk { .. }) | (SSD, PairError::OlderSsd { .. })),
            "{why}"
        );
        assert_eq!(rig.check().first(), Some(&Finding::Pair(why)));
        rig.env.0[device].write_bytes(0, &newest);
        rig.open().unwrap();
        assert_eq!(rig.wrong(), 0);
    }
}

#[cfg(feature = "planted")]
#[test]
fn without_the_counts_an_older_device_would_serve() {
    for (device, bug) in
        [(0, Bug::PairTrustsDevices), (SSD, Bug::PairTrustsDevices), (0, Bug::CountComesLate)]
    {
        let mut rig = Rig::new(1, Some(bug));
        rig.go_back(device, false);
        rig.open().unwrap();
        assert!(rig.wrong() > 0, "{bug:?} with device {device}");
    }
}

#[test]
fn one_bad_copy_of_the_count_is_survived_and_the_back_of_another_disk_is_not() {
    let mut rig = Rig::new(2, None);
    let first = rig.superblock.slices[0].offset;
    for copy in [0, 1, 1, 0] {
        rig.write(70);
        rig.close();
        rig.env.0[0].damage(first + copy * B as u64 + 41);
        rig.open().unwrap();
    }
    assert_eq!(rig.wrong(), 0);
    rig.close();
    let mut block = vec![0; B];
    Count { write_backs: 1 << 40, commit: 0 }.encode_into(SliceId(1), &mut block);
    rig.env.0[0].write_bytes(first, &block.repeat(2));
    assert_eq!(rig.open(), Err(OpenError::Pair(PairError::NoCount)));
    let alone = check::check(&rig.env.0[0], DISK_BYTES, CheckOptions::default());
    assert_eq!(alone.findings, [Finding::NoSsd(DiskUuid(77))]);
    assert!(
        try_open(&mut rig.env.0[0], rig.superblock.slices[0].geometry(), StoreOptions::default()).is_err()
    );
}

#[test]
fn shares_are_given_out_again_one_by_one() {
    let mut table = SsdSuper::new(CLUSTER, DiskUuid(77), SSD_BYTES);
    let give =
        |table: &mut SsdSuper, disk, bytes| plan(disk).pair(table, bytes, "/dev/ssd").map(|it| it.superblock);
    let disks = [1, 2, 3].map(|disk| give(&mut table, disk, 20 * MIB).unwrap());
    assert_eq!(give(&mut table, 4, 20 * MIB), Err(PrepareError::SsdFull { need: 20 * MIB, have: 3 * MIB }));
    assert_eq!(give(&mut table, 4, MIB), Err(PrepareError::SmallShare { need: 16 * MIB }));
    let (old, freed) = (table.encode(), table.take_back(DiskUuid(2)).unwrap());
    let new = give(&mut table, 4, 20 * MIB).unwrap();
    assert_eq!(DiskSuper::decode(&new.encode(), DISK_BYTES, None).as_ref(), Ok(&new));
    assert_eq!(new.fast.unwrap().share.offset, freed.offset);
    let fits = disks.each_ref().map(|disk| table.serves(disk.fast.as_ref().unwrap()));
    assert_eq!(fits, [Ok(()), Err(PairError::NoShare), Ok(())]);
    for other in [old, vec![0; B], vec![7; B]] {
        assert_eq!(SsdSuper::choose(&other, &table.encode(), SSD_BYTES).as_ref(), Ok(&table));
    }
    assert_eq!(SsdSuper::decode(&table.encode(), 50 * MIB), Err(SuperError::Truncated));
    table.shares[1].offset -= MIB;
    assert_eq!(SsdSuper::decode(&table.encode(), SSD_BYTES), Err(SuperError::Invalid));
    let mut large = SsdSuper::new(CLUSTER, DiskUuid(78), 1 << 40);
    (1..=SHARES_MAX as u64).for_each(|disk| drop(give(&mut large, disk, 16 * MIB).unwrap()));
    assert_eq!(give(&mut large, 99, 16 * MIB), Err(PrepareError::Shares));
    assert_eq!([1, 4].map(|shards| share_bytes(20_000_000_000_000, 1, shards) / 1_000_000_000), [68, 248]);
}
