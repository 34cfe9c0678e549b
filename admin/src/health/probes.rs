//! What the metadata cannot tell, asked of the nodes themselves: what one waits for, and whom one cannot reach.

use super::ClusterStatus;
use crate::links::{self, LinkRow};
use crate::scrape;
use crate::system::process::ask_each;
use placement::Node;
use reactor::backend::{LinkLoss, LinkState};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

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
pub fn awaited(http: SocketAddr) -> Option<String> {
    let page = scrape::any_answer(http, "/healthz", LIMIT)?;
    let line = page.strip_prefix("ok\n").or(page.strip_prefix("not registered\n"))?.lines().next()?;
    Some(line.replace(char::is_control, " "))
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

/// Further problems of a cluster that is not well.
pub fn of_cluster(status: &ClusterStatus, nodes: &[Node]) -> Vec<String> {
    let is_up = |node: &Node| status.nodes.iter().any(|known| known.id == node.id && known.up);
    let listening = links::listening(nodes);
    let too_old = match status.pools.iter().any(|pool| pool.code.is_some()) {
        true => {
            ". If it runs a release before 0.4.0, upgrade it: those are refused while there is an erasure-coded pool"
        }
        false => "",
    };
    ask_all(nodes, |node| {
        let name = format!("node {} ({})", node.id, node.host);
        if !is_up(node) {
            return node
                .http
                .and_then(awaited)
                .map(|why| format!("{name} runs, and is {why}{too_old}"))
                .into_iter()
                .collect();
        }
        let page = node.http.and_then(|http| scrape::any_answer(http, "/links", LIMIT));
        let Some(rows) = page.and_then(|page| serde_json::from_str::<Vec<LinkRow>>(&page).ok()) else {
            return from_here(node);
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
    })
}
