//! One line of JSON for each request.

use crate::error::ErrorCode;
use crate::time::Iso;
use serde_json::Value;
use std::fmt::Write;
use std::sync::Arc;
use tokio::time::Instant;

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

impl AccessLogEntry {
    /// The fields are a JSON object, to which the times and the bytes sent are added.
    pub fn new(sink: AccessLogSink, fields: Value, started: Instant) -> Self {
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
