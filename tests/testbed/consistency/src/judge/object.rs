//! The model of one S3 key, with its versions and conditional requests.

use super::linearizable::Model;

/// No two writes have the same body, so an ETag identifies a write.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Etag(pub String);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct VersionId(pub String);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Version {
    /// `None` without versioning, and if the write's answer did not name it.
    pub id: Option<VersionId>,
    /// `None` for a delete marker.
    pub etag: Option<Etag>,
}

#[derive(Clone, Debug)]
pub enum Condition {
    Always,
    IfAbsent,
    IfMatch(Etag),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    Done,
    PreconditionFailed,
    NoSuchKey,
}

#[derive(Debug)]
pub enum Op {
    /// A put, a copy, a completion or a deletion. One without an answer is noted as `Done`, with no end.
    Write {
        version: Version,
        condition: Condition,
        answer: Answer,
    },
    DeleteVersion(VersionId),
    Get(Option<Version>),
    GetVersion(VersionId, Option<Etag>),
    /// The newest comes first.
    ListVersions(Vec<Version>),
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Object {
    is_versioned: bool,
    /// The newest comes first.
    versions: Vec<Version>,
}

impl Version {
    fn explains(&self, seen: &Self) -> bool {
        self.etag == seen.etag && (self.id.is_none() || self.id == seen.id)
    }
}

impl Object {
    pub fn absent(is_versioned: bool) -> Self {
        Self { is_versioned, versions: Vec::new() }
    }

    fn current(&self) -> Option<&Version> {
        self.versions.first().filter(|version| version.etag.is_some())
    }

    fn find(&self, id: &VersionId) -> Option<&Version> {
        self.versions.iter().find(|version| version.id.as_ref() == Some(id))
    }

    fn answer(&self, condition: &Condition) -> Answer {
        match (condition, self.current()) {
            (Condition::Always, _) | (Condition::IfAbsent, None) => Answer::Done,
            (Condition::IfMatch(_), None) => Answer::NoSuchKey,
            (Condition::IfMatch(etag), Some(current)) if current.etag.as_ref() == Some(etag) => Answer::Done,
            (_, Some(_)) => Answer::PreconditionFailed,
        }
    }

    fn allows(&self, op: &Op) -> bool {
        match op {
            Op::Write { version, condition, answer } => {
                let is_id_new = version.id.as_ref().is_none_or(|id| self.find(id).is_none());
                is_id_new && *answer == self.answer(condition)
            }
            Op::DeleteVersion(_) => true,
            Op::Get(None) => self.current().is_none(),
            Op::Get(Some(seen)) => self.current().is_some_and(|current| current.explains(seen)),
            Op::GetVersion(id, etag) => self.find(id).and_then(|it| it.etag.as_ref()) == etag.as_ref(),
            Op::ListVersions(seen) => {
                seen.len() == self.versions.len()
                    && self.versions.iter().zip(seen).all(|(it, seen)| it.explains(seen))
            }
        }
    }
}

impl Model for Object {
    type Op = Op;

    fn apply(&self, op: &Op) -> Option<Self> {
        if !self.allows(op) {
            return None;
        }

        let mut next = self.clone();
        match op {
            Op::Write { version, answer: Answer::Done, .. } => {
                if !self.is_versioned {
                    next.versions.clear();
                }
                if self.is_versioned || version.etag.is_some() {
                    next.versions.insert(0, version.clone());
                }
            }
            Op::DeleteVersion(id) => next.versions.retain(|version| version.id.as_ref() != Some(id)),
            _ => {}
        }
        Some(next)
    }
}
