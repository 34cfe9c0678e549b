//! The differential test: the same seeded requests go to QEMU's own virtio-blk and to an image, each under a real QEMU, amid resets,
//! pauses, changes of memory, migrations and restarts of the attach service. Answers, memory and disks must agree.
//!
//! This file has the histories. `pair` lives and judges them, with a `driver` that offers `requests` to each `qemu`, and with each
//! host's `service`.

mod driver;
mod pair;
mod qemu;
mod requests;
mod service;

use crate::error::{GuestError, demand};
use crate::prepare::Tools;
use cli_output as output;
use fastrand::Rng;
use pair::{Arrival, Pair};
use requests::{Direction, Layout, Shape};
use std::path::Path;
use support_os::deadline::Stopwatch;

/// How often a random history goes through all kinds of steps.
const ROUNDS: usize = 4;
/// QEMU's longest exchange, which is that after a reconnection, takes fewer calls to receive than this.
const CALLS_MAX: u32 = 400;
/// Every message takes at least this many of them.
const CALLS_OF_A_MESSAGE: usize = 2;

/// What to try.
#[derive(clap::Args, Debug)]
pub struct Options {
    /// Only the known hazards and one round of a random history: the form for every change
    #[arg(long, conflicts_with_all = ["seeds", "sweep"])]
    short: bool,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many random histories
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Instead of those, kill the service at each message of each exchange with QEMU, or of those with this in their names, and try the
    /// longest requests
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "", conflicts_with_all = ["seeds", "nbd"])]
    sweep: Option<String>,
    /// The image comes by NBD instead of vhost-user
    #[arg(long)]
    nbd: bool,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// This many requests, without waiting for their answers.
    Offer(u32),
    OfferReads,
    /// One request, with no other beside it.
    Alone(Shape),
    /// Waits for all answers, and compares.
    Settle,
    Pause,
    Resume,
    Reset,
    BreakQueue,
    SplitMemory,
    Plug,
    Unplug,
    BeginMigration,
    CancelMigration,
    FinishMigration,
    /// The last migration must have ended like this.
    Expect(Arrival),
    /// Waits until the image has answered, although its machine is paused.
    AwaitImage,
    /// It stays away until it is started, or its answers are waited for.
    StopService,
    KillService,
    StartService,
    /// That of a migration's destination.
    RestartOtherService,
    /// The service is to die at this call to receive from QEMU.
    Trap(u32),
    /// It dies now, and the next one at this call.
    TrapSuccessor(u32),
}

/// What has gone wrong before, and needs several steps in their order.
fn hazards() -> Vec<Step> {
    use Step::*;
    const WRITE: Step = Alone(Shape::Data(Direction::Write, Layout::Contiguous));

    [
        &[
            Alone(Shape::Data(Direction::Write, Layout::ManyPages)),
            Alone(Shape::Data(Direction::Read, Layout::Huge)),
        ][..],
        &[BeginMigration, OfferReads, Settle, StopService, OfferReads, Settle, FinishMigration],
        &[Resume, BeginMigration, Pause, OfferReads, Resume, Settle, OfferReads, FinishMigration],
        // A machine that has not written since its last migration comes back to the image during the next one.
        &[WRITE, FinishMigration, KillService, BeginMigration, OfferReads, Settle, FinishMigration, WRITE],
        // The service is away at the end of a migration, which has missed some reads, and then during all of one.
        &[BeginMigration, OfferReads, Settle, KillService, FinishMigration, Expect(Arrival::Refused)],
        &[OfferReads, Settle, KillService, OfferReads, FinishMigration, Expect(Arrival::Served), Settle],
        // QEMU starts the disk of a paused machine when it reconnects, and does not stop it for a migration.
        &[KillService, OfferReads, Pause, AwaitImage, FinishMigration, Expect(Arrival::Served), Settle],
    ]
    .concat()
}

/// Every kind of step in a random order, mostly with requests in flight.
fn round(random: &mut Rng) -> Vec<Step> {
    use Step::*;
    let mut events = vec![
        Alone(Shape::Data(Direction::Read, Layout::Huge)),
        Reset,
        BreakQueue,
        Unplug,
        CancelMigration,
        StopService,
        KillService,
        StartService,
        RestartOtherService,
        Trap(random.u32(1..CALLS_MAX / 4)),
        TrapSuccessor(random.u32(1..CALLS_MAX / 2)),
    ];
    events.extend(
        [Settle, Settle, Pause, Resume, SplitMemory, Plug, BeginMigration, FinishMigration].repeat(2),
    );
    random.shuffle(&mut events);

    events.into_iter().flat_map(|event| [Offer(random.u32(..16)), event]).collect()
}

