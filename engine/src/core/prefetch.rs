//! Prefetches what the events of a batch will need, before the first of them is handled.
//!
//! The payloads of a batch pass through the processor's caches and leave little else in them. Met one event after the
//! other, each operation, PG and read would be waited for; asked for together, they come while others are on their
//! way. Nothing is decided here, and nothing changes.

use super::DataCore;
use crate::slab::Key;
use crate::slices::slice_of_token;
use engine_store::ComingWrites;
use reactor::{DiskOp, Event, Frame, Token, prefetch, prefetch_all};
use std::collections::VecDeque;
use wire::FrameKind;

/// Events looked at: with more, what comes first could be gone again when the last is handled.
const COMING_MAX: usize = 64;

impl DataCore {
    pub(crate) fn prefetch_batch(&self, events: &VecDeque<Event>) {
        let mut ops = 0;
        let mut subs = 0;
        let mut writes = None;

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
                        let (_, key) = Key::untag(header.request);
                        if let Some(op) = self.shared.ops.get(key) {
                            prefetch_all(op);
                        }
                        continue;
                    }

                    let Some(pg) = self.pg_by_id(header.pg) else { continue };
                    if let Some(primary) = pg.primary.as_deref() {
                        prefetch(primary);
                    }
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
                        local.dedup.prefetch();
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

    /// Prefetches the client's operation for which a device read has ended.
    fn prefetch_read(&self, token: Token) {
        let store = slice_of_token(token).and_then(|at| self.shared.store_ref(at));
        let Some(ticket) = store.and_then(|store| store.coming(token)) else { return };
        let (_, key) = Key::untag(ticket);
        let Some(op) = self.shared.ops.get(key) else { return };

        prefetch(&op.header);
        prefetch(&op.crcs);
        prefetch(&op.arrived);
        if let Some(primary) = self.primary(op.pg) {
            prefetch(primary);
        }
    }
}
