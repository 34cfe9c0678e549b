//! `drystone node`: be a node of the cluster until told to stop. What else can be done with nodes is in `nodes`.

use super::meta::stopped::LocalNode;
use super::nodes::{self, NodeCommand};
use super::{Global, output};
use admin_cluster::operation::fields::OrNone;
use admin_cluster::units::{ByteRate, ByteSize, Wait};
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use meta::txn::counted;
use node::Error;
use node::config::{ConfigFile, NodeSection, Poll, ZeroCopy, reference, socket_address, starter};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use wire::ClusterId;

/// A node's configuration: a file, flags, or both; a flag wins. Or what to do with nodes.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:
  drystone node --new-config > /etc/drystone/node.toml     a file to start from
  drystone node --config /etc/drystone/node.toml
  drystone node --config /etc/drystone/node.toml --cores 2
  drystone node --cluster-id 9f1c0a3e5b7d42689f1c0a3e5b7d4268 --voter 1@127.0.0.1:7700 \\
      --id 1 --data-dir /tmp/n1 --disk /tmp/d1

When the node serves, it prints a line `ready {…}` with its addresses and, under systemd, says so there.
SIGTERM or Ctrl-C stops it cleanly.")]
pub struct NodeArgs {
    /// Something else than running one
    #[command(subcommand)]
    pub command: Option<NodeCommand>,
    /// Which node this is
    #[command(flatten)]
    pub local: LocalNode,
    /// With --voter: found an open cluster beyond loopback addresses. Whoever reaches it may do anything
    #[arg(long, env = "DRYSTONE_OPEN", value_parser = clap::builder::BoolishValueParser::new())]
    pub open: bool,
    /// Name of the host, the failure domain [node.host]
    #[arg(long)]
    pub host: Option<String>,
    /// Where the control core listens [node.control]
    #[arg(long, value_name = "IP:PORT", value_parser = socket_address)]
    pub control: Option<SocketAddr>,
    /// Where the data cores listen [node.data]
    #[arg(long, value_name = "IP:PORT", value_parser = socket_address)]
    pub data: Option<SocketAddr>,
    /// A second network for replication and recovery, like 10.1.0.0/24 [node.cluster_network]
    #[arg(long, value_name = "NETWORK")]
    pub cluster_network: Option<placement::files::Network>,
    /// Where /metrics is served [node.http]
    #[arg(long, value_name = "IP:PORT", value_parser = socket_address)]
    pub http: Option<SocketAddr>,
    /// A file with the token that /metrics and /links need [node.metrics_token_file]
    #[arg(long, value_name = "FILE")]
    pub metrics_token_file: Option<PathBuf>,
    /// Data cores [node.cores]
    #[arg(long)]
    pub cores: Option<u16>,
    /// CPUs to pin the data cores to, separated by commas; `none` leaves it to the kernel [node.cpus]
    #[arg(long, value_name = "LIST", value_parser = cpu_list)]
    pub cpus: Option<Cpus>,
    /// Microseconds a core polls before it sleeps [node.spin_us]
    #[arg(long, value_name = "US")]
    pub spin_us: Option<u32>,
    /// Where large payloads are sent without a copy [node.zero_copy]
    #[arg(long, value_name = "WHEN")]
    #[arg(value_parser = one_of::<ZeroCopy, 3>([("auto", "Where it saves the copy"), ("never", "Nowhere"), ("always", "Wherever the kernel accepts it")]))]
    pub zero_copy: Option<ZeroCopy>,
    /// Buffers of each data core [node.buffer_bytes]
    #[arg(long, value_name = "SIZE")]
    pub buffer_bytes: Option<ByteSize>,
    /// Memory for index and block maps [node.memory]
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<ByteSize>,
    /// Bytes per second that scrubs may read [node.scrub_rate]
    #[arg(long, value_name = "RATE")]
    pub scrub_rate: Option<ByteRate>,
    /// The RDMA devices to choose from [node.rdma_device]
    #[arg(long, value_name = "NAME")]
    pub rdma_device: Option<String>,
    /// The traffic class of RoCE packets [node.rdma_traffic_class]
    #[arg(long, value_name = "NUMBER")]
    pub rdma_traffic_class: Option<u8>,
    /// Features of RDMA devices to do without [node.rdma_disable]
    #[arg(long, value_name = "FEATURES")]
    pub rdma_disable: Option<String>,
    /// The time after which a disk that hangs is given up [node.disk_timeout]
    #[arg(long, value_name = "TIME")]
    pub disk_timeout: Option<Wait>,
    /// The idle time after which a disk is asked whether it is there, or `none` [node.disk_probe]
    #[arg(long, value_name = "TIME|none")]
    pub disk_probe: Option<OrNone<Wait>>,
    /// Whether drives are polled [node.poll]
    #[arg(long, value_name = "WHEN", value_parser = one_of::<Poll, 2>([("auto", "Those that have queues for it"), ("never", "None")]))]
    pub poll: Option<Poll>,
    /// Whether disks are told what is free [node.discard]
    #[arg(long, value_name = "BOOL")]
    pub discard: Option<bool>,
    /// The time without a write after which a scattered object is put in order [node.defrag_after]
    #[arg(long, value_name = "TIME")]
    pub defrag_after: Option<Wait>,
    /// Percent of each disk that this may write in a day [node.defrag_percent]
    #[arg(long, value_name = "PERCENT")]
    pub defrag_percent: Option<u32>,
    /// Also write the addresses, as JSON, to this file once the node serves
    #[arg(long, value_name = "FILE")]
    pub port_file: Option<PathBuf>,
    /// Check the configuration against this host and its disks, and exit; the node may be running
    #[arg(long)]
    pub check: bool,
    /// Print docs/reference/config.md and exit
    #[arg(long)]
    pub print_config_reference: bool,
    /// Print a configuration file to start from, with a new cluster identity, and exit
    #[arg(long)]
    pub new_config: bool,
    /// End with the process that started this one (demonstration and tests)
    #[arg(long, hide = true)]
    pub die_with_parent: bool,
}

