//! A node's side of an edit.
//!
//! The client asks twice. First it gets the plan, then it has that very plan committed. So when the second answer is lost, it
//! knows which keys tell whether the edit was made.

use super::check::RightsChecker;
use super::{Edit, unreadable};
use crate::backup::txn::pull::PullEdit;
use crate::date::OFF_MAX_MS;
use crate::rights::sees;
use crate::txn::files::FsChange;
use crate::txn::store_addresses::RELEASED_PORTS;
use crate::txn::{AdminError, Keys, Source};
use crate::view::View;
use placement::files::FsOptions;
use placement::key;
use placement::layers::{ImageOptions, OPTIONS};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use wire::Revision;
use wire::access::{KeyRole, Rights};
use wire::control::{Compare, MetaRequest, Write};

/// Longest request with labels, exports or a group of snapshots, in bytes.
const ASK_BYTES_MAX: usize = 96 << 10;
/// Longest of all other requests. It bounds the texts that they store.
const SHORT_BYTES_MAX: usize = 8 << 10;

/// The value of `Query::Edit`. The reply is a `Result` with an [`AdminError`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum EditRequest {
    /// Asks for the caller's own `Rights`.
    Rights,
    /// Asks for the plan of an edit.
    Plan(Edit),
    /// Plans the edit again, and commits it if the plan still has this seal.
    Commit(Edit, PlanSeal),
}

/// What tells one plan of an edit from another.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlanSeal {
    now_ms: u64,
    checksum: u32,
}

/// A node's plan of an edit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EditPlan {
    /// The edit's result.
    pub result: Value,
    /// If this is the seal that was asked for, the edit is committed.
    pub seal: PlanSeal,
    /// The keys that an uncommitted plan would write, with their values unless they are deleted.
    pub writes: Vec<(String, Option<String>)>,
}

/// What a node is to do about a request.
#[derive(Debug)]
pub struct EditResponse {
    /// The transaction to apply before the reply is sent.
    pub txn: Option<MetaRequest>,
    /// The JSON for the client.
    pub reply: String,
    /// What the edit would write, also if it is only planned. The node checks that against quotas.
    pub planned: Option<(Purpose, Vec<Write>)>,
}

/// What a change is for. It decides whether a key may still make it at a quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// It adds or configures something.
    Growth,
    /// It belongs to using, copying out or giving up what exists, or finishes what has begun.
    Upkeep,
    /// It removes something, and is never refused.
    Removal,
}

impl Purpose {
    /// Lets a transaction of this purpose use the part of full metadata that is kept for it.
    pub fn claim_reserve(self, request: &mut MetaRequest) {
        /// The metadata store knows such a transaction by this key, which never exists.
        const UPKEEP_KEY: &str = "/upkeep";

        if self != Self::Growth
            && let MetaRequest::Txn { compares, writes } = request
            && !writes.is_empty()
        {
            compares.push(Compare::ModRevision { key: UPKEEP_KEY.to_owned(), revision: Revision(0) });
        }
    }

    pub fn of(edit: &Edit) -> Self {
        match edit {
            Edit::Remove { .. }
            | Edit::RemoveSnapshot { .. }
            | Edit::RemoveClaimed { .. }
            | Edit::Pull(PullEdit::RemoveSnapshots { .. })
            | Edit::Prune { .. } => Self::Removal,
            Edit::Trash { .. }
            | Edit::Resize { .. }
            | Edit::RollBack { .. }
            | Edit::Admit { .. }
            | Edit::SnapshotFor { .. }
            | Edit::Pull(_)
            | Edit::RequestFlush { .. }
            | Edit::TakeTurn { .. }
            | Edit::RecordSend { .. }
            | Edit::GrowImport { .. }
            | Edit::FinishImport { .. }
            | Edit::FinishMove { .. }
            | Edit::Receive { .. }
            | Edit::FileSystem { change: FsChange::Stopped(_) | FsChange::AccessFrom(_), .. } => Self::Upkeep,
            _ => Self::Growth,
        }
    }
}

/// Answers an [`EditRequest`] of a key with these rights. `view` is that of `source`.
pub fn answer(source: &impl Source, view: &View, rights: &Rights, json: &str, now_ms: u64) -> EditResponse {
    match handle(source, view, rights, json, now_ms) {
        Ok(response) => response,
        Err(error) => EditResponse { txn: None, reply: encode_error(error), planned: None },
    }
}

fn handle(
    source: &impl Source,
    view: &View,
    rights: &Rights,
    json: &str,
    now_ms: u64,
) -> Result<EditResponse, AdminError> {
    match decode(json)? {
        EditRequest::Rights => Ok(EditResponse { txn: None, reply: encode_success(rights)?, planned: None }),
        EditRequest::Plan(edit) => plan(source, view, rights, &edit, None, now_ms),
        EditRequest::Commit(edit, seal) => plan(source, view, rights, &edit, Some(seal), now_ms),
    }
}

fn encode_success(value: &impl Serialize) -> Result<String, AdminError> {
    let value = serde_json::to_value(value).map_err(unreadable)?;
    serde_json::to_string(&Ok::<Value, AdminError>(value)).map_err(unreadable)
}

