//! `drystone cluster`: makes this host a node, and closes a cluster.

use super::disk::FastArgs;
use super::layout::Place;
use super::{Consent, Global, output};
use crate::consent::is_person;
use admin::operations::join::IssueToken;
use admin::operations::secure::{ChangeSecret, Secure, SetPolicy};
use admin::units::End;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, value_parser};
use meta::txn::join::Token;
use meta::txn::some_of;
use node::setup::{self, Founding, Options, Setup};
use node::{Error, config};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use wire::{ClusterId, NodeId};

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
  drystone cluster join 10.0.0.1 --token TOKEN --disk /dev/sdb --rack r2 --room east
  drystone cluster join 10.0.0.1 --token TOKEN          a host that only votes

A host that was reinstalled and brings its old disks becomes the node that it was.
A node that has lost the cluster's secret, or was left out when that was changed, gets it again.")]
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
    /// Close an open cluster while it serves; change its secret; have data encrypted
    #[command(after_help = "Examples:
  drystone cluster secure                  an open cluster gets a secret; lists the clients without a key
  drystone cluster secure --finish         only clients with a key are let in
  drystone cluster secure --new-secret     after a host has left for good")]
    Secure(SecureArgs),
}

/// One step of `cluster secure`.
#[derive(Args, Debug)]
pub struct SecureArgs {
    /// Let only clients with a key in
    #[arg(long, group = "step")]
    finish: bool,
    /// Also while clients without a key are connected: they are cut off
    #[arg(long, requires = "finish", conflicts_with_all = ["allow_keyless", "encrypt", "new_secret"])]
    force: bool,
    /// Let clients without a key in again
    #[arg(long, group = "step")]
    allow_keyless: bool,
    /// Encrypt data connections, too
    #[arg(long, group = "step", value_parser = PossibleValuesParser::new(["on", "off"]).map(|text| text == "on"))]
    encrypt: Option<bool>,
    /// Replace the secret that the nodes share
    #[arg(long, group = "step")]
    new_secret: bool,
    /// Do not wait for nodes that are down: they have to join again
    #[arg(long, requires = "new_secret", conflicts_with_all = ["finish", "allow_keyless", "encrypt"])]
    without_missing: bool,
    /// Fail if the nodes need longer for a secret. The cluster continues all the same
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    wait: u32,
    #[command(flatten)]
    consent: Consent,
}

impl SecureArgs {
    fn request(&self) -> admin::operations::Request {
        let wait = Duration::from_secs(self.wait.into());
        match *self {
            Self { finish: true, force, .. } => SetPolicy::Close { force }.into(),
            Self { allow_keyless: true, .. } => SetPolicy::AllowKeyless.into(),
            Self { encrypt: Some(on), .. } => SetPolicy::Encrypt(on).into(),
            Self { new_secret: true, without_missing, .. } => ChangeSecret { without_missing, wait }.into(),
            _ => Secure { wait }.into(),
        }
    }
}

/// A new cluster.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// How many nodes keep the metadata, once there are this many
    #[arg(long, default_value = "3", value_parser = PossibleValuesParser::new(["1", "3", "5", "7"]).try_map(|text| text.parse::<u8>()))]
    voters: u8,
    /// The cluster's identity [default: a random one]
    #[arg(long, value_name = "HEX")]
    cluster_id: Option<ClusterId>,
    /// Let only clients with a key in [default at a terminal]
    #[arg(long, conflicts_with = "open")]
    closed: bool,
    /// Let everybody in who reaches a node [default in scripts]
    #[arg(long)]
    open: bool,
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

