//! Finds out who has images open. The metadata does not say, so every node is asked for the clients that are connected to it.

use crate::Error;
use crate::cluster::{Cluster, Contact, decode};
use crate::error::{NoReplyReason, SilentNode};
use client::AdminError;
use placement::{ImageUser, Node, Program, USERS, key, users_of};
use reactor::CloseReason;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use support_os::process::parallel_map;
use wire::{ImageId, NodeId, SessionId};

/// How long a node that is up may take to answer, including the time to connect.
const LIVE_NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// A node whose lease has ended gets less time, because it hardly ever answers.
const DOWN_NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// How many nodes are queried in parallel.
const THREADS_MAX: usize = 32;

/// The users of images, as far as the nodes have named them.
#[derive(Clone, Debug, Default)]
pub struct UserReport {
    pub(crate) by_image: BTreeMap<ImageId, BTreeMap<SessionId, ImageUser>>,
    /// The nodes that were not asked or did not answer, sorted by ID.
    pub silent: Vec<SilentNode>,
}

impl UserReport {
    /// The clients that have this image open.
    pub fn of(&self, image: ImageId) -> impl Iterator<Item = &ImageUser> {
        self.by_image.get(&image).into_iter().flat_map(BTreeMap::values)
    }

    fn add_users(&mut self, users: Vec<ImageUser>) {
        for user in users {
            // A client that has just failed over may be named by two nodes. Its session counts once.
            self.by_image.entry(user.image).or_default().insert(user.session, user);
        }
    }

    fn add_silent(&mut self, node: NodeId, reason: NoReplyReason) {
        self.silent.push(SilentNode { node, why: reason });
    }
}

/// Which nodes are asked for their clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueryScope {
    /// Every node, because one whose lease has ended may still serve clients.
    AllNodes,
    /// Only the nodes that are up. This is for listings, which should not wait for the others.
    LiveNodes,
    /// No node. This is for programs that must not wait for a node that hangs.
    NoNodes,
}

/// Asks the nodes for the users of one image, or of all.
pub fn query(cluster: &mut Cluster, image: Option<ImageId>, scope: QueryScope) -> Result<UserReport, Error> {
    let nodes: Vec<Node> = cluster.list(key::NODES)?;
    let live: BTreeSet<NodeId> =
        cluster.range(key::LIVE)?.iter().filter_map(|item| key::parse_node(&item.key)).collect();

    let mut report = UserReport::default();
    let mut targets = Vec::new();
    for node in nodes {
        match scope {
            QueryScope::NoNodes => report.add_silent(node.id, NoReplyReason::Skipped),
            QueryScope::LiveNodes if !live.contains(&node.id) => {
                report.add_silent(node.id, NoReplyReason::Down)
            }
            QueryScope::LiveNodes | QueryScope::AllNodes => targets.push(node),
        }
    }

    let prefix = image.map_or(USERS.to_owned(), users_of);
    let contact = &cluster.contact;
    let replies = parallel_map(&targets, THREADS_MAX, |node| {
        let timeout = if live.contains(&node.id) { LIVE_NODE_TIMEOUT } else { DOWN_NODE_TIMEOUT };
        (node.id, query_node(contact, node, &prefix, timeout))
    });

    for (node, reply) in replies {
        let is_up = live.contains(&node);
        match reply {
            Ok(users) => report.add_users(users),
            // A node that is up does not refuse connections, so something on the way has done that.
            Err(NoReplyReason::Gone) if is_up => report.add_silent(node, NoReplyReason::Unreachable),
            Err(NoReplyReason::Unreachable) if !is_up => report.add_silent(node, NoReplyReason::Down),
            Err(reason) => report.add_silent(node, reason),
        }
    }

    report.silent.sort_by_key(|silent| silent.node);
    Ok(report)
}

fn query_node(
    contact: &Contact,
    node: &Node,
    prefix: &str,
    timeout: Duration,
) -> Result<Vec<ImageUser>, NoReplyReason> {
    let mut connection =
        contact.connect_to_node(node.control, timeout).map_err(|_| NoReplyReason::Unreachable)?;
    // Image IDs have a fixed width in keys, so a prefix of this length, which lacks only the separator, names one image.
    let single_image_len = users_of(ImageId(0)).len() - 1;

    let mut users = Vec::new();
    let mut pending = vec![prefix.to_owned()];
    while let Some(prefix) = pending.pop() {
        let page = connection.first_page(&prefix).map_err(classify_error)?;
        // A node marks its answer with the bare key. Any other reply must not pass for an empty list.
        if !page.items.iter().any(|item| item.key == USERS) {
            return Err(NoReplyReason::Unreachable);
        }

        // A range that is too long for one reply is split by its next digit. For a single image, the first thousands of users
        // are enough.
        if page.has_more && prefix.len() < single_image_len {
            pending.extend((0..10).map(|digit| format!("{prefix}{digit}")));
            continue;
        }

        for item in page.items.iter().filter(|item| item.key != USERS) {
            // A record that cannot be decoded is skipped, so that the node's other users are still listed.
            if let Ok(user) = decode(item) {
                users.push(user);
            }
        }
    }
    Ok(users)
}

fn classify_error(error: Error) -> NoReplyReason {
    match error {
        Error::Admin { source: AdminError::Unreachable { last: Some(CloseReason::Refused), .. }, .. } => {
            NoReplyReason::Gone
        }
        _ => NoReplyReason::Unreachable,
    }
}

/// Whether a user is one of this process's clients.
pub fn is_this_process(user: &ImageUser) -> bool {
    user.program.as_ref().is_some_and(is_own_program)
}

/// Whether a program is this process.
pub fn is_own_program(program: &Program) -> bool {
    program.pid == std::process::id() && program.host == support_os::host_name()
}

/// Names a user in one word, for tables: `host:pid`, or else its address.
pub fn short_name(user: &ImageUser) -> String {
    match &user.program {
        Some(program) => format!("{}:{}", program.host, program.pid),
        None => user.address.to_string(),
    }
}
