//! The answer to a block status request. The range is asked about in rounds of a few windows, each as long as the longest
//! operation. A client that wants one extent only, as QEMU does, is answered as soon as that extent has ended.

use crate::extents::{ALLOCATION, DIRTY, Extent, extend};
use crate::handshake::Agreed;
use crate::limits::{EXTENTS_MAX, STATUS_PIECES_MAX};
use crate::proto::{self, Cookie, Request, chunk, command_flag};
use client::{MAX_IO_BYTES, Op};
use reactor::IoBuf;
use wire::{BLOCK_BYTES, Layer};

/// A context that the client has chosen, and what is known in it.
struct Context {
    id: u32,
    /// The snapshot, for a dirty bitmap.
    since: Option<Layer>,
    extents: Vec<Extent>,
}

/// A request's answer so far.
pub(crate) struct BlockStatus {
    contexts: Vec<Context>,
    /// Where this round begins, and where the request ends.
    offset: u64,
    end: u64,
    first_only: bool,
    /// A byte for each block, by window and then by context: the parts of this round.
    maps: Vec<Option<IoBuf>>,
}

impl BlockStatus {
    pub(crate) fn new(request: &Request, agreed: &Agreed) -> Self {
        let contexts: Vec<Context> =
            agreed.contexts().map(|(id, since)| Context { id, since, extents: Vec::new() }).collect();
        Self {
            // The first round has one window.
            maps: vec![None; contexts.len()],
            contexts,
            offset: request.offset,
            end: request.offset + u64::from(request.len),
            first_only: request.has(command_flag::REQ_ONE),
        }
    }

    /// Where a window of this round begins and ends.
    fn window(&self, nth: usize) -> (u64, u64) {
        let start = self.offset - self.offset % BLOCK_BYTES as u64 + nth as u64 * MAX_IO_BYTES;
        (start.max(self.offset), (start + MAX_IO_BYTES).min(self.end))
    }

    /// The operation for a part of this round; `None` past the last one.
    pub(crate) fn op(&self, part: u16) -> Option<Op> {
        let (part, contexts) = (usize::from(part), self.contexts.len());
        self.maps.get(part)?;
        let (from, to) = self.window(part / contexts);
        let offset = from - from % BLOCK_BYTES as u64;
        let buf = IoBuf::heap((to - offset).div_ceil(BLOCK_BYTES as u64) as usize).ok()?;
        Some(match self.contexts.get(part % contexts)?.since {
            Some(since) => Op::Changed { offset, buf, since },
            None => Op::Written { offset, buf },
        })
    }

    /// Takes a part's map. Without one, all of its window counts as written.
    pub(crate) fn part_done(&mut self, part: u16, map: Option<IoBuf>) {
        if let Some(place) = self.maps.get_mut(usize::from(part)) {
            *place = map;
        }
    }

    /// Ends a round whose parts have all ended. True when another one is wanted.
    pub(crate) fn next_round(&mut self) -> bool {
        let (contexts, mut reached) = (self.contexts.len().max(1), self.offset);
        for (nth, maps) in std::mem::take(&mut self.maps).chunks(contexts).enumerate() {
            let (from, to) = self.window(nth);
            for (Context { since, extents, .. }, map) in self.contexts.iter_mut().zip(maps) {
                let flags = since.map_or(ALLOCATION, |_| DIRTY);
                extend(extents, from, to, map.as_ref().map(IoBuf::as_slice), flags);
            }
            reached = to;
        }
        self.offset = reached;
        let most = if self.first_only { 1 } else { EXTENTS_MAX };
        if self.contexts.iter().all(|context| context.extents.len() <= most) {
            let left = (self.end - self.offset).div_ceil(MAX_IO_BYTES) as usize;
            self.maps.resize(left.min((STATUS_PIECES_MAX / contexts).max(1)) * contexts, None);
        }
        !self.maps.is_empty()
    }

    /// Appends the answer: a chunk for each context.
    pub(crate) fn put(&self, cookie: Cookie, out: &mut Vec<u8>) {
        for (nth, Context { id, extents, .. }) in self.contexts.iter().enumerate() {
            let count = if self.first_only { 1 } else { extents.len() };
            let flags = if nth + 1 == self.contexts.len() { chunk::DONE } else { 0 };
            proto::put_chunk(out, cookie, flags, chunk::BLOCK_STATUS, 4 + 8 * count as u32);
            out.extend_from_slice(&id.to_be_bytes());
            for extent in extents.iter().take(count) {
                out.extend_from_slice(&extent.len.to_be_bytes());
                out.extend_from_slice(&extent.flags.to_be_bytes());
            }
        }
    }
}
