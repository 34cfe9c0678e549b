//! The API's listening socket, and the thread that serves it.

use crate::console;
use crate::service::Service;
use crate::site::Api;
use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use admin_cluster::error::doing;
use futures_util::future::select;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::thread::JoinHandle;
use std::time::Duration;
use support_http::{ConnectionTable, Tls};
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7790);
/// How many connections may have a request in flight.
const REQUESTS_MAX: usize = 256;
/// How many commands may ask for a link at a time.
const CONSOLES_MAX: usize = 32;
/// How long requests and cancelled tasks may take when the service stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Where and how the API is served.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The address to listen at. The default is port 7790 of loopback, if that is free.
    pub listen: Option<SocketAddr>,
    /// The files of a certificate with its chain, and of its private key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Allows an address beyond loopback without a certificate.
    pub without_tls: bool,
    /// The names that clients may call the service by, besides `localhost` and its addresses.
    pub hosts: Vec<String>,
    /// The file with the master keys for objects that are uploaded or downloaded.
    pub s3_master_key: Option<PathBuf>,
}

impl Settings {
    /// The address to listen at, with the default applied.
    pub fn address(&self) -> SocketAddr {
        self.listen.unwrap_or(DEFAULT_ADDRESS)
    }

    fn refusal(&self, why: String) -> Error {
        Error::refused(format!("answer the API at {}", self.address()), why)
    }

    /// Refuses settings that are wrong whatever the state of the host.
    pub fn check(&self) -> Result<(), Error> {
        let is_loopback = self.address().ip().to_canonical().is_loopback();
        if self.certificate.is_none() && !self.without_tls && !is_loopback {
            let why = "keys would cross the network in the clear: give --api-cert and --api-cert-key, or --api-without-tls \
                       (in serve.env: DRYSTONE_SERVE_API_CERT, DRYSTONE_SERVE_API_KEY, DRYSTONE_SERVE_API_WITHOUT_TLS)";
            return Err(self.refusal(why.into()));
        }

        if let Some(name) = self.hosts.iter().find(|name| !is_valid_host(name)) {
            return Err(self.refusal(format!(
                "--api-host takes a name or an address without a scheme or a port, not {name:?} (in serve.env: DRYSTONE_SERVE_API_HOST)"
            )));
        }
        Ok(())
    }

    /// Reads the certificate and its key, if there are any.
    pub fn load_certificate(&self) -> Result<Option<Tls>, Error> {
        let Some((cert, key)) = &self.certificate else { return Ok(None) };

        let tls = Tls::load(cert, key).map_err(|error| self.refusal(error.to_string()))?;
        Ok(Some(tls))
    }
}

fn is_valid_host(host: &str) -> bool {
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    is_name || host.parse::<IpAddr>().is_ok()
}

/// The handle of the running API.
pub struct Server {
    url: String,
    tls: Option<Tls>,
    thread: JoinHandle<Result<(), Error>>,
    /// The thread ends when this is dropped.
    shutdown: watch::Sender<()>,
}

/// Where a browser on this host finds the page.
fn page_url(address: SocketAddr, settings: &Settings) -> String {
    let scheme = if settings.certificate.is_some() { "https" } else { "http" };

    // On loopback a name is that of a proxy, whose port is not known.
    if !address.ip().is_loopback()
        && let Some(name) = settings.hosts.first()
    {
        return format!("{scheme}://{name}:{}", address.port());
    }

    let ip = match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    format!("{scheme}://{}", SocketAddr::new(ip, address.port()))
}

struct Listeners {
    http: TcpListener,
    /// The API also runs without the socket for `drystone console`.
    console: Option<UnixListener>,
    page_url: String,
}

impl Listeners {
    #[allow(clippy::disallowed_methods, reason = "these connections are Tokio's")]
    fn bind(settings: &Settings) -> Result<Self, Error> {
        let action = format!("listen at {}", settings.address());
        let http = TcpListener::bind(settings.address()).map_err(|error| {
            Error::refused(
                action.clone(),
                format!("{error}; --api chooses another address, or none (in serve.env: DRYSTONE_SERVE_API)"),
            )
        })?;
        http.set_nonblocking(true).map_err(doing(action.clone()))?;
        let address = http.local_addr().map_err(doing(action))?;

        let console = match console::listen(address) {
            Ok(listener) => Some(listener),
            Err(error) => {
                tracing::warn!("`drystone console` cannot reach this service: {error}");
                None
            }
        };

        Ok(Self { http, console, page_url: page_url(address, settings) })
    }
}

