//! `drystone attach`: images for programs that speak NBD, until told to stop. `show` says how those are told of an image, `top`
//! what they do with it, and `admit` prepares a live migration. `pages` is what the service says of itself. `process`, `socket`, `tenures` and
//! `stored` are how one service follows another.

mod admit;
mod machines;
mod pages;
mod pinned;
pub(super) mod process;
mod reconnect;
mod show;
mod socket;
mod stored;
mod tenures;
mod top;

use super::Global;
use crate::cluster::addresses;
use crate::deadline::Deadline;
use crate::error::CliError;
use crate::node::notify::{self, Notifier};
use crate::output;
use crate::own_image;
use crate::stop::Stop;
use attach::limits::ARENA_BYTES;
use attach::{Attach, LISTENER};
use clap::{Args, Subcommand};
use client::{OpenMode, Options, Program};
use drystone::Hosting;
use machines::Machines;
use net_rdma::Plan;
use net_tcp::TcpTransport;
use pages::{Front, PAGES};
use reactor::backend::{CoreError, CoreOptions, ForeignCore};
use reactor::{Framing, Service};
use show::ShowArgs;
use socket::Claimed;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where clients look for the service.
const SOCKET: &str = "/run/drystone/nbd.sock";
/// Where virtual machines look for images' sockets.
const MACHINES: &str = "/run/drystone/vhost-user";
/// The loop's longest sleep: how long a signal may go unseen.
const TURN: Duration = Duration::from_millis(200);
/// How long requests under way may take when the service is told to stop. Clients send again what was not answered.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// Serves images to QEMU, libvirt, fio and whatever else speaks NBD. The name of an export is that of the image.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:
  drystone --cluster 10.0.0.1:7700 attach
  drystone attach show vm1 --for qemu          the flags to paste
  nbdinfo \"$(drystone attach show vm1 --for nbd)\"

It serves until SIGTERM or Ctrl-C. Whoever may write to the socket may read and change every image.")]
pub struct AttachArgs {
    /// Something else than serving
    #[command(subcommand)]
    pub command: Option<AttachCommand>,
    /// The unix socket at which clients connect
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
    /// Also listen on TCP. There is no encryption and no password: for a network of trusted hosts only
    #[arg(long, value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Also serve virtual machines by vhost-user-blk: a socket for each image, in this folder
    #[arg(long, value_name = "DIR", num_args = 0..=1, default_missing_value = MACHINES, require_equals = true)]
    #[arg(conflicts_with_all = ["read_only", "shared"])]
    pub vhost_user: Option<PathBuf>,
    /// Also serve metrics for Prometheus, at http://IP:PORT/metrics
    #[arg(long, value_name = "IP:PORT")]
    pub metrics: Option<SocketAddr>,
    /// Let nobody change images
    #[arg(long)]
    pub read_only: bool,
    /// Let other hosts change an image at the same time: for cluster file systems
    #[arg(long, conflicts_with = "read_only")]
    pub shared: bool,
    /// Take the place of the service that runs at this socket: an upgrade without systemd. Clients see a pause
    #[arg(long)]
    pub replace: bool,
}

/// What else there is to do.
#[derive(Subcommand, Debug)]
pub enum AttachCommand {
    /// Print how a program is told of an image
    Show(ShowArgs),
    /// Show what is done with the images of this host, every second
    Top(top::TopArgs),
    /// Let another host attach an image for a live migration: it has it with its first write
    Admit(admit::AdmitArgs),
    /// Make this host's NBD clients of a grown image connect again, so that they learn its size
    Reconnect(reconnect::ReconnectArgs),
}

/// Runs the command.
pub fn run(global: &Global, args: &AttachArgs) -> Result<(), CliError> {
    match &args.command {
        Some(AttachCommand::Show(args)) => show::run(global, args),
        Some(AttachCommand::Top(args)) => top::run(global, args),
        Some(AttachCommand::Admit(args)) => admit::run(global, args),
        Some(AttachCommand::Reconnect(args)) => reconnect::run(global, args),
        None => serve(global, args),
    }
}

fn failed(error: &CoreError) -> CliError {
    CliError::Client(error.to_string())
}

