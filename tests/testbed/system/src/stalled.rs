//! Waiting for what `status` says of stalled requests.

use crate::wait_until;
use admin_cluster::cluster::Cluster;
use admin_reports::health::ClusterStatus;
use meta::problems::{Problem, ProblemKind};
use placement::stalls::CLIENT_STALLS;
use std::path::Path;

/// Waits for a problem of this kind whose sentence has all these words.
pub fn wait_for_problem(admin: &mut Cluster, kind: ProblemKind, words: &[&str]) -> Problem {
    let is_it =
        |problem: &Problem| problem.kind == kind && words.iter().all(|word| problem.sentence.contains(word));

    let mut found = None;
    wait_until(&format!("{kind:?} with {words:?}"), || {
        found = ClusterStatus::read(admin).unwrap().problem_list.into_iter().find(is_it);
        found.is_some()
    });
    found.unwrap()
}

pub fn has_reports(admin: &mut Cluster) -> bool {
    !admin.range(CLIENT_STALLS).unwrap().is_empty()
}

pub fn wait_for_no_reports(admin: &mut Cluster) {
    wait_until("the end of the reports", || !has_reports(admin));
}

pub fn wait_for_log(log: &Path, words: &str) {
    wait_until(&format!("{words:?} in the log"), || std::fs::read_to_string(log).unwrap().contains(words));
}
