//! A minimal HTTP client for the nodes' pages, such as `/metrics`, `/healthz` and `/links`.

mod counters;

pub use counters::{DataCoreCounters, data_core_sum};

use crate::Error;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::paths::read_text;
use wire::access::NodeSecrets;
use wire::pages::{BearerToken, NEEDS_TOKEN, NotAToken};
use wire::{ClusterId, NodeId};

/// The environment variable that names a file with the bearer token for the pages.
pub const TOKEN_VARIABLE: &str = "DRYSTONE_METRICS_TOKEN_FILE";
const TOKEN_FILE_BYTES_MAX: u64 = 4096;
/// The timeout for connecting, and for each read.
pub const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// This is far more than any node's page has. It bounds the memory in case another program answers.
const PAGE_BYTES_MAX: u64 = 64 << 20;
const HTTP_OK: u16 = 200;

/// Reads a node's metrics page.
pub fn scrape(http: SocketAddr) -> Result<String, Error> {
    page(http, "/metrics")
}

/// Reads one of a node's pages, with the token from `TOKEN_VARIABLE` if that is set.
pub fn page(http: SocketAddr, path: &str) -> Result<String, Error> {
    let result = PageClient::new(None, None).page(http, path, PAGE_TIMEOUT);
    result.map_err(|error| Error::io(format!("read http://{http}{path}"), io::Error::other(error)))
}

/// Reads a file with a token, or derives the token from a node's file of secrets.
pub fn read_token(path: &Path) -> Result<BearerToken, Error> {
    let action = || format!("use the token in {}", path.display());
    let text = read_text(path, TOKEN_FILE_BYTES_MAX).map_err(|source| Error::io(action(), source))?;
    let secrets = serde_json::from_str::<NodeSecrets>(&text).ok();
    if let Some(secret) = secrets.and_then(|secrets| secrets.held.last().copied()) {
        return Ok(secret.metrics_token());
    }

    text.parse().map_err(|error: NotAToken| Error::refused(action(), error.to_string()))
}

/// The token file that the node on this host is configured with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeToken {
    /// The node's cluster. The token is never sent to another.
    pub cluster: ClusterId,
    pub file: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum PageError {
    /// The node works, but wants a token that the caller does not have. The text says what to do.
    #[error("{0}")]
    NeedsToken(String),
    /// There was no response, or it was not the page.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

#[derive(PartialEq, Eq, Debug)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub code: u16,
    pub body: String,
}

impl HttpResponse {
    fn parse(text: &str) -> Option<Self> {
        let (head, body) = text.split_once("\r\n\r\n")?;
        let status = head.strip_prefix("HTTP/")?.split_whitespace().nth(1)?;
        Some(Self { code: status.parse().ok()?, body: body.to_owned() })
    }

    fn into_page(self) -> io::Result<String> {
        match self.code {
            HTTP_OK => Ok(self.body),
            code => Err(io::Error::other(format!("the answer has the status {code}"))),
        }
    }
}

/// Reads the pages of one cluster's nodes.
#[derive(Debug)]
pub struct PageClient {
    token: Option<BearerToken>,
    /// What is wrong with the token, should a node refuse a request.
    token_problem: String,
}

impl PageClient {
    /// Uses the token from `TOKEN_VARIABLE`, or else that of this host's node if the node belongs to `cluster`. An unreadable
    /// token file is reported only when a node asks for a token.
    pub fn new(local: Option<&NodeToken>, cluster: Option<ClusterId>) -> Self {
        let Some(file) = token_file(local, cluster) else {
            return Self { token: None, token_problem: "a token is needed".to_owned() };
        };

        match read_token(&file) {
            Ok(token) => Self {
                token: Some(token),
                token_problem: format!("the token in {} is not accepted", file.display()),
            },
            Err(error) => Self { token: None, token_problem: format!("a token is needed ({error})") },
        }
    }

    /// Sends a GET request, and returns the response whatever its status.
    pub fn get(&self, http: SocketAddr, path: &str, timeout: Duration) -> io::Result<HttpResponse> {
        let stream = TcpStream::connect_timeout(&http, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        send_get(stream, &http.to_string(), path, self.token.as_ref())
    }

    /// Sends a GET request, and returns the body of a successful response.
    pub fn page(&self, http: SocketAddr, path: &str, timeout: Duration) -> Result<String, PageError> {
        let response = self.get(http, path, timeout)?;
        if response.code == NEEDS_TOKEN {
            return Err(PageError::NeedsToken(format!(
                "{}: set {TOKEN_VARIABLE} to a file with the token of node.metrics_token_file",
                self.token_problem
            )));
        }
        Ok(response.into_page()?)
    }
}

fn token_file(local: Option<&NodeToken>, cluster: Option<ClusterId>) -> Option<PathBuf> {
    if let Some(path) = std::env::var_os(TOKEN_VARIABLE)
        && !path.is_empty()
    {
        return Some(PathBuf::from(path));
    }

    let local = local?;
    if cluster == Some(local.cluster) { Some(local.file.clone()) } else { None }
}

/// Reads a page that needs no token over an established connection.
pub fn page_from_stream(stream: impl Read + Write, host: &str, path: &str) -> io::Result<String> {
    send_get(stream, host, path, None)?.into_page()
}

fn send_get(
    mut stream: impl Read + Write,
    host: &str,
    path: &str,
    token: Option<&BearerToken>,
) -> io::Result<HttpResponse> {
    let authorization = match token {
        Some(token) => format!("Authorization: {}\r\n", token.authorization()),
        None => String::new(),
    };
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{authorization}Connection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;

    let mut response = String::new();
    stream.take(PAGE_BYTES_MAX).read_to_string(&mut response)?;
    HttpResponse::parse(&response).ok_or_else(|| io::Error::other("the answer is not HTTP"))
}

/// The addresses on which a node listens. It prints them when it is ready.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeAddresses {
    pub node: NodeId,
    /// The address of the control core.
    pub control: SocketAddr,
    /// The address of the metrics page.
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
        let page =
            |text| HttpResponse::parse(text).map(|answer| answer.into_page().map_err(|why| why.to_string()));
        assert_eq!(page("HTTP/1.1 200 OK\r\nA: b\r\n\r\n[]"), Some(Ok("[]".to_owned())));

        let missing = page("HTTP/1.1 404 Not Found\r\n\r\nno");
        assert_eq!(missing, Some(Err("the answer has the status 404".to_owned())));
        assert_eq!(page(""), None);
        assert_eq!(page("SSH-2.0 200\r\n\r\n"), None);
    }
}
