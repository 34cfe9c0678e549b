//! The nodes' secret has to change without two nodes ever refusing each other. So it changes in steps
//! (`placement::access::SecretChange`), and the leader takes the next one only when all nodes have kept the last in their files.
//! A node's file is what counts: the metadata only says how it is to change.

use crate::observe::mirror::Mirror;
use crate::periods::SECRET_STEP_WAIT_MS;
use crate::planted::{Bug, Planted};
use crate::records::put;
use crate::view::{View, parse};
use placement::access::{ACCESS, NEXT_SECRET, SECRET_CHANGE, SecretChange, SecretStep};
use reactor::Mono;
use wire::access::{NodeSecrets, Secret};
use wire::control::{Compare, MetaRequest, Write};
use wire::{ClusterId, Revision};

/// When a step of a change was first seen.
#[derive(Clone, Copy, Default)]
pub(crate) struct StepStart {
    pub revision: Revision,
    pub at: Mono,
}

/// What a node's file becomes by the metadata.
pub(crate) fn next_file(
    file: Option<&NodeSecrets>,
    cluster: ClusterId,
    view: &View,
    mirror: &Mirror,
) -> Option<NodeSecrets> {
    let next: Option<Secret> = mirror.get(NEXT_SECRET).and_then(parse);
    let first = |secret| NodeSecrets {
        calls_with: None,
        admits_keyless_nodes: true,
        policy: Default::default(),
        ..NodeSecrets::closed(cluster, secret)
    };

    let mut file = file.cloned().or(next.map(first))?;
    file.held.extend(next.filter(|next| !file.held.contains(next)));
    if let Some((SecretChange { step, secret: Some(id), .. }, revision)) = view.access.change
        && file.held.iter().any(|held| held.id() == id)
    {
        if step >= SecretStep::Call {
            file.calls_with = Some(id);
        }

        if step >= SecretStep::Only {
            file.held.retain(|held| held.id() == id);
            file.admits_keyless_nodes = false;
        }
        file.revision = revision;
    }
    if let Some((policy, revision)) = view.access.policy {
        file.policy = policy;
        file.revision = file.revision.max(revision);
    }
    Some(file)
}

/// The leader's next step of a change. Before that it records the policy of its file, if the metadata has none: the nodes were
/// given their files by hand, or the metadata is older than they are.
pub(crate) fn next_step(
    view: &View,
    file: Option<&NodeSecrets>,
    step_start: StepStart,
    now: Mono,
    draw_secret: impl FnOnce() -> Option<Secret>,
    planted: Planted,
) -> Option<MetaRequest> {
    if let (None, Some(file)) = (view.access.policy, file) {
        let compares = vec![Compare::ModRevision { key: ACCESS.to_owned(), revision: Revision(0) }];
        return Some(MetaRequest::Txn { compares, writes: vec![put(ACCESS.to_owned(), &file.policy)] });
    }

    let (change, revision) = view.access.change?;
    if change.step == SecretStep::Done {
        return None;
    }

    let mut awaited = view.awaited_by_secret_change();
    if change.without_missing && now >= step_start.at.plus_ms(SECRET_STEP_WAIT_MS) {
        awaited.clear();
    }
    if planted.has(Bug::SecretNotAwaited) {
        awaited.retain(|node| view.live().contains_key(node));
    }

    let step = |step| SecretChange { step, ..change };
    let mut writes = Vec::new();
    let next = match change.step {
        SecretStep::Asked => {
            let secret = draw_secret()?;
            writes.push(put(NEXT_SECRET.to_owned(), &secret));
            SecretChange { secret: Some(secret.id()), ..step(SecretStep::Hold) }
        }
        _ if !awaited.is_empty() => return None,
        SecretStep::Hold => step(SecretStep::Call),
        SecretStep::Call => step(SecretStep::Only),
        SecretStep::Only => {
            writes.push(Write::Delete { key: NEXT_SECRET.to_owned() });
            let again = SecretChange { secret: None, again: false, ..step(SecretStep::Asked) };
            if change.again { again } else { step(SecretStep::Done) }
        }
        SecretStep::Done => return None,
    };

    writes.push(put(SECRET_CHANGE.to_owned(), &next));
    Some(MetaRequest::Txn {
        compares: vec![Compare::ModRevision { key: SECRET_CHANGE.to_owned(), revision }],
        writes,
    })
}

/// Asks for a change if the file is amid one that the metadata does not know: that was restored meanwhile.
pub(crate) fn restart_change(view: &View, file: Option<&NodeSecrets>) -> Option<MetaRequest> {
    let again =
        file.filter(|file| view.access.change.is_none() && file.is_amid_a_change())?.admits_keyless_nodes;
    let change = SecretChange { step: SecretStep::Asked, secret: None, without_missing: false, again };
    let write = put(SECRET_CHANGE.to_owned(), &change);
    let unknown = Compare::ModRevision { key: SECRET_CHANGE.to_owned(), revision: Revision(0) };
    Some(MetaRequest::Txn { compares: vec![unknown], writes: vec![write] })
}
