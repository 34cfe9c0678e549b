//! The devices of a rescued volume: its image on the disks, and a scratch file for repaired names.

use super::disks::LockedDisks;
use engine_rescue::{BlockState, Blocks, OpenImage};
use placement::files::VOLUME_BYTES;
use placement::losses::{LEDGER_AT, Ledger};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use volume::{Completion, Device, Fault, Io, Range};
use wire::BLOCK_BYTES;

enum Backing {
    Source(Rc<Source>),
    Scratch(Rc<Scratch>),
}

/// A device that does each operation when it is submitted.
struct Synchronous {
    backing: Backing,
    completions: VecDeque<Completion>,
}

impl Synchronous {
    fn boxed(backing: Backing) -> Box<dyn Device> {
        Box::new(Self { backing, completions: VecDeque::new() })
    }
}

impl Device for Synchronous {
    fn submit(&mut self, io: Io, tag: u64) {
        let result = match &self.backing {
            Backing::Source(source) => source.perform(io),
            Backing::Scratch(scratch) => scratch.perform(io).map_err(|error| {
                scratch.failure.set(Some(error));
                Fault::Failed
            }),
        };
        self.completions.push_back(Completion { tag, result });
    }

    fn completed(&mut self, _wait: bool) -> Option<Completion> {
        self.completions.pop_front()
    }

    fn suspects(&self, _: Ledger, addresses: &Range) -> Result<Option<bool>, Fault> {
        Ok(Some(matches!(&self.backing, Backing::Source(source) if source.suspects(addresses))))
    }
}

/// A volume's image on the disks.
pub struct Source {
    disks: LockedDisks,
    pub image: RefCell<OpenImage>,
    /// `None` if it cannot be read, or there is no catalogue.
    ledger: Option<Ledger>,
}

impl Source {
    pub fn new(disks: LockedDisks, mut image: OpenImage) -> Result<Rc<Self>, engine_rescue::Error> {
        let stored = image.read(&disks.all(), &(LEDGER_AT..VOLUME_BYTES))?;
        let mut ledger = None;
        if let Some(accepted) = &disks.losses
            && !stored.states.contains(&BlockState::Lost)
        {
            ledger = Some(Ledger::decode(&stored.bytes).with_losses(accepted, image.id()));
        }
        Ok(Rc::new(Self { disks, image: RefCell::new(image), ledger }))
    }

    /// Whether a hole at these addresses may be a loss, and not zeroes that take no space.
    pub fn suspects(&self, addresses: &Range) -> bool {
        self.ledger.as_ref().is_none_or(|ledger| ledger.suspects(addresses))
    }

    pub fn read(&self, range: &Range) -> io::Result<Blocks> {
        self.image.borrow_mut().read(&self.disks.all(), range).map_err(io::Error::other)
    }

    /// A device that refuses everything but reads.
    pub fn device(self: &Rc<Self>) -> Box<dyn Device> {
        Synchronous::boxed(Backing::Source(self.clone()))
    }

    fn perform(&self, io: Io) -> Result<Vec<u8>, Fault> {
        let Io::Read { address, len } = io else { return Err(Fault::Failed) };
        let range = address..address.saturating_add(len as u64);
        let Blocks { mut bytes, states } = self.read(&range).map_err(|_| Fault::Failed)?;
        if states.contains(&BlockState::Lost) {
            return Err(Fault::Damaged);
        }

        bytes.drain(..address as usize % BLOCK_BYTES);
        bytes.truncate(len);
        Ok(bytes)
    }
}

/// A sparse file that stands in for the part of an image that has the names.
pub struct Scratch {
    file: File,
    /// Why an operation has failed, which a `Fault` cannot tell.
    pub failure: Cell<Option<io::Error>>,
}

impl Scratch {
    pub fn new(file: File) -> Rc<Self> {
        Rc::new(Self { file, failure: Cell::new(None) })
    }

    pub fn device(self: &Rc<Self>) -> Box<dyn Device> {
        Synchronous::boxed(Backing::Scratch(self.clone()))
    }

    fn perform(&self, io: Io) -> io::Result<Vec<u8>> {
        let size = self.file.metadata()?.len();
        let zeroes_within_file =
            |address: u64, len: u64| vec![0; size.saturating_sub(address).min(len) as usize];
        match io {
            Io::Read { address, len } => {
                let mut bytes = zeroes_within_file(address, len as u64);
                self.file.read_exact_at(&mut bytes, address)?;
                bytes.resize(len, 0);
                return Ok(bytes);
            }
            Io::Write { address, bytes } => self.file.write_all_at(&bytes, address)?,
            Io::Discard { address, len } => {
                self.file.write_all_at(&zeroes_within_file(address, len), address)?
            }
        }
        Ok(Vec::new())
    }
}
