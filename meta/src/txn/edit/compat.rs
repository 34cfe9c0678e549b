//! The refusal of an edit on the wire, in the forms that commands before 0.8.0 decode. A command fails on a variant that it does not
//! know, so each refusal keeps the form in which nodes first sent it.

use crate::txn::AdminError;
use placement::{Feature, Lack, Unsupported, compat};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::NodeId;

/// The forms of [`Unsupported`] that commands before 0.8.0 decode.
#[derive(Serialize, Deserialize)]
enum Released {
    Layers(OfLayers),
    Files(OfFiles),
}

#[derive(Serialize, Deserialize)]
enum OfLayers {
    OldNode(NodeId, String),
    OldSchedules(NodeId, String),
}

#[derive(Serialize, Deserialize)]
enum OfFiles {
    OldNode(NodeId, String),
    KnowsNoStores(NodeId, String),
    KnowsNoNamesPools(NodeId),
    MayKnowNoNamesPools(NodeId),
}

impl Released {
    fn of(Unsupported { feature, node, lack }: Unsupported) -> Option<Self> {
        Some(match (feature, lack) {
            (Feature::Snapshots, Lack::Version(version)) => Self::Layers(OfLayers::OldNode(node, version)),
            (Feature::CalendarSchedules, Lack::Version(version)) => {
                Self::Layers(OfLayers::OldSchedules(node, version))
            }
            (Feature::FileSystems, Lack::Version(version)) => Self::Files(OfFiles::OldNode(node, version)),
            (Feature::Stores, Lack::Version(version)) => Self::Files(OfFiles::KnowsNoStores(node, version)),
            (Feature::NamesPools, Lack::NotAnnounced) => Self::Files(OfFiles::KnowsNoNamesPools(node)),
            (Feature::NamesPools, Lack::Down) => Self::Files(OfFiles::MayKnowNoNamesPools(node)),
            _ => return None,
        })
    }

    fn into_unsupported(self) -> Unsupported {
        let (feature, node, lack) = match self {
            Self::Layers(OfLayers::OldNode(node, version)) => {
                (Feature::Snapshots, node, Lack::Version(version))
            }
            Self::Layers(OfLayers::OldSchedules(node, version)) => {
                (Feature::CalendarSchedules, node, Lack::Version(version))
            }
            Self::Files(OfFiles::OldNode(node, version)) => {
                (Feature::FileSystems, node, Lack::Version(version))
            }
            Self::Files(OfFiles::KnowsNoStores(node, version)) => {
                (Feature::Stores, node, Lack::Version(version))
            }
            Self::Files(OfFiles::KnowsNoNamesPools(node)) => (Feature::NamesPools, node, Lack::NotAnnounced),
            Self::Files(OfFiles::MayKnowNoNamesPools(node)) => (Feature::NamesPools, node, Lack::Down),
        };
        Unsupported { feature, node, lack }
    }
}

/// An [`AdminError`] as a node sends it.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Value")]
pub struct EditRefusal(pub AdminError);

impl Serialize for EditRefusal {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let AdminError::Unsupported(unsupported) = &self.0
            && let Some(released) = Released::of(unsupported.clone())
        {
            return released.serialize(serializer);
        }

        match &self.0 {
            // Commands of 0.7.0 know no quotas, but can show a denial.
            AdminError::OverQuota(why) => {
                AdminError::Denied(format!("{}{why}", compat::OVER_QUOTA)).serialize(serializer)
            }
            other => other.serialize(serializer),
        }
    }
}

impl TryFrom<Value> for EditRefusal {
    type Error = serde_json::Error;

    fn try_from(value: Value) -> Result<Self, serde_json::Error> {
        if let Ok(released) = Released::deserialize(&value) {
            return Ok(Self(released.into_unsupported().into()));
        }

        let error = serde_json::from_value(value)?;
        if let AdminError::Denied(text) = &error
            && let Some(why) = compat::quota_refusal(text)
        {
            return Ok(Self(AdminError::OverQuota(why.to_owned())));
        }
        Ok(Self(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::files::FilesRefusal;
    use serde_json::json;

    #[test]
    fn refusals_are_sent_in_the_forms_that_older_commands_decode() {
        let lacks = |feature, lack| AdminError::from(Unsupported { feature, node: NodeId(3), lack });
        let old = |feature| lacks(feature, Lack::Version("0.2.0".into()));

        for (error, sent) in [
            (old(Feature::Snapshots), json!({"Layers": {"OldNode": [3, "0.2.0"]}})),
            (old(Feature::CalendarSchedules), json!({"Layers": {"OldSchedules": [3, "0.2.0"]}})),
            (old(Feature::FileSystems), json!({"Files": {"OldNode": [3, "0.2.0"]}})),
            (old(Feature::Stores), json!({"Files": {"KnowsNoStores": [3, "0.2.0"]}})),
            (lacks(Feature::NamesPools, Lack::NotAnnounced), json!({"Files": {"KnowsNoNamesPools": 3}})),
            (lacks(Feature::NamesPools, Lack::Down), json!({"Files": {"MayKnowNoNamesPools": 3}})),
            (FilesRefusal::HasNoNames.into(), json!({"Files": "HasNoNames"})),
            (AdminError::OverQuota("why".into()), json!({"Denied": "exceed a quota: why"})),
            (AdminError::Denied("do that".into()), json!({"Denied": "do that"})),
        ] {
            assert_eq!(json!(EditRefusal(error.clone())), sent);
            assert_eq!(serde_json::from_value::<EditRefusal>(sent).unwrap().0, error);
        }
    }
}
