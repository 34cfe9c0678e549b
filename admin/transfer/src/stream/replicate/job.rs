//! What a run of `image send` is asked to do, and what it reports.

use crate::stream::bandwidth::Bandwidth;
use crate::stream::remote::Route;
use crate::stream::retention::RetentionPolicy;
use admin_cluster::data::transfer::{DEFAULT_DEPTH, LostRange};
use meta::backup::txn::standby::Upstream;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::ImageId;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct SendJob {
    /// The image, or the snapshot to send in place of a new one.
    pub spec: String,
    pub route: Route,
    /// The image's name on the target, if it differs.
    pub name: Option<String>,
    /// The pool in which the target creates the image.
    pub pool: Option<String>,
    /// The pool for its names.
    pub names_pool: Option<String>,
    /// Which backups the target keeps.
    pub keep: RetentionPolicy,
    /// How long the transfer may go without progress.
    pub timeout: Duration,
    /// Have the target read all of the new backup.
    pub verify: bool,
    /// Change nothing, and report what would be done.
    pub dry_run: bool,
    /// Requests in flight.
    pub depth: u16,
    /// Make the target's image equal to the snapshot, whatever it holds. Its former contents are kept in a snapshot. An image that
    /// the run creates gets its settings applied.
    pub restore: bool,
    /// Further streams of the same restore follow, so the target's image stays closed.
    pub is_intermediate: bool,
    /// Give a clone's first copy all its data, even if the target has its parent.
    pub flatten: bool,
    /// The snapshot is sent only so that a clone can share it. If the target has it, its image may hold anything.
    pub is_for_clone: bool,
    /// The names of the copies of the image's ancestors, where they are not those of the ancestors.
    pub parent_copies: BTreeMap<ImageId, String>,
    /// The limit on what is sent.
    pub bandwidth: Option<Bandwidth>,
    /// The I/O limits of the image and of its copy do not apply, unless the key on that side is a tenant's.
    pub ignore_limits: bool,
    /// The run is a part of the backup job whose snapshots have this `Snapshot::sent_to`. The job takes and removes those, and keeps
    /// its own lease and history, so the run only reads the source. It ignores I/O limits.
    pub backup_job: Option<String>,
    /// The target's image is, or becomes, the standby of this one.
    pub upstream: Option<Upstream>,
    /// No snapshot that the target has is a base, since a loss of data may have changed it.
    pub resends_all: bool,
}

impl SendJob {
    /// How long a run waits for data to move, by default.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

    /// A run that keeps all backups, with the defaults of `image send`.
    pub fn new(spec: impl Into<String>, route: Route) -> Self {
        Self {
            spec: spec.into(),
            route,
            name: None,
            pool: None,
            names_pool: None,
            keep: RetentionPolicy::default(),
            timeout: Self::DEFAULT_TIMEOUT,
            verify: false,
            dry_run: false,
            depth: DEFAULT_DEPTH,
            restore: false,
            is_intermediate: false,
            flatten: false,
            is_for_clone: false,
            parent_copies: BTreeMap::new(),
            bandwidth: None,
            ignore_limits: false,
            backup_job: None,
            upstream: None,
            resends_all: false,
        }
    }
}

/// One stream of a run.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Transfer {
    /// The name of the snapshot's image. It is that of the run, or of an ancestor that was sent first.
    pub image: String,
    /// The name of the snapshot that was sent.
    pub snapshot: String,
    /// The snapshot that the stream builds on. A full stream has none. One of an ancestor is given as `IMAGE@SNAPSHOT`.
    pub base: Option<String>,
    /// The offset in the image at which an interrupted transfer was resumed, or 0.
    pub resumed_bytes: u64,
    /// The data that was sent; in a dry run, an upper bound.
    pub data_bytes: u64,
}

/// The result of sending an image to another cluster.
#[derive(Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "Sent")]
pub struct SendReport {
    /// The image's name on the source.
    pub image: String,
    /// The image's name on the target.
    pub target: String,
    /// Whether this was a dry run, which changes nothing.
    pub dry_run: bool,
    /// The streams, in the order in which they were sent.
    pub transfers: Vec<Transfer>,
    /// The ranges of the backup that the target had lost, and that were sent again.
    pub repaired: Vec<LostRange>,
    /// Snapshots that were removed from the source.
    pub pruned_source: Vec<String>,
    /// Snapshots that were removed from the target.
    pub pruned_target: Vec<String>,
    /// The snapshot on the target that keeps what its image held before, if one had to be taken.
    pub kept_as: Option<String>,
    /// Conditions that need an administrator's attention.
    pub warnings: Vec<String>,
    /// The backup lacks data or names that its source has lost.
    #[serde(skip)]
    pub is_incomplete: bool,
}
