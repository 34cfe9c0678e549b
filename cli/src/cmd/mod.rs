//! The command line: global flags, the list of commands, and who runs each.

pub mod attach;
mod backup;
mod bench;
pub mod cluster;
mod deferred;
pub mod demo;
pub mod disk;
pub mod doctor;
pub mod explain;
mod fs;
mod help;
pub mod image;
pub mod key;
pub mod layout;
mod log;
mod manual;
pub mod map;
pub mod meta;
pub mod node;
pub mod nodes;
pub mod pg;
pub mod pool;
mod report;
mod s3;
mod serve;
pub mod settings;
pub mod snap;
mod start;
pub mod status;
mod top;
pub mod trash;
mod usage;
mod values;
mod volume;
pub mod voters;

// The commands take from here what they ask and print with.
use crate::consent::{Consent, WithConsent};
use crate::error::Error;
use crate::global::Global;
use ::node::config::{self, ConfigFile};
use admin_operations::settings::{Set, Unset};
use clap::{Parser, Subcommand};
use cli_output::{self as output, Columns, Table, or_dash, or_unknown, yes_no};
use deferred::Deferred;
pub use deferred::parse;
use drystone::KeySource;

/// What `--version` says. Whoever has a build that was made together with the simulator should know.
const VERSION: &str = if reactor::BUGS_CAN_BE_PLANTED {
    concat!(env!("CARGO_PKG_VERSION"), " (for tests: deliberate bugs can be switched on)")
} else {
    env!("CARGO_PKG_VERSION")
};

/// Distributed storage for virtual disks, shared file systems and S3 buckets.
#[derive(Parser, Debug)]
#[command(name = "drystone", version = VERSION, max_term_width = 100, arg_required_else_help = true)]
#[command(after_help = "Examples:
  drystone start ~/drystone-data                     storage on this machine that keeps its data
  drystone demo                                      a cluster on this machine, tested and measured
  drystone cluster create --disk /dev/nvme1n1        begin a cluster with this host
  drystone --cluster 10.0.0.1:7700 status            look at a cluster
  drystone image create vm1 --size 100G              make a virtual disk")]
