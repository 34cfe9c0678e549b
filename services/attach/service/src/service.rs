//! The service behind `drystone attach`: images for programs that speak NBD, and in `machines` for vhost-user. `pages` is what it
//! says of itself, and `threads` what it runs on. `socket`, `tokens`, `stored` and `reclaim` are how one service follows another.

mod machines;
mod pages;
mod reclaim;
mod socket;
mod stored;
mod threads;
mod tokens;

pub use machines::{SOCKET_PATH_MAX, socket_of};
pub use tokens::TokenFiles;

use crate::threading::Threading;
use crate::tls::{KeyFile, PskServer};
use crate::{Error, own_image, process};
use admin_cluster::cluster::Contact;
use admin_cluster::context::Context;
use admin_cluster::scrape::read_token;
use attach_nbd::limits::ARENA_BYTES;
use attach_nbd::{Attach, LISTENER};
use client::{OpenMode, Options, Program};
use drystone::{Hosting, NodeAddresses};
use machines::{Machines, Refusals, Requests, Selection, Setup};
use net_rdma::Plan;
use net_tcp::TcpTransport;
use pages::{Front, METRICS, PAGES};
use reactor::backend::{CoreError, CoreOptions, ForeignCore};
use reactor::{Framing, Service};
use reclaim::Reclaims;
use socket::Claimed;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::notify::{self, Notifier};
use support_os::paths::{absolute, with_suffix};
use threads::{Command, Threads};
use wire::pages::BearerToken;

/// Where clients look for the service.
pub const SOCKET: &str = "/run/drystone/nbd.sock";
/// Where virtual machines look for images' sockets.
pub const MACHINES: &str = "/run/drystone/vhost-user";
/// The loop's longest sleep: how long a signal may go unseen.
const TURN: Duration = Duration::from_millis(200);
/// How long requests in flight may take when the service is told to stop. Clients send again what was not answered.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// Where and how images are served.
#[derive(Debug)]
pub struct Settings {
    /// The unix socket at which clients connect.
    pub socket: PathBuf,
    /// Where it also listens on TCP.
    pub listen: Option<SocketAddr>,
    /// The file of keys, one of which clients over TCP have to prove by TLS.
    pub tls_psk: Option<PathBuf>,
    /// The folder for the sockets of vhost-user-blk. Without it they are made on demand, beside `socket`.
    pub vhost_user: Option<PathBuf>,
    /// The file that names the images which get such a socket. Without it all do.
    pub vhost_user_images: Option<PathBuf>,
    /// The file in which the images with sockets on demand are recorded. Without it that is one beside `socket`.
    pub vhost_user_state: Option<PathBuf>,
    /// Where metrics are served.
    pub metrics: Option<SocketAddr>,
    /// The file with the token that requests to that address need.
    pub metrics_token_file: Option<PathBuf>,
    /// How images are opened.
    pub mode: OpenMode,
    /// Clients beyond loopback are served although `tls_psk` is not given.
    pub without_tls: bool,
    /// Keep clients that are known only by their addresses fenced through a restart.
    pub fence_addresses: bool,
    /// Where those fences outlast a reboot.
    pub fence_dir: Option<PathBuf>,
    /// Take the place of the service that runs at this socket.
    pub replace: bool,
    /// How it uses the CPUs.
    pub threading: Threading,
    /// Register the memory of virtual machines that use vhost-user for RDMA.
    pub register_memory: bool,
    /// Offer those machines the event index, as sockets on demand always do.
    pub event_index: bool,
}

pub(crate) fn failed(error: &CoreError) -> Error {
    admin_cluster::Error::Client(error.to_string()).into()
}

/// This process, for people who ask who has an image open.
fn this_program() -> Program {
    Program {
        host: support_os::host_name(),
        pid: std::process::id(),
        program: admin_cluster::users::ATTACH_PROGRAM.to_owned(),
    }
}

/// Where the pages of the service at a socket are: beside it.
pub fn pages_socket(socket: &Path) -> PathBuf {
    with_suffix(socket, ".http")
}

/// Where the service at a socket makes sockets on demand. For [`SOCKET`] it is [`MACHINES`], and no two services have the same.
fn on_demand_dir(socket: &Path) -> PathBuf {
    match Path::new(MACHINES).file_name() {
        Some(name) if socket.file_name() == Path::new(SOCKET).file_name() => socket.with_file_name(name),
        _ => with_suffix(socket, ".vhost-user"),
    }
}

