//! Figures of a slice on the simulator's hard disk, in simulated time. All of them are modelled.
use crate::common::*;
use engine_store::*;
use sim_env::disk::{Head, Spindle};
use wire::*;

const SECOND: u64 = 1_000_000_000;

/// A slice of zeroes, which the test's disk need not keep.
struct Timed {
    env: TestEnv,
    store: SliceStore,
    /// Number and objects of each image.
    images: Vec<(u64, u64)>,
    rested: u64,
    /// The longest time that an operation has taken.
    longest: u64,
}

/// An object, its first block, and how many.
type Place = (ObjectId, u32, usize);

impl Timed {
    fn new(mib: u64, medium: Medium) -> Self {
        let mut env =
            TestEnv::new(mib << 20, DiskKind { write_through: false, medium, ..DiskKind::default() }, 1);
        env.drop_data = true;
        env.head = Some(Head::new(Spindle::HDD, mib << 20));
        let geometry = prepare(&mut env);
        Self { store: open(&mut env, geometry), env, images: Vec::new(), rested: 0, longest: 0 }
    }

    /// Keeps `depth` operations going; returns the bytes for each second.
    fn run(&mut self, writes: bool, depth: usize, places: &[Place]) -> f64 {
        let Self { env, store, rested, longest, .. } = self;
        let (start, mut begun, mut ended, mut taken) = (env.time, Vec::new(), 0, 0);
        let zeroes = [1, 32].map(|blocks| data(env, &vec![0; blocks]));
        while ended < places.len() {
            begun.resize(places.len().min(ended + depth), env.time);
            while let Some(&(o, block, blocks)) = places[..begun.len()].get(taken) {
                let (buf, crcs) = &zeroes[usize::from(blocks > 1)];
                let result = match writes {
                    true => {
                        store.write(env, taken as u64, o, version(1), block, std::slice::from_ref(buf), crcs)
                    }
                    false => store.read(taken as u64, o, block, blocks as u32),
                };
                if result == Err(StoreError::Busy) {
                    break;
                }
                result.unwrap();
                taken += 1;
            }
            if env.time >= *rested + SECOND {
                *rested = env.time;
                store.tick();
            }
            store.flush(env);
            let mut events: Vec<_> = std::iter::from_fn(|| store.poll()).collect();
            if events.is_empty() {
                let (token, result, op) = env.complete().expect("the store waits for nothing");
                store.on_event(env, token, result, op);
                events.extend(std::iter::from_fn(|| store.poll()));
            }
            for event in events {
                let (StoreEvent::Done { ticket, result: Ok(()) }
                | StoreEvent::Read { ticket, result: Ok(_) }) = event
                else {
                    panic!("{event:?}")
                };
                *longest = (*longest).max(env.time - begun[ticket as usize]);
                ended += 1;
            }
        }
        places.iter().map(|place| place.2 * B).sum::<usize>() as f64 * SECOND as f64
            / (env.time - start) as f64
    }

    fn whole(images: &[(u64, u64)]) -> Vec<Place> {
        images
            .iter()
            .flat_map(|&(image, objects)| (0..objects).map(move |o| (object(image, o), 0, 32)))
            .collect()
    }

    fn objects(&self) -> u64 {
        self.images.iter().map(|image| image.1).sum()
    }

    fn add_image(&mut self, objects: u64) -> f64 {
        let image = (self.images.last().map_or(1, |last| last.0 + 1), objects);
        self.images.push(image);
        self.run(true, 32, &Self::whole(&[image]))
    }

    /// Overwrites this many blocks at random; returns how many for each second.
    fn overwrite(&mut self, blocks: u64) -> f64 {
        let all = Self::whole(&self.images);
        let place = |_| (all[self.env.below(all.len() as u64) as usize].0, self.env.below(32) as u32, 1);
        let places: Vec<_> = (0..blocks).map(place).collect();
        self.run(true, 32, &places) / B as f64
    }

    /// Reads all images in order, once they are written back.
    fn read(&mut self) -> f64 {
        write_back_all(&mut self.env, &mut self.store);
        self.run(false, 8, &Self::whole(&self.images))
    }
}

#[test]
fn reading_in_order_stays_fast_after_a_tenth_was_overwritten() {
    for medium in [Medium::HardDisk, Medium::Pair] {
        let mut slice = Timed::new(512, medium);
        let (written, fresh) = (slice.add_image(1024), slice.read());
        let (small, later) = (slice.overwrite(1024 * 32 / 10), slice.read());
        let [written, fresh_mb, later_mb] = [written, fresh, later].map(|rate| rate / 1e6);
        println!(
            "{medium:?}: written at {written:.0} MB/s, read at {fresh_mb:.0}; after {small:.0} small writes a second, at {later_mb:.0}"
        );
        assert!(fresh >= 0.85 * Spindle::HDD.bytes_per_second as f64 && later >= 0.8 * fresh);
    }
}

