//! Makes this host a node. `draft` works out its configuration, `addresses` and `membership` judge a change of it, `secret`
//! gets the cluster's secret, and `steps` carries that out.
//!
//! Nothing is changed until everything has been checked, and the configuration file gets its name last: a command that is cut off
//! leaves no node, and can be repeated. On a host that is a node already, both commands apply what their flags name. A storage pod
//! repeats them at each start, so there they never fail for a disk that the node has had.

mod addresses;
mod draft;
mod membership;
mod secret;
mod steps;

use crate::config::{self, ConfigFile, Voter};
use crate::{Error, disks};
use admin_cluster::access::new_secret;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, Unattended};
use admin_cluster::operation::Operation;
use admin_cluster::operation::fields::SecretText;
use admin_cluster::state::ClusterState;
use admin_cluster::units::Seconds;
use admin_operations::join::{Admit, IssueToken, TOKEN_TTL, join_line};
use admin_reports::health::probes;
pub use draft::Options;
use drystone::KeySource;
use meta::clock::OFF_MAX_MS;
use meta::txn::join::{Grant, Token};
use meta::txn::votes::{self, Roster};
use placement::layout::{self, Location};
use placement::{Node, key};
use std::time::Duration;
pub use steps::Setup;
use support_os::deadline::{Deadline, wall_ms};
use wire::access::{Clients, NodeSecrets, Policy};
use wire::{ClusterId, NodeId};

/// How long a running node may take to answer, in milliseconds.
const ANSWER_MS: u64 = 3_000;
/// How long `join` waits for the voters to change.
const VOTERS_LIMIT: Duration = Duration::from_secs(20);

fn refused(why: impl Into<String>) -> Error {
    Error::refused("set this host up", why)
}

fn live_nodes(current: &ClusterState) -> Vec<Node> {
    current.nodes().into_iter().filter(|node| current.is_up(node.id)).collect()
}

/// Shows what is about to be done, and says whether to continue.
pub type Agree<'a> = &'a dyn Fn(&Setup<'_>) -> Result<bool, admin_cluster::Error>;

/// What a new cluster is to be.
#[derive(Clone, Copy, Debug)]
pub struct Founding {
    /// Its identity, unless a random one.
    pub cluster_id: Option<ClusterId>,
    /// How many voters it is to have.
    pub voters: u8,
    /// Whether only clients with a key are let in, if that was said. A new cluster is closed otherwise.
    pub closed: Option<bool>,
    /// Whether data connections are encrypted, if that was said. Those of a new, closed cluster are otherwise.
    pub encrypt: Option<bool>,
    /// Nobody is told a join token, since the output goes to a log.
    pub hides_token: bool,
}

const ENCRYPTION_UNCHANGED: &str =
    "--encrypt does not change a cluster that exists: see `drystone cluster secure --encrypt`";

/// What to say to somebody who asks for a closed or an open cluster, and has another kind.
fn disagreement(closed: bool, own: Option<NodeSecrets>) -> Option<&'static str> {
    match (closed, own.map(|own| own.policy.clients)) {
        (true, None) => {
            Some("the cluster is open, and --closed does not change that: see `drystone cluster secure`")
        }
        (true, Some(Clients::Both)) => Some(
            "clients without a key are let in, and --closed does not change that: see `drystone cluster secure --finish`",
        ),
        (false, Some(Clients::Keys)) => Some(
            "the cluster is closed, and --open does not change that: see `drystone cluster secure --allow-keyless`",
        ),
        _ => None,
    }
}

