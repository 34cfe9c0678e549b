//! A slice on an SSD and a hard disk: power cuts of both, and one of them going back to an older copy.

use crate::common::*;
use engine_store::ssd::{Count, SHARES_MAX, share_bytes};
use engine_store::*;
use std::collections::BTreeMap;
use wire::*;

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 97 * MIB;
/// A device: where it lies among the test's bytes, and its size.
type Device = (u64, u64);
const DISK: Device = (0, DISK_BYTES);
const SSD: Device = (SSD_AT, SSD_BYTES);
/// More than the front holds.
const OBJECTS: u64 = 200;

fn plan(disk: u64) -> DiskPlan {
    let slices = vec![SliceId(disk)];
    DiskPlan { cluster: CLUSTER, disk: DiskUuid(disk.into()), node: None, disk_bytes: DISK_BYTES, slices }
}

struct Rig {
    env: TestEnv,
    geometry: SliceGeometry,
    store: Option<SliceStore>,
    /// The last value that each object was given, and the last one that was acknowledged.
    given: BTreeMap<u64, u64>,
    acked: BTreeMap<u64, u64>,
    counter: u64,
    planted: Option<Bug>,
}

impl Rig {
    /// Open, on devices that both have a volatile cache.
    fn new(seed: u64, planted: Option<Bug>) -> Self {
        let kind = DiskKind { write_through: false, medium: Medium::Pair, ..DiskKind::default() };
        let mut env = TestEnv::new(DISK_BYTES, kind, seed);
        env.queue_max = 4;
        let geometry = prepare(&mut env);
        let (given, acked) = Default::default();
        let mut rig = Self { env, geometry, store: None, given, acked, counter: 0, planted };
        rig.open().unwrap();
        rig
    }

    fn open(&mut self) -> Result<(), OpenError> {
        #[cfg(feature = "planted")]
        let options = StoreOptions { planted: self.planted.into(), ..StoreOptions::default() };
        #[cfg(not(feature = "planted"))]
        let options = self.planted.map_or(StoreOptions::default(), |_| unreachable!());
        self.store = Some(try_open(&mut self.env, self.geometry, options)?.0);
        Ok(())
    }

    /// Lets the devices end this many operations, in any order.
    fn run(&mut self, steps: u64) -> Vec<StoreEvent> {
        let (store, mut events) = (self.store.as_mut().unwrap(), Vec::new());
        for _ in 0..steps {
            store.flush(&mut self.env);
            let Some((token, result, op)) = self.env.complete() else { break };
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
            let (buf, crcs) = data(&mut self.env, &[value; 32]);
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
            let steps = self.env.below(6);
            self.run(steps);
        }
    }

    fn cut(&mut self) {
        self.store = None;
        self.env.power_cut();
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
        let mut report = check_disk(&self.env);
        report.findings.retain(|finding| finding.severity() == Severity::Damage);
        report.findings
    }

    fn copy(&self, (first, len): Device) -> Vec<u8> {
        let mut bytes = vec![0; len as usize];
        self.env.read_bytes(first, &mut bytes);
        bytes
    }

    /// Writes, copies a device, writes more, stops, and puts the copy back. Returns the device as it was before that.
    fn go_back(&mut self, device: Device, orderly: bool) -> Vec<u8> {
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
        self.env.write_bytes(device.0, &copy);
        newest
    }
}

#[test]
fn a_pair_keeps_what_it_has_acknowledged_through_power_cuts() {
    for seed in 0..3 {
        let mut rig = Rig::new(seed, None);
        for _ in 0..4 {
            let count = 60 + rig.env.below(120);
            rig.write(count);
            rig.cut();
            assert_eq!(rig.check(), [], "seed {seed}");
            rig.open().unwrap();
            assert_eq!(rig.wrong(), 0, "seed {seed}");
        }
        let written = rig.copy(DISK).chunks(B).filter(|block| **block != [0; B]).count();
        assert!((written * B) as u64 > 8 * MIB, "the hard disk holds what the SSD has no room for");
        assert!(
            rig.copy(SSD)[MIB as usize..18 * MIB as usize].chunks(B).all(|block| *block == [0; B]),
            "another's share"
        );
    }
}

