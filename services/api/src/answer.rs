//! The API's responses: JSON, files, streamed data and errors.

use admin_cluster::error::ErrorReport;
use admin_cluster::{Error, Kind};
use bytes::Bytes;
use hyper::StatusCode;
use hyper::body::{Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use schemars::JsonSchema;
use serde::Serialize;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::mpsc::Receiver;
use wire::access::Denial;

pub(crate) type Response = hyper::Response<Body>;

pub(crate) enum Body {
    /// The bytes are taken out when they are sent.
    Full(Option<Bytes>),
    /// An error ends the connection without the last chunk.
    Streaming(Receiver<io::Result<Bytes>>),
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let next = match self.get_mut() {
            Self::Full(bytes) => Poll::Ready(bytes.take().map(Ok)),
            Self::Streaming(parts) => parts.poll_recv(cx),
        };
        next.map_ok(Frame::data)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64)),
            Self::Streaming(_) => SizeHint::default(),
        }
    }
}

pub(crate) fn with_content_type(media_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// Responds with JSON that is already serialized.
pub(crate) fn json_text(text: impl Into<Bytes>) -> Response {
    with_content_type("application/json", Body::Full(Some(text.into())))
}

pub(crate) fn json(value: &impl Serialize) -> Result<Response, ApiError> {
    let text = serde_json::to_string(value).map_err(Error::from)?;
    Ok(json_text(text))
}

/// Why a request has failed.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Failure")]
pub(crate) struct ApiError {
    #[serde(skip)]
    pub status: StatusCode,
    /// Why the cluster does not accept the caller's key, if that is what has failed.
    #[serde(skip)]
    denial: Option<Denial>,
    pub error: ErrorReport,
    /// The state of each node, if the cluster does not answer. Only administrators and monitors get it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<String>,
}

impl ApiError {
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        ErrorReport::new(kind, message.into()).into()
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Kind::Invalid, message)
    }

    /// The cluster does not know the caller.
    pub fn unauthorized(message: impl Into<String>) -> Self {
        Self::new(Kind::Denied, message).status(StatusCode::UNAUTHORIZED)
    }

    pub fn unknown_key() -> Self {
        Self::unauthorized(
            "the cluster does not know this key: it is mistyped or suspended, or was removed or changed",
        )
    }

    /// Reduces the refusal of a key to its reason. The client's own words also name a request, a node's address and advice for a shell.
    pub fn for_stranger(self) -> Self {
        match self.denial {
            None => self,
            Some(Denial::UnknownKey | Denial::BadProof) => Self::unknown_key(),
            Some(denial) => Self::unauthorized(denial.to_string()),
        }
    }

    /// A bound of the service is reached, and nothing was done.
    pub fn overloaded(what: &str) -> Self {
        Self::new(Kind::Busy, format!("this service has too many {what}; nothing was done"))
            .status(StatusCode::TOO_MANY_REQUESTS)
            .hint("try again")
    }

    /// The service has a bug, such as a thread that has panicked.
    pub fn internal() -> Self {
        Self::new(Kind::Failed, "the service has failed at this request").hint("its log says why")
    }

    pub fn status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.error.hint = Some(hint.into());
        self
    }

    pub fn is_unauthorized(&self) -> bool {
        self.status == StatusCode::UNAUTHORIZED
    }

    pub fn to_response(&self) -> Response {
        // An error consists of strings, which always serialize. If it did not, the status would still have to be sent.
        let mut response = json_text(serde_json::to_string(self).unwrap_or_default());
        *response.status_mut() = self.status;

        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if self.status == StatusCode::TOO_MANY_REQUESTS {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

impl From<ErrorReport> for ApiError {
    fn from(error: ErrorReport) -> Self {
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
        Self { status, denial: None, error, findings: Vec::new() }
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let refusal = Self::from(ErrorReport::of(&error, error.subject()));

        // Neither of these errors means that the service or the cluster is at fault.
        if matches!(error, Error::NoLeader { .. } | Error::Interrupted) {
            return refusal.status(StatusCode::CONFLICT);
        }

        // A key that lacks a right is forbidden. Every other denial means that the key itself is not accepted.
        match admin_cluster::access::denial_of(&error) {
            None | Some(Denial::NoRight | Denial::NoRightToParent | Denial::Suspended) => refusal,
            denial => Self { denial, ..refusal.status(StatusCode::UNAUTHORIZED) },
        }
    }
}