/// Begins a cluster. Returns what was done, if it was agreed to.
pub fn create<'a>(
    host: &'a Options,
    founding: Founding,
    agree: Agree<'_>,
) -> Result<Option<Setup<'a>>, Error> {
    let Founding { cluster_id, voters, closed, encrypt, hides_token } = founding;
    if host.file().exists() {
        let mut setup = Setup::again(host, |cluster| cluster_id.is_none_or(|id| id == cluster))?;
        if let Some(objection) = membership::objection(setup.config(), None) {
            return Err(refused(objection.to_string()));
        }

        let own = crate::own_secret::read(setup.config()).ok();
        let encrypts = own.as_ref().map(|own| own.as_ref().is_some_and(|own| own.policy.encrypt));
        let differs = encrypt.zip(encrypts).is_some_and(|(wanted, present)| wanted != present);
        let unheeded = closed.zip(own).and_then(|(closed, own)| disagreement(closed, own));
        let unheeded = unheeded.or(differs.then_some(ENCRYPTION_UNCHANGED));
        setup.warnings.extend(unheeded.map(str::to_owned));
        setup.unheeded = unheeded.or(setup.unheeded);
        if !agree(&setup)? {
            return Ok(None);
        }
        setup.carry_out(None)?;
        if hides_token {
            return Ok(Some(setup));
        }

        let issued =
            setup.own_node().and_then(|mut node| Ok(IssueToken::default().run(&mut node, &Unattended)?));
        setup.token = issued.ok().flatten().map(|outcome| outcome.reply.token);
        return Ok(Some(setup));
    }
    let cut_off = ConfigFile::read(&host.pending_file()).ok().and_then(|file| file.cluster.id);
    let cluster = cluster_id.or(cut_off).unwrap_or(ClusterId(support_os::overrides::new_identifier()?));
    let (node, identity) = (host.id.unwrap_or(NodeId(1)), host.identity(None)?);
    let document = host.draft(cluster, node, &identity, &[Voter { node, address: identity.control }])?;

    let is_closed = closed.unwrap_or(true);
    let chosen = Policy { clients: Clients::Keys, encrypt: encrypt.unwrap_or(true) };
    let secret = is_closed.then(new_secret).transpose()?;
    let secret = secret.map(|secret| NodeSecrets { policy: chosen, ..NodeSecrets::closed(cluster, secret) });
    let policy = secret
        .as_ref()
        .map(|secret| (placement::access::ACCESS.to_owned(), serde_json::json!(secret.policy).to_string()));
    let mut setup = Setup::first(host, document, true, secret)?;
    if !agree(&setup)? {
        return Ok(None);
    }
    let (token, lasts_ms) = (Token::new(cluster, is_closed, new_secret()?), TOKEN_TTL.0 * 1000);
    let grant = Grant {
        expires_ms: wall_ms() + lasts_ms,
        lasts_ms: Some(lasts_ms),
        uses_left: None,
        verifier: token.verifier(),
    };
    let keys = [
        (token.key(), serde_json::json!(grant).to_string()),
        (key::VOTERS_WANTED.to_owned(), voters.to_string()),
    ];
    let location =
        Location::from_iter(host.labels.clone().into_iter().filter(|(_, label)| !label.is_empty()));
    let location =
        (!location.is_empty()).then(|| (layout::node_key(node), serde_json::json!(location).to_string()));
    setup.carry_out(Some(keys.into_iter().chain(policy).chain(location).collect()))?;
    setup.token = (!hides_token).then_some(token);
    Ok(Some(setup))
}

