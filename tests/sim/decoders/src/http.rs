//! Requests to the page for people and Prometheus.

use support_metrics::http::{Parsed, parse};

/// Takes one input: the beginning of a request, and then more of it. What was decided by the beginning stays.
pub fn run(bytes: &[u8]) {
    let Some((cut, bytes)) = bytes.split_first() else { return };
    let early = parse(bytes.get(..usize::from(*cut)).unwrap_or(bytes));
    assert!(early == Parsed::More || early == parse(bytes), "more bytes change what was asked for");
}
