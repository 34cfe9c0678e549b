//! The two partial lists that JSON and metrics had before there was one. Programs rely on their kinds, so they get no new ones.
//!
//! They are part of the public output, so they stay for as long as scripts written for earlier releases have to work.

use super::kind::ProblemKind;
use super::problem::{LostRange, Problem, Scope};
use schemars::JsonSchema;
use serde::Serialize;
use wire::ImageId;

/// A problem of an image, a file system or a store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct ImageProblem {
    /// The kind of problem, such as `lost_blocks` or `schedule_overdue`.
    #[schemars(with = "String")]
    pub kind: ProblemKind,
    /// The number of the image.
    pub image_id: ImageId,
    /// The name of the image, or the last one that it had.
    pub image: String,
    /// The names of the image's snapshots that are affected.
    pub snapshots: Vec<String>,
    /// The clones that may be affected, by name.
    pub clones: Vec<String>,
    /// The lost blocks that are on record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<LostRange>,
    /// What is wrong. It names the image.
    pub sentence: String,
    /// What to do. No command in it destroys anything.
    pub advice: String,
}

impl ImageProblem {
    pub const KINDS: &[ProblemKind] = &[
        ProblemKind::Unreadable,
        ProblemKind::LostBlocks,
        ProblemKind::DamagedNames,
        ProblemKind::LostData,
        ProblemKind::WritesInConflict,
        ProblemKind::WritesRestored,
        ProblemKind::ParentUnavailable,
        ProblemKind::ScheduleOverdue,
        ProblemKind::BackupFailing,
        ProblemKind::FlattenStalled,
        ProblemKind::ShrinkStalled,
        ProblemKind::ImportStalled,
        ProblemKind::RemovalStalled,
        ProblemKind::FsUnserved,
        ProblemKind::FsStopped,
        ProblemKind::FsAddressUnheld,
        ProblemKind::FsNearQuota,
        ProblemKind::S3Unserved,
        ProblemKind::S3Stopped,
        ProblemKind::S3Unanswered,
        ProblemKind::S3NearQuota,
    ];

    /// The problems of these kinds, sorted by kind.
    pub fn select(problems: &[Problem]) -> Vec<Self> {
        let mut selected = Vec::new();
        for problem in problems.iter().filter(|problem| Self::KINDS.contains(&problem.kind)) {
            let Problem { kind, subject, sentence, remedy, snapshots, clones, ranges, .. } = problem.clone();
            if let Scope::Image(image_id) = subject.scope {
                selected.push(Self {
                    kind,
                    image_id,
                    image: subject.name,
                    snapshots,
                    clones,
                    ranges,
                    sentence,
                    advice: remedy,
                });
            }
        }

        selected.sort_by_key(|problem| (problem.kind, problem.image_id));
        selected
    }
}

impl std::fmt::Display for ImageProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.sentence, self.advice)
    }
}

/// A problem of a pool, a disk or the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct ClusterProblem {
    /// The kind of problem, such as `metadata_full` or `scrub_overdue`.
    #[schemars(with = "String")]
    pub kind: ProblemKind,
    /// The pool's name, the disk as `HOST:PATH`, or `metadata`.
    pub subject: String,
    /// What is wrong. It names the subject.
    pub sentence: String,
    /// What to do. No command in it destroys anything.
    pub advice: String,
}

impl ClusterProblem {
    pub const KINDS: &[ProblemKind] = &[
        ProblemKind::MetadataFull,
        ProblemKind::VotersMissing,
        ProblemKind::ScrubOverdue,
        ProblemKind::SsdShareFull,
        ProblemKind::SingleVoter,
        ProblemKind::NoRedundancy,
        ProblemKind::ScrubDisabled,
    ];

    /// The problems of these kinds, sorted by kind.
    pub fn select(problems: &[Problem]) -> Vec<Self> {
        let mut selected = Vec::new();
        for problem in problems.iter().filter(|problem| Self::KINDS.contains(&problem.kind)) {
            let Problem { kind, subject, sentence, remedy, .. } = problem.clone();
            selected.push(Self { kind, subject: subject.name, sentence, advice: remedy });
        }

        selected.sort_by_key(|problem| problem.kind);
        selected
    }
}

impl std::fmt::Display for ClusterProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.sentence, self.advice)
    }
}