/// Joins the cluster of the node at `contact`. Returns what was done, if it was agreed to, and who votes, if that was awaited.
pub fn join<'a>(
    host: &'a Options,
    contact: &str,
    token: Option<Token>,
    context: &dyn Context,
    agree: Agree<'_>,
) -> Result<Option<(Setup<'a>, Option<Roster>)>, Error> {
    if host.file().exists() {
        let theirs = || Ok::<_, Error>(secret::impatient(contact, KeySource::default())?.id()?);
        let mut setup = Setup::again(host, |own| match token {
            Some(token) => token.is_of(own),
            None => theirs().ok().is_none_or(|theirs| theirs == own),
        })?;
        let renewed = secret::renewed(setup.config(), contact, token)?;
        let readmission = match membership::objection(setup.config(), renewed.as_ref()) {
            Some(objection) => Some(token.ok_or_else(|| refused(objection.to_string()))?),
            None => None,
        };

        setup.renew(renewed);
        if readmission.is_some() {
            setup.note_readmission();
        }
        if !agree(&setup)? {
            return Ok(None);
        }

        if let Some(token) = readmission {
            membership::readmit(host, setup.config(), contact, token)?;
        }
        setup.carry_out(None)?;
        return Ok(Some((setup, None)));
    }
    let token = token.ok_or(Error::BlankHost)?;
    let (mut cluster, secret) = secret::enter(host, contact, token)?;
    let (id, current) = (founded(&mut cluster, context)?, settled(&mut cluster)?);
    let voters = voters(&mut cluster, &current)?;
    let own_disks = host
        .disks
        .iter()
        .filter(|path| disks::size_of(path).is_some())
        .filter_map(|path| disks::peek(path).ok());
    let identity = host.identity(voters.first().map(|voter| voter.address))?;
    let admit = Admit {
        host: identity.host.clone(),
        control: identity.control,
        token: SecretText(token.to_string()),
        id: host.id,
        disk_owners: own_disks.filter(|disk| disk.cluster == id).filter_map(|disk| disk.node).collect(),
        labels: host.labels.clone(),
    };
    let off_ms = cluster.clock()?.date_ms.abs_diff(wall_ms());
    let setup_as =
        |node| Setup::first(host, host.draft(id, node, &identity, &voters)?, false, secret.clone());

    let mut setup = setup_as(admit.expected_node(&mut cluster)?)?;
    setup.warnings.extend(probes::unreachable(&live_nodes(&current)));
    setup.warnings.extend((off_ms > OFF_MAX_MS).then(|| {
        format!(
            "this host's clock differs from the cluster's by {} (harmless to data)",
            Seconds(off_ms / 1000)
        )
    }));
    if !agree(&setup)? {
        return Ok(None);
    }
    // The admission may use the token up: a join that is cut off after it is repeated with the secret.
    setup.keep_secret()?;
    let Some(admitted) = admit.run(&mut cluster, &Unattended)? else { return Ok(None) };
    // Another host may have taken the number meanwhile.
    let setup = setup_as(admitted.reply.node)?;
    setup.carry_out(None)?;
    let now = host.waits().then(|| settled(&mut cluster).ok()).flatten();
    Ok(Some((setup, now.map(|now| now.roster))))
}

/// The cluster's identity. A founder answers a moment before it has written that and has registered itself.
fn founded(cluster: &mut Cluster, context: &dyn Context) -> Result<ClusterId, Error> {
    let (deadline, mut told) = (Deadline::after(VOTERS_LIMIT), false);
    while !deadline.passed()
        && (cluster.range(key::CLUSTER)?.is_empty() || cluster.range(key::NODES)?.is_empty())
    {
        if !std::mem::replace(&mut told, true) {
            context.note("waiting for the cluster's first node to finish starting");
        }
        cluster.wait_for_change()?;
    }
    Ok(cluster.id()?)
}

/// The cluster, when no change of the voters is in progress or due, or after `VOTERS_LIMIT`.
fn settled(cluster: &mut Cluster) -> Result<ClusterState, Error> {
    Ok(cluster.wait_until(VOTERS_LIMIT, |cluster, is_late| {
        let current = ClusterState::read(cluster)?;
        let is_due = votes::next_change(&current.view, &current.roster, &Default::default()).is_some();
        Ok((is_late || !is_due && !current.roster.is_changing()).then_some(current))
    })?)
}

/// The voters, at the addresses under which they registered last.
fn voters(cluster: &mut Cluster, current: &ClusterState) -> Result<Vec<Voter>, Error> {
    let members = cluster.voters()?.members;
    let voter = |&node: &NodeId| {
        let stored =
            || config::socket_address(&members.iter().find(|member| member.node == node)?.address).ok();
        Some(Voter {
            node,
            address: current.view.nodes().get(&node).map(|record| record.control).or_else(stored)?,
        })
    };
    let mut voters: Vec<Voter> = current.roster.voters.iter().filter_map(voter).collect();
    // A forgotten voter may have no address left. For a new node the list only says whom to ask, but its length must be odd.
    voters.sort_by_key(|voter| !current.is_up(voter.node));
    voters.truncate(voters.len().saturating_sub(1) | 1);
    voters.sort_by_key(|voter| voter.node);
    Ok(voters)
}
