//! The core hands dedup logs to primaries, and takes theirs. `crate::dedup` has the rules.

use super::DataCore;
use crate::dedup::{DedupLog, entries_of};
use crate::payload::attach;
use crate::slab::Key;
use reactor::{ConnId, Env, Frame};
use wire::frame::{FLAG_PART, FLAG_RECOVERY};
use wire::{BlockCrcs, FrameKind, Header, Status};

impl DataCore {
    pub(crate) fn dedup_mut(&mut self, pg: Key, at: usize) -> Option<&mut DedupLog> {
        Some(&mut self.local_at(pg, at)?.dedup)
    }

    /// A slice has been reopened: changes that its former store had not finished are on its disk, or were not made.
    pub(crate) fn forget_lost_origins(&mut self, at: usize) {
        let slice = self.shared.slices.get(at).map(|slice| slice.id);
        for (_, log) in self.splits.heirs.iter_mut().filter(|((_, own), _)| Some(*own) == slice) {
            log.ahead = true;
        }
        for (_, pg) in self.pgs.iter_mut() {
            for local in pg.locals.iter_mut().filter(|local| local.at == at) {
                local.dedup.forget_expected();
                local.dedup.ahead = true;
                local.dedup.prune(pg.id.pool, self.shared.store_ref(at));
            }
        }
    }

    /// A member's promise, with what it knows if that was asked for.
    pub(crate) fn answer_activated(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        pg: Key,
        at: usize,
        header: &Header,
    ) {
        let slice = self.shared.slices.get(at);
        let process = self.process.zip(slice).map_or(0, |(process, slice)| slice.reopen.process(process.0));
        let mut reply = header
            .reply(FrameKind::ActivateReply, Status::Ok)
            .with_member_capabilities()
            .with_member_process(wire::SessionId(process));
        let mut bytes = Vec::new();
        if let Some(dedup) = self.dedup_mut(pg, at) {
            reply = reply.with_all_origins(dedup.complete);
            if header.wants_origins() {
                bytes = DedupLog::encode(dedup.ring.iter());
            }
        }
        let silent = reply.with_all_origins(false);
        let without = Frame { header: silent, crcs: BlockCrcs::default(), payload: None };
        self.shared.send(env, conn, attach(reply, &bytes).unwrap_or(without));
    }

    /// The primary tells this member what it knows, of one object or of all.
    pub(crate) fn sub_origins(&mut self, env: &mut dyn Env, conn: ConnId, pg: Key, at: usize, frame: &Frame) {
        let header = &frame.header;
        let Some(entries) = entries_of(frame) else {
            tracing::warn!("connection of a peer closed: damaged list of changes");
            return self.shared.drop_inbound(env, conn, false);
        };
        let Some(dedup) = self.dedup_mut(pg, at) else { return };
        if header.flags & (FLAG_RECOVERY | FLAG_PART) != 0 {
            return dedup.expect(header.object, header.version, entries.into_iter());
        }
        dedup.replace(entries.into_iter());
        self.shared.answer_status(env, conn, header, Status::Ok);
    }
}