#[test]
fn one_device_that_has_gone_back_is_refused_until_the_right_one_is_there() {
    for (device, orderly) in [(DISK, true), (DISK, false), (SSD, true), (SSD, false)] {
        let mut rig = Rig::new(1, None);
        let newest = rig.go_back(device, orderly);
        let Err(OpenError::Pair(why)) = rig.open() else { panic!("device {device:?} serves") };
        assert!(
            matches!((device, why), (DISK, PairError::OlderDisk { .. }) | (SSD, PairError::OlderSsd { .. })),
            "{why}"
        );
        assert_eq!(rig.check().first(), Some(&Finding::Pair(why)));
        rig.env.write_bytes(device.0, &newest);
        rig.open().unwrap();
        assert_eq!(rig.wrong(), 0);
    }
}

#[cfg(feature = "planted")]
#[test]
fn without_the_counts_an_older_device_would_serve() {
    for (device, bug) in
        [(DISK, Bug::PairTrustsDevices), (SSD, Bug::PairTrustsDevices), (DISK, Bug::CountComesLate)]
    {
        let mut rig = Rig::new(1, Some(bug));
        rig.go_back(device, false);
        rig.open().unwrap();
        assert!(rig.wrong() > 0, "{bug:?} with device {device:?}");
    }
}

#[test]
fn one_bad_copy_of_the_count_is_survived_and_the_back_of_another_disk_is_not() {
    let mut rig = Rig::new(2, None);
    let first = rig.geometry.offset;
    for copy in [0, 1, 1, 0] {
        rig.write(70);
        rig.close();
        rig.env.damage(first + copy * B as u64 + 41);
        rig.open().unwrap();
    }
    assert_eq!(rig.wrong(), 0);
    rig.close();
    let mut block = vec![0; B];
    Count { write_backs: 1 << 40, commit: 0 }.encode_into(SliceId(1), &mut block);
    rig.env.write_bytes(first, &block.repeat(2));
    rig.env.write_bytes(first + ssd::SPARE_COUNT_BLOCK * B as u64, &block);
    assert_eq!(rig.open(), Err(OpenError::Pair(PairError::NoCount)));
    let alone = check::check(&rig.env, DISK_BYTES, CheckOptions::default());
    assert_eq!(alone.findings, [Finding::NoSsd(DiskUuid(10))]);
    assert!(
        try_open(&mut rig.env, SliceGeometry { front: None, ..rig.geometry }, StoreOptions::default())
            .is_err()
    );
}

#[test]
fn shares_are_given_out_again_one_by_one() {
    const SSD_BYTES: u64 = 64 * MIB;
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

#[test]
fn the_spare_stands_in_for_both_copies_of_the_count() {
    let mut rig = Rig::new(2, None);
    for writes in [1, 70, 300] {
        rig.write(writes);
        rig.close();
        rig.env.write_bytes(rig.geometry.offset, &[0; 16 * B]);
        assert_eq!(check_disk(&rig.env).findings, []);
        rig.open().unwrap();
    }
    assert_eq!(rig.wrong(), 0);
}

#[test]
fn a_pair_whose_devices_disagree_is_salvaged_and_then_opens_as_usual() {
    for older in [Some(DISK), Some(SSD), None] {
        let mut rig = Rig::new(1, None);
        if let Some(device) = older {
            rig.go_back(device, true);
        } else {
            rig.close();
            rig.env.write_bytes(rig.geometry.offset, &vec![0; (DISK_BYTES - rig.geometry.offset) as usize]);
        }

        let open = |rig: &mut Rig| {
            SliceStore::open(
                &mut rig.env,
                reactor::DiskIndex(0),
                rig.geometry,
                StoreOptions::default(),
                TOKENS,
            )
        };
        let mut store = open(&mut rig);
        settle(&mut rig.env, &mut store);
        assert_eq!((store.damaged_part(), store.stats().device_writes), (Some(DamagedPart::Pair), 0));

        let mut store = open(&mut rig);
        store.salvage();
        assert!(matches!(settle(&mut rig.env, &mut store)[0], StoreEvent::Opened(Ok(_))), "{older:?}");

        rig.cut();
        rig.open().unwrap();
        rig.write(OBJECTS);
        rig.run(u64::MAX);
        assert_eq!(rig.wrong(), 0);
    }
}