pub struct Cli {
    /// Flags of every command.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a cluster of one host in a directory, without root; its data stays
    Start(start::StartArgs),
    /// Make this host the first of a new cluster, or have it join one; its secret and service address
    #[command(subcommand)]
    Cluster(Deferred<cluster::ClusterCommand>),
    /// Create, list, edit, rotate and remove the keys of clients
    #[command(subcommand, alias = "auth")]
    Key(Deferred<key::KeyCommand>),
    /// Run a node of the cluster; list nodes, label them, drain them, forget them
    Node(Box<node::NodeArgs>),
    /// Start a cluster on this machine, run fio through the death of a node, print what it measured
    Demo(demo::DemoArgs),
    /// Check this host's settings for Drystone and RDMA; changes nothing
    Doctor(doctor::DoctorArgs),
    /// Write versions, layout, problems, links and this host's logs into one file for a bug report
    Report(report::ReportArgs),
    /// Show the cluster's health, or its connections
    Status(status::StatusArgs),
    /// Show operations, bandwidth and latency of the cluster, and its busiest images, again and again
    #[command(alias = "iostat")]
    Top(top::TopArgs),
    /// Show what each key and each pool uses, and their quotas
    Usage(usage::UsageArgs),
    /// Measure latency, operations and bandwidth of a pool, and where a write's time goes
    Bench(bench::BenchArgs),
    /// Say in plain words why something is not clean, where an image lives, what is slow or full, and what to do
    #[command(subcommand)]
    Explain(Deferred<explain::Subject>),
    /// List what runs in the background, and what was cut off
    #[command(after_help = "Example:
  drystone tasks")]
    Tasks,
    /// Show who created, removed, rolled back or changed what, and when
    #[command(alias = "audit")]
    Log(log::LogArgs),
    /// Show what is set for the whole cluster, or set it: flags and thresholds
    #[command(after_help = "Examples:
  drystone set                        what is set now
  drystone set norebalance            before several nodes are added
  drystone set nearfull 80%
  drystone set out_after 30m

`drystone status` warns of flags that are set.")]
    Set(WithConsent<Set>),
    /// Clear a flag, or put a threshold back to its default
    #[command(after_help = "Example:
  drystone unset norebalance")]
    Unset(WithConsent<Unset>),
    /// Create, list, change and remove pools
    #[command(subcommand)]
    Pool(Deferred<pool::PoolCommand>),
    /// List placement groups, scrub them
    #[command(subcommand)]
    Pg(Deferred<pg::PgCommand>),
    /// Create, list, clone, resize, remove, import and export images, which are virtual disks
    #[command(subcommand)]
    Image(Deferred<image::ImageCommand>),
    /// Take, list, compare and remove snapshots; roll back to one
    #[command(subcommand, alias = "snapshot")]
    #[command(
        after_help = "A file system is named fs/NAME here, and a store s3/NAME. The snapshots of a file system are in the
hidden directory .snapshots of its root. That of a store has all its buckets, keys and policies."
    )]
    Snap(Deferred<snap::SnapCommand>),
    /// Move images, file systems and stores to the trash, restore them, remove them for good
    #[command(subcommand)]
    Trash(Deferred<trash::TrashCommand>),
    /// Back up another cluster, restore from the backups, take over from a lost site
    #[command(subcommand)]
    Backup(Deferred<backup::BackupCommand>),
    /// Create, export, mount and check file systems; their quotas and locks
    #[command(subcommand)]
    #[command(
        after_help = "`drystone snap`, `drystone trash` and `drystone image send` take a file system as fs/NAME."
    )]
    Fs(Deferred<fs::FsCommand>),
    /// Create stores for S3's clients; their keys, buckets and rights
    #[command(subcommand)]
    #[command(
        after_help = "Objects are put, listed and removed with `drystone s3 object` or any S3 client. `drystone s3 bucket` is for buckets.\n\
        `drystone snap`, `drystone trash` and `drystone image send` take a store as s3/NAME."
    )]
    S3(Deferred<s3::S3Command>),
    /// Lead file systems and stores, and serve them by NFS and S3; answer the HTTP API
    Serve(Box<serve::ServeArgs>),
    /// Print a link that logs in to the web console, once
    #[command(alias = "dashboard")]
    Console(serve::ConsoleArgs),
    /// Serve images to QEMU, libvirt and other programs that speak NBD, or show how those are told of one
    Attach(attach::AttachArgs),
    /// Make images block devices of this host, list those
    Map(map::MapArgs),
    /// Give the block device of an image back
    Unmap(map::UnmapArgs),
    /// Prepare the hosts' drives for a cluster, look at them, check them, replace them
    #[command(subcommand, after_help = "Virtual disks are images: `drystone image ls` lists them.")]
    Disk(Deferred<disk::DiskCommand>),
    /// Look at the cluster's metadata, or change it by hand
    #[command(subcommand)]
    Meta(Deferred<meta::MetaCommand>),
    /// Print a shell's completion script
    #[command(after_help = "Example:\n  source <(drystone completion bash)")]
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write a man page for every command
    #[command(after_help = "Example:
  drystone man /usr/local/share/man/man1")]
    Man {
        /// Where to, like /usr/local/share/man/man1
        dir: std::path::PathBuf,
    },
}

/// The configuration of this host's node, if the command is about its cluster unless it is told otherwise.
impl Command {
    /// Whether it runs until it is stopped, so that its standard error is a log.
    pub fn is_service(&self) -> bool {
        matches!(
            self,
            Self::Node(_) | Self::Serve(_) | Self::Attach(attach::AttachArgs { command: None, .. })
        )
    }
}

fn local_node(command: &Command) -> Option<ConfigFile> {
    let config = match command {
        // The attach service may be a client of another cluster.
        Command::Attach(attach::AttachArgs { command: Some(_), .. })
        | Command::Map(_)
        | Command::Unmap(_)
            if attach_service::record::Store::of_host().service_cluster().is_some() =>
        {
            return None;
        }
        Command::Disk(Deferred(disk::DiskCommand::Add(args))) => args.config.as_deref(),
        Command::Disk(Deferred(disk::DiskCommand::Replace(args))) => args.config.as_deref(),
        _ => None,
    };
    ConfigFile::read(&config::find(config)?).ok()
}

