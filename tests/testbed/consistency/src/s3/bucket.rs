//! Requests to a bucket whose gateway may die. None is sent twice, so whatever is made twice is the store's fault.

use crate::finding::{Anomaly, Checked};
use crate::stage::Client;
use std::io::{BufReader, Cursor, Read, Write};
use std::net::TcpStream;
use testbed_system::s3::http_client::{Connection, Request, Response, S3};

pub const OK: u16 = 200;
pub const NO_CONTENT: u16 = 204;
const UNAVAILABLE: u16 = 503;
const END_OF_HEADERS: &[u8] = b"\r\n\r\n";
/// Pause while the gateway does not listen.
const RETRY_MS: u64 = 50;

pub struct Bucket {
    gateways: Vec<S3>,
    pub name: String,
    pub is_versioned: bool,
}

impl Bucket {
    pub fn create(gateways: Vec<S3>, name: String, is_versioned: bool) -> Self {
        gateways[0].put(&format!("/{name}")).ok();
        if is_versioned {
            let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
            gateways[1].put(&format!("/{name}?versioning")).body(enabled).ok();
        }
        Self { gateways, name, is_versioned }
    }

    /// `target` follows the bucket's name.
    pub fn request(&self, client: &Client<'_>, method: &str, target: &str) -> Request {
        self.gateways[client.host]
            .request(method, &format!("/{}{target}", self.name))
            .with("connection", "close")
    }

    /// `None` if the outcome is unknown, which only a failover excuses.
    pub fn send(&self, client: &Client<'_>, request: &Request) -> Checked<Option<Response>> {
        let begin = client.now();
        let mut stream = self.connect(client)?;

        // A gateway may answer and close before it has read the body, so only what has arrived counts.
        let sent = stream.write_all(&[request.head().as_bytes(), &request.body].concat());
        let mut bytes = Vec::new();
        let received = stream.read_to_end(&mut bytes);

        match parse(bytes) {
            Some(response) if response.status != UNAVAILABLE => Ok(Some(response)),
            _ if client.round().had_failover_since(begin) => Ok(None),
            Some(response) => unexpected(&response),
            None => {
                Anomaly::Error.found(format!("an answer is cut off: sent {sent:?}, received {received:?}"))
            }
        }
    }

    /// The same for a request that has no reason to be refused.
    pub fn send_ok(&self, client: &Client<'_>, request: &Request) -> Checked<Option<Response>> {
        match self.send(client, request)? {
            Some(response) if ![OK, NO_CONTENT].contains(&response.status) => unexpected(&response),
            response => Ok(response),
        }
    }

    #[allow(clippy::disallowed_methods, reason = "a client of the checker's own service")]
    fn connect(&self, client: &Client<'_>) -> Checked<TcpStream> {
        loop {
            let begin = client.now();
            match TcpStream::connect(self.gateways[client.host].address) {
                Err(_) if client.round().had_failover_since(begin) => client.wait(RETRY_MS)?,
                result => return Ok(result?),
            }
        }
    }
}

/// `None` unless the answer is complete.
fn parse(bytes: Vec<u8>) -> Option<Response> {
    let head_len =
        bytes.windows(END_OF_HEADERS.len()).position(|it| it == END_OF_HEADERS)? + END_OF_HEADERS.len();
    let body = bytes[head_len..].to_vec();
    let head = Connection(BufReader::new(Cursor::new(bytes))).head();

    // A slow copy or completion is answered in chunks. Their framing stays in the body, around the XML.
    let is_complete = match head.header("transfer-encoding") {
        "chunked" => body.ends_with(b"\r\n0\r\n\r\n"),
        _ => body.len() == head.header("content-length").parse().unwrap_or(0),
    };
    is_complete.then_some(Response { body, ..head })
}

#[track_caller]
pub fn unexpected<T>(response: &Response) -> Checked<T> {
    Anomaly::Error.found(format!("unexpected answer at {}: {response:?}", std::panic::Location::caller()))
}
