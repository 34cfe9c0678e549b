//! `drystone cluster`: makes this host a node, and closes a cluster.

use super::disk::FastArgs;
use super::{Consent, Global, output};
use crate::consent::{WithConsent, is_person, offer};
use admin_cluster::cluster::Cluster;
use admin_cluster::plan::Plan;
use admin_operations::cluster_name::Rename;
use admin_operations::files::SetAddress;
use admin_operations::join::IssueToken;
use admin_operations::layout::LocationArgs;
use admin_operations::secure::{AllowKeyless, ChangeSecret, Close, Encrypt, Secure, Switch};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, value_parser};
use meta::txn::join::Token;
use meta::txn::some_of;
use node::services::{self, ServicesState};
use node::setup::{self, Founding, Options, Setup};
use node::{Error, config};
use std::net::IpAddr;
use std::path::PathBuf;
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
    #[command(after_help = "Examples:
  drystone cluster token
  drystone cluster token --expires 2h --uses 1")]
    Token(WithConsent<IssueToken>),
    /// Print the token with which Prometheus sees the names in a closed cluster's metrics; as root on a node
    #[command(after_help = "Example:
  drystone cluster metrics-token > /etc/prometheus/drystone.token")]
    MetricsToken,
    /// Give the cluster a name, which `status` and the console show
    #[command(after_help = "Example:
  drystone cluster rename production")]
    Rename(WithConsent<Rename>),
    /// Show the services and the address that moves between them, or set that
    #[command(after_help = "Examples:
  drystone cluster service-address
  drystone cluster service-address 10.0.0.100/24
  drystone cluster service-address none

NFS and S3 clients that use this address continue when a service's host fails.")]
    ServiceAddress(WithConsent<SetAddress>),
    /// Close an open cluster while it serves; change its secret; have data encrypted
    #[command(after_help = "Examples:
  drystone cluster secure                  an open cluster gets a secret; lists the clients without a key
  drystone cluster secure --finish         only clients with a key are let in
  drystone cluster secure --new-secret     after a host has left for good")]
    Secure(SecureArgs),
}

fn service_address(
    global: &Global,
    cluster: &mut Cluster,
    change: WithConsent<SetAddress>,
) -> Result<(), admin_cluster::Error> {
    if change.request.address.is_none() {
        return super::fs::show::address(global, cluster);
    }
    global.change(cluster, change)
}

/// One step of `cluster secure`.
#[derive(Args, Debug)]
pub struct SecureArgs {
    /// Let only clients with a key in
    #[arg(long, group = "step")]
    finish: bool,
    #[command(flatten)]
    close: Close,
    /// Let clients without a key in again
    #[arg(long, group = "step")]
    allow_keyless: bool,
    #[command(flatten)]
    encryption: Encrypt,
    /// Replace the secret that the nodes share
    #[arg(long, group = "step")]
    new_secret: bool,
    #[command(flatten)]
    secret: ChangeSecret,
    #[command(flatten)]
    consent: Consent,
}

fn secure(global: &Global, args: SecureArgs) -> Result<(), admin_cluster::Error> {
    let global = global.asking(args.consent);
    let cluster = &mut global.connect()?;

    if args.finish {
        global.perform(cluster, args.close)
    } else if args.allow_keyless {
        global.perform(cluster, AllowKeyless {})
    } else if args.encryption.encrypt.is_some() {
        global.perform(cluster, args.encryption)
    } else if args.new_secret {
        global.perform(cluster, args.secret)
    } else {
        global.perform(cluster, Secure { wait: args.secret.wait, force: args.close.force })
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
    /// Let only clients with a key in [default]
    #[arg(long, conflicts_with = "open")]
    closed: bool,
    /// Let everybody in who reaches a node, without keys or encryption
    #[arg(long)]
    open: bool,
    /// Encrypt data connections. `off` is for trusted networks, and saves CPU time [default: on]
    #[arg(long, conflicts_with = "open")]
    encrypt: Option<Switch>,
    /// Print no join token, as where the output goes to a log. `drystone cluster token` makes one
    #[arg(long, env = "DRYSTONE_NO_TOKEN", value_parser = clap::builder::BoolishValueParser::new())]
    no_token: bool,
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
    /// A second network for replication and recovery, like 10.1.0.0/24. It is one of the further keys of --set
    #[arg(long, value_name = "NETWORK")]
    cluster_network: Option<placement::files::Network>,
    /// Its name as a failure domain [default: its host name]
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    host: Option<String>,
    #[command(flatten)]
    location: LocationArgs,
    /// Its node's number [default: the next free one]
    #[arg(long, value_name = "NUMBER")]
    id: Option<NodeId>,
    /// Slices of each new disk [default: 8, or 2 on a host with six or more SSDs; fewer below 2GiB; 1 for a hard disk]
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
    #[arg(long = "overwrite")]
    force: bool,
    /// Also enable and start drystone-serve and drystone-attach [default: ask at a terminal, and otherwise not]
    #[arg(long, conflicts_with = "no_start")]
    serve: bool,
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
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) {
        Ok(name.to_owned())
    } else {
        Err(format!("a name has 1 to {NAME_BYTES_MAX} bytes and no control characters"))
    }
}