/// The key of this host's attach service, for the commands that go with it. Who only looks may be unable to read it.
fn service_key(command: &Command) -> Option<KeySource> {
    let key = || attach_service::record::Store::of_host().service_key_file().map(KeySource::file);
    match command {
        Command::Map(_) => key(),
        Command::Attach(attach::AttachArgs { command: Some(_), .. }) => {
            key().filter(|key| key.check().is_ok())
        }
        _ => None,
    }
}

/// Ends the program as the parser does, for wrong usage that it cannot see.
fn usage_error(command: &str, why: &str) -> admin_cluster::Error {
    let message = format!("{why}\n\nFor more information, try `drystone {command} --help`.\n");
    clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, message).exit()
}

/// Runs the command.
pub fn run(cli: Cli) -> Result<(), Error> {
    let Cli { mut global, command } = cli;
    let local = local_node(&command);
    // A node has its own secret, whatever the environment says.
    if !matches!(&command, Command::Node(args) if args.command.is_none()) {
        let own = || ::node::secrets::of_host(local.as_ref()?, global.cluster.as_deref());
        let key = global.key_file.clone().map(KeySource::file).or_else(KeySource::named);
        let key = key.or_else(|| service_key(&command)).or_else(own);
        if let Some(key) = key {
            key.use_in_this_process();
        }
    }

    global.cluster = global.cluster.or_else(|| local?.contacts());
    dispatch(global.clone(), command).map_err(|error| match error {
        Error::Admin(error) => admin_cluster::cluster::names::look_in_trash(&global.contact(), error).into(),
        other => other,
    })
}

fn dispatch(global: Global, command: Command) -> Result<(), Error> {
    match command {
        Command::Cluster(Deferred(command)) => cluster::run(&global, command)?,
        Command::Key(Deferred(command)) => key::run(&global, command)?,
        Command::Node(args) => node::run(&global, *args)?,
        Command::Start(args) => start::run(&global, args)?,
        Command::Demo(args) => demo::run(&global, args)?,
        Command::Doctor(args) => doctor::run(&global, &args)?,
        Command::Report(args) => report::run(&global, args)?,
        Command::Status(args) => status::run(&global, &args)?,
        Command::Bench(args) => bench::run(&global, &args)?,
        Command::Top(args) => top::run(&global, &args)?,
        Command::Explain(Deferred(subject)) => explain::run(&global, subject)?,
        Command::Usage(args) => usage::run(&global, &args)?,
        Command::Tasks => status::tasks(&global)?,
        Command::Log(args) => log::run(&global, args)?,
        Command::Set(args) => settings::set(&global, args)?,
        Command::Unset(change) => global.change(&mut global.connect()?, change)?,
        Command::Pool(Deferred(command)) => pool::run(&global, command)?,
        Command::Pg(Deferred(command)) => pg::run(&global, command)?,
        Command::Image(Deferred(command)) => image::run(&global, command)?,
        Command::Snap(Deferred(command)) => snap::run(&global, command)?,
        Command::Trash(Deferred(command)) => trash::run(&global, command)?,
        Command::Backup(Deferred(command)) => backup::run(&global, command)?,
        Command::Fs(Deferred(command)) => fs::run(&global, command)?,
        Command::S3(Deferred(command)) => s3::run(&global, command)?,
        Command::Serve(args) => serve::run(&global, *args)?,
        Command::Console(args) => serve::console(&global, &args)?,
        Command::Attach(args) => attach::run(&global, args)?,
        Command::Map(args) => map::run(&global, &args)?,
        Command::Unmap(args) => map::unmap(&global, &args)?,
        Command::Disk(Deferred(command)) => disk::run(&global, command)?,
        Command::Meta(Deferred(command)) => meta::run(&global, command)?,
        Command::Completion { shell } => manual::completion(shell)?,
        Command::Man { dir } => manual::man(&global, &dir)?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        use clap::CommandFactory;
        Cli::command().debug_assert();
    }
}
