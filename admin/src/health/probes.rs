//! What the metadata cannot tell, asked of the nodes themselves: what one waits for, and whom one cannot reach.

use super::{ClusterStatus, Health};
use crate::cluster::Cluster;
use crate::scrape::{Answer, PageError, Reader};
use crate::{Error, links};
use placement::Node;
use reactor::backend::{LinkLoss, LinkState};
use std::net::{SocketAddr, TcpStream};
use std::sync::OnceLock;
use std::time::Duration;
use support_os::process::ask_each;
use wire::pages::{HEALTHY, UNREGISTERED};

/// Longest wait for one node.
const LIMIT: Duration = Duration::from_secs(1);
/// Nodes that are asked, all at once.
const ASKED_MAX: usize = 128;
/// Sentences that are returned.
const FINDINGS_MAX: usize = 10;

/// Asks many at once, and returns the first sentences.
pub fn ask_all<T: Sync>(all: &[T], ask: impl Fn(&T) -> Vec<String> + Sync) -> Vec<String> {
    let asked = all.get(..ASKED_MAX).unwrap_or(all);
    ask_each(asked, ASKED_MAX, ask).into_iter().flatten().take(FINDINGS_MAX).collect()
}

/// What the node behind this HTTP address waits for.
pub fn awaited(reader: &Reader, http: SocketAddr) -> Option<String> {
    awaited_in(&reader.answer(http, "/healthz", LIMIT).ok()?)
}

fn awaited_in(answer: &Answer) -> Option<String> {
    let state = [HEALTHY, UNREGISTERED].into_iter().find(|(code, _)| *code == answer.code)?;
    // Another program may have the port.
    match answer.body.strip_prefix(state.1)?.lines().next() {
        Some(line) => Some(line.replace(char::is_control, " ")),
        None if state == UNREGISTERED => Some(format!(
            "not registered (a node that has a metrics token says why only if {} names it)",
            crate::scrape::TOKEN_VARIABLE
        )),
        None => None,
    }
}

fn blocked(who: &str, node: &Node, address: SocketAddr, why: &str) -> String {
    let data = match node.cores.as_slice() {
        [first, .., last] => format!("{} to {}", first.port(), last.port()),
        _ => node.cores.first().unwrap_or(&address).port().to_string(),
    };
    let (Node { id, host, .. }, control) = (node, node.control.port());
    format!(
        "{who} cannot reach node {id} ({host}) at {address} ({why}): a firewall must let TCP ports {control} and {data} through"
    )
}

/// Names a port of a node that this host does not reach.
fn from_here(node: &Node) -> Vec<String> {
    let closed = |address: &SocketAddr| {
        let error = TcpStream::connect_timeout(address, LIMIT).err()?;
        Some(blocked("this host", node, *address, &error.to_string()))
    };
    [&node.control].into_iter().chain(&node.cores).find_map(closed).into_iter().collect()
}

/// The same for several.
pub fn unreachable(nodes: &[Node]) -> Vec<String> {
    ask_all(nodes, from_here)
}

/// Adds further problems to the status of a cluster that is not well, and a note if a token is lacking to look for them.
pub fn add_to(status: &mut ClusterStatus, cluster: &mut Cluster) -> Result<(), Error> {
    if status.health == Health::Ok {
        return Ok(());
    }
    let reader = &Reader::new(cluster.contact.metrics_token.as_ref(), Some(status.cluster));
    let nodes = &cluster.list::<Node>(placement::key::NODES)?;
    let lack = OnceLock::new();
    let is_up = |node: &Node| status.nodes.iter().any(|known| known.id == node.id && known.up);
    let listening = links::listening(nodes);
    let too_old = match status.pools.iter().any(|pool| pool.code.is_some()) {
        true => {
            ". If it runs an older release, upgrade it: an erasure-coded pool keeps out those before 0.4.0, and racks, classes and weights those before 0.6.0"
        }
        false => "",
    };
    let problems = ask_all(nodes, |node| {
        let name = format!("node {} ({})", node.id, node.host);
        if !is_up(node) {
            return node
                .http
                .and_then(|http| awaited(reader, http))
                .map(|why| format!("{name} runs, and is {why}{too_old}"))
                .into_iter()
                .collect();
        }
        let rows = match links::fetch(reader, node.http, LIMIT) {
            Ok(rows) => rows,
            Err(error) => {
                if let PageError::NeedsToken(advice) = error {
                    lack.get_or_init(|| links::not_seen(&advice));
                }
                return from_here(node);
            }
        };
        let black_holes = links::findings(&[links::seen(node, Ok(rows.clone()), &listening)]);
        if !black_holes.is_empty() {
            return black_holes;
        }
        let cut_off = |peer: &Node| {
            // Neither a connection that is no longer needed, nor one to a peer that has just restarted, is blocked.
            let is_blocked = |why| matches!(LinkLoss::parse(why), LinkLoss::Silence | LinkLoss::Unreachable);
            let mut down = rows.iter().filter(|row| {
                LinkState::parse(&row.state) == Some(LinkState::Down)
                    && (row.peer == peer.control || peer.cores.contains(&row.peer))
            });
            down.find_map(|row| {
                let why = row.last_loss.as_deref()?;
                (row.lost == 0 || is_blocked(why) || !from_here(peer).is_empty())
                    .then(|| blocked(&name, peer, row.peer, why))
            })
        };
        nodes.iter().filter(|peer| is_up(peer)).filter_map(cut_off).take(FINDINGS_MAX).collect()
    });
    status.problems.extend(problems);
    status.notes.extend(lack.into_inner());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts are written out: released nodes send them.
    #[test]
    fn health_pages_of_all_versions_are_understood_and_other_programs_are_not() {
        let awaited = |code: u16, body: &str| awaited_in(&Answer { code, body: body.to_owned() });
        assert_eq!(awaited(503, "not registered\nstarting\n").as_deref(), Some("starting"));
        assert_eq!(awaited(200, "ok\nwaiting\x1bfor\n").as_deref(), Some("waiting for"));
        assert!(awaited(503, "not registered\n").unwrap().contains("DRYSTONE_METRICS_TOKEN_FILE"));
        for (code, body) in [(200, "ok\n"), (200, "<html>\n<body>\n"), (404, "ok\nwhat\n"), (503, "")] {
            assert_eq!(awaited(code, body), None, "{code} {body}");
        }
    }
}
