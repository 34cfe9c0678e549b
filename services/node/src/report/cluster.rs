//! The sections that need a quorum, and in a closed cluster the key of an administrator or a monitor.

use super::{Content, Options, Source, json_lines};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::state::ClusterState;
use admin_operations::{pool, settings};
use admin_reports::health::{ClusterStatus, INACTIVE_GRACE, probes};
use admin_reports::links::{self, ResolvedLink};
use admin_reports::tree::Branch;
use serde_json::json;

type Reader = fn(&mut Cluster, &ClusterStatus) -> Result<Content, Error>;

/// Those that ask single nodes come last, because a node that is down delays them.
const SECTIONS: [(&str, Reader); 11] = [
    ("cluster", |_, status| Ok(summary(status))),
    ("problems", |_, status| Ok(json_lines(&status.problem_list))),
    ("nodes and their versions", |_, status| Ok(json_lines(&status.nodes))),
    ("services and their versions", |_, status| Ok(json_lines(&status.files.services.services))),
    ("disks", |_, status| Ok(json_lines(&status.disks))),
    ("layout", layout),
    ("pools", |cluster, _| Ok(json_lines(pool::list(cluster)?))),
    ("settings", cluster_settings),
    ("tasks", |cluster, _| Ok(json_lines(admin_reports::tasks::list(cluster)?))),
    ("links between nodes", links_between_nodes),
    ("probes of the nodes", |cluster, status| Ok(Ok(probes::find(status, cluster)?.problems))),
];

pub(super) fn source(options: &Options) -> Source {
    let Options { contact, timeout, .. } = options.clone();

    Source::spawn(SECTIONS.map(|(title, _)| title.to_owned()).to_vec(), move |deliver| {
        // A request that gives up before the deadline says why it has failed.
        let mut connected = super::connect(&contact, timeout / 2).and_then(|mut cluster| {
            let status = ClusterStatus::read_with_grace(&mut cluster, INACTIVE_GRACE.min(timeout / 8))?;
            Ok((cluster, status))
        });

        for (_, read) in SECTIONS {
            deliver(match &mut connected {
                Ok((cluster, status)) => read(cluster, status).unwrap_or_else(|error| Err(error.to_string())),
                Err(error) => Err(error.to_string()),
            });
        }
    })
}

fn summary(status: &ClusterStatus) -> Content {
    let mut lines = vec![
        json!({ "cluster": status.cluster, "health": status.health, "voters": status.voters, "images": status.images }),
        json!({ "access": status.access }),
        json!({ "pgs": status.pgs, "recovery": status.recovery }),
        json!({ "volumes": status.files.summary(), "service_address": status.files.services.address }),
    ];
    lines.extend(status.pools.iter().map(|pool| json!({ "pool": pool })));
    json_lines(lines)
}

fn layout(cluster: &mut Cluster, _: &ClusterStatus) -> Result<Content, Error> {
    let mut lines = Vec::new();
    draw(&admin_reports::tree::tree(&ClusterState::of_hardware(cluster)?), 0, &mut lines);
    Ok(Ok(lines))
}

fn draw(branches: &[Branch], indent: usize, lines: &mut Vec<String>) {
    for Branch { kind, name, pgs, state, children, .. } in branches {
        lines.push(format!("{:indent$}{kind} {name}  {pgs} PGs  {state}", ""));
        draw(children, indent + 2, lines);
    }
}

fn cluster_settings(cluster: &mut Cluster, _: &ClusterStatus) -> Result<Content, Error> {
    let values = settings::values(&cluster.settings()?);
    Ok(Ok(values.iter().map(|(name, value)| format!("{name} {value}")).collect()))
}

/// Links with a failure come first, so that a large cluster's are not cut off.
fn links_between_nodes(cluster: &mut Cluster, _: &ClusterStatus) -> Result<Content, Error> {
    let mut failed = Vec::new();
    let mut sound = Vec::new();

    for node in links::read(cluster, None)? {
        failed.extend(node.problem.map(|problem| json!({ "node": node.node, "problem": problem })));

        // The other node lists each incoming link as an outgoing one. The rest are those of clients.
        for link in node.links.iter().filter(|link| link.row.outgoing) {
            let list = if has_failed(link) { &mut failed } else { &mut sound };
            list.push(json!({ "node": node.node, "link": link }));
        }
    }
    Ok(json_lines(failed.into_iter().chain(sound)))
}

fn has_failed(link: &ResolvedLink) -> bool {
    link.row.last_loss.is_some() || link.row.last_failure.is_some()
}
