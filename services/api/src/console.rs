//! How `drystone console` gets its link. The command's key never goes to the API's port, where anybody might listen. It goes to a
//! Unix socket whose owner the kernel names, and the service says there where its port is.

use crate::answer::ApiError;
use crate::service::Service;
use crate::sessions::{LINK_LIFETIME, TokenKind};
use crate::viewer::MirrorScope;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::error::{ErrorReport, doing};
use admin_cluster::words::START_SERVE;
use placement::access::ACCESS;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener, UnixStream};
use std::time::Duration;
use support_os::paths::{read_system_bytes, read_system_text};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use wire::ClusterId;
use wire::access::Policy;

/// The start of the socket's abstract name. The API's address follows it.
const SOCKET_PREFIX: &str = "drystone-console/";
/// The user that the packaged service runs as.
const SERVICE_USER: &str = "drystone";
const ROOT_UID: u32 = 0;
const MESSAGE_BYTES_MAX: u64 = 4096;
/// How long either side waits for the other.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct LinkRequest {
    cluster: ClusterId,
    key: Option<String>,
}

/// A link that logs in once.
#[derive(Debug, Serialize, Deserialize)]
pub struct LoginLink {
    /// The secret is in the URL's fragment, which browsers do not send.
    pub url: String,
    /// How long the link is valid, in seconds.
    pub expires_s: u64,
    /// Why the page will be read-only, if it will.
    pub why_not: Option<String>,
}

fn socket_address(api: SocketAddr) -> io::Result<net::SocketAddr> {
    net::SocketAddr::from_abstract_name(format!("{SOCKET_PREFIX}{api}"))
}

/// Finds the API's address, provided that exactly one service runs on this host.
fn find_only_service() -> Result<SocketAddr, Error> {
    let table = read_system_bytes("/proc/net/unix").map_err(doing("look for services"))?;
    let name_start = format!(" @{SOCKET_PREFIX}");

    let mut services = BTreeSet::new();
    for line in String::from_utf8_lossy(&table).lines() {
        if let Some((_, address)) = line.split_once(&name_start)
            && let Ok(address) = address.parse::<SocketAddr>()
        {
            services.insert(address);
        }
    }

    let why = match Vec::from_iter(services).as_slice() {
        [only] => return Ok(*only),
        [] => {
            format!("no `drystone serve` answers the API on this host: `{START_SERVE}` starts one")
        }
        all => format!("give --api: there are services at {}", meta::txn::some_of(all)),
    };
    Err(Error::refused("make a link", why))
}

/// Returns `None` also if the list of users cannot be read, so that fewer users are trusted then.
fn service_uid() -> Option<u32> {
    let passwd = read_system_text("/etc/passwd").ok()?;
    for line in passwd.lines() {
        let fields: Vec<&str> = line.split(':').collect();
        if let [SERVICE_USER, _password, uid, ..] = fields[..]
            && let Ok(uid) = uid.parse()
        {
            return Some(uid);
        }
    }
    None
}

fn is_trusted(uid: u32) -> bool {
    uid == ROOT_UID || uid == rustix::process::geteuid().as_raw() || Some(uid) == service_uid()
}

fn link_refused(api: SocketAddr, why: String) -> Error {
    Error::refused(format!("get a link from the service at {api}"), why)
}

/// Connects to the service's socket, and checks that its owner may be given the key.
fn connect_to_trusted_service(api: SocketAddr) -> Result<UnixStream, Error> {
    let stream =
        socket_address(api).and_then(|address| UnixStream::connect_addr(&address)).map_err(|_| {
            link_refused(
                api,
                format!("no `drystone serve` of this host answers the API there: `{START_SERVE}` starts one"),
            )
        })?;

    let owner = rustix::net::sockopt::socket_peercred(&stream)
        .map_err(|errno| Error::io("see who listens", errno.into()))?;
    let uid = owner.uid.as_raw();
    if !is_trusted(uid) {
        let why =
            format!("it runs as user {uid}, not as you, root or {SERVICE_USER}; it was not given the key");
        return Err(link_refused(api, why));
    }
    Ok(stream)
}

fn exchange(mut stream: UnixStream, request: &[u8]) -> io::Result<Vec<u8>> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request)?;
    stream.shutdown(Shutdown::Write)?;

    let mut reply = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut reply)?;
    Ok(reply)
}

/// Asks the service at `api`, or the only one of this host, for a link with this client's key.
pub fn request_link(cluster: &mut Cluster, api: Option<SocketAddr>) -> Result<LoginLink, Error> {
    let id = cluster.id()?;
    let has_keys = cluster.value::<Policy>(ACCESS)?.is_some();
    let api = match api {
        Some(address) => address,
        None => find_only_service()?,
    };
    let stream = connect_to_trusted_service(api)?;

    let key = match cluster.contact.key.now(Some(id)) {
        Some(key) if has_keys => Some(key.reveal()),
        _ => None,
    };
    let request = serde_json::to_vec(&LinkRequest { cluster: id, key })?;
    let reply = exchange(stream, &request).map_err(doing("ask the service for a link"))?;

    match serde_json::from_slice::<Result<LoginLink, ErrorReport>>(&reply) {
        Ok(Ok(link)) => Ok(link),
        Ok(Err(error)) if error.kind == admin_cluster::Kind::Denied => {
            let why = format!("log in at {api}, which may serve another cluster: {}", error.message);
            Err(meta::txn::AdminError::Denied(why).into())
        }
        Ok(Err(error)) => Err(link_refused(api, error.message)),
        Err(_) => Err(link_refused(api, "it has not answered".into())),
    }
}

/// Binds the socket of the service whose API is at this address.
pub(crate) fn listen(api: SocketAddr) -> io::Result<UnixListener> {
    let listener = UnixListener::bind_addr(&socket_address(api)?)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

async fn issue_link(service: &Service, page_url: &str, request: &[u8]) -> Result<LoginLink, ApiError> {
    let request: LinkRequest =
        serde_json::from_slice(request).map_err(|_| ApiError::invalid("that is not a request for a link"))?;
    let key = match request.key {
        Some(text) => Some(text.parse().map_err(|_| ApiError::unauthorized("that is not a key"))?),
        None => None,
    };

    let identity = service.authenticate(key, MirrorScope::Minimal).await?.view.identity;
    if identity.cluster != request.cluster {
        return Err(ApiError::invalid("it serves another cluster"));
    }

    let token = service.sessions.local().issue(TokenKind::Link, key, Instant::now())?;
    Ok(LoginLink {
        url: format!("{page_url}/#login={token}"),
        expires_s: LINK_LIFETIME.as_secs(),
        why_not: identity.why_not,
    })
}

/// Serves the connection of one `drystone console`.
pub(crate) async fn serve(service: &Service, page_url: &str, mut stream: tokio::net::UnixStream) {
    let exchange = async {
        let mut request = Vec::new();
        (&mut stream).take(MESSAGE_BYTES_MAX).read_to_end(&mut request).await?;

        let reply = issue_link(service, page_url, &request).await.map_err(|refusal| refusal.error);
        stream.write_all(&serde_json::to_vec(&reply)?).await
    };

    // If the exchange fails or times out, the command reports that it got no reply.
    let _: Result<io::Result<()>, _> = timeout(TIMEOUT, exchange).await;
}
