//! The writes and comparisons that the control core's transactions are made of.
//!
//! Records consist of numbers, texts and lists, so serialising one cannot fail. A failure is reported as a broken invariant.

use meta::restored::record_json;
use placement::key;
use serde::Serialize;
use wire::control::{Compare, MetaRequest, Write};
use wire::{NodeId, SessionId};

/// Writes a durable record.
pub(crate) fn put(key: String, record: &impl Serialize) -> Write {
    Write::Put { key, value: record_json(record), lease: None }
}

/// Writes a record that ends with the session's lease.
pub(crate) fn put_leased(key: String, record: &impl Serialize, session: SessionId) -> Write {
    Write::Put { key, value: record_json(record), lease: Some(session.0) }
}

/// Holds while the node is registered under this session. It keeps a delayed transaction from undoing those of a later session.
pub(crate) fn while_live(node: NodeId, session: SessionId) -> Compare {
    Compare::Bound { key: key::live(node), lease: session.0 }
}

/// Writes a record that ends with the session's lease, or deletes it.
pub(crate) fn put_or_delete(key: String, record: Option<&impl Serialize>, session: SessionId) -> Write {
    match record {
        Some(record) => put_leased(key, record, session),
        None => Write::Delete { key },
    }
}

/// The same as a transaction of the node's session.
pub(crate) fn publish(
    key: String,
    record: Option<&impl Serialize>,
    node: NodeId,
    session: SessionId,
) -> MetaRequest {
    let write = put_or_delete(key, record, session);
    MetaRequest::Txn { compares: vec![while_live(node, session)], writes: vec![write] }
}

/// A write, and the condition under which it was planned.
#[derive(Clone)]
pub struct GuardedWrite {
    pub compare: Compare,
    pub write: Write,
}