/// What `create` and `join` share.
#[derive(Args, Debug)]
pub struct HostArgs {
    /// Blank disks to use. Names in /dev/disk/by-id mean the same disk after each boot
    #[arg(long = "disk", value_name = "PATH", num_args = 1..)]
    disks: Vec<PathBuf>,
    /// This host's address in the storage network [default: its only one, or the one that leads to the cluster]
    #[arg(long, value_name = "IP", value_parser = config::ip_address)]
    address: Option<IpAddr>,
    /// Its name as a failure domain [default: its host name]
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    host: Option<String>,
    #[command(flatten)]
    place: Place,
    /// Its node's number [default: the next free one]
    #[arg(long, value_name = "NUMBER")]
    id: Option<NodeId>,
    /// Slices of each new disk [default: 8, fewer below 2GiB; 1 for a hard disk]
    #[arg(long, value_parser = value_parser!(u32).range(1..=1024))]
    slices: Option<u32>,
    #[command(flatten)]
    fast: FastArgs,
    /// Port for metadata [default: 7700]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    control_port: Option<u16>,
    /// First port for data; each core takes one [default: 7710]
    #[arg(long, value_name = "PORT")]
    data_port: Option<u16>,
    /// Port for /metrics [default: 7780]
    #[arg(long, value_name = "PORT")]
    http_port: Option<u16>,
    /// Further keys of [node], like 'cores = 4'. They replace all further keys that the file has
    #[arg(long, value_name = "TOML")]
    set: Vec<String>,
    /// Directory of the node's own files [default: /var/lib/drystone]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The file to write [default: /etc/drystone/node.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Destroy what is on the disks, unless they are this node's own
    #[arg(long)]
    force: bool,
    /// Do not enable and start the systemd unit
    #[arg(long)]
    no_start: bool,
    /// Do not wait until the node serves
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    consent: Consent,
}

/// Longest host name, as in DNS.
const NAME_BYTES_MAX: usize = 253;

fn host_name(text: &str) -> Result<String, String> {
    let name = text.trim();
    match (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) {
        true => Ok(name.to_owned()),
        false => Err(format!("a name has 1 to {NAME_BYTES_MAX} bytes and no control characters")),
    }
}

impl HostArgs {
    fn options(self) -> Options {
        let Self { disks, address, host, id, slices, control_port, data_port, http_port, set, .. } = self;
        let Self { data_dir, config, force, no_start, no_wait, consent: Consent { dry_run, .. }, .. } = self;
        Options {
            disks,
            address,
            host,
            labels: self.place.labels(),
            id,
            slices,
            fast: self.fast.options(),
            control_port,
            data_port,
            http_port,
            set,
            data_dir,
            config,
            force,
            no_start,
            no_wait,
            dry_run,
        }
    }
}

/// Shows the plan; whether it is to be carried out.
fn agrees(global: &Global, consent: Consent, setup: &Setup<'_>) -> Result<bool, admin::Error> {
    if consent.dry_run && global.json {
        return output::json(&setup.summary()).map(|()| false);
    }
    setup.plan().map_or(Ok(true), |plan| consent.given(global.json, &plan))
}

/// Runs the command.
pub fn run(global: &Global, command: ClusterCommand) -> Result<(), Error> {
    match command {
        ClusterCommand::Create(CreateArgs { voters, cluster_id, closed, open, host }) => {
            let closed = (closed || open).then_some(closed);
            let founding = Founding { cluster_id, voters, closed, closed_by_default: is_person() };
            let (consent, host) = (host.consent, host.options());
            if let Some(done) = setup::create(&host, founding, &|setup| agrees(global, consent, setup))? {
                global.either(&done.summary(), &done.text())?;
            }
        }
        ClusterCommand::Join(JoinArgs { contact, token, host }) => {
            let (consent, host) = (host.consent, host.options());
            let joined =
                setup::join(&host, &contact, token, global, &|setup| agrees(global, consent, setup))?;
            let Some((done, roster)) = joined else { return Ok(()) };
            let voters = roster.map(|roster| match roster.is_changing() {
                true => "\nthe voters are still being changed: `drystone status` says why".to_owned(),
                false => format!("\nmetadata voters: {}", some_of(&roster.voters)),
            });
            global.either(&done.summary(), &(done.text() + &voters.unwrap_or_default()))?;
        }
        ClusterCommand::Secure(args) => {
            global.asking(args.consent).perform(&mut global.connect()?, args.request())?
        }
        ClusterCommand::Token { ttl, uses } => {
            global.perform(&mut global.connect()?, IssueToken { ttl, uses })?
        }
    }
    Ok(())
}
