//! A request's body, in whichever framing, checked against all that its headers say.

use crate::bounds::PROGRESS_BYTES;
use crate::checksum::{Digests, Sums};
use crate::chunked::Decoder;
use crate::failure::{Code, Failure, Result};
use crate::request::Request;
use crate::signature::{Chain, UNSIGNED, hex};
use bytes::Bytes;
use futures_util::FutureExt;
use hyper::body::{Body, Incoming};
use ring::digest::{Context, SHA256};
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use support_http::bounds::RECEIVE_TIME;
use tokio::time::{Instant, timeout};

/// The body as HTTP delivers it. The first look at it sends `100 Continue`.
pub(crate) struct Inflow {
    body: Incoming,
    has_ended: bool,
    /// The time waited and the bytes that came, since they last were [`PROGRESS_BYTES`].
    progress: (Duration, usize),
}

impl Inflow {
    pub fn new(body: Incoming) -> Self {
        Self { body, has_ended: false, progress: Default::default() }
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended || self.body.is_end_stream()
    }

    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.has_ended() {
            return Ok(None);
        }
        let mut arrival = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
        let frame = match (&mut arrival).now_or_never() {
            Some(frame) => frame,
            None => {
                let since = Instant::now();
                let frame = timeout(RECEIVE_TIME.saturating_sub(self.progress.0), arrival).await;
                self.progress.0 += since.elapsed();
                frame.map_err(|_| Code::RequestTimeout.says("the body comes too slowly"))?
            }
        };
        let Some(frame) = frame else {
            self.has_ended = true;
            return Ok(None);
        };
        let frame =
            frame.map_err(|_| Code::IncompleteBody.says("the body has ended before its announced length"))?;
        let data =
            frame.into_data().map_err(|_| Failure::not_implemented("a trailer outside of aws-chunked"))?;
        self.progress.1 += data.len();
        if self.progress.1 >= PROGRESS_BYTES {
            self.progress = Default::default();
        }
        Ok(Some(data))
    }
}

/// The data in a body. None of it counts before [`Self::finish`].
pub struct Payload {
    /// As announced.
    pub(crate) length: Option<u64>,
    received: u64,
    digests: Digests,
    /// With the expected one.
    sha256: Option<(Box<Context>, String)>,
    /// With what it has yet to look at.
    decoder: Option<(Box<Decoder>, Bytes)>,
    trailer: Option<String>,
}

impl Payload {
    /// Finds the framing in the headers, and refuses those that contradict each other.
    pub fn new(request: &Request, chain: Option<Chain>, digests: Digests) -> Result<Self> {
        let number = |name| request.read(name, |text| text.parse::<u64>().ok());
        let (sent, decoded) = (number("content-length")?, number("x-amz-decoded-content-length")?);
        let trailer = request.header("x-amz-trailer").map(str::to_ascii_lowercase);
        let (mut sha256, mut decoder) = (None, None);
        match request.header("x-amz-content-sha256").unwrap_or(UNSIGNED) {
            UNSIGNED => {}
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => decoder = Some(Decoder::new(None)),
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
                Code::InvalidRequest
                    .unless(chain.is_some(), "signed chunks need a signature of version 4")?;
                decoder = Some(Decoder::new(chain));
            }
            text if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                sha256 = Some((Context::new(&SHA256).into(), text.to_ascii_lowercase()));
            }
            text if text.starts_with("STREAMING-") => return Err(Failure::not_implemented(text)),
            _ => return Err(Code::InvalidArgument.says("x-amz-content-sha256 is invalid")),
        }
        // A framing that was taken for data would end up in the object.
        let says_chunked =
            request.header("content-encoding").is_some_and(|text| text.contains("aws-chunked"));
        let looks_framed = trailer.is_some()
            || decoded.is_some_and(|_| decoded != sent)
            || (says_chunked && sent != Some(0));
        Code::InvalidRequest.unless(
            decoder.is_some() || !looks_framed,
            "x-amz-content-sha256 does not name the body's framing",
        )?;
        let is_twice = trailer.is_some() && digests.expected.is_some();
        Code::InvalidRequest.unless(!is_twice, "there is a checksum in a header and one in a trailer")?;
        let length = if decoder.is_some() { decoded } else { sent };
        let decoder = decoder.map(|decoder| (decoder.into(), Bytes::new()));
        Ok(Self { length, received: 0, digests, sha256, decoder, trailer })
    }

    pub(crate) async fn next(&mut self, inflow: &mut Inflow) -> Result<Option<Bytes>> {
        let data = loop {
            if let Some((decoder, input)) = &mut self.decoder
                && let Some(data) = decoder.next(input)?
            {
                break data;
            }
            match (inflow.next().await?, &mut self.decoder) {
                (None, _) => return Ok(None),
                (Some(more), Some((_, input))) => *input = more,
                (Some(data), None) => break data,
            }
        };
        self.received += data.len() as u64;
        Code::IncompleteBody
            .unless(self.length.is_none_or(|it| self.received <= it), "the body is longer than announced")?;
        self.digests.update(&data);
        if let Some((sha256, _)) = &mut self.sha256 {
            sha256.update(&data);
        }
        Ok(Some(data))
    }

    pub(crate) fn finish(mut self) -> Result<Sums> {
        let trailer = self.decoder.map(|(decoder, _)| decoder.finish()).transpose()?.flatten();
        Code::IncompleteBody
            .unless(self.length.is_none_or(|it| self.received == it), "the body is shorter than announced")?;
        let is_announced = trailer.as_ref().map(|(name, _)| name) == self.trailer.as_ref();
        Code::MalformedTrailerError
            .unless(is_announced, "the trailer is not the one that x-amz-trailer names")?;
        self.digests.expected = trailer.map(|(_, value)| value).or(self.digests.expected);
        let fits = self.sha256.is_none_or(|(sha256, expected)| hex(sha256.finish().as_ref()) == expected);
        Code::XAmzContentSHA256Mismatch.unless(fits, "the body does not fit x-amz-content-sha256")?;
        self.digests.finish()
    }
}
