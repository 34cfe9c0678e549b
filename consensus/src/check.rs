//! What a request must look like before anybody acts on it.

use crate::bounds::{
    ADDRESS_BYTES_MAX, KEY_BYTES_MAX, TXN_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX, VOTERS_MAX,
};
use serde::de::IgnoredAny;
use wire::control::{Compare, MetaRequest, VoterAddress, Write};

fn is_key(key: &str) -> bool {
    !key.is_empty() && key.len() <= KEY_BYTES_MAX
}

fn is_valid_voter(VoterAddress { node, address }: &VoterAddress) -> bool {
    node.0 != 0 && (1..=ADDRESS_BYTES_MAX).contains(&address.len()) && !address.chars().any(char::is_control)
}

fn is_valid_compare(compare: &Compare) -> bool {
    match compare {
        Compare::ModRevision { key, .. } | Compare::Exists { key } => is_key(key),
        Compare::Bound { key, lease } => is_key(key) && *lease != 0,
    }
}

fn is_valid_write(write: &Write) -> bool {
    match write {
        Write::Put { key, value, lease } => {
            is_key(key)
                && value.len() <= VALUE_BYTES_MAX
                && *lease != Some(0)
                && serde_json::from_str::<IgnoredAny>(value).is_ok()
        }
        Write::Delete { key } | Write::DeletePrefix { prefix: key } => is_key(key),
    }
}

fn write_bytes(write: &Write) -> usize {
    match write {
        Write::Put { key, value, .. } => key.len() + value.len(),
        Write::Delete { key } | Write::DeletePrefix { prefix: key } => key.len(),
    }
}

/// Whether a request is well formed: it keeps all bounds, and its values are JSON.
pub fn is_valid(request: &MetaRequest) -> bool {
    match request {
        MetaRequest::Voters | MetaRequest::CancelVoters => true,
        MetaRequest::ChangeVoters { add, remove } => {
            add.len() <= VOTERS_MAX && remove.len() <= VOTERS_MAX && add.iter().all(is_valid_voter)
        }
        MetaRequest::Range { prefix, .. } => prefix.len() <= KEY_BYTES_MAX,
        MetaRequest::LeaseKeep { lease, .. } | MetaRequest::LeaseRevoke { lease } => *lease != 0,
        MetaRequest::Txn { compares, writes } => {
            compares.len() <= TXN_OPS_MAX
                && writes.len() <= TXN_OPS_MAX
                && writes.iter().map(write_bytes).sum::<usize>() <= TXN_BYTES_MAX
                && compares.iter().all(is_valid_compare)
                && writes.iter().all(is_valid_write)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &str) -> MetaRequest {
        let write = Write::Put { key: key.into(), value: value.into(), lease: None };
        MetaRequest::Txn { compares: vec![], writes: vec![write] }
    }

    #[test]
    fn bounds_and_json_are_enforced() {
        assert!(is_valid(&put("/a", "{\"x\":[1,2]}")));
        for bad in ["", "{", "nul", "1 2", &"[".repeat(10_000)] {
            assert!(!is_valid(&put("/a", bad)), "{bad:.20}");
        }
        assert!(!is_valid(&put("", "1")));
        assert!(!is_valid(&put(&"k".repeat(KEY_BYTES_MAX + 1), "1")));
        assert!(!is_valid(&put("/a", &format!("\"{}\"", "v".repeat(VALUE_BYTES_MAX)))));
        assert!(!is_valid(&MetaRequest::LeaseRevoke { lease: 0 }));
    }
}
