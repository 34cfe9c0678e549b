//! The device from which a repair reads. A drive that fails for a moment gives the same error as a bad sector, so the blocks that
//! could not be read are tried again before the repair gives them up.

use super::salvage::blocks::Blocks;
use crate::{Completion, Device, Error, Fault, Io, Range, Result};
use placement::losses::Ledger;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use wire::BLOCK_BYTES;

/// The most blocks that are tried again, which is 4 GiB of lost names.
const DAMAGED_MAX: usize = 1 << 20;

struct Shared {
    device: Box<dyn Device>,
    /// The addresses of the reads of single blocks that are in flight, by their tags.
    reads: BTreeMap<u64, u64>,
    damaged: Vec<u64>,
}

#[derive(Clone)]
pub(super) struct Source(Rc<RefCell<Shared>>);

impl Source {
    pub(super) fn new(device: Box<dyn Device>) -> Self {
        Self(Rc::new(RefCell::new(Shared { device, reads: BTreeMap::new(), damaged: Vec::new() })))
    }

    /// Fails if a block that was taken for lost can be read by now, since another run would bring back more.
    pub(super) fn confirm_damage(&self) -> Result {
        let Shared { device, damaged, .. } = &mut *self.0.borrow_mut();
        damaged.sort_unstable();
        damaged.dedup();

        for address in damaged {
            if Blocks::read(device.as_mut(), *address, BLOCK_BYTES)?.is_damaged == [false] {
                return Err(Error::Device(Fault::Failed));
            }
        }
        Ok(())
    }
}

impl Device for Source {
    fn submit(&mut self, io: Io, tag: u64) {
        let mut shared = self.0.borrow_mut();
        if let Io::Read { address, len: BLOCK_BYTES } = io {
            shared.reads.insert(tag, address);
        }
        shared.device.submit(io, tag);
    }

    fn completed(&mut self, wait: bool) -> Option<Completion> {
        let mut shared = self.0.borrow_mut();
        let completion = shared.device.completed(wait)?;
        if let Some(address) = shared.reads.remove(&completion.tag)
            && completion.result == Err(Fault::Damaged)
            && shared.damaged.len() < DAMAGED_MAX
        {
            shared.damaged.push(address);
        }
        Some(completion)
    }

    fn suspects(&self, ledger: Ledger, addresses: &Range) -> Result<Option<bool>, Fault> {
        self.0.borrow().device.suspects(ledger, addresses)
    }
}
