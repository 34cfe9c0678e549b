//! What the access log says of a request.
//!
//! A line has neither the query nor a header besides `User-Agent` and a forwarded address, since they carry signatures, tokens and keys. It names only an
//! access key whose signature was right: a client that has swapped its credentials sends the secret in that place.

use crate::access_log::AccessLogEntry;
use crate::context::RequestContext;
use crate::error::ErrorCode;
use crate::route::Operation;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::Instant;

/// The most characters that are kept of a text that no other limit bounds.
const TEXT_CHARS_MAX: usize = 1024;

/// How a request has ended.
pub(crate) struct RequestOutcome {
    pub operation: &'static str,
    pub status: u16,
    pub error: Option<ErrorCode>,
}

fn shortened(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.chars().take(TEXT_CHARS_MAX).collect())
}

/// A JSON object.
pub(crate) fn log_fields(ctx: &RequestContext, outcome: &RequestOutcome) -> Value {
    let request = &ctx.request;
    let signer = ctx.signer.as_ref();
    let session = signer.and_then(|signer| signer.session.as_ref());
    let client = ctx.client_address();
    let proxy = Some(ctx.link.peer).filter(|peer| Some(*peer) != client);

    json!({
        "store": ctx.endpoint.store.name(),
        "request_id": ctx.id,
        "client": client.map(|address| address.to_string()),
        "proxy": proxy.map(|address| address.to_string()),
        "user": ctx.user(),
        "access_key": signer.map(|signer| &signer.key.id),
        "temporary_key": session.map(|session| &session.access_key),
        "method": shortened(request.method.as_str()),
        "operation": outcome.operation,
        "bucket": shortened(&request.bucket),
        "key": shortened(&request.key),
        "version_id": ctx.version.map(|version| version.to_string()),
        "status": outcome.status,
        "error": outcome.error.map(ErrorCode::name),
        "received_bytes": ctx.body.received_bytes(),
        "user_agent": request.header("user-agent").and_then(shortened),
    })
}

/// Logs one object of `DeleteObjects` as a `DeleteObject`, so that one query finds every deletion of a key.
pub(crate) fn log_deletion(ctx: &RequestContext, key: &str, version: Option<&str>, error: Option<ErrorCode>) {
    let Some(sink) = ctx.endpoint.config.access_log.clone() else { return };

    let status = error.map_or(StatusCode::NO_CONTENT, ErrorCode::status).as_u16();
    let mut fields =
        log_fields(ctx, &RequestOutcome { operation: Operation::DeleteObject.name(), status, error });
    fields["key"] = shortened(key).into();
    fields["version_id"] = version.and_then(shortened).into();
    // The request's own line counts its body.
    fields["received_bytes"] = 0.into();

    drop(AccessLogEntry::new(sink, fields, Instant::now()));
}
