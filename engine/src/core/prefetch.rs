//! What the events of a batch will need is asked of memory before the first of them is handled.
//!
//! The payloads of a batch pass through the processor's caches and leave little else in them. Met one event after the
//! other, each operation, PG and read would be waited for; asked for together, they come while others are on their
//! way. Nothing is decided here, and nothing changes.

use super::DataCore;
use crate::slab::{KEY_BITS, Key};
use crate::slices::TOKEN_SLICES;
use engine_store::ComingWrites;
use reactor::{DiskOp, Event, Frame, Token, prefetch, prefetch_all};
use std::collections::VecDeque;
use wire::FrameKind;

/// Events looked at: with more, what comes first could be gone again when the last is handled.
const COMING_MAX: usize = 64;

impl DataCore {
    pub(crate) fn look_ahead(&self, events: &VecDeque<Event>) {
        let (mut ops, mut subs, mut writes) = (0, 0, None);
        for event in events.iter().take(COMING_MAX) {
            match event {
                Event::DiskDone { token, op: DiskOp::Read { buf, .. }, .. } => {
                    if let Some(byte) = buf.as_slice().first() {
                        prefetch(byte);
                    }
                    self.prefetch_read(*token);
                }
                Event::Frame { frame: Frame { header, .. }, .. } => {
                    if matches!(header.kind, FrameKind::SubWriteReply | FrameKind::SubShardReply) {
                        self.shared.ops.get(Key::untag(header.request).1).map(prefetch_all);
                        continue;
                    }
                    let Some(pg) = self.pg_key(header.pg).and_then(|key| self.pgs.get(key)) else { continue };
                    pg.primary.as_deref().map(prefetch);
                    match header.kind {
                        FrameKind::Read | FrameKind::Write => {
                            self.shared.ops.prefetch(ops);
                            ops += 1;
                        }
                        FrameKind::SubWrite | FrameKind::SubShard => {
                            self.subs.prefetch(subs);
                            subs += 1;
                        }
                        _ => {}
                    }
                    if matches!(header.kind, FrameKind::Write | FrameKind::SubWrite | FrameKind::SubShard)
                        && let Some(local) = pg.locals.first()
                        && let Some(store) = self.shared.store_ref(local.at)
                    {
                        local
                            .dedup
                            .ring
                            .front()
                            .into_iter()
                            .chain(local.dedup.ring.back())
                            .for_each(prefetch);
                        writes.get_or_insert_with(ComingWrites::default).add(store, header);
                    }
                }
                _ => {}
            }
        }
        if let Some(writes) = &mut writes {
            writes.prefetch();
        }
    }

    /// A device read of a client's read has ended.
    fn prefetch_read(&self, token: Token) {
        let at = ((token.0 >> KEY_BITS) as u8).checked_sub(TOKEN_SLICES);
        let store = at.and_then(|at| self.shared.store_ref(usize::from(at)));
        let Some(ticket) = store.and_then(|store| store.coming(token)) else { return };
        let Some(op) = self.shared.ops.get(Key::untag(ticket).1) else { return };
        prefetch(&op.header);
        prefetch(&op.crcs);
        prefetch(&op.arrived);
        if let Some(primary) = self.primary(op.pg) {
            prefetch(primary);
        }
    }
}
