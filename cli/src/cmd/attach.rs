//! `drystone attach`: images for programs that speak NBD, until told to stop. `show` says how those are told of an image, `top`
//! what they do with it, `socket` which have vhost-user sockets, and `admit` prepares a live migration.

mod show;
mod socket;

use super::top::{Rounds, ms, with_rates};
use super::{Global, Table, values};
use crate::consent::WithConsent;
use admin_cluster::plan::Plan;
use admin_operations::image::Admit;
use attach_service::Error;
use attach_service::record::Store;
use attach_service::service::{self, MACHINES, SOCKET, Settings};
use attach_service::threading::{DEFAULT_SPIN_US, SPIN_US_MAX, THREADS_MAX, Threading};
use attach_service::usage::{Line, Meter};
use clap::{Args, Subcommand};
use client::OpenMode;
use show::ShowArgs;
use socket::SocketCommand;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Serves images to virtual machines by vhost-user, and to whatever speaks NBD. The name of an export is that of the image.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:
  drystone --cluster 10.0.0.1:7700 attach
  drystone attach show vm1                     the best flags for QEMU
  nbdinfo \"$(drystone attach show vm1 --for nbd)\"

It serves until SIGTERM or Ctrl-C. Whoever may write to the socket may read and change every image.")]
#[command(mut_args = values::unset_if_blank)]
pub struct AttachArgs {
    /// Something else than serving
    #[command(subcommand)]
    pub command: Option<AttachCommand>,
    /// The unix socket at which clients connect
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
    /// Also listen on TCP. Beyond loopback that needs --tls-psk or --without-tls
    #[arg(long, env = "DRYSTONE_ATTACH_LISTEN", value_name = "IP:PORT", value_parser = values::address)]
    pub listen: Option<SocketAddr>,
    /// Clients over TCP must use TLS with a key of this file, which has lines of USER:HEXKEY. Changes count within a second
    #[arg(long, env = "DRYSTONE_TLS_PSK", value_name = "FILE")]
    pub tls_psk: Option<PathBuf>,
    /// Serve whoever reaches the port of --listen, without encryption or a password: for a network of trusted hosts only
    #[arg(long, env = "DRYSTONE_ATTACH_WITHOUT_TLS", value_parser = clap::builder::BoolishValueParser::new())]
    pub without_tls: bool,
    /// Make a vhost-user socket for each image, in this folder [default: on demand, see `drystone attach socket`]
    #[arg(long, env = "DRYSTONE_ATTACH_VHOST_USER", value_name = "DIR", num_args = 0..=1, default_missing_value = MACHINES, require_equals = true)]
    #[arg(conflicts_with_all = ["read_only", "shared"])]
    pub vhost_user: Option<PathBuf>,
    /// Make those sockets only for the images in this file, which has a name on each line. Changes count within a second
    #[arg(long, env = "DRYSTONE_ATTACH_VHOST_USER_IMAGES", value_name = "FILE", requires = "vhost_user")]
    pub vhost_user_images: Option<PathBuf>,
    /// Where the images with vhost-user sockets on demand are recorded [default: a file beside the socket]
    #[arg(long, env = "DRYSTONE_ATTACH_VHOST_USER_STATE", value_name = "PATH")]
    pub vhost_user_state: Option<PathBuf>,
    /// Also serve metrics for Prometheus, at http://IP:PORT/metrics
    #[arg(long, value_name = "IP:PORT", value_parser = values::address)]
    pub metrics: Option<SocketAddr>,
    /// Requests to that address need the bearer token in this file
    #[arg(long, env = admin_cluster::scrape::TOKEN_VARIABLE, value_name = "FILE")]
    pub metrics_token_file: Option<PathBuf>,
    /// Let nobody change images
    #[arg(long)]
    pub read_only: bool,
    /// Let other hosts change an image at the same time: for cluster file systems
    #[arg(long, conflicts_with = "read_only")]
    pub shared: bool,
    /// Implied by --shared: a write fails rather than being repeated over another host's, as after a power cut of the whole cluster
    #[arg(long, requires = "shared")]
    pub at_most_once: bool,
    /// Keep TCP clients fenced through a restart, by their addresses. A new program there then needs `attach unfence`
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = true, default_missing_value = "true")]
    pub fence_addresses: bool,
    /// Keep them fenced through a reboot too, by files in this directory
    #[arg(long, env = "DRYSTONE_ATTACH_FENCE_DIR", value_name = "DIR")]
    pub fence_dir: Option<PathBuf>,
    /// Take the place of the service that runs at this socket: an upgrade without systemd. Clients see a pause
    #[arg(long)]
    pub replace: bool,
    /// Register the memory of vhost-user machines for RDMA, which saves a copy and pins all of that memory
    #[arg(long, env = "DRYSTONE_ATTACH_REGISTER_MEMORY", value_parser = clap::builder::FalseyValueParser::new())]
    pub register_memory: bool,
    /// With --vhost-user: offer virtio's event index, as sockets on demand do. A machine with it migrates only to hosts that offer it
    #[arg(long, env = "DRYSTONE_ATTACH_EVENT_INDEX", value_parser = clap::builder::FalseyValueParser::new())]
    pub event_index: bool,
    /// Only check these settings and the files that they name
    #[arg(long)]
    pub check: bool,
    /// How it uses the CPUs.
    #[command(flatten)]
    pub threads: ThreadArgs,
}

