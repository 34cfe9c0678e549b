//! What untrusted peers can send to the control core's page for people, for the fuzzer.

use crate::http::{Parsed, parse};

/// The beginning of a request, and then more of it. What was decided by the beginning stays.
pub fn http(bytes: &[u8]) {
    let Some((cut, bytes)) = bytes.split_first() else { return };
    let early = parse(bytes.get(..usize::from(*cut)).unwrap_or(bytes));
    assert!(early == Parsed::More || early == parse(bytes), "more bytes change what was asked for");
}