/// Takes these steps. After a failure it prints those that were taken.
fn live(pair: &mut Pair, steps: &[Step]) -> Result<(), GuestError> {
    for (nth, step) in steps.iter().enumerate() {
        if let Err(error) = pair.take(*step) {
            output::line(&format!("differential: the steps were {:?}", &steps[..=nth]))?;
            return Err(error);
        }
    }
    Ok(())
}

/// Something that QEMU and the service exchange messages for.
struct Exchange {
    name: &'static str,
    before: &'static [Step],
    trap: fn(u32) -> Step,
    after: &'static [Step],
}

const EXCHANGES: [Exchange; 11] = {
    use Step::*;
    const MIGRATION: &[Step] = &[BeginMigration, OfferReads, Settle, FinishMigration];
    const fn exchange(name: &'static str, before: &'static [Step], after: &'static [Step]) -> Exchange {
        Exchange { name, before, trap: Trap, after }
    }

    [
        exchange("a pause and a resumption", &[], &[Pause, Resume]),
        exchange("a reset", &[], &[Reset]),
        exchange("a split of memory", &[], &[SplitMemory]),
        exchange("a new module", &[Unplug], &[Plug]),
        exchange("an ejection", &[Plug], &[Unplug]),
        Exchange { trap: TrapSuccessor, ..exchange("a reconnection", &[], &[]) },
        exchange("the cancellation of a migration", &[BeginMigration], &[CancelMigration]),
        exchange("the end of a migration", &[BeginMigration, OfferReads, Settle], &[FinishMigration]),
        exchange("the start of a migration's destination", &[FinishMigration], &[Resume]),
        exchange("a resumption during a migration", &[BeginMigration, Pause], MIGRATION),
        Exchange {
            trap: TrapSuccessor,
            ..exchange("a reconnection during a migration", &[BeginMigration, OfferReads, Settle], MIGRATION)
        },
    ]
};

/// Kills the service before each message of the exchanges that have this part in their names, with requests in flight.
fn sweep(pair: &mut Pair, part: &str) -> Result<(), GuestError> {
    for exchange in EXCHANGES.iter().filter(|exchange| exchange.name.contains(part)) {
        let kills = sweep_exchange(pair, exchange)?;
        demand(kills > 0, || format!("no trap has sprung in {}", exchange.name))?;
        output::line(&format!(
            "differential: the service was killed at {kills} points of {}",
            exchange.name
        ))?;
    }

    let longest = |direction| Step::Alone(Shape::Data(direction, Layout::Longest));
    live(pair, &[Direction::Write, Direction::Read].map(longest))
}

/// Moves the trap on until the exchange ends before it. Returns how often it has sprung.
fn sweep_exchange(pair: &mut Pair, exchange: &Exchange) -> Result<usize, GuestError> {
    for (kills, call) in (1..CALLS_MAX).step_by(CALLS_OF_A_MESSAGE).enumerate() {
        let before = pair.kills_by_traps();
        let trap = [Step::Offer(4), (exchange.trap)(call)];
        live(pair, &[exchange.before, &trap, exchange.after, &[Step::OfferReads, Step::Settle]].concat())?;

        pair.make_sure_of_service()?;
        if pair.kills_by_traps() == before {
            return Ok(kills);
        }
    }
    Err(GuestError::Demand(format!("{} takes more than {CALLS_MAX} calls", exchange.name)))
}

pub fn run(tools: &Tools, cache: &Path, options: &Options) -> Result<bool, GuestError> {
    let dir = cache.join("differential");
    for seed in options.seed..options.seed + options.seeds {
        output::line(&format!("differential: seed {seed}; files in {}", dir.display()))?;
        let watch = Stopwatch::start();
        let mut pair = Pair::new(tools, &dir, seed, !options.nbd)?;

        let mut random = Rng::with_seed(seed);
        if let Some(part) = &options.sweep {
            sweep(&mut pair, part)?;
        } else if options.short {
            live(&mut pair, &[hazards(), round(&mut random)].concat())?;
        } else {
            live(&mut pair, &Vec::from_iter((0..ROUNDS).flat_map(|_| round(&mut random))))?;
        }

        let requests = pair.compare_disks()?;
        output::line(&format!("differential: {requests} requests agree ({:.0?})", watch.elapsed()))?;
    }
    Ok(true)
}
