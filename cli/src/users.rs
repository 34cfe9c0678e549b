//! Who has images open: every node is asked for the clients that are connected to it.

use crate::cluster::{Cluster, decode, wall_ms};
use crate::cmd::Global;
use crate::deadline::Stopwatch;
use crate::error::CliError;
use client::AdminError;
use placement::layers::Snapshot;
use placement::{Access, Image, ImageUser, Node, USERS, key, users_of};
use reactor::CloseReason;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;
use wire::{ImageId, NodeId, SessionId};

/// How long a node may take to answer, connecting included.
const NODE_LIMIT: Duration = Duration::from_secs(2);
/// The same of one whose lease has ended: it hardly ever does.
const DOWN_LIMIT: Duration = Duration::from_millis(500);
/// Nodes asked at a time.
const THREADS_MAX: usize = 32;

/// Why a node did not say who has images open there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Silence {
    /// Its lease has ended, and nothing listens there: its clients have found another node.
    Gone,
    /// Its lease has ended, and it does not answer: its clients find another node within `MOVING_LIMIT`.
    Down,
    /// It is up and does not answer from here.
    Unreachable,
    /// Its version does not know the question.
    Old,
    /// The caller did not want to know.
    Skipped,
}

/// A node that did not say it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Silent {
    /// The node.
    pub node: NodeId,
    /// Why.
    pub why: Silence,
}

impl Silent {
    /// Whether clients may stay connected to the node that nobody else sees.
    pub fn may_hide_users(&self) -> bool {
        matches!(self.why, Silence::Unreachable | Silence::Old | Silence::Skipped)
    }
}

impl fmt::Display for Silent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.why {
            Silence::Gone => "is down",
            Silence::Skipped => "was not asked",
            Silence::Down => "is down and could not be asked",
            Silence::Unreachable => "could not be asked: it does not answer",
            Silence::Old => "could not be asked: its version does not know who has images open",
        };
        write!(f, "node {} {why}", self.node)
    }
}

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
pub fn ask(
    global: &Global,
    cluster: &mut Cluster,
    image: Option<ImageId>,
    asked: Asked,
) -> Result<Users, CliError> {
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
    let limit = |node: &Node| if live.contains(&node.id) { NODE_LIMIT } else { DOWN_LIMIT };
    for (node, answer) in ask_each(&to_ask, |node| ask_node(global, node, &prefix, limit(node))) {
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

type Answer = (NodeId, Result<Vec<ImageUser>, Silence>);

/// Asks many nodes at a time, so that one that does not answer costs its own time only.
fn ask_each(nodes: &[Node], ask: impl Fn(&Node) -> Result<Vec<ImageUser>, Silence> + Sync) -> Vec<Answer> {
    let (left, answers) = (Mutex::new(nodes.iter()), Mutex::new(Vec::new()));
    let work = || {
        loop {
            let next = left.lock().unwrap_or_else(PoisonError::into_inner).next();
            let Some(node) = next else { break };
            let answer = (node.id, ask(node));
            answers.lock().unwrap_or_else(PoisonError::into_inner).push(answer);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..nodes.len().min(THREADS_MAX) {
            scope.spawn(work);
        }
    });
    answers.into_inner().unwrap_or_else(PoisonError::into_inner)
}

fn ask_node(global: &Global, node: &Node, prefix: &str, limit: Duration) -> Result<Vec<ImageUser>, Silence> {
    let mut node = Cluster::of_node(global, node.control, limit).map_err(|_| Silence::Unreachable)?;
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

fn silence(error: CliError) -> Silence {
    match error {
        CliError::Admin {
            source: AdminError::Unreachable { last: Some(CloseReason::Refused), .. }, ..
        } => Silence::Gone,
        _ => Silence::Unreachable,
    }
}

/// This host's name, as its clients give it.
pub fn this_host() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Whether a user is one of this process's clients.
pub fn is_this_process(user: &ImageUser) -> bool {
    user.program
        .as_ref()
        .is_some_and(|program| program.pid == std::process::id() && program.host == this_host())
}

/// A user in words.
pub struct Described<'a>(pub &'a ImageUser);

impl fmt::Display for Described<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.0;
        match &user.program {
            Some(program) => write!(
                f,
                "{} (process {} on {}, {})",
                program.program,
                program.pid,
                program.host,
                user.address.ip()
            )?,
            None => write!(f, "a client at {}", user.address)?,
        }
        write!(f, ", for {}", ago(wall_ms().saturating_sub(user.since_ms)))
    }
}

/// The same as one word, for tables.
pub fn in_short(user: &ImageUser) -> String {
    match &user.program {
        Some(program) => format!("{}:{}", program.host, program.pid),
        None => user.address.to_string(),
    }
}

/// A time that has passed, with the precision that people want.
fn ago(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Why a command that would pull an image away from its users is refused.
#[derive(Clone, Debug)]
pub struct InUse {
    /// The image.
    pub image: String,
    /// Who has it open.
    pub users: Vec<ImageUser>,
    /// Nodes whose clients are not known.
    pub silent: Vec<Silent>,
    /// The command has `--force`.
    pub may_force: bool,
}

/// Users named in a message; more are counted.
const NAMED_MAX: usize = 5;

impl fmt::Display for InUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named: Vec<String> =
            self.users.iter().take(NAMED_MAX).map(|user| Described(user).to_string()).collect();
        if !named.is_empty() {
            write!(f, "it is open: {}", named.join("; "))?;
        }
        if self.users.len() > NAMED_MAX {
            write!(f, "; and {} more", self.users.len() - NAMED_MAX)?;
        }
        let silent: Vec<String> = self.silent.iter().map(Silent::to_string).collect();
        if !silent.is_empty() {
            let between = if named.is_empty() { "it may be open: " } else { "; " };
            write!(f, "{between}{}", silent.join("; "))?;
        }
        Ok(())
    }
}

