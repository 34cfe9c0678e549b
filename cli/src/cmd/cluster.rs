//! `drystone cluster`: makes this host a node. `draft` works out its configuration, `setup` carries that out.
//!
//! Nothing is changed until everything has been checked, and the configuration file gets its name last: a command that is cut off
//! leaves no node, and can be repeated. On a host that is a node already, both commands apply what their flags name.

mod draft;
mod setup;

use super::Global;
use super::disk_add::cluster_id;
use crate::cluster::{Cluster, addresses, wall_ms};
use crate::config::{self, ConfigFile, DEFAULT_CONTROL_PORT, Voter};
use crate::deadline::Deadline;
use crate::error::CliError;
use crate::health::probes;
use crate::survey::Survey;
use crate::units::{End, Seconds};
use crate::{disks, output};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use control::admin::join::{self, Applicant, Grant, Token};
use control::admin::{Keys, some_of, votes};
use control::clock::OFF_MAX_MS;
use control::date::date;
pub use draft::HostArgs;
use placement::{Node, key};
use setup::Setup;
use std::net::SocketAddr;
use std::time::Duration;
use wire::{ClusterId, NodeId};

/// How long a token lasts unless a flag says it.
const TOKEN_TTL: Seconds = Seconds(24 * 3600);
/// How long a running node may take to answer, in milliseconds.
const ANSWER_MS: u64 = 3_000;
/// How long `join` waits for the voters to change.
const VOTERS_LIMIT: Duration = Duration::from_secs(20);

/// What to do.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Begin a cluster with this host; prints the command for the next ones
    #[command(after_help = "Example:
  drystone cluster create --disk /dev/disk/by-id/nvme-SERIAL1 --disk /dev/disk/by-id/nvme-SERIAL2")]
    Create(CreateArgs),
    /// Make this host a node of a cluster
    #[command(after_help = "Examples:
  drystone cluster join 10.0.0.1 --token TOKEN --disk /dev/disk/by-id/nvme-SERIAL
  drystone cluster join 10.0.0.1 --token TOKEN          a host that only votes

A host that was installed anew and brings its old disks becomes the node that it was.")]
    Join(JoinArgs),
    /// Print the command with which a host joins, with a new token
    Token {
        /// How long it lasts, like 2h or 7d; or its last day, like 2031-04-05; or never [default: 1d]
        #[arg(long, value_name = "TIME", value_parser = End::of_permission)]
        ttl: Option<End>,
        /// How many hosts it admits [default: any number]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        uses: Option<u32>,
    },
}

/// A new cluster.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// How many nodes keep the metadata, once there are so many
    #[arg(long, default_value = "3", value_parser = PossibleValuesParser::new(["1", "3", "5", "7"]).try_map(|text| text.parse::<u8>()))]
    voters: u8,
    /// The cluster's identity [default: a random one]
    #[arg(long, value_name = "HEX")]
    cluster_id: Option<ClusterId>,
    #[command(flatten)]
    host: HostArgs,
}

/// A further host.
#[derive(Args, Debug)]
pub struct JoinArgs {
    /// Any node of the cluster
    #[arg(value_name = "HOST[:PORT]")]
    contact: String,
    /// What `cluster create` or `cluster token` has printed
    #[arg(long, env = "DRYSTONE_TOKEN", hide_env_values = true)]
    token: Option<Token>,
    #[command(flatten)]
    host: HostArgs,
}

/// Runs the command.
pub fn run(global: &Global, command: ClusterCommand) -> Result<(), CliError> {
    match command {
        ClusterCommand::Create(args) => create(global, &args),
        ClusterCommand::Join(args) => join(global, &args),
        ClusterCommand::Token { ttl, uses } => {
            let mut cluster = Cluster::connect(global)?;
            let (token, expires_ms) = issue(&mut cluster, ttl, uses)?;
            let contact = live_nodes(&Survey::read(&mut cluster)?).first().map(|node| node.control);
            let line = join_line(contact.ok_or_else(|| refused("no node is up"))?, token);
            let shown =
                serde_json::json!({ "token": token.to_string(), "join": line, "expires_ms": expires_ms });
            output::either(global, &shown, &line)?;
            if !global.json {
                let end =
                    expires_ms.map_or("never expires".into(), |ms| format!("is valid until {}", date(ms)));
                output::aside(&format!("the token {end}"));
            }
            Ok(())
        }
    }
}

