//! How `drystone console` gets its link. The command's key never goes to the API's port, where anybody might listen. It goes to a
//! Unix socket whose owner the kernel names, and the service says there where its port is.

use crate::answer::Refusal;
use crate::service::Service;
use crate::sessions::{LINK_LIFE, Purpose};
use admin::Error;
use admin::cluster::Cluster;
use admin::error::{ShownError, doing};
use placement::access::ACCESS;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener, UnixStream};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use wire::ClusterId;
use wire::access::Policy;

/// How the socket's abstract name begins. The API's address follows.
const NAME: &str = "drystone-console/";
/// The user that the packaged service runs as.
const SERVICE_USER: &str = "drystone";
/// The longest message.
const MESSAGE_BYTES_MAX: u64 = 4096;
/// How long either side waits for the other.
const LIMIT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Wish {
    cluster: ClusterId,
    key: Option<String>,
}

/// A link that logs in once.
#[derive(Debug, Serialize, Deserialize)]
pub struct Link {
    /// Its secret is in the fragment, which browsers do not send.
    pub url: String,
    /// How long it lasts, in seconds.
    pub expires_s: u64,
    /// Why the page will change nothing, if so.
    pub why_not: Option<String>,
}

fn socket_of(api: SocketAddr) -> io::Result<net::SocketAddr> {
    net::SocketAddr::from_abstract_name(format!("{NAME}{api}"))
}

/// The address of the only service of this host.
fn only_service() -> Result<SocketAddr, Error> {
    let table = std::fs::read("/proc/net/unix").map_err(doing("look for services"))?;
    let (table, start) = (String::from_utf8_lossy(&table), format!(" @{NAME}"));
    let all = BTreeSet::from_iter(
        table.lines().filter_map(|line| line.split_once(&start)?.1.parse::<SocketAddr>().ok()),
    );
    let why = match &Vec::from_iter(all)[..] {
        [only] => return Ok(*only),
        [] => {
            "no `drystone serve` answers the API on this host: start one, or run this on a host that has one"
                .to_owned()
        }
        all => format!("give --api: there are services at {}", meta::txn::some_of(all)),
    };
    Err(Error::refused("make a link", why))
}

fn is_trusted(uid: u32) -> bool {
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let service = users
        .lines()
        .find_map(|line| line.strip_prefix(SERVICE_USER)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok());
    uid == 0 || uid == rustix::process::geteuid().as_raw() || Some(uid) == service
}

/// Asks the service at `api`, or the only one of this host, for a link with this client's key.
pub fn link(cluster: &mut Cluster, api: Option<SocketAddr>) -> Result<Link, Error> {
    let (id, has_keys) = (cluster.id()?, cluster.value::<Policy>(ACCESS)?.is_some());
    let api = api.map_or_else(only_service, Ok)?;
    let refused = |why: String| Error::refused(format!("get a link from the service at {api}"), why);
    let stream = socket_of(api).and_then(|socket| UnixStream::connect_addr(&socket));
    let mut stream =
        stream.map_err(|_| refused("no `drystone serve` of this host answers the API there".into()))?;
    let owner = rustix::net::sockopt::socket_peercred(&stream)
        .map_err(|errno| Error::io("see who listens", errno.into()))?;
    if !is_trusted(owner.uid.as_raw()) {
        return Err(refused(format!(
            "it runs as user {}, not as you, root or {SERVICE_USER}; it was not given the key",
            owner.uid.as_raw()
        )));
    }
    let key = cluster.contact.key.now(Some(id)).filter(|_| has_keys).map(|key| key.reveal());
    let (wish, mut answer) = (serde_json::to_vec(&Wish { cluster: id, key })?, Vec::new());
    let mut ask = || {
        stream.set_read_timeout(Some(LIMIT))?;
        stream.write_all(&wish)?;
        stream.shutdown(Shutdown::Write)?;
        (&stream).take(MESSAGE_BYTES_MAX).read_to_end(&mut answer)
    };
    ask().map_err(doing("ask the service for a link"))?;
    match serde_json::from_slice::<Result<Link, ShownError>>(&answer) {
        Ok(Ok(link)) => Ok(link),
        Ok(Err(error)) if error.kind == admin::Kind::Denied => {
            let why = format!("log in at {api}, which may serve another cluster: {}", error.message);
            Err(meta::txn::AdminError::Denied(why).into())
        }
        Ok(Err(error)) => Err(refused(error.message)),
        Err(_) => Err(refused("it has not answered".into())),
    }
}

/// The socket of the service at this address.
pub(crate) fn listen(api: SocketAddr) -> io::Result<UnixListener> {
    let listener = UnixListener::bind_addr(&socket_of(api)?)?;
    listener.set_nonblocking(true).map(|()| listener)
}

async fn grant(service: &Service, url: &str, wish: &[u8]) -> Result<Link, Refusal> {
    let Wish { cluster, key } =
        serde_json::from_slice(wish).map_err(|_| Refusal::invalid("that is no request for a link"))?;
    let key = key.map(|text| text.parse()).transpose().map_err(|_| Refusal::unknown("that is no key"))?;
    let who = service.caller(key, false).await?.sight.who;
    if who.cluster != cluster {
        return Err(Refusal::invalid("it serves another cluster"));
    }
    let token = service.sessions.borrow_mut().issue(Purpose::Link, key, Instant::now())?;
    Ok(Link { url: format!("{url}/#login={token}"), expires_s: LINK_LIFE.as_secs(), why_not: who.why_not })
}

/// Answers one command. `url` is where the page is.
pub(crate) async fn answer(service: &Service, url: &str, mut stream: tokio::net::UnixStream) {
    let talk = async {
        let mut wish = Vec::new();
        (&mut stream).take(MESSAGE_BYTES_MAX).read_to_end(&mut wish).await?;
        let granted = grant(service, url, &wish).await.map_err(|refusal| refusal.error);
        stream.write_all(&serde_json::to_vec(&granted)?).await
    };
    let _: Result<io::Result<()>, _> = timeout(LIMIT, talk).await;
}
