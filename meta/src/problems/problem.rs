//! An entry of the list, and the facts from which checks make it.

use super::kind::{ProblemKind, Severity};
use crate::disk_status::DiskStatus;
use crate::names::name_of;
use crate::txn::forecast::NodeReports;
use crate::txn::votes::Roster;
use crate::usage::UsageReport;
use crate::view::View;
use placement::Pool;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use wire::{DiskUuid, ImageId, NodeId, PoolId};

/// All that the checks know. A node has it in memory, and a command reads it from one.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    pub view: &'a View,
    pub roster: &'a Roster,
    pub reports: &'a NodeReports,
    pub usage: &'a UsageReport,
    /// The cluster's date.
    pub date_ms: u64,
}

/// The part of the cluster that has a problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scope {
    Cluster,
    Metadata,
    /// A rack, room or site, by its first node.
    Domain(NodeId),
    Node(NodeId),
    Disk(DiskUuid),
    Pool(PoolId),
    /// A disk image, a file system or a store.
    Image(ImageId),
    Service,
    Key,
    Client,
}

impl Serialize for Scope {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(match self {
            Self::Cluster => "cluster",
            Self::Metadata => "metadata",
            Self::Domain(_) => "domain",
            Self::Node(_) => "node",
            Self::Disk(_) => "disk",
            Self::Pool(_) => "pool",
            Self::Image(_) => "image",
            Self::Service => "service",
            Self::Key => "key",
            Self::Client => "client",
        })
    }
}

/// What has a problem.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "ProblemSubject")]
pub struct Subject {
    /// What it is, such as `cluster`, `node`, `disk`, `pool`, `image`, `service` or `key`.
    #[schemars(with = "String")]
    pub scope: Scope,
    /// Its name. Nodes, services and clients are named by their host, and disks as `HOST:PATH`.
    pub name: String,
}

impl Subject {
    pub fn new(scope: Scope, name: impl Into<String>) -> Self {
        Self { scope, name: name.into() }
    }

    pub fn cluster() -> Self {
        Self::new(Scope::Cluster, "cluster")
    }

    pub fn metadata() -> Self {
        Self::new(Scope::Metadata, "metadata")
    }

    pub fn node(view: &View, node: NodeId) -> Self {
        let host = view.nodes().get(&node).map(|node| node.host.clone());
        Self::new(Scope::Node(node), host.unwrap_or_else(|| node.to_string()))
    }

    pub fn disk(disk: &DiskStatus) -> Self {
        Self::new(Scope::Disk(disk.disk), format!("{}:{}", disk.host, disk.path))
    }

    pub fn pool(pool: &Pool) -> Self {
        Self::new(Scope::Pool(pool.id), &pool.name)
    }

    pub fn image(view: &View, image: ImageId) -> Self {
        Self::new(Scope::Image(image), name_of(view, image))
    }
}

/// Something that is wrong with the cluster, or worth knowing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "HealthProblem")]
pub struct Problem {
    /// The kind of problem, such as `node_down` or `pool_at_quota`. Later releases add kinds.
    #[schemars(with = "String")]
    pub kind: ProblemKind,
    /// How serious it is. That follows from the kind, except that a tenant's problem is only a note.
    pub severity: Severity,
    /// What has the problem.
    pub subject: Subject,
    /// What is wrong, for a person to read. It names the subject.
    pub sentence: String,
    /// What to do, for a person to read.
    pub remedy: String,
    /// The index in the list of the problem from which this one follows. Absent if it follows from none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<usize>,
    /// The problems that would explain this one, the likeliest first.
    #[serde(skip)]
    pub(super) possible_causes: Vec<(ProblemKind, Scope)>,
    /// The names of the image's snapshots that are affected. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<String>,
    /// The names of the image's clones that may be affected. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clones: Vec<String>,
    /// The images to which a client has stalled requests.
    #[serde(skip)]
    pub(super) stalled_images: Vec<ImageId>,
    /// The image's lost blocks that are on record. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<LostRange>,
}

impl Problem {
    /// No command in `remedy` may lose data when it is typed as printed.
    pub fn new(
        kind: ProblemKind,
        subject: Subject,
        sentence: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            severity: kind.severity(),
            subject,
            sentence: sentence.into(),
            remedy: remedy.into(),
            cause: None,
            possible_causes: Vec::new(),
            snapshots: Vec::new(),
            clones: Vec::new(),
            stalled_images: Vec::new(),
            ranges: Vec::new(),
        }
    }

    /// `what` follows "image NAME".
    pub(crate) fn of_image(
        view: &View,
        kind: ProblemKind,
        image: ImageId,
        what: &str,
        remedy: String,
    ) -> Self {
        let subject = Subject::image(view, image);
        let state = match view.is_gone(image) {
            true if view.skips().has_image(image) => "forgotten ",
            true => "removed ",
            false => "",
        };
        let sentence = format!("{state}image {} {what}", subject.name);
        Self::new(kind, subject, sentence, remedy)
    }

    /// `what` follows "pool NAME".
    pub(super) fn of_pool(kind: ProblemKind, pool: &Pool, what: &str, remedy: impl Into<String>) -> Self {
        Self::new(kind, Subject::pool(pool), format!("pool {} {what}", pool.name), remedy)
    }

    /// Makes it a note if a tenant has caused it, since no tenant may decide the cluster's health.
    #[must_use]
    pub(super) fn of_tenant_if(mut self, is_tenants: bool) -> Self {
        if is_tenants {
            self.severity = Severity::Note;
        }
        self
    }

    /// Has this problem folded under another one, if that is in the list.
    #[must_use]
    pub fn caused_by(mut self, kind: ProblemKind, scope: Scope) -> Self {
        self.possible_causes.push((kind, scope));
        self
    }

    /// Whether a fault of this subject would explain it.
    pub fn may_stem_from(&self, scope: Scope) -> bool {
        self.possible_causes.iter().any(|(_, cause)| *cause == scope)
    }

    /// Whether it affects the image of this name.
    pub fn affects(&self, image: ImageId, name: &str) -> bool {
        self.subject.scope == Scope::Image(image)
            || self.clones.iter().any(|clone| clone == name)
            || self.stalled_images.contains(&image)
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.sentence, self.remedy)
    }
}

/// Neighbouring blocks of which the cluster could read no copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, serde::Deserialize, JsonSchema)]
pub struct LostRange {
    /// Bytes from the start of the image.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
}

impl std::fmt::Display for LostRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.offset)?;
        if self.length > wire::BLOCK_BYTES as u64 {
            write!(f, " to {}", self.offset.saturating_add(self.length - 1))?;
        }
        Ok(())
    }
}