impl Server {
    /// `contact` is how the service reaches the cluster.
    pub fn start(contact: &Contact, settings: &Settings) -> Result<Self, Error> {
        settings.check()?;
        let tls = settings.load_certificate()?;
        let listeners = Listeners::bind(settings)?;
        let url = listeners.page_url.clone();
        let sampler = admin_reports::rates::Sampler::start(contact.clone())?;

        let (shutdown, shutdown_signal) = watch::channel(());
        let contact = contact.clone();
        let hosts = settings.hosts.clone();
        let master_key_file = settings.s3_master_key.clone();
        let thread_tls = tls.clone();
        let thread = support_os::process::spawn_thread("api", move || {
            let server = async {
                let api = Api::new(Service::new(&contact, sampler, master_key_file), thread_tls, hosts);
                serve(Rc::new(api), listeners, shutdown_signal).await
            };
            block_on(server).map_err(doing("answer the API"))
        })?;

        Ok(Self { url, tls, thread, shutdown })
    }

    /// The URL of the page.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The certificate, which the owner of the server has to reload from time to time.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Whether the thread has ended, which before `stop` means that it has failed.
    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Closes the port, and cancels the tasks. The thread ends when they have.
    pub fn stop(self) -> JoinHandle<Result<(), Error>> {
        drop(self.shutdown);
        self.thread
    }
}

fn block_on(server: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, server)
}

async fn wait_for_shutdown(mut signal: watch::Receiver<()>) {
    // Nothing is ever sent. The signal is the error that the drop of the sender causes.
    let _ = signal.changed().await;
}

/// Counts connections. Each holds a guard for as long as it is open.
#[derive(Default)]
struct ConnectionCounter(Rc<()>);

impl ConnectionCounter {
    fn count(&self) -> usize {
        Rc::strong_count(&self.0) - 1
    }

    fn spawn(&self, connection: impl Future<Output = ()> + 'static) {
        let guard = self.0.clone();
        spawn_local(async move {
            connection.await;
            drop(guard);
        });
    }
}

async fn accept_consoles(service: Rc<Service>, listener: tokio::net::UnixListener, page_url: Rc<str>) {
    let consoles = ConnectionCounter::default();
    loop {
        match listener.accept().await {
            Ok((stream, _)) if consoles.count() < CONSOLES_MAX => {
                let service = service.clone();
                let page_url = page_url.clone();
                consoles.spawn(async move { console::serve(&service, &page_url, stream).await });
            }
            // There are too many consoles or open files, which passes.
            _ => sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn accept_http(
    api: &Rc<Api>,
    listener: &tokio::net::TcpListener,
    connections: &ConnectionCounter,
    shutdown: &watch::Receiver<()>,
) {
    let table = ConnectionTable::new(REQUESTS_MAX);
    loop {
        let (stream, slot) = table.accept(listener).await;
        let closing = wait_for_shutdown(shutdown.clone());
        connections.spawn(support_http::serve_connection(stream, slot, api.clone(), closing));
    }
}

async fn sweep_periodically(service: Rc<Service>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        service.sweep();
        service.sessions.maintain(service.own_contact()).await;
    }
}

/// Cancels all tasks, including those that requests in flight still start, and waits until nothing runs.
async fn drain(service: &Service, connections: &ConnectionCounter) {
    loop {
        let running = service.tasks.borrow().running();
        if running.is_empty() && connections.count() == 0 {
            return;
        }

        for task in &running {
            task.cancel();
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn serve(api: Rc<Api>, listeners: Listeners, shutdown: watch::Receiver<()>) -> io::Result<()> {
    if let Some(listener) = listeners.console {
        let listener = tokio::net::UnixListener::from_std(listener)?;
        spawn_local(accept_consoles(api.service.clone(), listener, listeners.page_url.into()));
    }
    spawn_local(sweep_periodically(api.service.clone()));

    let listener = tokio::net::TcpListener::from_std(listeners.http)?;
    let connections = ConnectionCounter::default();
    let accepting = accept_http(&api, &listener, &connections, &shutdown);
    select(pin!(accepting), pin!(wait_for_shutdown(shutdown.clone()))).await;
    drop(listener);

    // Whatever has not finished in time is abandoned.
    let _ = timeout(DRAIN_TIMEOUT, drain(&api.service, &connections)).await;
    Ok(())
}