/// This process, for people who ask who has an image open.
fn this_program() -> Program {
    Program { host: own_image::host_name(), pid: std::process::id(), program: "drystone attach".to_owned() }
}

/// Where the pages of the service at a socket are: beside it.
fn pages_socket(socket: &Path) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(".http");
    path.into()
}

fn serve(global: &Global, args: &AttachArgs) -> Result<(), CliError> {
    let inherited = stored::take();
    // Only mapped images need it, and anybody may serve virtual machines.
    process::become_io_flusher().unwrap_or_else(|why| tracing::info!("{why}"));
    let cluster = addresses(global.cluster.as_deref().ok_or(CliError::NoCluster)?)?;
    let stop = Stop::on_signals().map_err(|source| CliError::Io { what: "catch signals".into(), source })?;
    let mode = match (args.read_only, args.shared) {
        (true, _) => OpenMode::ReadOnly,
        (_, true) => OpenMode::ReadWrite,
        _ => OpenMode::Exclusive,
    };
    let mut service = Attach::new(cluster.clone(), Options::default(), mode);
    service.set_program(this_program());
    service.set_host(drystone::this_host());
    service.set_former(own_image::has_ended());
    let tenures = tenures::TenureFiles::beside(&args.socket);
    service.set_tenures(tenures.clone());
    let choice = global.transport.unwrap_or_else(net_rdma::Choice::from_environment);
    let transport = Plan { choice, ..Plan::default() }
        .transport(TcpTransport::boxed, TcpTransport::beneath)
        .map_err(|error| CliError::Client(error.to_string()))?;
    let options = CoreOptions { arena_bytes: ARENA_BYTES, registered_bytes_max: 0, ..CoreOptions::default() };
    let mut core =
        ForeignCore::new(options, transport, Front::new(service)).map_err(|error| failed(&error))?;

    // Found by its pages, which no other program's socket has beside it.
    if let Some(former) = args.replace.then(|| socket::owner(&pages_socket(&args.socket))).flatten() {
        process::replace(former)?;
    }
    let inherited = inherited.and_then(|listener| Claimed::inherit(&args.socket, listener));
    let (listener, socket) = inherited.map_or_else(|| Claimed::new(&args.socket), Ok)?;
    stored::keep(&listener);
    // Images are served without it, too.
    let pages =
        Claimed::new(&pages_socket(&args.socket)).inspect_err(|error| tracing::warn!("no pages: {error}"));
    let (pages, pages_socket) = pages.ok().unzip();
    let refused = |at: String, error: reactor::NetError| CliError::Refused {
        what: format!("listen at {at}"),
        why: error.to_string(),
    };
    core.adopt_listener(listener.into(), Framing::Raw, LISTENER)
        .map_err(|error| refused(args.socket.display().to_string(), error))?;
    if let Some(pages) = pages {
        core.adopt_listener(pages.into(), Framing::Raw, PAGES)
            .map_err(|error| refused("the socket of its pages".to_owned(), error))?;
    }
    if let Some(at) = args.metrics {
        core.with(|_, env| env.listen(at, Framing::Raw, PAGES))
            .map_err(|error| refused(at.to_string(), error))?;
    }
    let mut places = vec![args.socket.display().to_string()];
    if let Some(at) = args.listen {
        let bound = core.with(|front, env| front.attach.listen(env, at));
        places.push(bound.map_err(|error| refused(at.to_string(), error))?.to_string());
    }
    let hosting = Hosting { transport: choice, ..Hosting::default() };
    let machines =
        args.vhost_user.clone().map(|dir| Machines::start(dir, cluster, hosting, tenures)).transpose()?;
    Notifier::default().serves(&[]);
    output::line(&format!("serving images at {}", places.join(" and ")))?;

    while !stop.asked() {
        core.poll(Some(TURN)).map_err(|error| failed(&error))?;
    }
    notify::stopping();
    drop((socket, pages_socket));
    machines.into_iter().for_each(Machines::stop);
    core.with(|front, env| front.attach.stop(env));
    let deadline = Deadline::after(STOP_LIMIT);
    while !core.service().finished() && !deadline.passed() {
        core.poll(Some(TURN)).map_err(|error| failed(&error))?;
    }
    Ok(())
}
