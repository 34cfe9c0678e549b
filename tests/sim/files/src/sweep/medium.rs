//! An image in memory that has lost blocks, and whose writer can be cut off.

use crate::image::{BLOCK, Blocks, numbers};
use placement::losses::Ledger;
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use volume::{Completion, Device, Fault, Io, Range};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// The block has no good copy. Reads fail until it is overwritten.
    Error,
    /// Somebody has accepted the loss.
    Zeroes,
}

#[derive(Clone, Default)]
struct State {
    blocks: Blocks,
    unreadable: BTreeSet<u64>,
    /// All blocks that were ever lost.
    lost: BTreeSet<u64>,
    /// Writes and discards, so far and at most.
    writes: u64,
    writes_max: Option<u64>,
}

impl State {
    fn write(&mut self, address: u64, bytes: &[u8]) {
        self.blocks.write(address, bytes);
        let whole = address.div_ceil(BLOCK)..(address + bytes.len() as u64) / BLOCK;
        self.unreadable.retain(|block| !whole.contains(block));
    }

    fn execute(&mut self, io: Io) -> Result<Vec<u8>, Fault> {
        match io {
            Io::Read { address, len } => {
                if self.unreadable.range(numbers(address, len as u64)).next().is_some() {
                    return Err(Fault::Damaged);
                }
                return Ok(self.blocks.read(address, len));
            }
            Io::Write { address, bytes } if self.writes_max == Some(self.writes) => {
                // A write that is cut off is torn.
                self.write(address, &bytes[..bytes.len() / 2 / BLOCK as usize * BLOCK as usize]);
                return Err(Fault::Lost);
            }
            Io::Discard { .. } if self.writes_max == Some(self.writes) => return Err(Fault::Lost),
            Io::Write { address, bytes } => self.write(address, &bytes),
            Io::Discard { address, len } => {
                self.blocks.0.retain(|block, _| !numbers(address, len).contains(block));
                self.unreadable.retain(|block| !numbers(address, len).contains(block));
            }
        }
        self.writes += 1;
        Ok(Vec::new())
    }
}

/// Clones are the same image.
#[derive(Clone, Default)]
pub struct Medium(Rc<RefCell<State>>);

impl Medium {
    /// Another image with the same blocks and losses.
    pub fn copy(&self) -> Self {
        Self(Rc::new(RefCell::new(State { writes: 0, writes_max: None, ..self.0.borrow().clone() })))
    }

    pub fn device(&self) -> Box<dyn Device> {
        Box::new(Port { medium: self.clone(), completions: VecDeque::new() })
    }

    pub fn written(&self) -> BTreeSet<u64> {
        self.0.borrow().blocks.0.keys().copied().collect()
    }

    pub fn lose(&self, blocks: &BTreeSet<u64>, loss: Loss) {
        let mut state = self.0.borrow_mut();
        state.blocks.0.retain(|block, _| !blocks.contains(block));
        state.lost.extend(blocks);
        if loss == Loss::Error {
            state.unreadable.extend(blocks);
        }
    }

    pub fn cut_off_after(&self, writes: u64) {
        self.0.borrow_mut().writes_max = Some(writes);
    }

    pub fn writes(&self) -> u64 {
        self.0.borrow().writes
    }

    pub fn is_same_from(&self, other: &Self, address: u64) -> bool {
        let first = address / BLOCK;
        self.0.borrow().blocks.0.range(first..).eq(other.0.borrow().blocks.0.range(first..))
    }

    /// Reads as a gateway does, which learns from the cluster that data is lost.
    pub fn read(&self, address: u64, len: u64) -> Option<Vec<u8>> {
        let state = self.0.borrow();
        let is_intact = state.lost.range(numbers(address, len)).next().is_none();
        is_intact.then(|| state.blocks.read(address, len as usize))
    }

    pub fn write(&self, address: u64, bytes: &[u8]) {
        self.0.borrow_mut().write(address, bytes);
    }
}

struct Port {
    medium: Medium,
    completions: VecDeque<Completion>,
}

impl Device for Port {
    fn submit(&mut self, io: Io, tag: u64) {
        let result = self.medium.0.borrow_mut().execute(io);
        self.completions.push_back(Completion { tag, result });
    }

    fn completed(&mut self, _: bool) -> Option<Completion> {
        self.completions.pop_front()
    }

    fn suspects(&self, _: Ledger, addresses: &Range) -> Result<Option<bool>, Fault> {
        let blocks = numbers(addresses.start, addresses.end - addresses.start);
        Ok(Some(self.medium.0.borrow().lost.range(blocks).next().is_some()))
    }
}