fn refused(why: impl Into<String>) -> CliError {
    CliError::Refused { what: "set this host up".into(), why: why.into() }
}

/// A client of nodes that may well be down.
fn impatient(nodes: &[SocketAddr]) -> Result<Cluster, CliError> {
    Cluster::with_options(nodes, client::Options { admin_timeout_ms: ANSWER_MS, ..Default::default() })
}

fn live_nodes(survey: &Survey) -> Vec<Node> {
    survey.nodes().into_iter().filter(|node| survey.is_up(node.id)).collect()
}

fn join_line(contact: SocketAddr, token: Token) -> String {
    let contact =
        if contact.port() == DEFAULT_CONTROL_PORT { contact.ip().to_string() } else { contact.to_string() };
    format!("drystone cluster join {contact} --token {token} --disk /dev/disk/by-id/DISK")
}

fn new_token(cluster: ClusterId) -> Result<Token, CliError> {
    Ok(Token::new(cluster, disks::random_u128()? as u64))
}

/// A new token, and when it expires.
fn issue(
    cluster: &mut Cluster,
    ttl: Option<End>,
    uses_left: Option<u32>,
) -> Result<(Token, Option<u64>), CliError> {
    let (token, now) = (new_token(cluster_id(cluster)?)?, cluster.clock()?);
    let (since_ms, expires_ms) = ttl.unwrap_or(End::After(TOKEN_TTL.0)).span(now)?;
    let lasts_ms = expires_ms.filter(|_| now.counts_down).map(|ms| ms - since_ms);
    let grant = Grant { expires_ms: expires_ms.unwrap_or(u64::MAX), lasts_ms, uses_left };
    cluster.apply("the tokens", &[key::JOIN_TOKENS.to_owned()], |keys| join::issue(keys, token, grant))?;
    Ok((token, expires_ms))
}

fn create(global: &Global, args: &CreateArgs) -> Result<(), CliError> {
    let host = &args.host;
    if host.file().exists() {
        let mut setup = Setup::again(host, |cluster| args.cluster_id.is_none_or(|id| id == cluster))?;
        if setup.is_agreed(global)? {
            setup.carry_out(None)?;
            setup.token = setup
                .own_node()
                .and_then(|mut node| issue(&mut node, None, None))
                .ok()
                .map(|(token, _)| token);
            setup.report(global)?;
        }
        return Ok(());
    }
    let cut_off = ConfigFile::read(&host.pending_file()).ok().and_then(|file| file.cluster.id);
    let cluster = args.cluster_id.or(cut_off).unwrap_or(ClusterId(disks::random_u128()?));
    let (node, identity) = (host.id.unwrap_or(NodeId(1)), host.identity(None)?);
    let document = host.draft(cluster, node, &identity, &[Voter { node, address: identity.control }])?;
    let mut setup = Setup::first(host, document, true)?;
    if !setup.is_agreed(global)? {
        return Ok(());
    }
    let (token, lasts_ms) = (new_token(cluster)?, TOKEN_TTL.0 * 1000);
    let grant = Grant { expires_ms: wall_ms() + lasts_ms, lasts_ms: Some(lasts_ms), uses_left: None };
    let keys = vec![
        (token.key(), serde_json::json!(grant).to_string()),
        (key::VOTERS_WANTED.to_owned(), args.voters.to_string()),
    ];
    setup.carry_out(Some(keys))?;
    setup.token = Some(token);
    setup.report(global)
}

