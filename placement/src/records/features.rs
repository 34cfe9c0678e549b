//! The table of features: what a node of the previous release may lack, and how that is recognised.
//!
//! Every node from `Release::FLOOR` on can do all that this build asks of it, so the table is empty. A change that the previous release
//! would misread adds a row, and is refused until all nodes have it. The row goes when the floor has risen to its release.
//!
//! The feature bits of disks and the formats of volumes are not here: they describe data, not programs.

use serde::{Deserialize, Serialize};
use std::fmt;
use wire::{NodeId, Release};

/// Something that not every supported release can do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Feature {
    /// What nodes announce. It never changes.
    pub name: &'static str,
    /// Every build of this release or a later one has the feature.
    pub since: Release,
}

impl Feature {
    /// The table. Each row is also a constant of its own, by which callers name it.
    pub const ALL: &[Self] = &[];

    /// Whether every build of a version has the feature. A version that is not a number counts as the latest.
    pub(super) fn is_in(self, version: &str) -> bool {
        Release::parse(version).is_none_or(|release| release >= self.since)
    }
}

/// The name that 0.14.0 was the first to announce. Drop in 0.16.0.
const FLOOR_NAME: &str = "backup_jobs";

/// What 0.14.0 announces. It refuses requests beside a node that lacks one of these names, and its clients stop fencing by generation.
/// Drop in 0.16.0.
const NAMES_OF_0_14: [&str; 11] = [
    "opening_slices",
    "names_pools",
    "tenants",
    "generation_fences",
    "network_verdicts",
    "rails",
    "differences",
    "many_keys",
    "suspensions",
    "stripe_queries",
    FLOOR_NAME,
];

/// The features that a running node announces, as far as this release knows them. The default is that of this build.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "PublishedAnnouncement", into = "PublishedAnnouncement")]
pub struct Announcement {
    pub(super) is_below_floor: bool,
    features: Vec<Feature>,
}

impl Default for Announcement {
    fn default() -> Self {
        Self { is_below_floor: false, features: Feature::ALL.to_vec() }
    }
}

impl Announcement {
    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }
}

/// The field of an [`Announcement`] in `/live/N`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct PublishedAnnouncement {
    features: Vec<String>,
}

impl From<Announcement> for PublishedAnnouncement {
    fn from(announcement: Announcement) -> Self {
        let of_floor: &[&str] = if announcement.is_below_floor { &[] } else { &NAMES_OF_0_14 };
        let of_table = announcement.features.iter().map(|feature| feature.name);
        Self { features: of_floor.iter().copied().chain(of_table).map(str::to_owned).collect() }
    }
}

impl From<PublishedAnnouncement> for Announcement {
    fn from(published: PublishedAnnouncement) -> Self {
        let has_name = |wanted: &str| published.features.iter().any(|name| name == wanted);
        let features = Feature::ALL.iter().copied().filter(|feature| has_name(feature.name)).collect();
        Self { is_below_floor: !has_name(FLOOR_NAME), features }
    }
}

/// The refusal to use a feature that a node lacks. The feature goes by its name, since the refusal may come from another release.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unsupported {
    pub feature: String,
    pub node: NodeId,
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { feature, node } = self;
        write!(f, "node {node} is not known to support `{feature}`: first upgrade and start it, or remove it")
    }
}

impl std::error::Error for Unsupported {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Live, Node};
    use serde_json::json;

    fn live(names: &[&str]) -> Live {
        serde_json::from_str(&json!({"session": Live::default().session, "features": names}).to_string())
            .unwrap()
    }

    #[test]
    fn this_build_announces_all_that_0_14_looks_for() {
        let own = Live { grown: [(wire::DiskUuid(7), 1)].into(), ..Live::default() };
        assert_eq!(serde_json::from_str::<Live>(&serde_json::to_string(&own).unwrap()).unwrap(), own);

        let announced = json!(own)["features"].as_array().unwrap().clone();
        let wanted = "opening_slices names_pools tenants generation_fences network_verdicts rails differences \
                      many_keys suspensions stripe_queries backup_jobs";
        for name in wanted.split(' ') {
            assert!(announced.contains(&json!(name)), "{name}");
        }
    }

    #[test]
    fn a_node_that_does_not_announce_backup_jobs_is_below_the_floor() {
        assert!(!Live::default().is_below_floor());
        assert!(!live(&["backup_jobs", "of_a_later_release"]).is_below_floor());
        assert!(live(&["suspensions", "stripe_queries"]).is_below_floor());
        assert!(live(&[]).is_below_floor());
    }

    #[test]
    fn a_running_node_is_judged_by_its_announcement_and_a_stopped_one_by_its_version() {
        let feature = Feature { name: "next", since: Release(0, 16) };
        let node = |version: &str| Node {
            id: NodeId(3),
            host: "h".into(),
            control: ([127, 0, 0, 1], 1).into(),
            cores: Vec::new(),
            cluster_network: None,
            http: None,
            disks: Vec::new(),
            version: version.into(),
            problems: Vec::new(),
            meta_bytes: None,
        };

        let stopped =
            ["0.9.0", "0.16.0", "1.0.0", "sim"].map(|version| node(version).require(feature, None).is_ok());
        assert_eq!(stopped, [false, true, true, true]);

        let announcement = Announcement { features: vec![feature], ..Announcement::default() };
        assert!(node("0.9.0").require(feature, Some(&Live { announcement, ..Live::default() })).is_ok());
        assert!(node("0.16.0").require(feature, Some(&Live::default())).is_err());
    }

    #[test]
    fn a_refusal_of_0_14_is_read() {
        let sent = json!({"feature": "ManyKeys", "node": 3, "lack": {"Version": "0.11.0"}});
        assert_eq!(serde_json::from_value::<Unsupported>(sent).unwrap().node, NodeId(3));
    }
}
