//! The nodes' pages, and their own counters from them, for the benchmark and the tests.

use crate::Error;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::paths::read_text;
use wire::pages::{BearerToken, NEEDS_TOKEN, NotAToken};
use wire::{ClusterId, NodeId};

/// The variable that names a file with the token for pages.
pub const TOKEN_VARIABLE: &str = "DRYSTONE_METRICS_TOKEN_FILE";
/// Bytes of such a file.
const TOKEN_FILE_BYTES_MAX: u64 = 4096;
/// Longest wait for a connection, and for each piece of a page.
pub(crate) const LIMIT: Duration = Duration::from_secs(5);
/// Bytes of a page: far more than any node's has, in case something else answers.
const PAGE_BYTES_MAX: u64 = 64 << 20;

/// Sums over the data cores of all nodes.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Counters {
    /// `io_uring_enter` calls.
    pub enters: f64,
    /// Heap allocations of data cores' threads.
    pub allocations: f64,
}

impl Counters {
    /// Adds what a node's page says.
    pub fn add(&mut self, page: &str) {
        self.enters += data_core_sum(page, "drystone_loop_enters_total");
        self.allocations += data_core_sum(page, "drystone_heap_allocations_total");
    }

    /// The difference to an earlier reading.
    pub fn since(&self, earlier: &Self) -> Self {
        Self { enters: self.enters - earlier.enters, allocations: self.allocations - earlier.allocations }
    }
}

/// Sum of a family's values over all data cores; the control core is left out.
pub fn data_core_sum(page: &str, family: &str) -> f64 {
    page.lines()
        .filter_map(|line| line.strip_prefix(family)?.strip_prefix('{')?.split_once("} "))
        .filter(|(labels, _)| !labels.contains("core=\"control\""))
        .filter_map(|(_, value)| value.trim().parse::<f64>().ok())
        .sum()
}

/// Reads a node's metrics page.
pub fn scrape(http: SocketAddr) -> Result<String, Error> {
    page(http, "/metrics")
}

/// Reads one of a node's pages, with the token of `TOKEN_VARIABLE` if that is set.
pub fn page(http: SocketAddr, path: &str) -> Result<String, Error> {
    let page = Reader::new(None, None).page(http, path, LIMIT).map_err(io::Error::other);
    page.map_err(|source| Error::io(format!("read http://{http}{path}"), source))
}

/// Reads a file with a token.
pub fn read_token(path: &Path) -> Result<BearerToken, Error> {
    let what = || format!("use the token in {}", path.display());
    let text = read_text(path, TOKEN_FILE_BYTES_MAX).map_err(|source| Error::io(what(), source))?;
    text.parse().map_err(|why: NotAToken| Error::refused(what(), why.to_string()))
}

/// The token that this host's node is configured with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeToken {
    /// The node's cluster: the token is shown to no other.
    pub cluster: ClusterId,
    /// Where it is.
    pub file: PathBuf,
}

/// Why there is no page.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    /// The node is well, and wants a token that we do not have. The text says what to do.
    #[error("{0}")]
    NeedsToken(String),
    /// No answer, or one that is no page.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// An answer, whatever its status code.
#[derive(PartialEq, Eq, Debug)]
pub struct Answer {
    /// The status code.
    pub code: u16,
    /// What comes after the head.
    pub body: String,
}

impl Answer {
    fn parse(text: &str) -> Option<Self> {
        let (head, body) = text.split_once("\r\n\r\n")?;
        let code = head.strip_prefix("HTTP/")?.split_whitespace().nth(1)?.parse().ok()?;
        Some(Self { code, body: body.to_owned() })
    }

    fn into_page(self) -> io::Result<String> {
        match self.code {
            200 => Ok(self.body),
            code => Err(io::Error::other(format!("the answer has the status {code}"))),
        }
    }
}

/// Reads the pages of one cluster's nodes.
#[derive(Debug)]
pub struct Reader {
    token: Option<BearerToken>,
    /// What a person is told if a node is not content with that.
    advice: String,
}

impl Reader {
    /// With the token of `TOKEN_VARIABLE`, or else with that of this host's node if it belongs to the cluster. A file that
    /// cannot be read matters only to nodes that want a token.
    pub fn new(local: Option<&NodeToken>, cluster: Option<ClusterId>) -> Self {
        let named = std::env::var_os(TOKEN_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from);
        let file = named.or_else(|| Some(local.filter(|local| Some(local.cluster) == cluster)?.file.clone()));
        let (token, lack) = match file.map(|file| (read_token(&file), file)) {
            None => (None, "a token is needed".to_owned()),
            Some((Ok(token), file)) => {
                (Some(token), format!("the token in {} is not accepted", file.display()))
            }
            Some((Err(error), _)) => (None, format!("a token is needed ({error})")),
        };
        let advice =
            format!("{lack}: set {TOKEN_VARIABLE} to a file with the token of node.metrics_token_file");
        Self { token, advice }
    }

    /// Asks a node.
    pub fn answer(&self, http: SocketAddr, path: &str, limit: Duration) -> io::Result<Answer> {
        let stream = TcpStream::connect_timeout(&http, limit)?;
        stream.set_read_timeout(Some(limit))?;
        exchange(stream, &http.to_string(), path, self.token.as_ref())
    }

    /// Reads a page.
    pub fn page(&self, http: SocketAddr, path: &str, limit: Duration) -> Result<String, PageError> {
        match self.answer(http, path, limit)? {
            Answer { code: NEEDS_TOKEN, .. } => Err(PageError::NeedsToken(self.advice.clone())),
            answer => Ok(answer.into_page()?),
        }
    }
}

/// Asks for a page that needs no token over a connection.
pub fn ask(stream: impl Read + Write, host: &str, path: &str) -> io::Result<String> {
    exchange(stream, host, path, None)?.into_page()
}

fn exchange(
    mut stream: impl Read + Write,
    host: &str,
    path: &str,
    token: Option<&BearerToken>,
) -> io::Result<Answer> {
    let shown =
        token.map(|token| format!("Authorization: {}\r\n", token.authorization())).unwrap_or_default();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{shown}Connection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut answer = String::new();
    stream.take(PAGE_BYTES_MAX).read_to_string(&mut answer)?;
    Answer::parse(&answer).ok_or_else(|| io::Error::other("the answer is no HTTP"))
}

/// Where a node serves: what it prints when it is ready.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Addresses {
    /// The node.
    pub node: NodeId,
    /// Its control core.
    pub control: SocketAddr,
    /// Its metrics page.
    pub http: SocketAddr,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_cores_are_summed_and_the_control_core_is_not() {
        let page = "# HELP drystone_loop_enters_total x\n\
                    drystone_loop_enters_total{core=\"0\"} 10\n\
                    drystone_loop_enters_total{core=\"1\"} 5.5\n\
                    drystone_loop_enters_total{core=\"control\"} 1000\n\
                    drystone_loop_enters_total_other{core=\"0\"} 7\n";
        assert_eq!(data_core_sum(page, "drystone_loop_enters_total"), 15.5);
    }

    #[test]
    fn only_a_good_answer_has_a_body() {
        let page = |text| Answer::parse(text).map(|answer| answer.into_page().map_err(|why| why.to_string()));
        assert_eq!(page("HTTP/1.1 200 OK\r\nA: b\r\n\r\n[]"), Some(Ok("[]".to_owned())));
        let missing = page("HTTP/1.1 404 Not Found\r\n\r\nno");
        assert_eq!(missing, Some(Err("the answer has the status 404".to_owned())));
        assert_eq!((page(""), page("SSH-2.0 200\r\n\r\n")), (None, None));
    }
}
