//! A node may register before all its disks are open. Only an open slice shows how far it has come, so such a disk is judged
//! (`claims`) when its last slice is open, and serves once its record names this process.

use super::registration::Registration;
use super::{NodeFacts, claims};
use crate::records::{put, while_live};
use placement::{Disk, key};
use wire::SliceId;
use wire::control::{Compare, MetaRequest};

/// What becomes of a disk that the node has registered as opening.
pub(crate) enum Admission {
    Wait,
    Claim(MetaRequest),
    /// It serves, or has failed.
    Decided,
    RegisterAgain,
}

/// `failed` are the slices that the data cores have given up.
pub(crate) fn admission(
    facts: NodeFacts<'_>,
    registration: &Registration,
    failed: &[SliceId],
    disk: &Disk,
) -> Admission {
    let NodeFacts { config, view, session, process, .. } = facts;
    let node = config.node;
    let generations = registration.generations();
    let (known, revision) = view.disk(disk.uuid).unzip();

    let is_retired = known.is_some_and(|record| record.retired.is_some());
    if is_retired || registration.is_refused(disk.uuid) {
        let is_given_up = disk.slices.iter().all(|slice| failed.contains(&slice.id));
        return if is_given_up { Admission::Decided } else { Admission::Wait };
    }
    if claims::judge(node, process, disk, generations, known).is_err() {
        return Admission::RegisterAgain;
    }

    if known.is_some_and(|record| record.process == process) {
        return Admission::Decided;
    }

    let compares = vec![
        while_live(node, session),
        Compare::ModRevision { key: key::disk(disk.uuid), revision: revision.unwrap_or_default() },
    ];
    let claim = claims::record(node, process, disk, generations, known);
    Admission::Claim(MetaRequest::Txn { compares, writes: vec![put(key::disk(disk.uuid), &claim)] })
}
