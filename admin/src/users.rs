//! Who has images open: every node is asked for the clients that are connected to it.

use crate::Error;
use crate::cluster::{Cluster, Contact, decode};
use crate::error::{InUse, Silence, Silent};
use client::AdminError;
use placement::layers::Snapshot;
use placement::{Access, Image, ImageUser, Node, USERS, key, users_of};
use reactor::CloseReason;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use support_os::deadline::Stopwatch;
use support_os::process::ask_each;
use wire::{ImageId, NodeId, SessionId};

/// How long a node may take to answer, connecting included.
const NODE_LIMIT: Duration = Duration::from_secs(2);
/// The same of one whose lease has ended: it hardly ever does.
const DOWN_LIMIT: Duration = Duration::from_millis(500);
/// Nodes asked at a time.
const THREADS_MAX: usize = 32;

/// What the nodes said.
#[derive(Clone, Debug, Default)]
pub struct Users {
    by_image: BTreeMap<ImageId, BTreeMap<SessionId, ImageUser>>,
    /// Nodes that said nothing.
    pub silent: Vec<Silent>,
}

impl Users {
    /// Who has an image open.
    pub fn of(&self, image: ImageId) -> impl Iterator<Item = &ImageUser> {
        self.by_image.get(&image).into_iter().flat_map(BTreeMap::values)
    }

    fn add(&mut self, user: ImageUser) {
        // A client that has just gone over to another node may be named by both.
        self.by_image.entry(user.image).or_default().insert(user.session, user);
    }
}

/// Which nodes are asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Asked {
    /// All: one whose lease has ended may still serve clients.
    All,
    /// Those that are up: for lists, which are not to wait for the others.
    Live,
    /// None: for programs that must not wait for a node that hangs.
    Nobody,
}

/// Asks for the users of one image, or of all.
pub fn ask(cluster: &mut Cluster, image: Option<ImageId>, asked: Asked) -> Result<Users, Error> {
    let nodes: Vec<Node> = cluster.list(key::NODES)?;
    let live: BTreeSet<NodeId> =
        cluster.range(key::LIVE)?.iter().filter_map(|item| key::parse_node(&item.key)).collect();
    let prefix = image.map_or(USERS.to_owned(), users_of);
    let (mut users, mut to_ask) = (Users::default(), Vec::new());
    for node in nodes {
        if asked == Asked::Nobody {
            users.silent.push(Silent { node: node.id, why: Silence::Skipped });
        } else if live.contains(&node.id) || asked == Asked::All {
            to_ask.push(node);
        } else {
            users.silent.push(Silent { node: node.id, why: Silence::Down });
        }
    }
    let contact = &cluster.contact;
    let limit = |node: &Node| if live.contains(&node.id) { NODE_LIMIT } else { DOWN_LIMIT };
    for (node, answer) in
        ask_each(&to_ask, THREADS_MAX, |node| (node.id, ask_node(contact, node, &prefix, limit(node))))
    {
        match answer {
            Ok(found) => found.into_iter().for_each(|user| users.add(user)),
            // What refuses connections to a node that is up is not the node.
            Err(Silence::Gone) if live.contains(&node) => {
                users.silent.push(Silent { node, why: Silence::Unreachable });
            }
            Err(Silence::Unreachable) if !live.contains(&node) => {
                users.silent.push(Silent { node, why: Silence::Down });
            }
            Err(why) => users.silent.push(Silent { node, why }),
        }
    }
    users.silent.sort_by_key(|silent| silent.node);
    Ok(users)
}

fn ask_node(
    contact: &Contact,
    node: &Node,
    prefix: &str,
    limit: Duration,
) -> Result<Vec<ImageUser>, Silence> {
    let mut node = contact.of_node(node.control, limit).map_err(|_| Silence::Unreachable)?;
    let mut users = Vec::new();
    let mut prefixes = vec![prefix.to_owned()];
    while let Some(prefix) = prefixes.pop() {
        let (items, more) = node.range_part(&prefix).map_err(silence)?;
        if !items.iter().any(|item| item.key == USERS) {
            return Err(Silence::Old);
        }
        // Keys have numbers of fixed width: what is too much for one answer is asked for digit by digit. Of a single
        // image the first thousands of users do.
        if more && prefix.len() < users_of(ImageId(0)).len() - 1 {
            prefixes.extend((0..10).map(|digit| format!("{prefix}{digit}")));
            continue;
        }
        users.extend(items.iter().filter(|item| item.key != USERS).filter_map(|item| decode(item).ok()));
    }
    Ok(users)
}

fn silence(error: Error) -> Silence {
    match error {
        Error::Admin { source: AdminError::Unreachable { last: Some(CloseReason::Refused), .. }, .. } => {
            Silence::Gone
        }
        _ => Silence::Unreachable,
    }
}