impl HostArgs {
    fn options(self) -> Options {
        let Self { disks, address, host, id, slices, control_port, data_port, http_port, set, .. } = self;
        let Self { data_dir, config, force, no_start, no_wait, consent: Consent { dry_run, .. }, .. } = self;
        Options {
            disks,
            address,
            cluster_network: self.cluster_network,
            host,
            labels: self.location.labels(),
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

/// What `create` and `join` show and ask, before and after the host is set up.
struct Dialogue<'a> {
    global: &'a Global,
    consent: Consent,
    /// `--serve` was given, and has something to do.
    enables_services: bool,
    options: Options,
}

impl<'a> Dialogue<'a> {
    fn begin(global: &'a Global, host: HostArgs) -> Result<Self, Error> {
        // As for the node's unit, a dry run may come before the package is installed.
        if host.serve && !host.consent.dry_run {
            services::check_installed()?;
        }

        let enables_services = host.serve && services::state() != ServicesState::Enabled;
        Ok(Self { global, consent: host.consent, enables_services, options: host.options() })
    }

    fn summary(&self, setup: &Setup<'_>) -> serde_json::Value {
        let mut summary = setup.summary();
        if self.enables_services
            && let Some(changed) = summary.get_mut("changed")
        {
            *changed = true.into();
        }
        summary
    }

    /// Shows the plan, and returns whether it is to be carried out.
    fn agrees(&self, setup: &Setup<'_>) -> Result<bool, admin_cluster::Error> {
        if self.consent.dry_run && self.global.json {
            output::json(&self.summary(setup))?;
            return Ok(false);
        }

        let mut plan = setup.plan();
        if self.enables_services {
            match &mut plan {
                Some(plan) => plan.extend([services::EFFECT]),
                None => plan = Some(Plan::with("serve from this host".to_owned(), [services::EFFECT])),
            }
        }
        plan.map_or(Ok(true), |plan| self.consent.given(self.global.json, &plan))
    }

    /// Prints the result before it turns to the services, so that their failure does not hide the token.
    fn finish(&self, setup: &Setup<'_>, text: &str) -> Result<(), Error> {
        self.global.either(&self.summary(setup), text)?;

        if self.enables_services || self.offer_services()? {
            services::enable(!self.options.no_wait)?;
            self.global.remark(["", services::EFFECT]);
        }
        Ok(())
    }

    /// Only a person's answer opens further ports: `--yes` and scripts get the line that does it.
    fn offer_services(&self) -> Result<bool, admin_cluster::Error> {
        if self.global.json || self.options.no_start || services::state() != ServicesState::Disabled {
            return Ok(false);
        }

        let question =
            "\nAlso serve NFS, S3, the console and images from this host (drystone-serve, drystone-attach)?";
        if !self.consent.yes && is_person() && offer(question)? {
            return Ok(true);
        }

        output::aside(&format!(
            "\nTo serve NFS, S3, the console and images from this host: {}",
            services::ENABLE_LINE
        ));
        Ok(false)
    }
}

/// Runs the command.
pub fn run(global: &Global, command: ClusterCommand) -> Result<(), Error> {
    match command {
        ClusterCommand::Create(CreateArgs { voters, cluster_id, closed, open, encrypt, no_token, host }) => {
            let closed = (closed || open).then_some(closed);
            let encrypt = encrypt.map(|switch| matches!(switch, Switch::On));
            let founding = Founding { cluster_id, voters, closed, encrypt, hides_token: no_token };
            let dialogue = Dialogue::begin(global, host)?;
            if let Some(done) = setup::create(&dialogue.options, founding, &|setup| dialogue.agrees(setup))? {
                dialogue.finish(&done, &done.text())?;
            }
        }
        ClusterCommand::Join(JoinArgs { contact, token, host }) => {
            let dialogue = Dialogue::begin(global, host)?;
            let joined =
                setup::join(&dialogue.options, &contact, token, global, &|setup| dialogue.agrees(setup))?;
            let Some((done, roster)) = joined else { return Ok(()) };
            let voters = roster.map(|roster| {
                if roster.is_changing() {
                    "\nthe voters are still being changed: `drystone status` says why".to_owned()
                } else {
                    format!("\nmetadata voters: {}", some_of(&roster.voters))
                }
            });
            dialogue.finish(&done, &(done.text() + &voters.unwrap_or_default()))?;
        }
        ClusterCommand::ServiceAddress(change) => service_address(global, &mut global.connect()?, change)?,
        ClusterCommand::Secure(args) => secure(global, args)?,
        ClusterCommand::MetricsToken => {
            let token = node::secrets::read_local_token()?;
            global.either(&serde_json::json!({ "token": token.reveal() }), token.reveal())?;
        }
        ClusterCommand::Rename(change) => global.change(&mut global.connect()?, change)?,
        ClusterCommand::Token(change) => global.change(&mut global.connect()?, change)?,
    }
    Ok(())
}
