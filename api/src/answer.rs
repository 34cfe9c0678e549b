//! What a request is answered with: JSON, a file, data as it comes, or the reason why not.

use admin::error::ShownError;
use admin::{Error, Kind};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use schemars::JsonSchema;
use serde::Serialize;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::mpsc::Receiver;
use wire::access::Denial;

pub(crate) type Answer = Response<Body>;

/// The body of an answer.
pub(crate) enum Body {
    Whole(Option<Bytes>),
    /// An error ends the connection without the last chunk.
    Flowing(Receiver<io::Result<Bytes>>),
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let next = match self.get_mut() {
            Self::Whole(bytes) => Poll::Ready(bytes.take().map(Ok)),
            Self::Flowing(parts) => parts.poll_recv(cx),
        };
        next.map_ok(Frame::data)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64)),
            Self::Flowing(_) => SizeHint::default(),
        }
    }
}

pub(crate) fn with_type(media_type: &'static str, body: Body) -> Answer {
    let mut answer = Response::new(body);
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    answer
}

/// Of JSON that is text already.
pub(crate) fn json_text(text: impl Into<Bytes>) -> Answer {
    with_type("application/json", Body::Whole(Some(text.into())))
}

pub(crate) fn json(value: &impl Serialize) -> Result<Answer, Refusal> {
    Ok(json_text(serde_json::to_string(value).map_err(Error::from)?))
}

/// Why a request has failed.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Failure")]
pub(crate) struct Refusal {
    #[serde(skip)]
    pub status: StatusCode,
    pub error: ShownError,
}

impl Refusal {
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        ShownError::new(kind, message.into()).into()
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Kind::Invalid, message)
    }

    /// The caller is nobody whom the cluster knows.
    pub fn unknown(message: impl Into<String>) -> Self {
        Self::new(Kind::Denied, message).status(StatusCode::UNAUTHORIZED)
    }

    /// A bound of the service is reached, and nothing was done.
    pub fn crowded(by: &str) -> Self {
        let refusal = Self::new(Kind::Busy, format!("this service has too many {by}; nothing was done"));
        refusal.status(StatusCode::TOO_MANY_REQUESTS).hint("try again")
    }

    /// A thread has panicked.
    pub fn broken() -> Self {
        Self::new(Kind::Failed, "the service has failed at this request").hint("its log says why")
    }

    pub fn status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.error.hint = Some(hint.into());
        self
    }

    pub fn is_unknown(&self) -> bool {
        self.status == StatusCode::UNAUTHORIZED
    }

    pub fn answer(&self) -> Answer {
        let mut answer = json_text(serde_json::to_string(self).unwrap_or_default());
        *answer.status_mut() = self.status;
        answer.headers_mut().extend(match self.status {
            StatusCode::UNAUTHORIZED => Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
            StatusCode::TOO_MANY_REQUESTS => Some((RETRY_AFTER, HeaderValue::from_static("1"))),
            _ => None,
        });
        answer
    }
}

impl From<ShownError> for Refusal {
    fn from(error: ShownError) -> Self {
        let status = match error.kind {
            Kind::Invalid => StatusCode::BAD_REQUEST,
            Kind::Denied => StatusCode::FORBIDDEN,
            Kind::NotFound => StatusCode::NOT_FOUND,
            Kind::Exists | Kind::InUse | Kind::Protected | Kind::Full | Kind::Busy | Kind::OldNode => {
                StatusCode::CONFLICT
            }
            Kind::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { status, error }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let refusal = Self::from(ShownError::of(&error, error.subject()));
        // Neither says that the service or the cluster is at fault.
        if matches!(error, Error::NoLeader { .. } | Error::Interrupted) {
            return refusal.status(StatusCode::CONFLICT);
        }
        match admin::access::denial_of(&error) {
            None | Some(Denial::NoRight | Denial::NoRightToParent) => refusal,
            Some(_) => refusal.status(StatusCode::UNAUTHORIZED),
        }
    }
}
