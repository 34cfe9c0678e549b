//! Blocking I/O on a device, in which a block without a good copy is not an error.

use crate::{Device, Error, Fault, Io, Result};
use placement::losses::{LEDGER_AT, LEDGER_BYTES, Ledger};
use wire::BLOCK_BYTES;

/// This many bytes without contents end a log or database whose length is lost, unless they end in a block that may be lost.
const BLANK_RUN_BYTES: usize = 4 << 20;
/// This many end it in any case. A placement group takes stripes of 4 MiB, and a loss does not take 32 adjacent ones.
const SUSPECT_RUN_BYTES: usize = 128 << 20;

/// Whether a blank block may stand for a lost one, if the device can tell.
pub(super) fn suspects(device: &mut dyn Device, address: u64) -> Result<Option<bool>> {
    let address = address - address % BLOCK_BYTES as u64;
    let block = Blocks::read(device, address, BLOCK_BYTES)?;
    let ledger = Blocks::read(device, LEDGER_AT, LEDGER_BYTES)?;
    if block.is_damaged.contains(&true) || ledger.is_damaged.contains(&true) {
        return Ok(Some(true));
    }
    device
        .suspects(Ledger::decode(&ledger.bytes), &(address..address + BLOCK_BYTES as u64))
        .map_err(Error::Device)
}

/// Whether nothing can follow so many blank pages or frames, of which the last is at this address.
pub(super) fn is_end(device: &mut dyn Device, blank_pages: usize, address: u64) -> Result<bool> {
    let bytes = blank_pages * BLOCK_BYTES;
    Ok(bytes >= SUSPECT_RUN_BYTES
        || (bytes.is_multiple_of(BLANK_RUN_BYTES) && suspects(device, address)? != Some(true)))
}

/// Does one operation. No other may be in flight.
pub(crate) fn perform(device: &mut dyn Device, io: Io) -> Result<Vec<u8>> {
    device.submit(io, 0);
    device.completed(true).map_or(Err(Fault::Lost), |done| done.result).map_err(Error::Device)
}

#[derive(Default)]
pub(crate) struct Blocks {
    /// A damaged block has zeroes here, as it has after its loss was accepted.
    pub bytes: Vec<u8>,
    /// One flag for each block.
    pub is_damaged: Vec<bool>,
}

impl Blocks {
    pub(crate) fn read(device: &mut dyn Device, address: u64, len: usize) -> Result<Self> {
        let mut blocks = Self::default();
        blocks.append(device, address, len)?;
        Ok(blocks)
    }

    /// Reads whole blocks. Any fault but damage is an error, since the blocks may still be there.
    pub(super) fn append(&mut self, device: &mut dyn Device, address: u64, len: usize) -> Result {
        match perform(device, Io::Read { address, len }) {
            Ok(bytes) => {
                self.bytes.extend(bytes);
                self.is_damaged.resize(self.bytes.len() / BLOCK_BYTES, false);
            }
            Err(Error::Device(Fault::Damaged)) if len == BLOCK_BYTES => {
                self.bytes.extend([0; BLOCK_BYTES]);
                self.is_damaged.push(true);
            }
            Err(Error::Device(Fault::Damaged)) => {
                let half = (len / 2).next_multiple_of(BLOCK_BYTES);
                self.append(device, address, half)?;
                self.append(device, address + half as u64, len - half)?;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