/// Whether a user is one of this process's clients.
pub fn is_this_process(user: &ImageUser) -> bool {
    user.program.as_ref().is_some_and(is_own_program)
}

/// Whether a program is this process.
pub fn is_own_program(program: &placement::Program) -> bool {
    program.pid == std::process::id() && program.host == support_os::host_name()
}

/// The same as one word, for tables.
pub fn in_short(user: &ImageUser) -> String {
    match &user.program {
        Some(program) => format!("{}:{}", program.host, program.pid),
        None => user.address.to_string(),
    }
}

/// How long a client that has just closed the image, or has just ended, may still be seen.
const CLOSING_LIMIT: Duration = Duration::from_secs(1);
/// How long a client may need to leave a node that has fallen silent.
const MOVING_LIMIT: Duration = Duration::from_secs(8);
/// How long a node that has just died may still be taken for one that is up.
const LEASE_LIMIT: Duration = Duration::from_secs(10);

/// Refuses to continue with `what` while somebody has the image open, or may have.
pub fn check_unused(cluster: &mut Cluster, image: &Image, what: &str) -> Result<(), Error> {
    check_users(cluster, image, what, |_| true)
}

/// The same for an import, which has no `--force` and does not disturb those who read only snapshots.
pub fn check_importable(cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    let what = format!("import into image {}", image.name);
    check_users(cluster, image, &what, |user| user.access != Some(Access::Snapshots)).map_err(without_force)
}

/// The same error of a command that has no `--force`.
pub(crate) fn without_force(mut error: Error) -> Error {
    if let Error::InUse { why, .. } = &mut error {
        why.may_force = false;
    }
    error
}

/// Who reads any of these snapshots, as far as the nodes that answer know.
fn readers(cluster: &mut Cluster, snapshots: &[Snapshot]) -> Result<Vec<ImageUser>, Error> {
    let wanted: BTreeSet<_> =
        snapshots.iter().map(|snapshot| (snapshot.image, snapshot.lineage.layer)).collect();
    let (Some((first, _)), Some((last, _))) = (wanted.first(), wanted.last()) else { return Ok(Vec::new()) };
    cluster.wait_until(CLOSING_LIMIT, |cluster, is_late| {
        let found = ask(cluster, (first == last).then_some(*first), Asked::Live)?;
        let mut users: Vec<ImageUser> =
            found.by_image.into_values().flat_map(BTreeMap::into_values).collect();
        users.retain(|user| user.snapshots.iter().any(|layer| wanted.contains(&(user.image, *layer))));
        Ok((users.is_empty() || is_late).then_some(users))
    })
}

/// Those of these snapshots that nobody is known to read.
pub fn unread(cluster: &mut Cluster, mut snapshots: Vec<Snapshot>) -> Result<Vec<Snapshot>, Error> {
    for user in readers(cluster, &snapshots)? {
        snapshots.retain(|one| one.image != user.image || !user.snapshots.contains(&one.lineage.layer));
    }
    Ok(snapshots)
}

/// Refuses to continue with `what` while somebody is known to read one of these snapshots.
pub fn check_unread(cluster: &mut Cluster, snapshots: &[Snapshot], what: &str) -> Result<(), Error> {
    let users = readers(cluster, snapshots)?;
    let Some(first) = users.first() else { return Ok(()) };
    let image = cluster.image_by_id(first.image)?.name;
    let why = InUse { image, users, silent: Vec::new(), may_force: true };
    Err(Error::InUse { what: what.to_owned(), why })
}

/// As `check_unused`, of the users that matter.
pub(crate) fn check_users(
    cluster: &mut Cluster,
    image: &Image,
    what: &str,
    matters: impl Fn(&ImageUser) -> bool,
) -> Result<(), Error> {
    let watch = Stopwatch::start();
    loop {
        let found = ask(cluster, Some(image.id), Asked::All)?;
        let users: Vec<ImageUser> = found.of(image.id).filter(|user| matters(user)).cloned().collect();
        let (silent, down): (Vec<Silent>, Vec<Silent>) =
            found.silent.into_iter().partition(Silent::may_hide_users);
        if users.is_empty() && silent.is_empty() {
            let moving = down.iter().any(|one| one.why == Silence::Down);
            if !moving || watch.elapsed() >= MOVING_LIMIT {
                down.iter().for_each(|silent| tracing::warn!("{silent}"));
                return Ok(());
            }
            cluster.wait_for_change()?;
            continue;
        }
        let may_have_died = users.is_empty() && silent.iter().all(|one| one.why == Silence::Unreachable);
        if watch.elapsed() >= if may_have_died { LEASE_LIMIT } else { CLOSING_LIMIT } {
            let why = InUse { image: image.name.clone(), users, silent, may_force: true };
            return Err(Error::InUse { what: what.to_owned(), why });
        }
        cluster.wait_for_change()?;
    }
}
