//! Snapshots are read from members, too.
//!
//! A member cannot tell by itself that it has all of a snapshot: a write from before it may still be on its way, or may yet be
//! undone. So the primary *seals* it, within a tick, up to a settled revision. The seal ends with the epoch, and when the member's
//! store is opened anew. The member needs its node's lease: only then is nothing compacted away that it takes for a snapshot.

use crate::core::DataCore;
use crate::gather::Gathered;
use crate::pg::Pg;
use crate::planted::Bug;
use crate::slab::Key;
use reactor::Env;
use wire::{Epoch, FrameKind, Header, Revision, Status};

/// What a primary has vouched for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seal {
    epoch: Epoch,
    /// What the member called its process when it was compared.
    process: u64,
    revision: Revision,
}

impl DataCore {
    pub(crate) fn sub_seal(&mut self, pg: Key, header: &Header) {
        if let Some(local) = self.pgs.get_mut(pg).and_then(|pg| pg.local_mut(header.slice)) {
            local.seal = Seal {
                epoch: header.epoch,
                process: header.version.counter,
                revision: Revision(header.origin),
            };
        }
    }

    /// The slice that a client's read names, if it may answer.
    pub(crate) fn sealed_copy(&self, env: &dyn Env, pg: &Pg, header: &Header) -> Option<usize> {
        let table = &self.shared.cluster_settings.layers;
        let (local, changed) = (pg.local(header.slice)?, table.of(header.object.image)?.changed);
        let process = self.shared.slices.get(local.at)?.comeback.process(self.process?.0);
        let is_valid =
            (local.seal.epoch, local.seal.process) == (pg.promised, process) && self.shared.lease_holds(env);
        let is_sealed = is_valid && changed <= local.seal.revision.min(table.settled)
            || self.shared.bug(Bug::ReadUnsealedCopy);
        (header.kind == FrameKind::Read && header.snapshot().is_some() && is_sealed).then_some(local.at)
    }

    pub(crate) fn start_copy_read(&mut self, env: &mut dyn Env, key: Key, at: usize) {
        let Some(op) = self.shared.ops.get_mut(key) else { return };
        (op.at, op.on_copy) = (at, true);
        if let Some(ended) = self.shared.gather(env, key).transpose() {
            self.end_copy_read(env, key, ended.ok());
        }
    }

    /// Whatever has gone wrong, the client asks the primary.
    pub(crate) fn end_copy_read(&mut self, env: &mut dyn Env, key: Key, gathered: Option<Gathered>) {
        if let Some(Gathered::Answer(status, data)) = gathered {
            self.shared.metrics.snapshot_copy_reads.add(1);
            self.shared.answer(env, key, status, data);
        } else {
            self.shared.answer(env, key, Status::NotPrimary, None);
        }
        self.shared.ops.remove(key);
    }
}
