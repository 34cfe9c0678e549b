//! What goes back to a client.

use crate::bounds::{Held, PATIENCE};
use crate::failure::Result;
use crate::xml::{DECLARATION, Xml};
use bytes::{Buf, Bytes};
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use hyper::body::{Frame, SizeHint};
use hyper::header::{HeaderMap, HeaderValue};
use hyper::{Response, StatusCode};
use s3_gateway::Piece;
use s3_protocol::Error;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::time::timeout;

/// Enough for an object's headers, so that their map does not grow.
const USUAL_HEADERS: usize = 12;

/// A response in the making.
pub(crate) struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    /// In place of the body.
    pub text: String,
    pub body: Body,
}

impl Answer {
    pub fn new(status: u16) -> Self {
        Self {
            status,
            headers: HeaderMap::with_capacity(USUAL_HEADERS),
            text: String::new(),
            body: Body::default(),
        }
    }

    pub fn text(kind: &'static str, text: String) -> Self {
        Self { text, ..Self::new(200) }.fixed("content-type", kind)
    }

    pub fn xml(xml: Xml) -> Self {
        Self::text("application/xml", xml.end())
    }

    pub fn status(self, status: u16) -> Self {
        Self { status, ..self }
    }

    /// A value that no header can hold is left out.
    pub fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        if let Ok(value) = HeaderValue::try_from(value.to_string()) {
            self.headers.insert(name, value);
        }
        self
    }

    pub fn maybe(self, name: &'static str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    pub fn fixed(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.insert(name, HeaderValue::from_static(value));
        self
    }

    /// The text counts as held until the client has taken it.
    pub fn into_response(mut self, held: Held) -> Response<Body> {
        struct Owner {
            text: String,
            _held: Held,
        }
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                self.text.as_bytes()
            }
        }
        if !self.text.is_empty() {
            self.body.first = Some(Chunk::Text(Bytes::from_owner(Owner { text: self.text, _held: held })));
        }
        let mut response = Response::new(self.body);
        *response.status_mut() =
            StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        *response.headers_mut() = self.headers;
        response
    }
}

/// The answer of work that may take long. If it does, the client gets `200` and blanks until the result or the error is there,
/// as from AWS.
pub(crate) async fn patiently(
    id: String,
    work: impl Future<Output = Result<Answer>> + 'static,
) -> Result<Answer> {
    let mut work = Box::pin(work);
    if let Ok(done) = timeout(PATIENCE, &mut work).await {
        return done;
    }
    let rest = stream::unfold(Some((work, id)), async |state| {
        let (mut work, id) = state?;
        let Ok(done) = timeout(PATIENCE, &mut work).await else {
            return Some((Ok(Chunk::Text(" ".into())), Some((work, id))));
        };
        let text = done.unwrap_or_else(|failure| failure.answer(&id)).text;
        Some((Ok(Chunk::Text(text.replacen(DECLARATION, "", 1).into())), None))
    });
    let body = Body { first: Some(Chunk::Text(DECLARATION.into())), rest: Some(rest.boxed_local()) };
    Ok(Answer { body, ..Answer::new(200) }.fixed("content-type", "application/xml"))
}

/// Some bytes of a body.
pub enum Chunk {
    Text(Bytes),
    Data(Piece),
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

/// An error in it cuts the connection.
#[derive(Default)]
pub struct Body {
    pub first: Option<Chunk>,
    pub rest: Option<LocalBoxStream<'static, Result<Chunk, Error>>>,
}

impl hyper::body::Body for Body {
    type Data = Chunk;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Chunk>, Error>>> {
        let body = self.get_mut();
        match (body.first.take(), &mut body.rest) {
            (Some(first), _) => Poll::Ready(Some(Ok(Frame::data(first)))),
            (None, Some(rest)) => rest.poll_next_unpin(cx).map_ok(Frame::data),
            (None, None) => Poll::Ready(None),
        }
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
    use crate::xml::Node;

    #[test]
    fn slow_work_sends_blanks_and_then_one_document_with_its_result_or_its_error() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        for (outcome, root) in [(Ok(Answer::xml(Xml::new("Done"))), "Done"), (Err(Error::Io.into()), "Error")]
        {
            let (end, ended) = tokio::sync::oneshot::channel();
            let text = runtime.block_on(async {
                let Body { first, rest } =
                    patiently("id".into(), async { ended.await.unwrap() }).await.unwrap().body;
                let mut chunks =
                    stream::iter(first.map(Ok)).chain(rest.unwrap()).map(|it| it.unwrap().chunk().to_vec());
                let early = chunks.by_ref().take(3).concat().await;
                assert!(early.ends_with(b"?>\n  ") && end.send(outcome).is_ok());
                [early, chunks.concat().await].concat()
            });
            assert!(text.ends_with(b">") && text.iter().filter(|byte| **byte == b'?').count() == 2);
            assert_eq!(Node::parse(&text).unwrap().name, root);
        }
    }
}
