//! Where nodes stand, what their disks are, and which of them pools take. What a resource or a label leaves out stays as it is.

use super::resources::{Node, PoolSpec};
use crate::drystone::{Drystone, Failure, Pool};
use serde_json::Value;
use std::collections::BTreeMap;

/// For each level the labels of a Kubernetes node that name it; the first that it has counts.
const LEVELS: [(&str, &[&str]); 3] = [
    ("rack", &["topology.drystone.io/rack"]),
    ("room", &["topology.drystone.io/room", "topology.kubernetes.io/zone"]),
    ("site", &["topology.drystone.io/site", "topology.kubernetes.io/region"]),
];
/// Drystone keeps weights in thousandths.
const WEIGHT_STEP: f64 = 0.001;

/// The flags of `node set` that make a location that of the labels.
fn location_flags(labels: &BTreeMap<String, String>, location: &Value) -> Vec<String> {
    let flag = |(level, keys): (&str, &[&str])| {
        let label = keys.iter().filter_map(|key| labels.get(*key)).find(|label| !label.is_empty())?;
        (location[level] != **label).then(|| format!("--{level}={label}"))
    };
    LEVELS.into_iter().filter_map(flag).collect()
}

/// Gives node `id` the location of its Kubernetes node, and its disks their settings.
pub async fn apply(
    drystone: &Drystone,
    node: &Node,
    id: u64,
    labels: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    let number = id.to_string();
    if !location_flags(labels, &Value::Null).is_empty() {
        let nodes: Vec<Value> = drystone.ask(&["node", "ls"]).await?;
        let location = nodes.iter().find(|node| node["id"] == id).map(|node| &node["location"]);
        let flags = location.map(|location| location_flags(labels, location)).unwrap_or_default();
        if !flags.is_empty() {
            drystone.run_with(&["node", "set", &number], &flags).await?;
        }
    }
    if node.spec.disk_settings.is_empty() {
        return Ok(());
    }
    let disks: Vec<Value> = drystone.ask(&["disk", "ls"]).await?;
    for (path, wanted) in &node.spec.disk_settings {
        let has =
            disks.iter().find(|disk| disk["node"] == id && disk["path"] == **path).unwrap_or(&Value::Null);
        let class = wanted.class.iter().filter(|class| has["class"] != ***class);
        let differs =
            |weight: &f64| has["weight"].as_f64().is_none_or(|has| (has - weight).abs() >= WEIGHT_STEP / 2.0);
        let weight = wanted.weight.filter(differs).map(|weight| format!("--weight={weight}"));
        let flags: Vec<String> = class.map(|class| format!("--class={class}")).chain(weight).collect();
        if !flags.is_empty() {
            drystone.run_with(&["disk", "set", path, "--node", &number], &flags).await?;
        }
    }
    Ok(())
}

/// The flags for classes and members in one domain by which a pool differs from its resource.
pub fn pool_flags(spec: &PoolSpec, now: Option<&Pool>) -> Vec<String> {
    let classes =
        Some(&spec.classes).filter(|all| !all.is_empty() && now.is_none_or(|now| now.classes != **all));
    let primary =
        spec.primary_class.as_ref().filter(|_| now.is_none_or(|now| now.primary_class != spec.primary_class));
    let most = spec.per_domain.filter(|most| now.is_none_or(|now| now.per_domain != *most));
    let flags = [
        classes.map(|all| format!("--class={}", Vec::from_iter(all.iter().cloned()).join(","))),
        primary.map(|class| format!("--primary-class={class}")),
        most.map(|most| format!("--per-domain={most}")),
    ];
    flags.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn labels_stay_text_and_what_is_set_is_not_set_again() {
        let labels = [
            ("topology.drystone.io/rack", "null"),
            ("topology.kubernetes.io/zone", "04e278988710"),
            ("topology.kubernetes.io/region", "eu"),
            ("topology.drystone.io/site", "bonn"),
        ];
        let labels = labels.map(|(key, label)| (key.to_owned(), label.to_owned())).into();
        assert_eq!(
            location_flags(&labels, &json!({})),
            ["--rack=null", "--room=04e278988710", "--site=bonn"]
        );
        assert_eq!(
            location_flags(&labels, &json!({"rack": "null", "room": "04e278988710"})),
            ["--site=bonn"]
        );
    }
}
