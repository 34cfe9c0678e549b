//! The port, and the thread that answers there.

use crate::console;
use crate::service::Service;
use crate::site::Api;
use admin::Error;
use admin::cluster::Contact;
use admin::error::doing;
use futures_util::future::select;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::thread::JoinHandle;
use std::time::Duration;
use support_http::Tls;
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

/// Where it listens, unless it is told.
const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7790);
/// Connections. As many again are told that they are too many, and further ones are closed.
const CONNECTIONS_MAX: usize = 256;
/// Commands that ask for a link at a time.
const CONSOLES_MAX: usize = 32;
/// How long requests and cancelled tasks may take when the service stops.
const DRAIN: Duration = Duration::from_secs(3);
const SWEEP_PAUSE: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(20);

/// Where and how the API is answered.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// By default port 7790 of loopback, if that is free.
    pub listen: Option<SocketAddr>,
    /// The files of a certificate with its chain, and of its private key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Allows an address beyond loopback without a certificate.
    pub without_tls: bool,
    /// The names that clients may call it by, besides `localhost` and its addresses.
    pub hosts: Vec<String>,
}

impl Settings {
    /// Where it is to listen.
    pub fn address(&self) -> SocketAddr {
        self.listen.unwrap_or(DEFAULT_ADDRESS)
    }

    fn refusal(&self, why: String) -> Error {
        Error::refused(format!("answer the API at {}", self.address()), why)
    }

    /// Refuses settings that are wrong whatever the state of the host.
    pub fn check(&self) -> Result<(), Error> {
        if self.certificate.is_none()
            && !self.without_tls
            && !self.address().ip().to_canonical().is_loopback()
        {
            return Err(self.refusal("keys would cross the network in the clear: give --api-cert and --api-key, or --api-without-tls".into()));
        }
        let is_name = |name: &&String| {
            name.parse::<IpAddr>().is_ok()
                || !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        };
        if let Some(name) = self.hosts.iter().find(|name| !is_name(name)) {
            return Err(self.refusal(format!(
                "--api-host takes a name or an address without a scheme or a port, not {name:?}"
            )));
        }
        Ok(())
    }
}

/// The API while it is answered.
pub struct Server {
    url: String,
    tls: Option<Tls>,
    thread: JoinHandle<Result<(), Error>>,
    /// The thread ends when this is dropped.
    keeps_open: watch::Sender<()>,
}

/// Where a browser on this host finds the page.
fn url_of(at: SocketAddr, settings: &Settings) -> String {
    let scheme = if settings.certificate.is_some() { "https" } else { "http" };
    let ip = match at.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    // On loopback a name is that of a proxy, whose port is not known.
    match settings.hosts.first().filter(|_| !at.ip().is_loopback()) {
        Some(name) => format!("{scheme}://{name}:{}", at.port()),
        None => format!("{scheme}://{}", SocketAddr::new(ip, at.port())),
    }
}

impl Server {
    /// `contact` is how the service reaches the cluster.
    #[allow(clippy::disallowed_methods, reason = "these connections are Tokio's")]
    pub fn start(contact: &Contact, settings: &Settings) -> Result<Self, Error> {
        settings.check()?;
        let tls = settings.certificate.as_ref().map(|(cert, key)| Tls::load(cert, key)).transpose();
        let tls = tls.map_err(|why| settings.refusal(why.to_string()))?;

        let at = settings.address();
        let listener = TcpListener::bind(at).map_err(|error| {
            Error::refused(
                format!("listen at {at}"),
                format!("{error}; --api chooses another address, or none"),
            )
        })?;
        let at = listener
            .set_nonblocking(true)
            .and_then(|()| listener.local_addr())
            .map_err(doing(format!("listen at {at}")))?;
        let consoles = console::listen(at)
            .inspect_err(|error| tracing::warn!("`drystone console` cannot reach this service: {error}"));
        let (url, (keeps_open, open)) = (url_of(at, settings), watch::channel(()));
        let (contact, hosts, own_tls, own_url) =
            (contact.clone(), settings.hosts.clone(), tls.clone(), url.clone());
        let sampler = admin::rates::Sampler::start(contact.clone())?;
        let thread = support_os::process::thread("api", move || {
            let run = || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                LocalSet::new().block_on(&runtime, async {
                    let api = Rc::new(Api::new(Service::new(&contact, sampler), own_tls, hosts));
                    serve(api, listener, consoles.ok().zip(Some(own_url)), open).await
                })
            };
            run().map_err(doing("answer the API"))
        })?;
        Ok(Self { url, tls, thread, keeps_open })
    }

    /// Where the page is.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Its certificate, to be read again from time to time.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Whether it has failed.
    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Closes the port, and cancels the tasks. The thread ends when they have.
    pub fn stop(self) -> JoinHandle<Result<(), Error>> {
        drop(self.keeps_open);
        self.thread
    }
}

async fn closing(mut open: watch::Receiver<()>) {
    let _ = open.changed().await;
}

async fn give_links(service: Rc<Service>, listener: tokio::net::UnixListener, url: String) {
    // Each command that is being answered has a clone.
    let url = Rc::new(url);
    loop {
        match listener.accept().await {
            Ok((stream, _)) if Rc::strong_count(&url) <= CONSOLES_MAX => {
                let (service, url) = (service.clone(), url.clone());
                spawn_local(async move { console::answer(&service, &url, stream).await });
            }
            _ => sleep(PAUSE).await,
        }
    }
}

async fn serve(
    api: Rc<Api>,
    listener: TcpListener,
    consoles: Option<(UnixListener, String)>,
    open: watch::Receiver<()>,
) -> std::io::Result<()> {
    if let Some((listener, url)) = consoles {
        spawn_local(give_links(api.service.clone(), tokio::net::UnixListener::from_std(listener)?, url));
    }
    let service = api.service.clone();
    spawn_local(async move {
        loop {
            sleep(SWEEP_PAUSE).await;
            service.sweep();
        }
    });
    // Each connection has a clone.
    let (counted, listener) = (Rc::new(()), tokio::net::TcpListener::from_std(listener)?);
    let connections = || Rc::strong_count(&counted) - 1;
    let accept = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) if connections() < 2 * CONNECTIONS_MAX => {
                    let (is_surplus, counted) = (connections() >= CONNECTIONS_MAX, counted.clone());
                    let served = support_http::serve_connection(
                        stream,
                        api.clone(),
                        is_surplus,
                        closing(open.clone()),
                    );
                    spawn_local(async move {
                        served.await;
                        drop(counted);
                    });
                }
                Ok(_) => {}
                // As when the process has too many files open.
                Err(_) => sleep(PAUSE).await,
            }
        }
    };
    select(pin!(accept), pin!(closing(open.clone()))).await;
    drop(listener);
    let drained = async {
        loop {
            let running = api.service.tasks.borrow().running();
            if running.is_empty() && connections() == 0 {
                break;
            }
            running.iter().for_each(|task| task.cancel());
            sleep(PAUSE).await;
        }
    };
    let _ = timeout(DRAIN, drained).await;
    Ok(())
}
