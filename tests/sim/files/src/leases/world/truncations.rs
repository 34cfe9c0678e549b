//! Several programs of one overloaded host read a log while another host empties it. Seeds with faults meet that too seldom.

use super::World;
use crate::leases::applications::Job;
use crate::{Checked, Simulation};

const SEEDS: u64 = 28;
const ROUNDS: usize = 12;
const READERS: usize = 5;
const READING_HOST: usize = 2;
const ROTATING_HOST: usize = 3;
/// After this a file that hosts have used in turn gets a lease again.
const REST_MS: u64 = 2_500;
const HEAD_START_MS_MAX: u64 = 300;

fn run_for(world: &mut World, ms: u64) -> Checked {
    let end = world.now.mono.plus_ms(ms);
    while world.now.mono < end {
        world.step()?;
    }
    Ok(())
}

fn race(world: &mut World) -> Checked {
    world.set_up()?;
    world.mounts[READING_HOST].mount.env.clock.is_overloaded.set(true);

    for _ in 0..ROUNDS {
        run_for(world, REST_MS)?;
        for _ in 0..READERS {
            world.start_job(READING_HOST, Job::ScanLog);
        }

        let head_start_ms = world.rng.below(HEAD_START_MS_MAX);
        run_for(world, head_start_ms)?;
        let job = if world.rng.coin() { Job::RotateLog } else { Job::ShortenLog };
        world.start_job(ROTATING_HOST, job);
        world.finish_jobs()?;
    }
    Ok(())
}

#[test]
fn readers_on_an_overloaded_host_get_no_zeroes_from_a_truncation() {
    // Even seeds have no fault from the start.
    for seed in (0..SEEDS).map(|index| 2 * index) {
        let mut world = World::new(seed, None);
        race(&mut world).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
