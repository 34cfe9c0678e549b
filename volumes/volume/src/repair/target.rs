//! The device on which a repair builds. Its header has a mark from before the first change until after the last.

use crate::disk::{COPIES_END, DATABASE_AT, LOG_AT};
use crate::format::REPAIRING;
use crate::repair::salvage::blocks::perform;
use crate::{Completion, Contents, Device, Fault, Io, Range, Result};
use placement::losses::Ledger;
use std::cell::RefCell;
use std::rc::Rc;
use wire::BLOCK_BYTES;

const DISCARD_BYTES: u64 = 32 << 20;

fn marked_header(contents: &Contents, token: u64) -> Vec<u8> {
    let mut header = contents.header(REPAIRING);
    header.truncate(BLOCK_BYTES - size_of::<u64>());
    header.extend(token.to_le_bytes());
    header
}

pub(super) fn token_of(contents: &Contents, header: &[u8]) -> Option<u64> {
    let token = u64::from_le_bytes(*header.last_chunk()?);
    (header == marked_header(contents, token)).then_some(token)
}

struct Shared {
    device: Box<dyn Device>,
    /// The header as the database sees it.
    header: Vec<u8>,
    header_completions: Vec<Completion>,
}

/// To a database it looks like a new image.
#[derive(Clone)]
pub(super) struct Target(Rc<RefCell<Shared>>);

impl Target {
    /// Marks the device, and discards its log and database. That also ends their damage, and leaves no old page for a later repair.
    pub(super) fn prepare(
        mut device: Box<dyn Device>,
        contents: &Contents,
        token: u64,
        pages: u64,
    ) -> Result<Self> {
        perform(device.as_mut(), Io::Write { address: 0, bytes: marked_header(contents, token) })?;

        for (start, len) in [(LOG_AT, COPIES_END - LOG_AT), (DATABASE_AT, pages * BLOCK_BYTES as u64)] {
            let end = placement::files::DATA_AT.min(start + len);
            for address in (start..end).step_by(DISCARD_BYTES as usize) {
                perform(device.as_mut(), Io::Discard { address, len: DISCARD_BYTES })?;
            }
        }

        let shared = Shared { device, header: vec![0; BLOCK_BYTES], header_completions: Vec::new() };
        Ok(Self(Rc::new(RefCell::new(shared))))
    }

    /// Puts the database's header in place of the mark.
    pub(super) fn publish(self) -> Result {
        let Shared { device, header, .. } = &mut *self.0.borrow_mut();
        perform(device.as_mut(), Io::Write { address: 0, bytes: header.clone() })?;
        Ok(())
    }
}

impl Device for Target {
    fn submit(&mut self, io: Io, tag: u64) {
        let shared = &mut *self.0.borrow_mut();
        let bytes = match io {
            Io::Read { address: 0, .. } => shared.header.clone(),
            Io::Write { address: 0, bytes } => {
                shared.header = bytes;
                Vec::new()
            }
            io => return shared.device.submit(io, tag),
        };
        shared.header_completions.push(Completion { tag, result: Ok(bytes) });
    }

    fn suspects(&self, _: Ledger, _: &Range) -> Result<Option<bool>, Fault> {
        Ok(Some(false))
    }

    fn completed(&mut self, wait: bool) -> Option<Completion> {
        let shared = &mut *self.0.borrow_mut();
        shared.header_completions.pop().or_else(|| shared.device.completed(wait))
    }
}
