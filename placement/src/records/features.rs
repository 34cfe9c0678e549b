//! The table of features: what a node of an earlier release may lack, and how that is recognised.
//!
//! Nothing else decides that by versions. A new feature is an announced row of a new release. The feature bits of disks and the formats of
//! volumes are not here: they describe data, not programs.

use serde::{Deserialize, Serialize};
use std::fmt;
use wire::frame::{FLAG_CODES, FLAG_DIFFERENCES, FLAG_LAYERS, FLAG_LAYOUT, FLAG_NAMES_POOLS, FLAG_SPLITS};
use wire::{NodeId, Release};

/// Declares [`Feature`] together with its rows, so that `ALL` cannot miss one.
macro_rules! features {
    ($($(#[$doc:meta])* $feature:ident = $row:expr,)*) => {
        /// Something that not every release can do.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum Feature {
            $($(#[$doc])* $feature,)*
        }

        impl Feature {
            pub const ALL: &[Self] = &[$(Self::$feature,)*];

            const fn row(self) -> Row {
                match self {
                    $(Self::$feature => $row,)*
                }
            }
        }
    };
}

features! {
    /// An older node would serve the base layer as if it were the image.
    Snapshots = Row::versioned("snapshots", "snapshots", Release(0, 3)).with_hello_bit(FLAG_LAYERS),
    /// An older node would take shards for copies.
    ErasureCodes = Row::versioned("erasure_codes", "erasure-coded pools", Release(0, 4)).with_hello_bit(FLAG_CODES),
    /// An older leader would not follow such a schedule.
    CalendarSchedules = Row::versioned("calendar_schedules", "schedules by month or time of day", Release(0, 4)),
    /// Nodes check the cluster's secret and clients' keys.
    Keys = Row::versioned("keys", "keys", Release(0, 4)),
    /// An older leader empties the trash by its own wall clock.
    ClusterClock = Row::versioned("cluster_clock", "cluster clock", Release(0, 4)),
    /// An older node lets an accepted copy of a disk win over newer ones.
    MergedCopies = Row::versioned("merged_copies", "merging of copies, and would erase newer ones", Release(0, 4))
        .when_down(WhenDown::Ignored),
    /// After a restore, a node says whether its disks know a later state before they serve.
    RestoreReports = Row::versioned("restore_reports", "reports after a restore", Release(0, 4)),
    /// The leader records why background work stands still.
    StallRecords = Row::versioned("stall_records", "records of stalled work", Release(0, 4)),
    /// An older leader may resume a flattening that has just been cancelled.
    FlattenCancellation = Row::versioned("flatten_cancellation", "cancellation of flattening", Release(0, 4)),
    /// Nodes list who reads a snapshot.
    SnapshotReaders = Row::versioned("snapshot_readers", "lists of readers", Release(0, 4)),
    /// Primaries count the space of all images of a pool in one scan.
    PoolScans = Row::versioned("pool_scans", "scans of whole pools", Release(0, 4)),
    /// Nodes keep the volumes of file systems.
    FileSystems = Row::versioned("file_systems", "file systems", Release(0, 5)),
    /// Nodes keep the volumes of S3 stores.
    Stores = Row::versioned("stores", "stores", Release(0, 6)),
    /// An older leader would move data back.
    Layout = Row::versioned("layout", "racks, classes and weights", Release(0, 6)).with_hello_bit(FLAG_LAYOUT),
    /// An older node would look for objects in the parent PG.
    Splits = Row::versioned("splits", "splits of placement groups", Release(0, 6)).with_hello_bit(FLAG_SPLITS),
    /// An older leader would not know that the disks behind one SSD fail together.
    SsdPairs = Row::versioned("ssd_pairs", "SSDs in front of disks", Release(0, 6)),
    /// Nodes report their load and the metadata's free space, and keep the history of capacity out of the audit log.
    Rates = Row::versioned("rates", "rates", Release(0, 7)),
    /// Nodes tell slices that are being opened from failed ones.
    OpeningSlices = Row::announced("opening_slices", "slices that are being opened", Release(0, 8), WhenDown::Ignored),
    /// An older node would take a pool of names for an empty one.
    NamesPools = Row::announced("names_pools", "names pools", Release(0, 8), WhenDown::Blocks).with_hello_bit(FLAG_NAMES_POOLS),
    /// Nodes enforce quotas, and know the role `client` and suspended keys.
    Tenants = Row::announced("tenants", "such restrictions of tenants", Release(0, 8), WhenDown::Ignored),
    /// An older primary refuses a change that names its image's generation.
    GenerationFences = Row::announced("generation_fences", "fences by generation", Release(0, 11), WhenDown::Ignored),
    /// Nodes report their faulty links, and follow the leader's verdict. Beside an older node, each primary's node decides alone.
    NetworkVerdicts = Row::announced("network_verdicts", "verdicts on the network", Release(0, 11), WhenDown::Ignored),
    /// An older leader would place a pool across its rails, and the next one would move nearly all of it.
    Rails = Row::announced("rails", "rails", Release(0, 12), WhenDown::Ignored),
    /// An older node sends a whole snapshot for each change of a subscription, and takes few prefixes.
    Differences = Row::announced("differences", "differences of subscriptions", Release(0, 12), WhenDown::Ignored)
        .with_hello_bit(FLAG_DIFFERENCES),
    /// An older node publishes and reports the usage of all keys in one value, and would stop enforcing quotas.
    ManyKeys = Row::announced("many_keys", "clusters with more than 1,024 keys", Release(0, 12), WhenDown::AsRegistered),
    /// An older node would let other keys use the images of a suspended tenant.
    Suspensions = Row::announced("suspensions", "suspensions of tenants", Release(0, 12), WhenDown::AsRegistered),
    /// An older primary has to be asked for each object whether it is empty.
    StripeQueries = Row::announced("stripe_queries", "queries for empty stripes", Release(0, 13), WhenDown::Ignored),
    /// An older node refuses the role `backup`, and takes a standby for an unfinished import.
    BackupJobs = Row::announced("backup_jobs", "backup jobs", Release(0, 14), WhenDown::Ignored),
}

/// What a node that is down means for a feature.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WhenDown {
    /// It counts with the version that it last registered.
    AsRegistered,
    /// It does no harm while it is down, and no lasting harm if it comes back.
    Ignored,
    /// It may lack the feature, and could then never come back.
    Blocks,
}

struct Row {
    /// What nodes announce. It never changes.
    name: &'static str,
    /// The words that follow "knows no".
    noun: &'static str,
    /// Every build of this release or a later one has the feature.
    since: Release,
    /// A running node has the feature if it says so, whatever its version.
    is_announced: bool,
    when_down: WhenDown,
    /// A flag of the hello, or 0. While the feature is in use, nodes without the flag are kept out.
    hello_bit: u8,
}

impl Row {
    const fn versioned(name: &'static str, noun: &'static str, since: Release) -> Self {
        Self { name, noun, since, is_announced: false, when_down: WhenDown::AsRegistered, hello_bit: 0 }
    }

    const fn announced(name: &'static str, noun: &'static str, since: Release, when_down: WhenDown) -> Self {
        Self { name, noun, since, is_announced: true, when_down, hello_bit: 0 }
    }

    const fn when_down(self, when_down: WhenDown) -> Self {
        Self { when_down, ..self }
    }

    const fn with_hello_bit(self, hello_bit: u8) -> Self {
        Self { hello_bit, ..self }
    }
}

impl Feature {
    pub const fn name(self) -> &'static str {
        self.row().name
    }

    /// The first release of which every build has the feature.
    pub const fn since(self) -> Release {
        self.row().since
    }

    /// The flag by which a hello says that its sender has the feature; 0 if there is none.
    pub const fn hello_bit(self) -> u8 {
        self.row().hello_bit
    }

    /// The flags of a hello that has these features.
    pub fn hello_bits(features: impl IntoIterator<Item = Self>) -> u8 {
        features.into_iter().fold(0, |bits, feature| bits | feature.hello_bit())
    }

    fn announced() -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(|feature| feature.row().is_announced)
    }

    /// Whether every build of a version has the feature. A version that is no number counts as the latest.
    pub(super) fn is_in(self, version: &str) -> bool {
        Release::parse(version).is_none_or(|release| release >= self.since())
    }

    /// Why a node prevents the feature's use, if it does. A node that is down has no announcement.
    pub(super) fn obstacle(self, version: &str, announcement: Option<&Announcement>) -> Option<Lack> {
        let row = self.row();
        match announcement {
            Some(announcement) if row.is_announced => (!announcement.has(self)).then_some(Lack::NotAnnounced),
            None if row.when_down == WhenDown::Ignored => None,
            None if row.when_down == WhenDown::Blocks => Some(Lack::Down),
            _ if self.is_in(version) => None,
            _ => Some(Lack::Version(version.to_owned())),
        }
    }
}