fn join(global: &Global, args: &JoinArgs) -> Result<(), CliError> {
    let host = &args.host;
    if host.file().exists() {
        let theirs = || cluster_id(&mut impatient(&addresses(&args.contact)?)?);
        let setup = Setup::again(host, |own| match args.token {
            Some(token) => token.is_of(own),
            None => theirs().ok().is_none_or(|theirs| theirs == own),
        })?;
        return match setup.is_agreed(global)? {
            true => setup.carry_out(None).and_then(|()| setup.report(global)),
            false => Ok(()),
        };
    }
    let token = args.token.ok_or_else(|| {
        refused("it needs --token: `drystone cluster token` on a host of the cluster prints one")
    })?;
    let mut cluster = Cluster::at(&addresses(&args.contact)?)?;
    let (id, survey) = (founded(&mut cluster)?, settled(&mut cluster)?);
    let voters = voters(&mut cluster, &survey)?;
    let own_disks = host
        .disks
        .iter()
        .filter(|path| disks::size_of(path).is_some())
        .filter_map(|path| disks::peek(path).ok());
    let applicant = Applicant {
        identity: host.identity(voters.first().map(|voter| voter.address))?,
        token,
        number: host.id,
        disk_owners: own_disks.filter(|disk| disk.cluster == id).filter_map(|disk| disk.node).collect(),
    };
    let cluster_ms = cluster.clock()?.date_ms;
    let off_ms = cluster_ms.abs_diff(wall_ms());
    let admit = |keys: &Keys| join::admit(keys, &survey.roster, &applicant, cluster_ms);
    let setup_as = |node| Setup::first(host, host.draft(id, node, &applicant.identity, &voters)?, false);
    let reads = join::reads_admit(token);

    let mut setup = setup_as(admit(&cluster.keys(&reads)?)?.0)?;
    setup.warnings.extend(probes::unreachable(&live_nodes(&survey)));
    setup.warnings.extend((off_ms > OFF_MAX_MS).then(|| {
        format!(
            "this host's clock differs from the cluster's by {} (harmless to data)",
            Seconds(off_ms / 1000)
        )
    }));
    if !setup.is_agreed(global)? {
        return Ok(());
    }
    // Another host may have taken the number meanwhile.
    let setup = setup_as(cluster.change("the list of nodes", &reads, admit)?)?;
    setup.carry_out(None)?;
    let now = host.waits().then(|| settled(&mut cluster).ok()).flatten();
    setup.report(global)?;
    match now.filter(|_| !global.json) {
        Some(now) if now.roster.is_changing() => {
            output::line("the voters are still being changed: `drystone status` says why")
        }
        Some(now) => output::line(&format!("metadata voters: {}", some_of(&now.roster.voters))),
        None => Ok(()),
    }
}

/// The cluster's identity. A founder answers a moment before it has written that and has registered itself.
fn founded(cluster: &mut Cluster) -> Result<ClusterId, CliError> {
    let (deadline, mut told) = (Deadline::after(VOTERS_LIMIT), false);
    while !deadline.passed()
        && (cluster.range(key::CLUSTER)?.is_empty() || cluster.range(key::NODES)?.is_empty())
    {
        if !std::mem::replace(&mut told, true) {
            output::aside("waiting for the cluster's first node to finish starting");
        }
        cluster.wait_for_change()?;
    }
    cluster_id(cluster)
}

/// The cluster, when no change of the voters is under way or due, or after `VOTERS_LIMIT`.
fn settled(cluster: &mut Cluster) -> Result<Survey, CliError> {
    let deadline = Deadline::after(VOTERS_LIMIT);
    loop {
        let survey = Survey::read(cluster)?;
        let is_due = votes::next_change(&survey.view, &survey.roster, &Default::default()).is_some();
        if deadline.passed() || !is_due && !survey.roster.is_changing() {
            return Ok(survey);
        }
        cluster.wait_for_change()?;
    }
}

/// The voters, at the addresses under which they registered last.
fn voters(cluster: &mut Cluster, survey: &Survey) -> Result<Vec<Voter>, CliError> {
    let members = cluster.voters()?.members;
    let voter = |&node: &NodeId| {
        let stored =
            || config::socket_address(&members.iter().find(|member| member.node == node)?.address).ok();
        Some(Voter {
            node,
            address: survey.view.nodes().get(&node).map(|record| record.control).or_else(stored)?,
        })
    };
    let mut voters: Vec<Voter> = survey.roster.voters.iter().filter_map(voter).collect();
    // A forgotten voter may have no address left. For a new node the list only says whom to ask, but its length must be odd.
    voters.sort_by_key(|voter| !survey.is_up(voter.node));
    voters.truncate(voters.len().saturating_sub(1) | 1);
    voters.sort_by_key(|voter| voter.node);
    Ok(voters)
}
