//! A node's side of an edit.
//!
//! The client asks twice. First it gets the plan, then it has that very plan committed. So when the second answer is lost, it
//! knows which keys tell whether the edit was made.

use super::check::Checker;
use super::{Edit, unreadable};
use crate::date::OFF_MAX_MS;
use crate::rights::sees;
use crate::txn::{AdminError, Keys, Source};
use crate::view::View;
use placement::key;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::access::Rights;
use wire::control::{MetaRequest, Write};

/// Longest request with labels, exports or a group of snapshots, in bytes.
const ASK_BYTES_MAX: usize = 96 << 10;
/// Longest of all others. It bounds the texts that they store.
const SHORT_BYTES_MAX: usize = 8 << 10;

/// The value of `placement::access::ASK_EDIT`. The reply is a `Result` with an `AdminError`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Ask {
    /// For the caller's own `Rights`.
    Rights,
    /// For what is [`Planned`].
    Plan(Edit),
    /// The same, and to commit it if it still has this seal.
    Commit(Edit, Seal),
}

/// What tells one plan of an edit from another.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Seal {
    now_ms: u64,
    checksum: u32,
}

/// What a node has made of an edit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Planned {
    /// The edit's result.
    pub result: Value,
    /// If this is the seal that was asked for, the edit is committed.
    pub seal: Seal,
    /// If not: the keys that it would write, and their values unless they are deleted.
    pub writes: Vec<(String, Option<String>)>,
}

/// What a node is to do about a request.
#[derive(Debug)]
pub struct Answer {
    /// To be applied first.
    pub txn: Option<MetaRequest>,
    /// For the client.
    pub reply: String,
}

/// Answers an [`Ask`] of a key with these rights. `view` is that of `source`.
pub fn answer(source: &impl Source, view: &View, rights: &Rights, json: &str, now_ms: u64) -> Answer {
    let asked = decode(json).and_then(|ask| match ask {
        Ask::Rights => Ok((serde_json::to_value(rights).map_err(unreadable)?, None)),
        Ask::Plan(edit) => plan(source, view, rights, &edit, None, now_ms),
        Ask::Commit(edit, seal) => plan(source, view, rights, &edit, Some(seal), now_ms),
    });
    let (reply, txn) = asked.map_or_else(|error| (Err(error), None), |(reply, txn)| (Ok(reply), txn));
    let in_words = |_| serde_json::to_string(&reply.clone().map_err(unreadable));
    Answer { txn, reply: serde_json::to_string(&reply).or_else(in_words).unwrap_or_default() }
}

fn decode(json: &str) -> Result<Ask, AdminError> {
    let within = |most| {
        if json.len() > most { Err(unreadable(format!("it has more than {most} bytes"))) } else { Ok(()) }
    };
    within(ASK_BYTES_MAX)?;
    let ask = serde_json::from_str(json).map_err(unreadable)?;
    if let Ask::Plan(edit) | Ask::Commit(edit, _) = &ask
        && !matches!(
            edit,
            Edit::Create { .. }
                | Edit::Clone { .. }
                | Edit::Label { .. }
                | Edit::Snapshots { .. }
                | Edit::CreateFileSystem { .. }
                | Edit::CreateStore { .. }
                | Edit::FileSystem { .. }
        )
    {
        within(SHORT_BYTES_MAX)?;
    }
    Ok(ask)
}

fn plan(
    source: &impl Source,
    view: &View,
    rights: &Rights,
    edit: &Edit,
    asked: Option<Seal>,
    now_ms: u64,
) -> Result<(Value, Option<MetaRequest>), AdminError> {
    let mut checker = Checker::new(source, view, rights);
    checker.declared(edit)?;
    let mut keys = Keys::of(source, &edit.reads());
    // A refusal lists the pools that there are.
    keys.items.retain(|name, _| !name.starts_with(key::POOLS) || sees(view, rights, name));
    let now_ms =
        asked.map(|seal| seal.now_ms).filter(|ms| ms.abs_diff(now_ms) <= OFF_MAX_MS).unwrap_or(now_ms);
    let (result, mut txn) = edit.plan(&keys, now_ms)?;
    let mut writes: Vec<_> = (checker.written(&mut txn)?.iter().cloned())
        .map(|write| match write {
            Write::Put { key, value, .. } => (key, Some(value)),
            Write::Delete { key } | Write::DeletePrefix { prefix: key } => (key, None),
        })
        .filter(|(name, _)| name != key::NEXT_ID)
        .collect();
    let seal = Seal { now_ms, checksum: wire::block_crc(&serde_json::to_vec(&writes).map_err(unreadable)?) };
    let txn = (asked == Some(seal)).then_some(txn);
    writes.retain(|_| txn.is_none());
    Ok((serde_json::to_value(Planned { result, seal, writes }).map_err(unreadable)?, txn))
}