/// Threads, and how they wait.
#[derive(Args, Debug)]
#[command(mut_args = values::unset_if_blank)]
pub struct ThreadArgs {
    /// Threads that the disks share [default: one for four CPUs, at most 8]
    #[arg(long, env = "DRYSTONE_ATTACH_THREADS", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(THREADS_MAX)))]
    pub threads: Option<u16>,
    /// Microseconds that a thread polls before it sleeps, while the CPU is its own; 0 never polls
    #[arg(long, env = "DRYSTONE_ATTACH_SPIN_US", value_name = "US", default_value_t = DEFAULT_SPIN_US)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(SPIN_US_MAX)))]
    pub spin_us: u32,
}

impl ThreadArgs {
    /// With the defaults of this host.
    pub fn threading(&self) -> Threading {
        Threading::new(self.threads, self.spin_us)
    }
}

/// What else there is to do.
#[derive(Subcommand, Debug)]
pub enum AttachCommand {
    /// Print how a program is told of an image: by default, the best flags for this host's QEMU
    Show(ShowArgs),
    /// Choose the images that have vhost-user sockets on this host
    #[command(subcommand)]
    Socket(SocketCommand),
    /// Show what is done with the images of this host, every second
    Top(TopArgs),
    /// Let another host attach an image for a live migration: it has it with its first write
    #[command(after_help = "Examples, on the host to which the virtual machine goes:
  drystone attach admit vm1
or anywhere, for any host:
  drystone attach admit vm1 --host node2

Then migrate. The virtual machine at the destination has the image with its first write; from then on nothing is written from
where it came from. If the migration fails before that, nothing has changed, and the admission ends 10 seconds after the
destination has closed the image.")]
    Admit(WithConsent<Admit>),
    /// Make this host's NBD clients of a grown image connect again, so that they learn its size
    Reconnect(ReconnectArgs),
    /// Accept new programs from the addresses whose last program has lost an image
    Unfence(UnfenceArgs),
}

/// Runs the command.
pub fn run(global: &Global, args: AttachArgs) -> Result<(), Error> {
    match args.command {
        Some(AttachCommand::Show(args)) => show::run(global, &args),
        Some(AttachCommand::Socket(command)) => socket::run(global, &command),
        Some(AttachCommand::Top(TopArgs { rounds, socket })) => {
            let mut meter = Meter::start(&socket)?;
            Ok(rounds.show(global, || meter.sample(), |lines| table(lines))?)
        }
        Some(AttachCommand::Admit(mut change)) => {
            change.request.host.get_or_insert_with(support_os::host_name);
            let mut contact = global.contact();
            contact.cluster = contact.cluster.or_else(|| Store::of_host().service_cluster());
            Ok(global.change(&mut contact.connect()?, change)?)
        }
        Some(AttachCommand::Reconnect(ReconnectArgs { image, socket, dry_run: true })) => {
            attach_service::reconnect::check(&socket, &image)?;
            let effect =
                "each NBD connection that was made before the image grew is closed at its next request";
            Ok(global.show_plan(&Plan::with(format!("reconnect the clients of {image}"), [effect]))?)
        }
        Some(AttachCommand::Reconnect(ReconnectArgs { image, socket, .. })) => {
            attach_service::reconnect::run(&socket, &image)?;
            Ok(global.done(&format!(
                "{image}: clients that have an older size reconnect with their next request"
            ))?)
        }
        Some(AttachCommand::Unfence(UnfenceArgs { image, socket, dry_run })) => {
            let tokens = attach_service::service::TokenFiles::beside(&socket);
            let effect = "the next program from each address counts as a new user";
            if dry_run {
                tokens.of_addresses(&image)?;
                return Ok(global.show_plan(&Plan::with(format!("unfence {image}"), [effect]))?);
            }

            tokens.unfence(&image)?;
            Ok(global.done(&format!("{image}: {effect}"))?)
        }
        None => {
            let mode = match (args.read_only, args.shared) {
                (true, _) => OpenMode::ReadOnly,
                (_, true) => OpenMode::ReadWrite,
                _ => OpenMode::Exclusive,
            };

            let settings = Settings {
                socket: args.socket.clone(),
                listen: args.listen,
                tls_psk: args.tls_psk.clone(),
                vhost_user: args.vhost_user.clone(),
                vhost_user_images: args.vhost_user_images.clone(),
                vhost_user_state: args.vhost_user_state.clone(),
                metrics: args.metrics,
                metrics_token_file: args.metrics_token_file.clone(),
                mode,
                without_tls: args.without_tls,
                replace: args.replace,
                threading: args.threads.threading(),
                register_memory: args.register_memory,
                event_index: args.event_index,
                fence_addresses: args.fence_addresses,
                fence_dir: args.fence_dir.clone(),
            };

            if args.check {
                service::check(&settings)?;
                return Ok(global.done("the settings are valid")?);
            }
            service::serve(&global.contact(), &settings, global)
        }
    }
}

