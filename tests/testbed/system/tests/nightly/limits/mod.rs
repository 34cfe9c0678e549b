//! Every operation of the API, of S3 and of a mount, at every limit.
//!
//! What does not grow succeeds. What grows succeeds, or is soon refused with the limit's name. After deleting, writing works again.

mod callers;
mod mount;
mod stage;
mod steps;

use callers::{ApiCaller, Outcome, S3Caller};
use stage::{Limit, Stage};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;
use steps::{Mark, table};
use support_os::deadline::Stopwatch;
use testbed_system::s3::http_client::small_cluster;
use testbed_system::wait_until;

/// The longest that a refusal may take on a busy machine.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(15);

/// Runs steps, and collects all that go wrong.
struct Run {
    limit: Limit,
    api: ApiCaller,
    s3: S3Caller,
    refusals: usize,
    faults: Vec<String>,
}

impl Run {
    fn judge(&mut self, mark: Mark, name: &str, step: impl FnOnce(&mut Self) -> Outcome) {
        let stopwatch = Stopwatch::start();
        let outcome = step(self);
        let may_be_refused = mark == Mark::Grows || (mark == Mark::Records && self.limit == Limit::Metadata);

        let fault = match outcome {
            Outcome::Done => return,
            Outcome::Failed(why) => format!("it fails: {why}"),
            Outcome::NoSpace(why) if !may_be_refused => format!("it is refused: {why:?}"),
            Outcome::NoSpace(Some(why)) if !self.limit.is_named_in(&why) => {
                format!("it names no limit: {why}")
            }
            Outcome::NoSpace(_) if stopwatch.elapsed() > REFUSAL_TIME_MAX => "its refusal is late".to_owned(),
            Outcome::NoSpace(_) => return self.refusals += 1,
        };
        eprintln!("{:?}: {mark:?} {name:.90}: {fault}", self.limit);
        self.faults.push(name.to_owned());
    }

    fn take_steps(&mut self, root: &Path, is_due: impl Fn(Mark) -> bool) {
        for step in mount::STEPS.iter().filter(|step| is_due(step.mark)) {
            self.judge(step.mark, step.operations, |_| match (step.run)(root) {
                Ok(()) => Outcome::Done,
                Err(error) if error.kind() == ErrorKind::StorageFull => Outcome::NoSpace(None),
                Err(error) => Outcome::Failed(error.to_string()),
            });
        }
        for step in table("s3").iter().filter(|step| is_due(step.mark)) {
            self.judge(step.mark, &format!("{} {}", step.target, step.rest), |run| run.s3.send(step));
        }
        for step in table("api").iter().filter(|step| is_due(step.mark)) {
            self.judge(step.mark, &format!("{} {}", step.target, step.rest), |run| run.api.send(step));
        }
    }
}

fn run_at(limit: Limit) {
    let stage = Stage::start();
    let elsewhere = small_cluster();
    let variables = BTreeMap::from([
        ("$KEY", stage.admin.key.clone()),
        ("$DISK", stage.admin.listed("disks", "disk").remove(2)),
        ("$ELSEWHERE", elsewhere.fleet.cluster_flag()),
    ]);
    let api = ApiCaller {
        admin: stage.admin.clone(),
        tenant: stage.tenant.clone(),
        is_metadata_full: limit == Limit::Metadata,
        variables,
    };
    let s3 = S3Caller { s3: stage.s3.clone(), variables: BTreeMap::new() };
    let mut run = Run { limit, api, s3, refusals: 0, faults: Vec::new() };

    let mount = stage.mount();
    run.take_steps(&mount.path, |mark| mark == Mark::Setup);
    assert!(run.faults.is_empty(), "the setup has failed");
    stage.reach(limit, &mount.path);
    wait_until("all to know of the limit", || !stage.probe(limit, &mount.path).contains(&true));
    drop(mount);

    let mut mount = stage.mount();
    run.take_steps(&mount.path, |mark| mark != Mark::Setup);
    stage.rig.ok(&format!("fs unmount {}", mount.path.display()));
    assert!(mount.ends());
    drop(mount);
    println!("{limit:?}: {} steps were refused", run.refusals);

    let mount = stage.mount();
    wait_until("the limit to hold still", || !stage.probe(limit, &mount.path).contains(&true));
    assert!(run.faults.is_empty() && run.refusals > 0, "{:#?}", run.faults);

    stage.leave(limit, &mount.path);
    wait_until("writing to work again", || !stage.probe(limit, &mount.path).contains(&false));
}

#[test]
fn every_operation_in_a_full_pool() {
    run_at(Limit::Pool);
}

#[test]
fn every_operation_in_a_full_names_pool() {
    run_at(Limit::NamesPool);
}

#[test]
fn every_operation_at_the_quota_of_a_pool() {
    run_at(Limit::PoolQuota);
}

#[test]
fn every_operation_at_the_quota_of_a_key() {
    run_at(Limit::KeyQuota);
}

#[test]
fn every_operation_in_full_metadata() {
    run_at(Limit::Metadata);
}