/// A list of CPU numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cpus(pub Vec<u16>);

fn cpu_list(text: &str) -> Result<Cpus, String> {
    if text == "none" {
        return Ok(Cpus(Vec::new()));
    }

    let one = |part: &str| part.trim().parse().map_err(|_| format!("'{part}' is not a CPU number"));
    text.split(',').map(one).collect::<Result<_, _>>().map(Cpus)
}

/// One of the words that the file takes for a key, each given with its help.
fn one_of<T, const N: usize>(words: [(&'static str, &'static str); N]) -> impl TypedValueParser<Value = T>
where
    T: serde::de::DeserializeOwned + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(words.map(|(word, help)| PossibleValue::new(word).help(help)))
        .try_map(|word| serde_json::from_value(word.into()))
}

impl NodeArgs {
    /// The flags in the form of a file.
    fn as_file(&self, transport: Option<net_rdma::Choice>) -> ConfigFile {
        let ConfigFile { cluster, node } = self.local.as_file();
        ConfigFile {
            cluster,
            node: NodeSection {
                host: self.host.clone(),
                control: self.control,
                data: self.data,
                cluster_network: self.cluster_network,
                http: self.http,
                metrics_token_file: self.metrics_token_file.clone(),
                cores: self.cores,
                cpus: self.cpus.clone().map(|cpus| cpus.0),
                spin_us: self.spin_us,
                zero_copy: self.zero_copy,
                buffer_bytes: self.buffer_bytes,
                memory: self.memory,
                scrub_rate: self.scrub_rate.map(|ByteRate(bytes)| ByteSize(bytes)),
                transport: transport.map(|choice| choice.to_string()),
                rdma_device: self.rdma_device.clone(),
                rdma_traffic_class: self.rdma_traffic_class,
                rdma_disable: self.rdma_disable.clone(),
                disk_timeout: self.disk_timeout.map(Wait::seconds_u32),
                disk_probe: self.disk_probe.map(|OrNone(idle)| idle.map_or(0, Wait::seconds_u32)),
                poll: self.poll,
                discard: self.discard,
                defrag_after: self.defrag_after.map(Wait::seconds_u32),
                defrag_percent: self.defrag_percent,
                ..node
            },
        }
    }
}

/// Runs the command.
pub fn run(global: &Global, mut args: NodeArgs) -> Result<(), Error> {
    if let Some(command) = args.command {
        return Ok(nodes::run(global, command)?);
    }
    if args.print_config_reference {
        return Ok(output::line(reference().trim_end())?);
    }
    if args.new_config {
        let cluster = ClusterId(support_os::random_u128()?);
        return Ok(output::line(starter(cluster, IpAddr::from([127, 0, 0, 1])).trim_end())?);
    }

    if args.die_with_parent {
        node::parent::die_with_parent()?;
    }
    if args.check && args.local.id.is_none() {
        args.local.config.get_or_insert_with(node::config::default_path);
    }

    let config = args.local.resolve_with(args.as_file(global.transport))?;
    if args.check {
        let problems = node::check::all(&config);
        problems.iter().for_each(|problem| output::failure(problem));
        return if problems.is_empty() {
            Ok(global.done(&format!(
                "node {} can run on this host with {}",
                config.id,
                counted(config.disks.len(), "disk", "disks")
            ))?)
        } else {
            Err(Error::Admin(admin_cluster::Error::Reported))
        };
    }

    if !args.local.voters.is_empty() && !args.open {
        node::found::check_not_exposed(&config)?;
    }

    // Before any thread is started: signals that arrive early must not kill half a node.
    let mut signals =
        Signals::new([SIGHUP, SIGINT, SIGTERM]).map_err(|source| Error::io("catch signals", source))?;
    node::run::run(&config, args.port_file.as_deref(), global, &mut || {
        let told: Vec<i32> = signals.pending().collect();
        if told.contains(&SIGHUP) {
            // Programs that rotate logs send it, and terminals that are closed.
            tracing::info!(node = %config.id, "SIGHUP means nothing to a node: it continues");
        }
        told.iter().any(|signal| *signal != SIGHUP)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_lists_are_read() {
        assert_eq!(cpu_list("1,3"), Ok(Cpus(vec![1, 3])));
        assert_eq!(cpu_list("none"), Ok(Cpus(Vec::new())));
        assert!(cpu_list("1,x").is_err());
    }
}
