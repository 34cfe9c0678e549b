//! The memory windows through which the peer fetches large payloads.
//!
//! # Invariants
//!
//! - A window goes from `Free` through `Open`, `Read` and `Closing` back to `Free`. The peer causes only the step to `Read`.
//! - A window keeps its memory until the device has completed its invalidation.
//! - Each opening has another key than the one before.

use super::{Descriptor, LinkError, Span};
use reactor::IoBuf;
use reactor::invariant::{OrBug, holds};
use std::collections::VecDeque;

/// The bits of a key that its owner chooses (`ibv_inc_rkey`).
const KEY_TAG_MASK: u32 = 0xff;

#[derive(Clone, Copy, PartialEq, Eq)]
enum WindowState {
    Free,
    /// The peer may read.
    Open,
    /// The peer has read, and the invalidation has yet to be posted.
    Read,
    Closing,
}

struct Window {
    key: u32,
    state: WindowState,
    memory: Option<IoBuf>,
    /// The request that the memory belongs to, if it is the host program's.
    lent_for: Option<u64>,
}

/// A window that is to be invalidated.
pub(super) struct ClosingWindow {
    pub(super) number: u16,
    pub(super) key: u32,
}

#[derive(Default)]
pub(super) struct Windows {
    all: Vec<Window>,
    free: Vec<u16>,
    /// Those in the state `Read`.
    to_close: VecDeque<u16>,
    /// How many lie over the host program's memory.
    lent: usize,
    exposed_bytes: usize,
}

impl Windows {
    pub(super) fn new(keys: &[u32]) -> Self {
        let window = |key: &u32| Window { key: *key, state: WindowState::Free, memory: None, lent_for: None };
        Self {
            all: keys.iter().map(window).collect(),
            free: (0..keys.len() as u16).rev().collect(),
            to_close: VecDeque::with_capacity(keys.len()),
            lent: 0,
            exposed_bytes: 0,
        }
    }

    /// Whether the device has given none.
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether there are windows, and all are in use.
    pub(super) fn are_exhausted(&self) -> bool {
        self.free.is_empty() && !self.is_empty()
    }

    pub(super) fn are_all_free(&self) -> bool {
        self.free.len() == self.all.len()
    }

    pub(super) fn has_any_to_close(&self) -> bool {
        !self.to_close.is_empty()
    }

    pub(super) fn exposed_bytes(&self) -> usize {
        self.exposed_bytes
    }

    /// The memory behind the windows.
    pub(super) fn exposed(&self) -> impl Iterator<Item = &IoBuf> {
        self.all.iter().filter_map(|window| window.memory.as_ref())
    }

    /// Whether the peer may still read memory of the host program that belongs to this request.
    pub(super) fn lends(&self, request: u64) -> bool {
        self.lent > 0 && self.all.iter().any(|window| window.lent_for == Some(request))
    }

    /// Assigns a free window, if there is one, to a part of a request's payload.
    pub(super) fn open(&mut self, part: IoBuf, request: u64) -> Option<Descriptor> {
        let number = self.free.pop()?;
        let window = self.all.get_mut(usize::from(number)).or_bug()?;
        holds(window.state == WindowState::Free);

        let Span { addr, len } = Span::of(&part);
        let key = window.key & !KEY_TAG_MASK | window.key.wrapping_add(1) & KEY_TAG_MASK;
        let lent_for = part.is_foreign().then_some(request);

        self.lent += usize::from(lent_for.is_some());
        self.exposed_bytes += part.len();
        *window = Window { key, state: WindowState::Open, memory: Some(part), lent_for };
        Some(Descriptor { addr, key, len, window: number })
    }

    /// Takes the peer's word that it has read what lies behind a window.
    pub(super) fn on_read(&mut self, number: u16) -> Result<(), LinkError> {
        match self.all.get_mut(usize::from(number)) {
            Some(window) if window.state == WindowState::Open => window.state = WindowState::Read,
            _ => return Err(LinkError::Window(number)),
        }
        self.to_close.push_back(number);
        Ok(())
    }

    pub(super) fn close_next(&mut self) -> Option<ClosingWindow> {
        let number = self.to_close.pop_front()?;
        let window = self.all.get_mut(usize::from(number)).or_bug()?;
        holds(window.state == WindowState::Read);

        window.state = WindowState::Closing;
        Some(ClosingWindow { number, key: window.key })
    }

    pub(super) fn on_closed(&mut self, number: u16) {
        let Some(window) = self.all.get_mut(usize::from(number)).or_bug() else { return };
        holds(window.state == WindowState::Closing);

        window.state = WindowState::Free;
        self.exposed_bytes -= window.memory.take().or_bug().map_or(0, |memory| memory.len());
        self.lent -= usize::from(window.lent_for.take().is_some());
        self.free.push(number);
    }
}