/// Where the sockets for vhost-user are, and which images get one. Such a disk always holds its image.
fn vhost_user_offer(args: &Settings) -> Result<Option<(PathBuf, Selection)>, Error> {
    if args.mode != OpenMode::Exclusive {
        return Ok(None);
    }

    let selection = match (&args.vhost_user, &args.vhost_user_images) {
        (Some(_), Some(list)) => Selection::Listed(list.clone()),
        (Some(_), None) => Selection::All,
        (None, _) => {
            let beside = || with_suffix(&args.socket, ".vhost-user-images");
            Selection::OnDemand(args.vhost_user_state.clone().unwrap_or_else(beside))
        }
    };
    let dir = args.vhost_user.clone().unwrap_or_else(|| on_demand_dir(&args.socket));
    Ok(Some((absolute(&dir)?, selection)))
}

/// The keys for TLS, and the server that takes them.
fn tls(args: &Settings) -> Result<Option<(KeyFile, PskServer)>, Error> {
    let Some(path) = &args.tls_psk else { return Ok(None) };
    if args.listen.is_none() {
        return Err(Error::refused("use TLS", "it is for clients over TCP, and there is no --listen"));
    }
    let keys = KeyFile::follow(path)?;
    let server = PskServer::of(&keys).map_err(|why| Error::refused("use TLS", why.to_string()))?;
    Ok(Some((keys, server)))
}

/// The service of one I/O thread, whose client has yet to be told its program and its key.
pub(crate) fn attach_for(cluster: &NodeAddresses, mode: OpenMode) -> Attach {
    let mut service = Attach::new(cluster.current(), Options::default(), mode);
    let addresses = cluster.clone();
    service.client().set_address_source(move || addresses.current());
    service.client().set_host(drystone::this_host());
    service.client().set_boot_id(own_image::boot_id());
    service.client().enable_zero_detection();
    service.client().obey_suspensions();
    service
}

pub(crate) fn core_for<S: Service>(
    service: S,
    choice: net_rdma::Choice,
    spin: Duration,
    arena_bytes: usize,
) -> Result<ForeignCore<S>, Error> {
    let transport = Plan { choice, ..Plan::default() }
        .transport(TcpTransport::boxed, TcpTransport::beneath)
        .map_err(|error| admin_cluster::Error::Client(error.to_string()))?;
    let options = CoreOptions { arena_bytes, registered_bytes_max: 0, spin, ..CoreOptions::default() };
    ForeignCore::new(options, transport, service).map_err(|error| failed(&error))
}

/// NBD has no password, so without TLS the port would give the service's rights to whoever reaches it.
fn check_exposure(args: &Settings) -> Result<(), Error> {
    let exposed = args.listen.filter(|at| !at.ip().to_canonical().is_loopback());
    match exposed {
        Some(at) if args.tls_psk.is_none() && !args.without_tls => {
            let why = "whoever reaches it could use all images of this service. Give --tls-psk FILE, or --without-tls on a trusted network";
            Err(Error::refused(format!("listen at {at}"), why))
        }
        _ => Ok(()),
    }
}

/// Refuses settings with which the service could not start. Sockets are not tried, because a running service may hold them.
pub fn check(args: &Settings) -> Result<(), Error> {
    check_exposure(args)?;
    tls(args)?;
    metrics_token(args)?;
    Ok(())
}

fn metrics_token(args: &Settings) -> Result<Option<BearerToken>, Error> {
    Ok(args.metrics.and(args.metrics_token_file.as_deref()).map(read_token).transpose()?)
}

