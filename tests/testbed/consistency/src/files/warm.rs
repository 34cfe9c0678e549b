//! One host changes what all hosts have in their caches.
//!
//! The other workloads contend for their files, which therefore get few leases. Here each directory rests first, and is changed only once.

use super::Workdir;
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History};
use crate::stage::Client;
use std::time::Duration;
use testbed_system::files::caches::{Case, Observer};

const STEPS: u64 = 6;
/// Longer than the leader withholds leases after a recall.
const REST_MS: u64 = 2_500;
/// Between the looks that race with a change.
const RACE_PAUSE: Duration = Duration::from_millis(10);

/// Returns the cases of each host, whose directories exist and have rested.
fn prepare(dir: &Workdir<'_>) -> Checked<Vec<Vec<Case>>> {
    let mut unused = Case::all()?;
    let mut planner = dir.stage.client(0);
    let mut plan = vec![Vec::new(); dir.paths.len()];
    for cases in &mut plan {
        for _ in 0..STEPS {
            let case = unused.swap_remove(planner.rng.below(unused.len() as u64) as usize);
            case.create(&planner.pick(&dir.paths))?;
            // This recalls the creator's exclusive leases.
            for path in &dir.paths {
                case.observer(path)?.look();
            }
            cases.push(case);
            dir.stage.round.note_progress();
        }
    }

    planner.wait(REST_MS)?;
    Ok(plan)
}

pub(super) fn run(dir: &Workdir<'_>) -> Checked<Evidence> {
    let plan = {
        let _hold = dir.stage.round.hold();
        prepare(dir)?
    };

    let history = History::new();
    dir.stage.run(1, |client| {
        let mut cases = plan[client.host].iter();
        client.repeat(STEPS, |client| cases.next().map_or(Ok(()), |case| step(dir, client, case, &history)))
    })?;
    Ok(history.into_events().len())
}

fn step(dir: &Workdir<'_>, client: &mut Client<'_>, case: &Case, history: &History<String>) -> Checked {
    let observers = dir.paths.iter().map(|path| case.observer(path)).collect::<Result<Vec<_>, _>>()?;
    expect(&observers, case, &case.before)?;
    client.pause()?;
    if client.one_in(3) {
        observers[client.rng.below(observers.len() as u64) as usize].look_in_a_burst();
    }
    expect(&observers, case, &case.before)?;

    // A reply that crosses the recall must not fill the cache again.
    let racers = Vec::from_iter(observers.iter().filter(|_| client.rng.coin()));
    let own = dir.path(client, "");
    let begin = client.now();
    std::thread::scope(|scope| {
        let change = scope.spawn(|| {
            case.apply(&own)?;
            expect(&observers, case, &case.after)
        });
        while !change.is_finished() {
            for racer in &racers {
                racer.look();
            }
            std::thread::park_timeout(RACE_PAUSE);
        }
        change.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;

    client.note(history, begin, case.name.clone());
    expect(&observers, case, &case.after)
}

fn expect(observers: &[Observer], case: &Case, expected: &str) -> Checked {
    for (host, observer) in observers.iter().enumerate() {
        let found = observer.look();
        if found != expected {
            let anomaly = if found == case.before { Anomaly::Stale } else { Anomaly::Fabricated };
            return anomaly.found(format!("{}: host {host} sees {found:?}, not {expected:?}", case.name));
        }
    }
    Ok(())
}
