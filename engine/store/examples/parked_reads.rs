//! What reads cost that have to wait for their object's page: one of each page, this many at a time, in a slice that has
//! just been opened.
//!
//!     cargo run --release -p engine-store --example parked_reads -- [DEPTH...]
//!
//! Times are CPU times of this thread in the store's own calls. The disk's part is left out.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, missing_docs)]

#[path = "../tests/common/mod.rs"]
mod common;

use common::*;
use engine_store::*;
use reactor::Rng;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Objects in a page.
const PER_PAGE: u64 = 12;
const PAGES: u64 = 4000;

fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// CPU time per read.
fn measure(env: &mut TestEnv, geometry: SliceGeometry, depth: usize) -> Duration {
    let mut store = open(env, geometry);
    let mut wanted: Vec<u64> = (0..PAGES).map(|page| page * PER_PAGE).collect();
    for i in (1..wanted.len()).rev() {
        let other = env.random() as usize % (i + 1);
        wanted.swap(i, other);
    }
    let (mut done, mut in_flight, mut time) = (0, 0, Duration::ZERO);
    while done < PAGES {
        let start = cpu();
        while in_flight < depth
            && let Some(index) = wanted.pop()
        {
            store.read(index, object(1, index), 0, 1).unwrap();
            in_flight += 1;
        }
        store.flush(env);
        time += cpu() - start;
        let (token, result, op) = env.complete().expect("something is in flight");
        let start = cpu();
        store.on_event(env, token, result, op);
        while let Some(event) = store.poll() {
            assert!(matches!(event, StoreEvent::Read { result: Ok(_), .. }), "{event:?}");
            (done, in_flight) = (done + 1, in_flight - 1);
        }
        time += cpu() - start;
    }
    time / PAGES as u32
}

fn main() {
    let depths: Vec<usize> = std::env::args().skip(1).map(|depth| depth.parse().unwrap()).collect();
    let depths = if depths.is_empty() { vec![1, 128, 2000] } else { depths };
    let kind = DiskKind { reorder: false, ..DiskKind::default() };
    let mut env = TestEnv::new(1 << 30, kind, 1);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    for index in 0..PAGES * PER_PAGE {
        let (buf, crcs) = data(&mut env, &[index + 1]);
        store.write(&mut env, index, object(1, index), version(1), 0, &[buf], &crcs).unwrap();
        if index % 64 == 63 {
            settle(&mut env, &mut store);
        }
    }
    close(&mut env, &mut store);
    for depth in depths {
        let each: Vec<Duration> = (0..3).map(|_| measure(&mut env, geometry, depth)).collect();
        println!("depth {depth:4}: {:?} per read", each.iter().min().unwrap());
    }
}