/// Serves until the context stops it.
pub fn serve(contact: &Contact, args: &Settings, context: &dyn Context) -> Result<(), Error> {
    check_exposure(args)?;
    let inherited = stored::take();
    // Only mapped images need it, and anybody may serve virtual machines.
    process::become_io_flusher().unwrap_or_else(|why| tracing::info!("{why}"));
    let cluster = contact.service_addresses()?;
    let stop = context.stop()?;
    // Before a service that runs is replaced.
    let (keys, tls) = tls(args)?.unzip();
    let token = metrics_token(args)?;

    let key = drystone::KeySource::default();
    key.check().map_err(|error| admin_cluster::Error::refused("use the key", error.to_string()))?;
    let key_of = move |cluster| key.now(cluster);

    let mut tokens = TokenFiles::beside(&args.socket).fence_addresses(args.fence_addresses);
    if let Some(dir) = &args.fence_dir {
        tokens = tokens.with_fence_dir(dir)?;
    }

    let choice = contact.transport.unwrap_or_else(net_rdma::Choice::from_environment);
    let Settings { mode, threading, register_memory, .. } = *args;
    let make_core = {
        let cluster = cluster.clone();
        let tokens = tokens.clone();
        move || {
            let mut service = attach_for(&cluster, mode);
            service.client().set_program(this_program());
            service.client().set_key(key_of.clone());
            service.client().set_former(own_image::has_ended());
            // Another host may have written the same blocks since, which a repeated write would undo.
            if mode == OpenMode::ReadWrite {
                service.client().enable_at_most_once();
            }
            service.set_token_store(tokens.clone());
            core_for(Front::new(service, token.clone()), choice, threading.spin, ARENA_BYTES)
        }
    };
    let mut threads = Threads::start(threading.threads, register_memory, Arc::new(make_core))?;
    let core = threads.first();

    // Found by its pages, which no other program's socket has beside it.
    if let Some(former) = args.replace.then(|| socket::owner(&pages_socket(&args.socket))).flatten() {
        process::replace(former)?;
    }
    let inherited = inherited.and_then(|listener| Claimed::inherit(&args.socket, listener));
    let (listener, socket) = inherited.map_or_else(|| Claimed::new(&args.socket), Ok)?;
    stored::keep(&listener);
    // Images are served without these two.
    let requests =
        Requests::listen(&args.socket).inspect_err(|error| tracing::warn!("no control socket: {error}")).ok();
    let pages =
        Claimed::new(&pages_socket(&args.socket)).inspect_err(|error| tracing::warn!("no pages: {error}"));
    let (pages, pages_socket) = pages.ok().unzip();
    let refused =
        |at: String, error: reactor::NetError| Error::refused(format!("listen at {at}"), error.to_string());
    core.adopt_listener(listener.into(), Framing::Raw, LISTENER)
        .map_err(|error| refused(args.socket.display().to_string(), error))?;
    if let Some(pages) = pages {
        core.adopt_listener(pages.into(), Framing::Raw, PAGES)
            .map_err(|error| refused("the socket of its pages".to_owned(), error))?;
    }
    if let Some(at) = args.metrics {
        core.with(|_, env| env.listen(at, Framing::Raw, METRICS))
            .map_err(|error| refused(at.to_string(), error))?;
    }
    let mut places = vec![args.socket.display().to_string()];
    if let Some(at) = args.listen {
        let bound = core.with(|front, env| match tls {
            Some(server) => front.attach.listen_with_tls(env, at, server),
            None => front.attach.listen(env, at),
        });
        places.push(bound.map_err(|error| refused(at.to_string(), error))?.to_string());
    }

    let stop_machines = Arc::default();
    let reclaims = match mode {
        OpenMode::Exclusive => Reclaims::start(&tokens, &threads.for_devices(), &stop_machines)?,
        _ => Reclaims::default(),
    };
    let setup = Setup {
        addresses: cluster,
        tokens: tokens.for_machines(),
        reclaims,
        refusals: Refusals::default(),
        hosting: Hosting { transport: choice, ..Hosting::default() }.for_event_fd(),
        threads: threads.for_devices(),
        // With `--vhost-user` it is a choice: a machine that has negotiated it migrates only to a service that offers it.
        event_index: args.event_index || args.vhost_user.is_none(),
        stop: stop_machines,
    };
    let machines = Machines::start(requests, vhost_user_offer(args)?, setup)?;
    Notifier::default().report_serving(&[]);
    context.announce(&format!("serving images at {}", places.join(" and ")))?;

    while !stop.is_requested() {
        threads.turn()?;
        if keys.as_ref().is_some_and(KeyFile::has_changed) {
            threads.tell(|| Command::CloseRevoked);
        }
    }

    notify::report_stopping();
    drop((socket, pages_socket));
    machines.stop();
    threads.tell(|| Command::Stop);
    // This thread may be a worker for the last requests of the others.
    let deadline = Deadline::after(STOP_LIMIT);
    while !(deadline.passed() || threads.are_drained() && machines.have_ended()) {
        threads.turn()?;
    }
    Ok(())
}