/// The features that a running node announces, as far as this release knows them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "PublishedAnnouncement", into = "PublishedAnnouncement")]
pub struct Announcement {
    /// One bit for each row of the table.
    rows: u64,
}

const _: () = assert!(Feature::ALL.len() <= u64::BITS as usize);

impl Default for Announcement {
    fn default() -> Self {
        Self::of_this_build()
    }
}

impl Announcement {
    pub fn of_this_build() -> Self {
        Self::of(Feature::announced())
    }

    fn of(features: impl Iterator<Item = Feature>) -> Self {
        Self { rows: features.fold(0, |rows, feature| rows | 1 << feature as u32) }
    }

    pub(super) fn has(self, feature: Feature) -> bool {
        debug_assert!(feature.row().is_announced, "only a node's version tells of {feature:?}");
        self.rows & 1 << feature as u32 != 0
    }
}

/// The fields of an [`Announcement`] in `/live/N`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct PublishedAnnouncement {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    features: Vec<String>,
    // The builds between 0.7.0 and 0.8.0 write and read only these three flags.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    knows_opening: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    knows_names_pools: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    knows_tenants: bool,
}

impl From<Announcement> for PublishedAnnouncement {
    fn from(announcement: Announcement) -> Self {
        let features = Feature::announced().filter(|feature| announcement.has(*feature));
        Self {
            features: features.map(|feature| feature.name().to_owned()).collect(),
            knows_opening: announcement.has(Feature::OpeningSlices),
            knows_names_pools: announcement.has(Feature::NamesPools),
            knows_tenants: announcement.has(Feature::Tenants),
        }
    }
}