fn encode_error(error: AdminError) -> String {
    match serde_json::to_string(&Err::<Value, _>(&error)) {
        Ok(reply) => reply,
        // A variant that does not cross the wire is sent as its message.
        Err(_) => json!(Err::<Value, _>(unreadable(error))).to_string(),
    }
}

fn decode(json: &str) -> Result<EditRequest, AdminError> {
    check_length(json, ASK_BYTES_MAX)?;
    let request = serde_json::from_str(json).map_err(unreadable)?;

    if let EditRequest::Plan(edit) | EditRequest::Commit(edit, _) = &request
        && !may_be_long(edit)
    {
        check_length(json, SHORT_BYTES_MAX)?;
    }
    Ok(request)
}

fn check_length(json: &str, limit: usize) -> Result<(), AdminError> {
    if json.len() > limit {
        return Err(unreadable(format!("it has more than {limit} bytes")));
    }
    Ok(())
}

fn may_be_long(edit: &Edit) -> bool {
    matches!(
        edit,
        Edit::Create { .. }
            | Edit::Clone { .. }
            | Edit::Label { .. }
            | Edit::Snapshots { .. }
            | Edit::CreateFileSystem { .. }
            | Edit::CreateStore { .. }
            | Edit::FileSystem { .. }
            | Edit::StoreSettings { .. }
            | Edit::Pull(_)
    )
}

/// Records that a volume's stop or quota is a user's own, so that it does not affect the cluster's health.
fn attribute_to_user(edit: &Edit, txn: &mut MetaRequest) -> Result<(), AdminError> {
    let attribute: fn(&mut FsOptions) = match edit {
        Edit::FileSystem { change: FsChange::Stopped(true), .. } => |options| options.stopped_by_user = true,
        Edit::FileSystem { change: FsChange::Quota { .. }, .. }
        | Edit::CreateFileSystem { .. }
        | Edit::CreateStore { .. } => {
            |options| options.quota_by_user = options.quota_bytes.or(options.quota_files).is_some()
        }
        _ => return Ok(()),
    };

    let MetaRequest::Txn { writes, .. } = txn else { return Ok(()) };
    for write in writes {
        if let Write::Put { key, value, .. } = write
            && key.starts_with(OPTIONS)
        {
            let mut options: ImageOptions = serde_json::from_str(value).map_err(unreadable)?;
            attribute(&mut options.fs);
            *value = serde_json::to_string(&options).map_err(unreadable)?;
        }
    }
    Ok(())
}

/// Plans and checks an edit. The transaction is handed out only if the plan has the seal `to_commit`.
fn plan(
    source: &impl Source,
    view: &View,
    rights: &Rights,
    edit: &Edit,
    to_commit: Option<PlanSeal>,
    now_ms: u64,
) -> Result<EditResponse, AdminError> {
    let mut checker = RightsChecker::new(source, view, rights);
    checker.check_edit(edit)?;

    // A refusal lists the pools that there are, so those that the key does not see are left out.
    let mut keys = Keys::selected(source, view, &edit.reads());
    keys.items.retain(|name, _| !name.starts_with(key::POOLS) || sees(view, rights, name));

    // Records hold the time, so only the time of the first plan gives the same writes again.
    let now_ms = match to_commit {
        Some(seal) if seal.now_ms.abs_diff(now_ms) <= OFF_MAX_MS => seal.now_ms,
        _ => now_ms,
    };
    let (result, mut txn) = edit.plan(&keys, now_ms)?;
    checker.check_store_addresses(edit, &keys, &txn, now_ms)?;
    if rights.role == KeyRole::User {
        attribute_to_user(edit, &mut txn)?;
    }

    let writes = checker.check_writes(&mut txn)?;
    let planned = Some((Purpose::of(edit), writes.to_vec()));
    let writes = visible_writes(writes);
    let mut sealed = serde_json::to_vec(&writes).map_err(unreadable)?;
    // The caller may have computed the new size from the present one.
    if let Edit::Resize { image, .. } = edit
        && let Some(record) = source.below(&placement::key::image(*image)).next()
    {
        sealed.extend(record.value.bytes());
    }
    let checksum = wire::block_crc(&sealed);
    let seal = PlanSeal { now_ms, checksum };

    if to_commit == Some(seal) {
        Purpose::of(edit).claim_reserve(&mut txn);
        Ok(EditResponse {
            txn: Some(txn),
            reply: encode_success(&EditPlan { result, seal, writes: Vec::new() })?,
            planned,
        })
    } else {
        Ok(EditResponse { txn: None, reply: encode_success(&EditPlan { result, seal, writes })?, planned })
    }
}

/// The writes as the client gets them. It does not see `key::NEXT_ID`, or which ports other tenants have had.
fn visible_writes(writes: &[Write]) -> Vec<(String, Option<String>)> {
    let pairs = writes.iter().cloned().map(|write| match write {
        Write::Put { key, value, .. } => (key, Some(value)),
        Write::Delete { key } | Write::DeletePrefix { prefix: key } => (key, None),
    });
    pairs.filter(|(name, _)| name != key::NEXT_ID && name != RELEASED_PORTS).collect()
}