#[test]
fn reading_in_order_stays_fast_on_a_full_disk_that_has_aged() {
    for medium in [Medium::HardDisk, Medium::Pair] {
        let mut slice = Timed::new(512, medium);
        let fill = |slice: &mut Timed| {
            while let left @ 1.. = 4096 * 85 / 100 - slice.objects() {
                let objects = 64 + slice.env.below(256);
                slice.add_image(objects.min(left));
            }
        };
        fill(&mut slice);
        let fresh = slice.read();
        for _ in 0..10 {
            slice.overwrite(slice.objects() * 32 / 10);
            for _ in 0..3 {
                let gone = slice.images.remove(slice.env.below(slice.images.len() as u64 - 1) as usize);
                for (o, ..) in Timed::whole(&[gone]) {
                    while slice.store.delete(&mut slice.env, 0, o, version(2)) == Err(StoreError::Busy) {
                        settle(&mut slice.env, &mut slice.store);
                    }
                }
                settle(&mut slice.env, &mut slice.store);
            }
            fill(&mut slice);
        }
        let aged = slice.read();
        println!("{medium:?}: read at {:.0} MB/s, after ten rounds at {:.0}", fresh / 1e6, aged / 1e6);
        assert!(aged >= 0.6 * fresh);
    }
}

#[test]
fn small_writes_behind_an_ssd_are_as_fast_as_on_it_and_never_stall() {
    let [(alone, _), (paired, mut slice)] = [Medium::Flash, Medium::Pair].map(|medium| {
        let mut slice = Timed::new(512, medium);
        slice.add_image(2048);
        write_back_all(&mut slice.env, &mut slice.store);
        (slice.overwrite(1500), slice)
    });
    slice.longest = 0;
    let rates: Vec<_> = (0..8).map(|_| slice.overwrite(3000).round()).collect();
    println!(
        "4 KiB writes a second: {alone:.0} on the SSD, {paired:.0} behind it, then {rates:?}; the longest took {} ms",
        slice.longest / 1_000_000
    );
    assert!(paired >= 0.9 * alone && rates[7] < alone / 10.0 && slice.longest < SECOND);
}

/// A thousandth of the disk, with a thousandth of its index. Opening reads no data, so the objects have none.
#[test]
fn a_full_and_aged_disk_of_20_tb_opens_in_ten_minutes() {
    const SCALE: u64 = 1000;
    const DISK_BYTES: u64 = 20_000_000_000_000;
    const OBJECTS: u64 = DISK_BYTES / SCALE / OBJECT_BYTES as u64;

    let kind = DiskKind { medium: Medium::HardDisk, discard: 0, ..DiskKind::default() };
    let mut env = TestEnv::new(DISK_BYTES / SCALE, kind, 1);
    let geometry = prepare(&mut env);
    let time_to_open = |env: &mut TestEnv| {
        env.head =
            Some(Head::new(Spindle { stroke_bytes: Some(DISK_BYTES), ..Spindle::HDD }, DISK_BYTES / SCALE));
        let start = env.time;
        open(env, geometry);
        env.head = None;
        env.time - start
    };
    let fixed = time_to_open(&mut env);

    // Each checkpoint writes a twentieth of the pages, and each page is written some six times.
    let options = StoreOptions { dirty_objects_max: 640, memory_bytes: 0, ..StoreOptions::default() };
    let mut store = try_open(&mut env, geometry, options).unwrap().0;
    for nth in 0..OBJECTS * 3 / 2 {
        let index = if nth < OBJECTS { nth } else { env.below(OBJECTS) };
        store
            .replace(&mut env, 0, object(1, index), version(nth + 1), 0, &[], &BlockCrcs::default())
            .unwrap();
        if nth % 32 == 0 {
            settle(&mut env, &mut store);
        }
    }
    close(&mut env, &mut store);
    assert!(store.stats().checkpoints > 300);

    let seconds = (fixed + (time_to_open(&mut env) - fixed) * SCALE) / SECOND;
    println!("20 TB open in {seconds} s");
    assert!(seconds <= 600);
}

#[test]
fn commits_that_flush_the_whole_cache_keep_most_of_the_lasting_rate() {
    let [with, without] = [true, false].map(|has_fua| {
        let mut slice = Timed::new(512, Medium::HardDisk);
        slice.env.head = Some(Head::new(Spindle { has_fua, ..Spindle::HDD }, 512 << 20));
        slice.add_image(2000);
        let rate = slice.overwrite(10_000);
        println!("FUA {has_fua}: {rate:.0} writes a second, the longest {} ms", slice.longest / 1_000_000);
        assert!(slice.longest < SECOND);
        rate
    });
    assert!(without != with && without > 0.7 * with);
}
