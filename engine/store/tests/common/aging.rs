//! A slice that is filled and overwritten, for what that does to the places of its blocks.

use super::*;

const MIB: f64 = (1 << 20) as f64;

/// A slice of 256 MiB of zeroes, which the test's disk need not keep.
pub struct Aging {
    pub env: TestEnv,
    pub store: SliceStore,
    pub objects: u64,
}

impl Aging {
    pub fn new() -> Self {
        Self::with(StoreOptions::default())
    }

    pub fn with(options: StoreOptions) -> Self {
        let mut env = TestEnv::new(256 << 20, DiskKind { reorder: false, ..DiskKind::default() }, 1);
        env.drop_data = true;
        env.touched = vec![false; env.size as usize / B];
        let geometry = prepare(&mut env);
        Self { store: try_open(&mut env, geometry, options).unwrap().0, env, objects: 0 }
    }

    /// Makes writes of this many blocks, at that depth; returns the device writes for each MiB.
    pub fn write(&mut self, blocks: usize, depth: usize, places: Vec<(u64, u32)>) -> f64 {
        let writes: Vec<_> = places.into_iter().map(|(index, block)| (index, block, blocks)).collect();
        self.write_all(depth, &writes) * MIB / (blocks * B) as f64
    }

    /// Makes writes, each with its object, first block and length. Returns the device writes for each.
    pub fn write_all(&mut self, depth: usize, writes: &[(u64, u32, usize)]) -> f64 {
        let zeroes: Vec<_> = (1..=32).map(|blocks| data(&mut self.env, &vec![0; blocks])).collect();
        let before = self.env.writes;
        for batch in writes.chunks(depth) {
            for (index, block, blocks) in batch {
                let (buf, crcs) = &zeroes[blocks - 1];
                let bufs = std::slice::from_ref(buf);
                let o = object(1, *index);
                while let Err(error) = self.store.write(&mut self.env, 0, o, version(1), *block, bufs, crcs) {
                    assert_eq!(error, StoreError::Busy);
                    settle(&mut self.env, &mut self.store);
                }
            }
            settle(&mut self.env, &mut self.store);
        }
        (self.env.writes - before) as f64 / writes.len() as f64
    }

    /// Overwrites all data this many times at random, in writes whose lengths are drawn from `lengths`. Returns the device writes for each.
    pub fn overwrite_in(&mut self, lengths: &[usize], times: u64) -> f64 {
        let count = times * self.objects * 32 * lengths.len() as u64 / lengths.iter().sum::<usize>() as u64;
        let write = |_| {
            let blocks = lengths[self.env.below(lengths.len() as u64) as usize];
            let first = self.env.below(32 / blocks as u64) as usize * blocks;
            (self.env.below(self.objects), first as u32, blocks)
        };
        let writes: Vec<_> = (0..count).map(write).collect();
        self.write_all(32, &writes)
    }

    /// The part of the device that has ever been written, in percent.
    pub fn touched_percent(&self) -> f64 {
        self.env.touched.iter().filter(|is_touched| **is_touched).count() as f64 * 100.0
            / self.env.touched.len() as f64
    }

    pub fn fill(&mut self, percent: u64) {
        let from = std::mem::replace(&mut self.objects, 2048 * percent / 100);
        self.write(32, 8, (from..self.objects).map(|index| (index, 0)).collect());
    }

    pub fn overwrite_at_random(&mut self, times: u64) -> f64 {
        self.overwrite_in(&[1], times) * MIB / B as f64
    }

    pub fn overwrite_in_order(&mut self) -> f64 {
        self.write(32, 8, (0..self.objects).map(|index| (index, 0)).collect())
    }

    /// Device reads for each MiB.
    pub fn read(&mut self) -> f64 {
        let before = self.env.reads;
        for index in 0..self.objects {
            self.store.read(0, object(1, index), 0, 32).unwrap();
            assert!(matches!(
                settle(&mut self.env, &mut self.store)[..],
                [StoreEvent::Read { result: Ok(_), .. }]
            ));
        }
        (self.env.reads - before) as f64 * 8.0 / self.objects as f64
    }

    /// Blocks moved, to those stored.
    pub fn move_all(&mut self) -> f64 {
        move_all(&mut self.env, &mut self.store) as f64 / (self.objects * 32) as f64
    }
}
