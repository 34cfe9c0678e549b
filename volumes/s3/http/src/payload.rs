//! A request's body, in whichever framing, checked against all that its headers say.

use crate::bounds::PROGRESS_BYTES;
use crate::checksum::{Digests, VerifiedDigests};
use crate::chunked::ChunkDecoder;
use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::request::Request;
use crate::signature::{SignatureChain, UNSIGNED};
use bytes::Bytes;
use futures_util::FutureExt;
use hyper::body::{Body, Incoming};
use ring::digest::{Context, SHA256};
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use support_http::bounds::RECEIVE_TIME;
use tokio::time::{Instant, timeout};

const SHA256_HEX_DIGITS: usize = 64;

/// The body as HTTP delivers it. The first read sends `100 Continue`.
pub(crate) struct RequestBody {
    body: Incoming,
    has_ended: bool,
    received_bytes: u64,
    progress: Progress,
}

/// Detects a client that sends too slowly. It is reset whenever [`PROGRESS_BYTES`] have arrived.
#[derive(Default)]
struct Progress {
    waited: Duration,
    received_bytes: usize,
}

impl RequestBody {
    pub fn new(body: Incoming) -> Self {
        Self { body, has_ended: false, received_bytes: 0, progress: Progress::default() }
    }

    pub fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended || self.body.is_end_stream()
    }

    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.has_ended() {
            return Ok(None);
        }

        // A frame that has already arrived needs neither the clock nor a timer.
        let mut arrival = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
        let frame = match (&mut arrival).now_or_never() {
            Some(frame) => frame,
            None => {
                let since = Instant::now();
                let frame = timeout(RECEIVE_TIME.saturating_sub(self.progress.waited), arrival).await;
                self.progress.waited += since.elapsed();
                frame.map_err(|_| ErrorCode::RequestTimeout.error("the body comes too slowly"))?
            }
        };
        let Some(frame) = frame else {
            self.has_ended = true;
            return Ok(None);
        };

        let frame = frame
            .map_err(|_| ErrorCode::IncompleteBody.error("the body has ended before its announced length"))?;
        let data =
            frame.into_data().map_err(|_| S3Error::not_implemented("a trailer outside of aws-chunked"))?;

        self.received_bytes += data.len() as u64;
        self.progress.received_bytes += data.len();
        if self.progress.received_bytes >= PROGRESS_BYTES {
            self.progress = Progress::default();
        }
        Ok(Some(data))
    }
}

/// How a body is framed and signed, as `x-amz-content-sha256` says.
enum Framing {
    Unsigned,
    Hashed { sha256: Box<Context>, expected_hex: String },
    Chunked { decoder: Box<ChunkDecoder>, undecoded: Bytes },
}

impl Framing {
    fn from_header(request: &Request, chain: Option<SignatureChain>) -> Result<Self> {
        match request.header("x-amz-content-sha256").unwrap_or(UNSIGNED) {
            UNSIGNED => Ok(Self::Unsigned),
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => Ok(Self::chunked(None)),
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
                ensure(
                    chain.is_some(),
                    ErrorCode::InvalidRequest,
                    "signed chunks need a signature of version 4",
                )?;
                Ok(Self::chunked(chain))
            }
            text if text.len() == SHA256_HEX_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                Ok(Self::Hashed {
                    sha256: Box::new(Context::new(&SHA256)),
                    expected_hex: text.to_ascii_lowercase(),
                })
            }
            text if text.starts_with("STREAMING-") => Err(S3Error::not_implemented(text)),
            _ => Err(ErrorCode::InvalidArgument.error("x-amz-content-sha256 is invalid")),
        }
    }

    fn chunked(chain: Option<SignatureChain>) -> Self {
        Self::Chunked { decoder: Box::new(ChunkDecoder::new(chain)), undecoded: Bytes::new() }
    }

    async fn next(&mut self, body: &mut RequestBody) -> Result<Option<Bytes>> {
        let Self::Chunked { decoder, undecoded } = self else { return body.next().await };

        loop {
            if let Some(data) = decoder.next(undecoded)? {
                return Ok(Some(data));
            }
            let Some(input) = body.next().await? else { return Ok(None) };
            *undecoded = input;
        }
    }
}

/// The data in a body. None of it may be committed until `finish` has verified it.
pub struct Payload {
    /// The length of the data, if the client has announced it.
    pub(crate) length: Option<u64>,
    received: u64,
    digests: Digests,
    framing: Framing,
    /// The name of the announced trailer, in lower case.
    trailer_name: Option<String>,
}

impl Payload {
    /// Finds the framing in the headers, and refuses those that contradict each other.
    pub fn new(request: &Request, chain: Option<SignatureChain>, digests: Digests) -> Result<Self> {
        let content_length = request.numeric_header::<u64>("content-length")?;
        let decoded_length = request.numeric_header::<u64>("x-amz-decoded-content-length")?;
        let trailer_name = request.header("x-amz-trailer").map(str::to_ascii_lowercase);
        let framing = Framing::from_header(request, chain)?;
        let is_chunked = matches!(framing, Framing::Chunked { .. });

        // A framing that was taken for data would end up in the object.
        let says_chunked =
            request.header("content-encoding").is_some_and(|text| text.contains("aws-chunked"));
        let looks_chunked = trailer_name.is_some()
            || (decoded_length.is_some() && decoded_length != content_length)
            || (says_chunked && content_length != Some(0));
        if looks_chunked && !is_chunked {
            return Err(
                ErrorCode::InvalidRequest.error("x-amz-content-sha256 does not name the body's framing")
            );
        }

        if trailer_name.is_some() && digests.expected_checksum.is_some() {
            return Err(
                ErrorCode::InvalidRequest.error("there is a checksum in a header and one in a trailer")
            );
        }

        let length = if is_chunked { decoded_length } else { content_length };
        Ok(Self { length, received: 0, digests, framing, trailer_name })
    }

    pub(crate) async fn next(&mut self, body: &mut RequestBody) -> Result<Option<Bytes>> {
        let Some(data) = self.framing.next(body).await? else { return Ok(None) };

        self.received += data.len() as u64;
        if let Some(length) = self.length {
            ensure(self.received <= length, ErrorCode::IncompleteBody, "the body is longer than announced")?;
        }

        self.digests.update(&data);
        if let Framing::Hashed { sha256, .. } = &mut self.framing {
            sha256.update(&data);
        }
        Ok(Some(data))
    }

    pub(crate) fn finish(mut self) -> Result<VerifiedDigests> {
        let mut trailer = None;
        let mut sha256_matches = true;
        match self.framing {
            Framing::Unsigned => {}
            Framing::Hashed { sha256, expected_hex } => {
                sha256_matches = hex::encode(sha256.finish()) == expected_hex
            }
            Framing::Chunked { decoder, .. } => trailer = decoder.finish()?,
        }

        if let Some(length) = self.length {
            ensure(self.received == length, ErrorCode::IncompleteBody, "the body is shorter than announced")?;
        }

        let is_as_announced = trailer.as_ref().map(|trailer| &trailer.name) == self.trailer_name.as_ref();
        ensure(
            is_as_announced,
            ErrorCode::MalformedTrailerError,
            "the trailer is not the one that x-amz-trailer names",
        )?;
        if let Some(trailer) = trailer {
            self.digests.expected_checksum = Some(trailer.value);
        }

        ensure(
            sha256_matches,
            ErrorCode::XAmzContentSHA256Mismatch,
            "the body does not fit x-amz-content-sha256",
        )?;
        self.digests.finish()
    }
}
