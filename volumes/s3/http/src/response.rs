//! Responses and their bodies.

use crate::access_log::AccessLogEntry;
use crate::bounds::{KEEPALIVE_INTERVAL, MemoryReservation};
use crate::error::Result;
use crate::xml::{DECLARATION, XmlWriter};
use bytes::{Buf, Bytes};
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use hyper::StatusCode;
use hyper::body::{Frame, SizeHint};
use hyper::header::{HeaderMap, HeaderValue};
use s3_gateway::ObjectChunk;
use s3_protocol::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use support_http::ConnectionState;
use tokio::time::timeout;

/// Enough for an object's headers, so that their map does not grow.
const USUAL_HEADERS: usize = 12;

/// A response that is being built.
pub(crate) struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// A document that is sent in place of `body`, unless it is empty.
    pub text: String,
    pub body: Body,
}

/// A response's text, which counts against the memory limit until hyper drops it.
struct ReservedText {
    text: String,
    _reservation: MemoryReservation,
}

impl AsRef<[u8]> for ReservedText {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Response {
    pub fn ok() -> Self {
        Self {
            status: StatusCode::OK,
            headers: HeaderMap::with_capacity(USUAL_HEADERS),
            text: String::new(),
            body: Body::default(),
        }
    }

    pub fn no_content() -> Self {
        Self::ok().status(StatusCode::NO_CONTENT)
    }

    pub fn text(content_type: &'static str, text: String) -> Self {
        Self { text, ..Self::ok() }.static_header("content-type", content_type)
    }

    pub fn xml(xml: XmlWriter) -> Self {
        Self::text("application/xml", xml.finish())
    }

    pub fn status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Sets a header. A value that no header can hold is left out.
    pub fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        if let Ok(value) = HeaderValue::from_bytes(value.to_string().as_bytes()) {
            self.headers.insert(name, value);
        }
        self
    }

    pub fn optional_header(self, name: &'static str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.header(name, value),
            None => self,
        }
    }

    pub fn static_header(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.insert(name, HeaderValue::from_static(value));
        self
    }

    /// Adds the headers of every response. The connection ends if the request's body has not been read to its end.
    pub fn finish(self, request_id: &str, link: &ConnectionState, has_read_body: bool) -> Self {
        let response = self
            .header("x-amz-request-id", request_id)
            // A browser must not take an upload for a page or a script, unless its type says so.
            .static_header("x-content-type-options", "nosniff")
            .static_header("server", "Drystone");
        if has_read_body {
            return response;
        }

        link.has_unread.set(true);
        response.static_header("connection", "close")
    }

    /// The reservation is released when the client has taken the text.
    pub fn into_http(mut self, reservation: MemoryReservation) -> hyper::Response<Body> {
        if !self.text.is_empty() {
            let text = ReservedText { text: self.text, _reservation: reservation };
            self.body.first = Some(Chunk::Text(Bytes::from_owner(text)));
        }

        let mut response = hyper::Response::new(self.body);
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers;
        response
    }
}

/// Runs work that may take long. If it does, the client gets `200` and then spaces until the result or the error is known, as
/// it would from AWS.
pub(crate) async fn with_keepalive(
    request_id: String,
    work: impl Future<Output = Result<Response>> + 'static,
) -> Result<Response> {
    let mut work = Box::pin(work);
    if let Ok(result) = timeout(KEEPALIVE_INTERVAL, &mut work).await {
        return result;
    }

    let rest = stream::unfold(Some((work, request_id)), async |unfinished| {
        let (mut work, request_id) = unfinished?;
        let Ok(result) = timeout(KEEPALIVE_INTERVAL, &mut work).await else {
            let space = Chunk::Text(" ".into());
            return Some((Ok(space), Some((work, request_id))));
        };

        // The declaration has been sent already, since no space may precede it.
        let response = result.unwrap_or_else(|error| error.into_response(&request_id));
        let document = response.text.replacen(DECLARATION, "", 1);
        Some((Ok(Chunk::Text(document.into())), None))
    });

    let body = Body {
        first: Some(Chunk::Text(DECLARATION.into())),
        rest: Some(rest.boxed_local()),
        log_entry: None,
    };
    Ok(Response { body, ..Response::ok() }.static_header("content-type", "application/xml"))
}

/// Some bytes of a body.
pub enum Chunk {
    Text(Bytes),
    Data(ObjectChunk),
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        match self {
            Self::Text(text) => text.remaining(),
            Self::Data(piece) => piece.remaining(),
        }
    }

    fn chunk(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.chunk(),
            Self::Data(piece) => piece.chunk(),
        }
    }

    fn advance(&mut self, count: usize) {
        match self {
            Self::Text(text) => text.advance(count),
            Self::Data(piece) => piece.advance(count),
        }
    }
}

/// A response's body. An error in its stream aborts the connection.
#[derive(Default)]
pub struct Body {
    pub first: Option<Chunk>,
    pub rest: Option<LocalBoxStream<'static, Result<Chunk, Error>>>,
    pub(crate) log_entry: Option<Box<AccessLogEntry>>,
}

impl hyper::body::Body for Body {
    type Data = Chunk;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Chunk>, Error>>> {
        let body = self.get_mut();
        let next = match (body.first.take(), &mut body.rest) {
            (Some(first), _) => Some(Ok(first)),
            (None, Some(rest)) => ready!(rest.poll_next_unpin(cx)),
            (None, None) => None,
        };

        match (&mut body.log_entry, &next) {
            (Some(entry), Some(Ok(chunk))) => entry.sent_bytes += chunk.remaining() as u64,
            (Some(entry), Some(Err(_))) => entry.is_cut = true,
            _ => {}
        }
        Poll::Ready(next.map(|chunk| chunk.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.rest.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.rest {
            Some(_) => SizeHint::new(),
            None => SizeHint::with_exact(self.first.as_ref().map_or(0, Buf::remaining) as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::xml::Element;

    #[test]
    fn slow_work_sends_blanks_and_then_one_document_with_its_result_or_its_error() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        for (outcome, root) in
            [(Ok(Response::xml(XmlWriter::new("Done"))), "Done"), (Err(Error::Io.into()), "Error")]
        {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let text = runtime.block_on(async {
                let work = async { receiver.await.unwrap() };
                let Body { first, rest, .. } = with_keepalive("id".into(), work).await.unwrap().body;
                let mut chunks = stream::iter(first.map(Ok))
                    .chain(rest.unwrap())
                    .map(|chunk| chunk.unwrap().chunk().to_vec());

                let early = chunks.by_ref().take(3).concat().await;
                assert!(early.ends_with(b"?>\n  "));
                assert!(sender.send(outcome).is_ok());
                [early, chunks.concat().await].concat()
            });

            assert!(text.ends_with(b">"));
            assert_eq!(text.iter().filter(|byte| **byte == b'?').count(), 2);
            assert_eq!(Element::parse(&text).unwrap().name, root);
        }
    }
}