/// The name of an image that may be written with its pool. Only then is the cluster asked.
fn without_pool(global: &Global, name: &str) -> Result<String, admin_cluster::Error> {
    if name.contains('/') { global.connect()?.without_pool(name) } else { Ok(name.to_owned()) }
}

/// Where commands look for the service. As clap's `env`, the variable would conflict with `--tcp`.
fn default_socket() -> PathBuf {
    let named = std::env::var_os("DRYSTONE_NBD_SOCKET").filter(|path| !path.is_empty());
    named.map_or_else(|| SOCKET.into(), PathBuf::from)
}

/// Which image, at which service.
#[derive(Args, Debug)]
#[command(after_help = "Example, on the virtual machine's host:
  drystone image resize vm1 --size 20GiB
  drystone attach reconnect vm1
Then let the guest read from the disk, and tell QEMU the size with its command block_resize, or with `virsh blockresize`.

Each NBD connection that was made before the image grew is closed at its next request. QEMU needs reconnect-delay, which
`drystone attach show` sets: without it the guest gets an I/O error. Other images, mapped devices and vhost-user are left alone.")]
pub struct ReconnectArgs {
    /// The image's name
    pub image: String,
    /// The service's unix socket; DRYSTONE_NBD_SOCKET sets the default
    #[arg(long, value_name = "PATH", default_value_os_t = default_socket())]
    pub socket: PathBuf,
    /// Say what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// Which image, at which service.
#[derive(Args, Debug)]
#[command(after_help = "Example, on the service's host:
  drystone attach unfence vm1

For a service with --fence-addresses, which cannot tell a new program from one that was fenced. Stop the fenced one
first: it would reconnect, and write from its stale caches.")]
pub struct UnfenceArgs {
    /// The image's name
    pub image: String,
    /// The service's unix socket; DRYSTONE_NBD_SOCKET sets the default
    #[arg(long, value_name = "PATH", default_value_os_t = default_socket())]
    pub socket: PathBuf,
    /// Say what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// How often, and of which service.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone attach top
  drystone --json attach top --rounds 1 | jq .

P99 is the time within which 99 of 100 operations have ended. OLDEST is how long the oldest operation has been in flight.")]
pub struct TopArgs {
    /// How often.
    #[command(flatten)]
    pub rounds: Rounds,
    /// The service's unix socket; DRYSTONE_NBD_SOCKET sets the default
    #[arg(long, value_name = "PATH", default_value_os_t = default_socket())]
    pub socket: PathBuf,
}

fn table(lines: &[Line]) -> String {
    if lines.is_empty() {
        return "no image is in use".to_owned();
    }

    let table = Table::of(lines).with("IMAGE", |line| &line.image).with(">CONN", |line| line.connections);
    with_rates(table, |line| &line.rates)
        .with(">FAILED", |line| line.failures)
        .with(">IN FLIGHT", |line| line.under_way)
        .with(">OLDEST", |line| ms(line.oldest_ms))
        .text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_in_use_have_a_row_each() {
        let mut rates = admin_reports::rates::Rates::default();
        rates.reads.p99_ms = Some(1.024);
        let line =
            Line { image: "vm1".into(), connections: 1, rates, failures: 0, under_way: 0, oldest_ms: 0.0 };
        let text = table(&[line]);
        assert!(text.contains("vm1") && text.contains("1.02ms"), "{text}");
        assert_eq!(table(&[]), "no image is in use");
    }
}