/// How long a client that has just closed the image, or has just ended, may still be seen.
const CLOSING_LIMIT: Duration = Duration::from_secs(1);
/// How long a client may need to leave a node that has fallen silent.
const MOVING_LIMIT: Duration = Duration::from_secs(8);
/// How long a node that has just died may still be taken for one that is up.
const LEASE_LIMIT: Duration = Duration::from_secs(10);

/// Refuses to go on with `what` while somebody has the image open, or may have.
pub fn check_unused(
    global: &Global,
    cluster: &mut Cluster,
    image: &Image,
    what: &str,
) -> Result<(), CliError> {
    check_users(global, cluster, image, what, |_| true)
}

/// The same for an import, which has no `--force` and does not disturb those who read only snapshots.
pub fn check_importable(global: &Global, cluster: &mut Cluster, image: &Image) -> Result<(), CliError> {
    let what = format!("import into image {}", image.name);
    let mut checked =
        check_users(global, cluster, image, &what, |user| user.access != Some(Access::Snapshots));
    if let Err(CliError::InUse { why, .. }) = &mut checked {
        why.may_force = false;
    }
    checked
}

/// Who reads any of these snapshots, as far as the nodes that answer know.
fn readers(
    global: &Global,
    cluster: &mut Cluster,
    snapshots: &[Snapshot],
) -> Result<Vec<ImageUser>, CliError> {
    let wanted: BTreeSet<_> =
        snapshots.iter().map(|snapshot| (snapshot.image, snapshot.lineage.layer)).collect();
    let (Some((first, _)), Some((last, _))) = (wanted.first(), wanted.last()) else { return Ok(Vec::new()) };
    let watch = Stopwatch::start();
    loop {
        let found = ask(global, cluster, (first == last).then_some(*first), Asked::Live)?;
        let mut users: Vec<ImageUser> =
            found.by_image.into_values().flat_map(BTreeMap::into_values).collect();
        users.retain(|user| user.snapshots.iter().any(|layer| wanted.contains(&(user.image, *layer))));
        if users.is_empty() || watch.elapsed() >= CLOSING_LIMIT {
            return Ok(users);
        }
        cluster.wait_for_change()?;
    }
}

/// Those of these snapshots that nobody is known to read.
pub fn unread(
    global: &Global,
    cluster: &mut Cluster,
    mut snapshots: Vec<Snapshot>,
) -> Result<Vec<Snapshot>, CliError> {
    for user in readers(global, cluster, &snapshots)? {
        snapshots.retain(|one| one.image != user.image || !user.snapshots.contains(&one.lineage.layer));
    }
    Ok(snapshots)
}

/// Refuses to go on with `what` while somebody is known to read one of these snapshots.
pub fn check_unread(
    global: &Global,
    cluster: &mut Cluster,
    snapshots: &[Snapshot],
    what: &str,
) -> Result<(), CliError> {
    let users = readers(global, cluster, snapshots)?;
    let Some(first) = users.first() else { return Ok(()) };
    let image = cluster.image_by_id(first.image)?.name;
    let why = InUse { image, users, silent: Vec::new(), may_force: true };
    Err(CliError::InUse { what: what.to_owned(), why })
}

fn check_users(
    global: &Global,
    cluster: &mut Cluster,
    image: &Image,
    what: &str,
    matters: impl Fn(&ImageUser) -> bool,
) -> Result<(), CliError> {
    let watch = Stopwatch::start();
    loop {
        let found = ask(global, cluster, Some(image.id), Asked::All)?;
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
            return Err(CliError::InUse { what: what.to_owned(), why });
        }
        cluster.wait_for_change()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(program: Option<placement::Program>) -> ImageUser {
        ImageUser {
            image: ImageId(7),
            session: SessionId(1),
            address: "10.0.0.7:41234".parse().unwrap(),
            node: NodeId(2),
            since_ms: wall_ms() - 180_000,
            access: None,
            snapshots: Vec::new(),
            program,
        }
    }

    #[test]
    fn users_are_named_as_well_as_they_are_known() {
        let program = placement::Program { host: "vmhost7".into(), pid: 4711, program: "qemu".into() };
        let known = Described(&user(Some(program))).to_string();
        assert_eq!(known, "qemu (process 4711 on vmhost7, 10.0.0.7), for 3 min");
        assert_eq!(Described(&user(None)).to_string(), "a client at 10.0.0.7:41234, for 3 min");
    }

    #[test]
    fn a_node_that_says_nothing_is_named_with_the_users_and_without() {
        let silent = vec![Silent { node: NodeId(3), why: Silence::Unreachable }];
        let mut why = InUse { image: "a".into(), users: vec![user(None); 7], silent, may_force: true };
        let text = why.to_string();
        assert!(text.contains("; and 2 more; node 3 could not be asked"), "{text}");
        why.users.clear();
        assert!(why.to_string().starts_with("it may be open: node 3 could not"), "{why}");
    }
}
