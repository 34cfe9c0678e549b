//! One line of JSON for each request.
//!
//! A line has neither the query nor a header besides `User-Agent`, since they carry signatures, tokens and keys. It names only an
//! access key whose signature was right: a client that has swapped its credentials sends the secret in that place.

use crate::context::RequestContext;
use crate::error::ErrorCode;
use crate::time::Iso;
use serde_json::{Value, json};
use std::fmt::Write;
use std::sync::Arc;
use tokio::time::Instant;

/// The most characters that are kept of a text that no other limit bounds.
const TEXT_CHARS_MAX: usize = 1024;

/// Takes lines without their line feed. It is called on the threads that serve requests, so it must not block.
pub type AccessLogSink = Arc<dyn Fn(String) + Send + Sync>;

/// A line that is written when it is dropped, which is when the response has been sent or has been cut off.
pub(crate) struct AccessLogEntry {
    sink: AccessLogSink,
    fields: Value,
    started: Instant,
    pub sent_bytes: u64,
    /// The body has ended in an error after its status was sent.
    pub is_cut: bool,
}

/// How a request has ended.
pub(crate) struct RequestOutcome {
    pub operation: &'static str,
    pub status: u16,
    pub error: Option<ErrorCode>,
}

fn shortened(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.chars().take(TEXT_CHARS_MAX).collect())
}

impl AccessLogEntry {
    pub fn new(
        sink: AccessLogSink,
        ctx: &RequestContext,
        started: Instant,
        outcome: &RequestOutcome,
    ) -> Self {
        let request = &ctx.request;
        let signer = ctx.signer.as_ref();
        let session = signer.and_then(|signer| signer.session.as_ref());

        let fields = json!({
            "store": ctx.endpoint.store.name(),
            "request_id": ctx.id,
            "client": ctx.link.peer.to_string(),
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
        });
        Self { sink, fields, started, sent_bytes: 0, is_cut: false }
    }
}

impl Drop for AccessLogEntry {
    fn drop(&mut self) {
        let now_ms = jiff::Timestamp::now().as_millisecond().unsigned_abs();
        self.fields["time"] = Iso(now_ms).to_string().into();
        self.fields["duration_us"] = (self.started.elapsed().as_micros() as u64).into();
        self.fields["sent_bytes"] = self.sent_bytes.into();
        if self.is_cut {
            self.fields["error"] = ErrorCode::InternalError.name().into();
        }

        (self.sink)(escape_controls(&self.fields.to_string()));
    }
}

/// JSON allows these characters as they are, but terminals act on them, and some readers take them for the end of a line.
fn escape_controls(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            // Writing to a string cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}
