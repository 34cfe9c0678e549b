//! An image in memory, for the tests of this crate.

use crate::{Completion, Contents, Database, Device, Fault, Io, Result};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use wire::BLOCK_BYTES;

pub(crate) const CONTENTS: Contents =
    Contents { name: "test", kind: 0, schema: "", migrations: &[], vital_tables: &[] };

#[derive(Default)]
pub(crate) struct ImageState {
    pub blocks: BTreeMap<u64, Vec<u8>>,
    completions: Vec<Completion>,
    pub reads: u64,
    pub discards: u64,
    /// Discards fail with this, and do nothing.
    pub discard_fault: Option<Fault>,
    /// The same for writes.
    pub write_fault: Option<Fault>,
}

/// Clones are the same image.
#[derive(Clone, Default)]
pub(crate) struct Image(pub Rc<RefCell<ImageState>>);

impl Image {
    pub(crate) fn open(&self, contents: &Contents) -> Result<Database> {
        Database::open_live(Box::new(self.clone()), contents)
    }

    /// What a crash would leave now.
    pub(crate) fn copy(&self) -> Self {
        let blocks = self.0.borrow().blocks.clone();
        Self(Rc::new(RefCell::new(ImageState { blocks, ..ImageState::default() })))
    }
}

impl Device for Image {
    fn submit(&mut self, io: Io, tag: u64) {
        let state = &mut *self.0.borrow_mut();
        let from = |address: u64| (address..).step_by(BLOCK_BYTES);
        let mut read = Vec::new();
        let mut fault = None;

        match io {
            Io::Read { address, len } => {
                state.reads += 1;
                for at in from(address).take(len / BLOCK_BYTES) {
                    read.extend_from_slice(state.blocks.get(&at).map_or(&[0; BLOCK_BYTES], Vec::as_slice));
                }
            }
            Io::Write { .. } if state.write_fault.is_some() => fault = state.write_fault,
            Io::Write { address, bytes } => {
                state.blocks.extend(from(address).zip(bytes.chunks(BLOCK_BYTES).map(<[u8]>::to_vec)));
            }
            Io::Discard { address, len } => {
                state.discards += 1;
                fault = state.discard_fault;
                for at in from(address).take_while(|at| *at < address + len && fault.is_none()) {
                    state.blocks.remove(&at);
                }
            }
        }
        state.completions.push(Completion { tag, result: fault.map_or(Ok(read), Err) });
    }

    fn completed(&mut self, _: bool) -> Option<Completion> {
        self.0.borrow_mut().completions.pop()
    }
}
