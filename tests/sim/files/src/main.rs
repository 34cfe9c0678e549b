//! `sim-files`: the real leader of a file system and its SQLite, on a model of an image, judged by a model of a tree.
//!
//! Start reading at `world`, which is one seed. `image` is the device, `work` draws requests, `model` says what they should do,
//! `group` judges the answers, and `cuts` judges copies of the image. `store` is the same for an S3 store.
//! `services` simulates who leads, and who holds the service address. `sweep` loses each block of a volume in turn.
//! `leases` adds mounts that cache and write back.

#![forbid(unsafe_code)]

/// Ends with a [`Checked`] against the leader, unless something holds.
macro_rules! ensure {
    ($holds:expr, $($words:tt)+) => {
        if !$holds {
            return Err(format!($($words)+).into());
        }
    };
}

#[cfg(test)]
mod cases;
mod cuts;
mod group;
mod image;
mod leases;
mod model;
mod services;
mod store;
mod sweep;
mod work;
mod world;

use clap::Parser;
use std::fmt::Debug;
use std::process::ExitCode;
use world::Counts;

/// The error says what is wrong.
type Checked<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Seeds within which each planted bug has to be seen. About one in a hundred meets the rarest.
const HUNT_SEEDS_MAX: u64 = 1000;

/// One seed.
trait Simulation {
    type Bug: Copy + Debug + 'static;
    const BUGS: &[Self::Bug];

    fn new(seed: u64, bug: Option<Self::Bug>) -> Self;
    fn run(&mut self) -> Checked;
    /// What has happened, in words.
    fn steps(&self) -> &[String];
    fn counts(&self) -> Counts;
}

/// Simulates a file system or an S3 store whose leaders die and pause.
#[derive(Parser)]
struct Options {
    /// A store, and not a file system.
    #[arg(long)]
    store: bool,
    /// The services' choice of leaders and of the holder of their address.
    #[arg(long, conflicts_with = "store")]
    services: bool,
    /// Mounts that cache under leases, and write back.
    #[arg(long, conflicts_with_all = ["store", "services", "sweep", "measure_repair"])]
    leases: bool,
    /// Lose each block and each placement group of a small volume in turn, and repair it.
    #[arg(long, conflicts_with_all = ["services", "planted", "seeds"])]
    sweep: bool,
    #[command(flatten)]
    selection: sweep::Selection,
    /// Measure the repair of a volume with this many names and one lost page.
    #[arg(long, value_name = "NAMES", conflicts_with_all = ["services", "planted", "seeds", "sweep"])]
    measure_repair: Option<u64>,
    /// With --measure-repair: lose only the pages whose description contains this, such as "leaf of inodes".
    #[arg(long, value_name = "TEXT", requires = "measure_repair")]
    lost_page: Option<String>,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// How many seeds.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// Switch on each deliberate bug, and fail unless it is seen.
    #[arg(long, conflicts_with = "seeds")]
    planted: bool,
    /// How many of its last steps a failed seed prints.
    #[arg(long, default_value_t = 40)]
    steps: usize,
}

fn run_seeds<World: Simulation>(options: &Options) -> bool {
    let mut counts = Counts::new();
    let mut failed = 0;
    for seed in (options.from..=u64::MAX).take(options.seeds as usize) {
        let mut world = World::new(seed, None);
        if let Err(wrong) = world.run() {
            failed += 1;
            let earlier = world.steps().len().saturating_sub(options.steps);
            world.steps().iter().skip(earlier).for_each(|step| println!("  {step}"));
            println!("seed {seed} FAILED: {wrong}");
        }
        world.counts().into_iter().for_each(|(what, count)| *counts.entry(what).or_default() += count);
    }
    counts.iter().for_each(|(what, count)| println!("{count:>10} {what}"));
    println!("{} seeds from {}: {failed} failed", options.seeds, options.from);
    failed == 0
}

fn hunt<World: Simulation>(bug: World::Bug, from: u64) -> bool {
    let mut seeds = (from..=u64::MAX).take(HUNT_SEEDS_MAX as usize);
    let Some((seed, wrong)) = seeds.find_map(|seed| Some((seed, World::new(seed, Some(bug)).run().err()?)))
    else {
        println!("{bug:?}: NOT SEEN in {HUNT_SEEDS_MAX} seeds");
        return false;
    };
    let is_the_cause = World::new(seed, None).run().is_ok();
    println!(
        "{bug:?}: seed {seed}{}: {wrong:.150}",
        if is_the_cause { "" } else { " FAILS WITHOUT IT, TOO" }
    );
    is_the_cause
}

fn passes<World: Simulation>(options: &Options) -> bool {
    match options.planted {
        true => World::BUGS.iter().filter(|bug| !hunt::<World>(**bug, options.from)).count() == 0,
        false => run_seeds::<World>(options),
    }
}

fn survives_damage<F: sweep::Fixture>(options: &Options) -> bool {
    let verdict = match options.measure_repair {
        Some(names) => sweep::figures::run::<F>(names, options.lost_page.as_deref().unwrap_or_default()),
        None => sweep::run::<F>(&options.selection, options.from),
    };
    verdict.inspect_err(|wrong| println!("FAILED: {wrong}")).is_ok()
}

fn main() -> ExitCode {
    let options = Options::parse();
    let has_passed = if options.services {
        passes::<services::World>(&options)
    } else if options.leases {
        passes::<leases::World>(&options)
    } else if options.sweep || options.measure_repair.is_some() {
        if options.store {
            survives_damage::<sweep::Store>(&options)
        } else {
            survives_damage::<sweep::FileSystem>(&options)
        }
    } else if options.store {
        passes::<store::World>(&options)
    } else {
        passes::<world::World>(&options)
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repeat_some_seeds<World: Simulation>() {
        for seed in 1..=4 {
            let [first, second] = [(); 2].map(|()| {
                let mut world = World::new(seed, None);
                world.run().unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
                world.steps().to_vec()
            });
            assert!(first.len() > 100 && first == second, "seed {seed}");
        }
    }

    #[test]
    fn some_seeds_pass_and_repeat_themselves() {
        repeat_some_seeds::<world::World>();
        repeat_some_seeds::<store::World>();
        repeat_some_seeds::<leases::World>();
    }

    #[test]
    fn an_answer_before_its_commit_is_seen() {
        assert!(hunt::<world::World>(files::Bug::ReplyBeforeCommit, 1));
        assert!(hunt::<store::World>(s3::Bug::ReplyBeforeCommit, 1));
    }
}