impl From<PublishedAnnouncement> for Announcement {
    fn from(published: PublishedAnnouncement) -> Self {
        Self::of(Feature::announced().filter(|feature| {
            let has_flag = match feature {
                Feature::OpeningSlices => published.knows_opening,
                Feature::NamesPools => published.knows_names_pools,
                Feature::Tenants => published.knows_tenants,
                _ => false,
            };
            has_flag || published.features.iter().any(|name| name == feature.name())
        }))
    }
}

/// Why a node counts as lacking a feature.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Lack {
    /// It has registered with this version.
    Version(String),
    /// It runs, and does not announce the feature.
    NotAnnounced,
    /// It is down, so nobody can tell.
    Down,
}

/// The refusal to use a feature that a node lacks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unsupported {
    pub feature: Feature,
    pub node: NodeId,
    pub lack: Lack,
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node;
        let noun = self.feature.row().noun;
        match &self.lack {
            Lack::Version(version) => write!(
                f,
                "node {node} has version {version}, which knows no {noun}: first upgrade and restart it, or remove it"
            ),
            Lack::NotAnnounced => {
                write!(f, "node {node} runs a release that knows no {noun}: first upgrade and restart it")
            }
            Lack::Down => write!(f, "node {node} is down, and may know no {noun}: first start or remove it"),
        }
    }
}

impl std::error::Error for Unsupported {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Live;
    use serde_json::json;

    fn announced(mut fields: serde_json::Value) -> Announcement {
        fields["session"] = json!(Live::default().session);
        serde_json::from_str::<Live>(&fields.to_string()).unwrap().announcement
    }

    #[test]
    fn this_build_has_every_feature_and_none_shares_a_name_or_a_bit() {
        let version = env!("CARGO_PKG_VERSION");
        for (at, feature) in Feature::ALL.iter().enumerate() {
            assert!(feature.is_in(version), "{feature:?} needs a higher version");
            assert_eq!(feature.obstacle(version, Some(&Announcement::of_this_build())), None);
            for other in &Feature::ALL[..at] {
                assert!(feature.name() != other.name() && feature.hello_bit() & other.hello_bit() == 0);
            }
        }
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        let versions = ["0.5.9", "0.6.0", "0.10.0", "1.0.0", "sim"];
        assert_eq!(versions.map(|version| Feature::Stores.is_in(version)), [false, true, true, true, true]);
    }

    #[test]
    fn the_row_says_what_a_node_that_is_down_means() {
        let by_version = Some(Lack::Version("0.3.0".into()));
        for (feature, down, up) in [
            (Feature::ErasureCodes, by_version.clone(), by_version.clone()),
            (Feature::MergedCopies, None, by_version),
            (Feature::NamesPools, Some(Lack::Down), Some(Lack::NotAnnounced)),
            (Feature::Tenants, None, Some(Lack::NotAnnounced)),
        ] {
            assert_eq!(feature.obstacle("0.3.0", None), down);
            assert_eq!(feature.obstacle("0.3.0", Some(&announced(json!({})))), up);
        }
    }

    #[test]
    fn builds_with_flags_and_builds_with_names_understand_each_other() {
        let own = Live {
            announcement: Announcement::of_this_build(),
            grown: [(wire::DiskUuid(7), 1)].into(),
            ..Live::default()
        };
        assert_eq!(serde_json::from_str::<Live>(&serde_json::to_string(&own).unwrap()).unwrap(), own);

        for (flag, feature) in [
            ("knows_opening", Feature::OpeningSlices),
            ("knows_names_pools", Feature::NamesPools),
            ("knows_tenants", Feature::Tenants),
        ] {
            assert_eq!(json!(own)[flag], true);
            assert_eq!(feature.obstacle("0.7.0", Some(&announced(json!({flag: true})))), None);
            assert!(announced(json!({"features": ["of_a_later_release", feature.name()]})).has(feature));
            assert!(!announced(json!({"features": ["of_a_later_release"]})).has(feature));
        }
    }
}
