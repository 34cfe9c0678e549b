//! What an evicted client had open for writing stays closed, so that its dirty pages do not land on a successor's data.
//!
//! Told that its state has expired, Linux opens the files again and continues writing, unless the writer had a lock. Only if that
//! OPEN fails with a plain error does it give up the descriptors, which then return `EIO`. Later opens are not affected.

use super::Compound;
use super::share::OPEN4_SHARE_ACCESS_WRITE;
use super::state::Grant;
use super::stateid::GrantId;
use crate::{Host, Status};
use files_protocol::{Body, Handle, Op};
use reactor::Mono;
use std::collections::BTreeMap;

/// A client that has freed a lost stateid, and has not opened the file again within this time, does not try to recover it.
const RECOVERY_MS: u64 = 10_000;

/// The opens for writing that a client has lost at this gateway, and has neither closed nor tried to recover.
#[derive(Default)]
pub(super) struct LostOpens {
    by_stateid: BTreeMap<GrantId, LostOpen>,
}

struct LostOpen {
    file: Handle,
    owner: Vec<u8>,
    freed_at: Option<Mono>,
}

impl LostOpens {
    pub(super) fn count(&self) -> usize {
        self.by_stateid.len()
    }

    pub(super) fn note_revoked(&mut self, id: GrantId, grant: &Grant) {
        if grant.share().is_some_and(|share| share.access & OPEN4_SHARE_ACCESS_WRITE != 0) {
            self.by_stateid
                .insert(id, LostOpen { file: grant.file, owner: grant.owner.clone(), freed_at: None });
        }
    }

    pub(super) fn note_freed(&mut self, id: GrantId, now: Mono) {
        if let Some(open) = self.by_stateid.get_mut(&id) {
            open.freed_at = Some(now);
        }
    }

    pub(super) fn note_closed(&mut self, id: GrantId) {
        self.by_stateid.remove(&id);
    }

    /// Forgets an owner's lost open of a file. Returns whether there was one.
    pub(super) fn take(&mut self, file: Handle, owner: &[u8]) -> bool {
        let count = self.count();
        self.by_stateid.retain(|_, open| open.file != file || open.owner != owner);
        self.count() < count
    }

    /// Only the time in which the client is heard counts.
    pub(super) fn expire(&mut self, last_seen: Mono) {
        self.by_stateid
            .retain(|_, open| open.freed_at.is_none_or(|since| last_seen < since.plus_ms(RECOVERY_MS)));
    }
}

impl<H: Host> Compound<'_, H> {
    /// Refuses to reclaim an open for writing if the leader has evicted the client. One that the leader has never seen may continue,
    /// since a client behind a load balancer has another id at each gateway.
    pub(super) async fn check_not_evicted(&mut self, file: Handle) -> Result<(), Status> {
        let target = self.ensure_lease(file).await?;
        let was_kept = self
            .state()
            .lease_mut(target.clientid, file.image, target.lease)
            .is_none_or(|lease| lease.was_kept);
        if was_kept {
            return Ok(());
        }

        let answer = target.fs.forward(Handle::root(file.image), Op::TestEvicted, None).await;
        match self.handle_expiry(&target, answer).map(|reply| reply.body) {
            Ok(Body::Applied(true)) => Err(Status::IO),
            Ok(_) => Ok(()),
            Err(status) => Err(status),
        }
    }
}
