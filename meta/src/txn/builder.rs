//! The parts that transactions are built from.

use super::{AdminError, Keys};
use placement::layers::{self, Layers};
use serde::Serialize;
use wire::Revision;
use wire::control::{Compare, MetaRequest, Write};

/// The comparison that holds while a key does not exist.
pub(super) fn absent(key: String) -> Compare {
    Compare::ModRevision { key, revision: Revision(0) }
}

/// A transaction that compares nothing.
pub(crate) fn unconditional(writes: Vec<Write>) -> MetaRequest {
    MetaRequest::Txn { compares: Vec::new(), writes }
}

/// The write that gives a key this value.
pub fn put<T: Serialize>(key: String, value: &T) -> Result<Write, AdminError> {
    let value = serde_json::to_string(value).map_err(|_| AdminError::Damaged(key.clone()))?;
    Ok(Write::Put { key, value, lease: None })
}

/// Builds a transaction that holds only while each key that it puts is still as it was read.
pub(crate) struct TxnBuilder<'a> {
    pub keys: &'a Keys,
    pub compares: Vec<Compare>,
    pub writes: Vec<Write>,
}

impl<'a> TxnBuilder<'a> {
    pub fn new(keys: &'a Keys) -> Self {
        Self { keys, compares: Vec::new(), writes: Vec::new() }
    }

    /// Makes another transaction a part of this one.
    pub fn include(&mut self, other: MetaRequest) {
        if let MetaRequest::Txn { compares, writes } = other {
            self.compares.extend(compares);
            self.writes.extend(writes);
        }
    }

    pub fn require_unchanged(&mut self, key: String) {
        self.compares.push(self.keys.unchanged(key));
    }

    pub fn put<T: Serialize>(&mut self, key: String, value: &T) -> Result<(), AdminError> {
        self.require_unchanged(key.clone());
        self.writes.push(put(key, value)?);
        Ok(())
    }

    pub fn put_layers(&mut self, record: &Layers) -> Result<(), AdminError> {
        self.put(layers::key_of(layers::LAYERS, record.image), record)
    }

    /// Deletes a key without comparing it. That suits keys that change only together with one that is compared.
    pub fn delete(&mut self, key: String) {
        self.writes.push(Write::Delete { key });
    }

    pub fn finish(self) -> MetaRequest {
        MetaRequest::Txn { compares: self.compares, writes: self.writes }
    }
}
