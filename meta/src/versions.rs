//! The versions that a cluster's nodes and services run.

use crate::txn::some_of;
use crate::view::View;
use placement::Release;
use std::collections::{BTreeMap, BTreeSet};

/// Describes an upgrade that is half done. A node that is down counts with the version that it last registered.
pub fn mixed(view: &View) -> Option<String> {
    let mut programs_by_version: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for node in view.nodes().values() {
        programs_by_version.entry(&node.version).or_default().insert(node.host.clone());
    }
    for service in view.files.services.values() {
        let programs = programs_by_version.entry(&service.version).or_default();
        // A host's name stands for its node, and for its service if that has the same version.
        if !programs.contains(&service.host) {
            programs.insert(format!("the service of {}", service.host));
        }
    }
    if programs_by_version.len() <= 1 {
        return None;
    }

    let mut oldest_first = Vec::from_iter(programs_by_version);
    oldest_first.sort_by_key(|(version, _)| Release::parse(version));

    let mut versions = Vec::new();
    for (version, programs) in oldest_first {
        versions.push(format!("{version} on {}", some_of(&Vec::from_iter(programs))));
    }
    Some(format!(
        "versions are mixed ({}): some features wait until every node and service is upgraded and restarted",
        versions.join("; ")
    ))
}
