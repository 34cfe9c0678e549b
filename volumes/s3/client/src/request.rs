//! A request, and the three ways to sign it: in a header, in its URL, and chunk by chunk.

use crate::response::Response;
use crate::signer::{ALGORITHM, Signer, sha256_hex};
use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};

/// The value of `x-amz-content-sha256` that leaves the body out of the signature.
pub const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";

const CONTENT_LENGTH: &str = "content-length";
const CONTENT_SHA256: &str = "x-amz-content-sha256";
const CHUNK_BYTES: usize = 64 << 10;
/// Enough for the head of an ordinary request, so that its text need not grow.
const USUAL_HEAD_BYTES: usize = 512;

/// Encodes all but letters, digits, `-._~` and the characters in `kept`.
pub fn percent_encode(text: &str, kept: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || kept.as_bytes().contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded += &format!("%{byte:02X}");
        }
    }
    encoded
}

/// Whether the chunks of a streamed body carry signatures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChunkSigning {
    Signed,
    Unsigned,
}

/// A request of HTTP/1.1. Nothing in it is checked, encoded or normalised.
#[derive(Clone)]
pub struct Request {
    pub method: String,
    /// The path and the query, already encoded.
    pub target: String,
    headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Request {
    pub fn new(method: &str, host: &str, target: impl Into<String>) -> Self {
        let headers = BTreeMap::new();
        Self { method: method.into(), target: target.into(), headers, body: Vec::new() }.with("host", host)
    }

    /// Sets a header, whose name should be in lower case. The headers that are otherwise computed can be set too.
    pub fn with(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    pub fn with_body(self, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Adds the date, the hash of the body unless one is set, and the signature.
    pub fn signed(self, signer: &Signer) -> Self {
        let mut request = self.with("x-amz-date", signer.timestamp());
        if !request.headers.contains_key(CONTENT_SHA256) {
            let hash = sha256_hex(&request.body);
            request = request.with(CONTENT_SHA256, hash);
        }

        let names = request.signed_header_names();
        let signature = request.signature(signer, &names, &request.headers[CONTENT_SHA256]);
        let credential = signer.credential();
        let parts =
            [ALGORITHM, " Credential=", &credential, ", SignedHeaders=", &names, ", Signature=", &signature];
        request.with("authorization", parts.concat())
    }

    /// The presigned target of this request, which is valid for `seconds`.
    pub fn presigned_target(mut self, signer: &Signer, seconds: u64) -> String {
        let names = self.signed_header_names();
        self.target.push(if self.target.contains('?') { '&' } else { '?' });
        self.target += &format!(
            "X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={}&X-Amz-Date={}&X-Amz-Expires={seconds}&X-Amz-SignedHeaders={}",
            percent_encode(&signer.credential(), ""),
            signer.timestamp(),
            percent_encode(&names, ""),
        );

        format!("{}&X-Amz-Signature={}", self.target, self.signature(signer, &names, UNSIGNED_PAYLOAD))
    }

    /// Frames the body as `aws-chunked`, with an optional trailing header. The chunks' signatures cover the headers, so set those
    /// before. The request itself is still to be [`signed`](Self::signed), for the same time.
    pub fn chunked(mut self, signer: &Signer, signing: ChunkSigning, trailer: Option<(&str, &str)>) -> Self {
        let data = std::mem::take(&mut self.body);
        let payload = match (signing, trailer) {
            (ChunkSigning::Signed, None) => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
            (ChunkSigning::Signed, Some(_)) => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER",
            (ChunkSigning::Unsigned, _) => "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        };

        self.headers.entry("x-amz-decoded-content-length".into()).or_insert(data.len().to_string());
        if let Some((name, _)) = trailer {
            self = self.with("x-amz-trailer", name);
        }
        let request = self
            .with("content-encoding", "aws-chunked")
            .with(CONTENT_SHA256, payload)
            .with("x-amz-date", signer.timestamp());

        let seed = request.signature(signer, &request.signed_header_names(), payload);
        request.with_body(frame_chunks(&data, signer, seed, signing, trailer))
    }

    /// The length is left out, so that a test can announce a wrong one under a valid signature.
    fn signed_headers(&self) -> impl Iterator<Item = (&String, &String)> {
        self.headers.iter().filter(|(name, _)| *name != CONTENT_LENGTH)
    }

    fn signed_header_names(&self) -> String {
        Vec::from_iter(self.signed_headers().map(|(name, _)| name.as_str())).join(";")
    }

    fn signature(&self, signer: &Signer, header_names: &str, payload_hash: &str) -> String {
        let (path, query) = self.target.split_once('?').unwrap_or((&self.target, ""));

        let mut canonical = String::with_capacity(USUAL_HEAD_BYTES);
        canonical.extend([&self.method, "\n", path, "\n", &canonical_query(query), "\n"]);
        for (name, value) in self.signed_headers() {
            canonical.extend([name, ":", value, "\n"]);
        }
        canonical.extend(["\n", header_names, "\n", payload_hash]);

        signer.sign_request(&canonical)
    }

    /// All that is sent before the body. It announces the body's length unless another one is set.
    pub fn head(&self) -> String {
        let mut head = String::with_capacity(USUAL_HEAD_BYTES);
        head.extend([&self.method, " ", &self.target, " HTTP/1.1\r\n"]);
        for (name, value) in &self.headers {
            head.extend([name, ": ", value, "\r\n"]);
        }
        if !self.headers.contains_key(CONTENT_LENGTH) {
            head.extend([CONTENT_LENGTH, ": ", &self.body.len().to_string(), "\r\n"]);
        }
        head + "\r\n"
    }

    /// Sends the request on a blocking connection, and reads the response.
    pub fn send(&self, connection: &mut BufReader<impl Read + Write>) -> io::Result<Response> {
        connection.get_mut().write_all(self.head().as_bytes())?;
        connection.get_mut().write_all(&self.body)?;

        let mut response = Response::read_head(connection)?;
        if self.method != "HEAD" {
            response.read_body(connection)?;
        }
        Ok(response)
    }
}

/// Sorts the parameters, and gives each an equals sign.
fn canonical_query(query: &str) -> String {
    let parameters = query.split_terminator('&').map(|text| text.split_once('=').unwrap_or((text, "")));
    let mut parameters = Vec::from_iter(parameters);
    parameters.sort_unstable();

    Vec::from_iter(parameters.iter().map(|(name, value)| format!("{name}={value}"))).join("&")
}

/// `seed` is the signature of the request.
pub(crate) fn frame_chunks(
    data: &[u8],
    signer: &Signer,
    seed: String,
    signing: ChunkSigning,
    trailer: Option<(&str, &str)>,
) -> Vec<u8> {
    let mut body = Vec::new();
    let mut signature = seed;

    // An empty chunk ends the data.
    for chunk in data.chunks(CHUNK_BYTES).chain([&[][..]]) {
        body.extend(format!("{:x}", chunk.len()).bytes());
        if signing == ChunkSigning::Signed {
            signature = signer.sign_chunk(&signature, chunk);
            body.extend(format!(";chunk-signature={signature}").bytes());
        }
        body.extend(b"\r\n");

        if !chunk.is_empty() {
            body.extend(chunk);
            body.extend(b"\r\n");
        }
    }

    if let Some((name, value)) = trailer {
        body.extend(format!("{name}:{value}\r\n").bytes());
        if signing == ChunkSigning::Signed {
            signature = signer.sign_trailer(&signature, name, value);
            body.extend(format!("x-amz-trailer-signature:{signature}\r\n").bytes());
        }
    }

    body.extend(b"\r\n");
    body
}
