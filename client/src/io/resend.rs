//! Unanswered changes of a client that has asked for *at most once*, because a second effect could undo another client's write.
//!
//! Such a change is sent again as an *inquiry*, which the primary never applies. The first of these that holds decides:
//!
//! 1. The primary recognises it: it is done.
//! 2. The primary's memory covers the first try: that was not applied, and the change is sent again.
//! 3. A read finds its data there: it is done.
//! 4. It was either overwritten or never applied, and nobody can tell which: it fails with `IoError::OutcomeUnknown`.

use super::Io;
use super::step::NextStep;
use crate::error::IoError;
use crate::index::PartIndex;
use crate::part::{Doubt, IoKind, OpState, Part};
use reactor::invariant::OrBug;
use reactor::{Frame, Mono, frames};
use wire::frame::FLAG_LAYERS;
use wire::resend::{Coverage, FLAG_INQUIRY, UNRECOGNISED};
use wire::{BLOCK_BYTES, FrameKind, Header, Status};

/// A try's age is raised by this fraction of itself, since the primary's clock may run faster than the client's.
const DRIFT_DIVISOR: u64 = 5;

/// Turns the frame of a change in doubt into the one that its stage asks for.
#[cold]
pub(super) fn reframe_in_doubt(frame: &mut Frame, doubt: Doubt) {
    if doubt.is_comparing {
        let Header { request, pg, epoch, object, block, blocks, .. } = frame.header;
        let read = Header::new(FrameKind::Read, request);
        *frame = frames::bare(Header { flags: FLAG_LAYERS, pg, epoch, object, block, blocks, ..read });
    } else if frame.header.kind != FrameKind::Read {
        frame.header.flags |= FLAG_INQUIRY;
    }
}

fn covers(coverage: Coverage, doubt: Doubt, now: Mono) -> bool {
    let age_ns = now.since(doubt.sent_at);
    doubt.epoch > coverage.after_epoch || age_ns + age_ns / DRIFT_DIVISOR < coverage.within_ns
}

/// Whether a change would leave its blocks as they are.
fn has_effect_of(blocks: &[u8], part: &Part, op: &OpState) -> bool {
    let skip = usize::from(part.skip);
    let Some(stored) = blocks.get(skip..skip + part.len_bytes()).or_bug() else { return false };
    if part.kind == IoKind::Zero {
        return stored.iter().all(|byte| *byte == 0);
    }

    let at = part.offset_in(op);
    op.buf.as_ref().and_then(|buf| buf.as_slice().get(at..at + stored.len())) == Some(stored)
}

impl Io {
    /// Applies a reply to a change in doubt. `None`: the reply means what it does for any part.
    #[cold]
    pub(super) fn apply_reply_in_doubt(&mut self, index: PartIndex, frame: &Frame) -> Option<NextStep> {
        let part = self.parts.get_mut(index).or_bug()?;
        let doubt = part.doubt.or_bug()?;
        if doubt.is_comparing {
            return self.compare_stored(index, frame);
        }
        if frame.header.status != UNRECOGNISED {
            return None;
        }

        if covers(frame.header.coverage(), doubt, self.now) {
            part.doubt = None;
        } else {
            part.doubt = Some(Doubt { is_comparing: true, ..doubt });
            part.parent_read = None;
        }
        Some(NextStep::Continue)
    }

    fn compare_stored(&mut self, index: PartIndex, frame: &Frame) -> Option<NextStep> {
        const UNKNOWN: NextStep = NextStep::Fail(IoError::OutcomeUnknown);
        let status = frame.header.status;
        if status != Status::Ok {
            return Some(if status.is_retryable() { NextStep::Retry } else { UNKNOWN });
        }

        let part = self.parts.get(index).or_bug()?;
        let op = self.ops.get(part.op).or_bug()?;
        let whole = usize::from(part.blocks) * BLOCK_BYTES;
        let Some(blocks) = frame.payload.as_ref().filter(|it| it.len() == whole && it.matches(&frame.crcs))
        else {
            return Some(self.count_corrupt());
        };
        Some(if has_effect_of(blocks.as_slice(), part, op) { NextStep::Done } else { UNKNOWN })
    }
}
