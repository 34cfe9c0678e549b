//! Clusters that need no key, and changes of the cluster's secret.

use super::{Facts, Problem, ProblemKind, Subject};
use crate::txn::{listed, plural};
use crate::view::View;
use placement::access::SecretStep;
use wire::NodeId;
use wire::access::Clients;

pub(super) fn check(&Facts { view, .. }: &Facts) -> Vec<Problem> {
    let mut problems = Vec::from_iter(open_access(view));
    problems.extend(unencrypted_data(view));
    problems.extend(secret_change(view));

    let left_out = view.left_out_by_secret_change();
    if !left_out.is_empty() {
        problems.push(left_out_of_secret(&left_out));
    }
    problems
}

fn open_access(view: &View) -> Option<Problem> {
    let (sentence, remedy) = match view.access.policy.map(|(policy, _)| policy.clients) {
        None => ("whoever reaches a node may do anything", "`drystone cluster secure` brings in keys"),
        Some(Clients::Both) => {
            ("clients without a key are still let in", "`drystone cluster secure --finish` ends that")
        }
        Some(Clients::Keys) => return None,
    };
    Some(Problem::new(ProblemKind::AccessOpen, Subject::cluster(), sentence, remedy))
}

fn unencrypted_data(view: &View) -> Option<Problem> {
    view.access.policy.filter(|(policy, _)| policy.clients == Clients::Keys && !policy.encrypt)?;

    let sentence = "data crosses the network in clear text";
    let remedy = "`drystone cluster secure --encrypt on` ends that";
    Some(Problem::new(ProblemKind::DataUnencrypted, Subject::cluster(), sentence, remedy))
}

fn secret_change(view: &View) -> Option<Problem> {
    view.access.change.filter(|(change, _)| change.step != SecretStep::Done)?;

    let awaited = view.awaited_by_secret_change();
    let down: Vec<NodeId> = awaited.iter().copied().filter(|node| !view.live().contains_key(node)).collect();

    let SecretChangeWait { whom, remedy } = SecretChangeWait::new(&awaited, &down);
    let sentence = format!("a change of the secret waits for {whom}");
    Some(Problem::new(ProblemKind::SecretChanging, Subject::cluster(), sentence, remedy))
}

/// Whom a change of the secret waits for, and how to unblock it.
pub struct SecretChangeWait {
    pub whom: String,
    pub remedy: String,
}

impl SecretChangeWait {
    /// `down` is a part of `awaited`.
    pub fn new(awaited: &[NodeId], down: &[NodeId]) -> Self {
        let whom = match (awaited, down) {
            ([], []) => "the leader of the metadata".to_owned(),
            (nodes, []) | (_, nodes) => listed(nodes, "node", "nodes"),
        };
        if down.is_empty() {
            return Self { whom, remedy: "if that lasts, the log there says why".to_owned() };
        }

        let them = plural(down.len(), "it", "them");
        let remedy = format!(
            "start {them}, or leave {them} out with `drystone cluster secure --new-secret --without-missing`"
        );
        Self { whom, remedy }
    }
}

pub fn left_out_of_secret(nodes: &[NodeId]) -> Problem {
    let sentence = format!(
        "{} {} left out of the new secret",
        listed(nodes, "node", "nodes"),
        plural(nodes.len(), "is", "are")
    );
    let remedy = "there, run `drystone cluster join HOST --token TOKEN` with a new token";
    Problem::new(ProblemKind::SecretMissed, Subject::cluster(), sentence, remedy)
}
