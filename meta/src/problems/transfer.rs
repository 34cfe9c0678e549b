//! Problems on their way from a voter. Their JSON for users leaves out the numbers of subjects and other fields, so it cannot serve.

use super::problem::LostRange;
use super::{Problem, ProblemKind, Scope, Severity, Subject};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use wire::{DiskUuid, ImageId, NodeId, PoolId};

#[derive(Serialize, Deserialize)]
#[serde(remote = "Scope", rename_all = "lowercase")]
enum ScopeRecord {
    Cluster,
    Metadata,
    Domain(NodeId),
    Node(NodeId),
    Disk(DiskUuid),
    Pool(PoolId),
    Image(ImageId),
    Service,
    Key,
    Client,
}

/// A problem of a list that is folded already, so that its possible causes are not needed.
#[derive(Serialize, Deserialize)]
struct ProblemRecord {
    kind: String,
    /// A tenant's problem is a note although its kind is not.
    is_note: bool,
    #[serde(with = "ScopeRecord")]
    scope: Scope,
    name: String,
    sentence: String,
    remedy: String,
    cause: Option<usize>,
    snapshots: Vec<String>,
    clones: Vec<String>,
    ranges: Vec<LostRange>,
}

impl ProblemRecord {
    fn of(problem: Problem) -> Self {
        let Problem { kind, severity, subject, sentence, remedy, cause, snapshots, clones, ranges, .. } =
            problem;
        let Subject { scope, name } = subject;
        let is_note = severity == Severity::Note;
        Self {
            kind: kind.name().to_owned(),
            is_note,
            scope,
            name,
            sentence,
            remedy,
            cause,
            snapshots,
            clones,
            ranges,
        }
    }

    /// `None` for a kind of a later release.
    fn into_problem(self) -> Option<Problem> {
        let Self { kind, is_note, scope, name, sentence, remedy, cause, snapshots, clones, ranges } = self;
        let kind = ProblemKind::ALL.iter().find(|known| known.name() == kind)?;
        let plain = Problem::new(*kind, Subject { scope, name }, sentence, remedy).of_tenant_if(is_note);
        Some(Problem { cause, snapshots, clones, ranges, ..plain })
    }
}

pub(super) fn serialize<S: Serializer>(problems: &[Problem], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(problems.iter().cloned().map(ProblemRecord::of))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Problem>, D::Error> {
    let records = Vec::<ProblemRecord>::deserialize(deserializer)?;
    let problems: Option<Vec<Problem>> = records.into_iter().map(ProblemRecord::into_problem).collect();
    problems.ok_or_else(|| D::Error::custom("a problem of an unknown kind"))
}
