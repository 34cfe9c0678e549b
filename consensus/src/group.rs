//! Who a metadata group is: the random identity that tells it from every other one, also from those of the same
//! cluster identity.

use reactor::Env;
use serde::{Deserialize, Serialize};
use wire::GroupId;

/// The key that holds a [`Group`]. The first leader writes it, before anybody is served.
pub const GROUP_KEY: &str = "/group";

/// The value of `GROUP_KEY`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Group {
    /// Drawn when the group was founded.
    pub identity: GroupId,
    /// Groups whose metadata this one was made from: their disks are its own.
    #[serde(default)]
    pub succeeds: Vec<GroupId>,
}

impl Group {
    /// A group that succeeds no other.
    pub fn new(identity: GroupId) -> Self {
        Self { identity, succeeds: Vec::new() }
    }

    pub(crate) fn random(env: &mut dyn Env) -> Self {
        Self::new(GroupId(u128::from(env.random()) << u64::BITS | u128::from(env.random())))
    }

    /// Parses the key's value.
    pub fn parse(value: &str) -> Option<Self> {
        serde_json::from_str(value).ok()
    }

    /// The key's value.
    pub fn json(&self) -> String {
        serde_json::json!({ "identity": self.identity, "succeeds": self.succeeds }).to_string()
    }

    /// Whether what belongs to `other` belongs to this group.
    pub fn owns(&self, other: GroupId) -> bool {
        other == self.identity || self.succeeds.contains(&other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_is_this_text() {
        let group = Group { identity: GroupId(0x1f), succeeds: vec![GroupId(2)] };
        let text = r#"{"identity":"0000000000000000000000000000001f","succeeds":["00000000000000000000000000000002"]}"#;
        assert_eq!(group.json(), text);
        assert_eq!(Group::parse(text), Some(group.clone()));
        assert!(group.owns(GroupId(2)) && group.owns(GroupId(0x1f)) && !group.owns(GroupId(3)));
    }
}
