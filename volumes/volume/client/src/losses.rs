//! Tells lost data from written zeroes, by the volume's ledger (`placement::losses`), and reads and writes that for a leader.

use crate::event_loop::CANCEL_CHECK_INTERVAL;
use crate::{Error, EventLoop, Hub, Protocol};
use client::{ImageHandle, IoDone, IoError, Op};
use placement::losses::{LEDGER_AT, LEDGER_BYTES, Ledger};
use reactor::IoBuf;
use std::cell::RefCell;
use std::ops::DerefMut;
use std::rc::Rc;
use wire::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The tag of a leader's I/O on its ledger. No tag of a volume has this bit.
const LEDGER_TAG: u64 = 1 << 60;

/// The addresses of the blocks of which all that was read is zeroes. `data` was read at `address`.
pub fn zero_blocks(address: u64, data: &[u8]) -> impl Iterator<Item = u64> {
    let rest_of_first_block = BLOCK_BYTES - address as usize % BLOCK_BYTES;
    let (head, aligned) = data.split_at(data.len().min(rest_of_first_block));

    let pieces = std::iter::once(head).chain(aligned.chunks(BLOCK_BYTES));
    let blocks = (address - address % BLOCK..).step_by(BLOCK_BYTES);
    pieces.zip(blocks).filter(|(piece, _)| [0; BLOCK_BYTES].starts_with(piece)).map(|(_, block)| block)
}

fn buffer(len: usize) -> Result<IoBuf, IoError> {
    IoBuf::heap(len).map_err(|_| IoError::Invalid)
}

fn ledger_of(done: IoDone) -> Result<Ledger, IoError> {
    match done.result {
        Ok(()) => Ok(Ledger::decode(done.buf.ok_or(IoError::Invalid)?.as_slice())),
        Err(IoError::Corrupt) => Ok(Ledger::unknown()),
        Err(error) => Err(error),
    }
}

/// Fails with `Corrupt` if zeroes in what was read at `address` stand for lost data. `hub` borrows the thread's hub.
pub async fn verify_zeroes<P: Protocol, H: DerefMut<Target = Hub<P>>>(
    hub: impl Fn() -> H,
    image: ImageHandle,
    address: u64,
    data: &[u8],
) -> Result<(), IoError> {
    if zero_blocks(address, data).next().is_none() {
        return Ok(());
    }

    let ledger = current_ledger(&hub, image).await?;
    if !ledger.suspects(&(address..address + data.len() as u64)) {
        return Ok(());
    }
    let suspects: Vec<u64> =
        zero_blocks(address, data).filter(|block| ledger.suspects(&(*block..block + BLOCK))).collect();
    let (Some(first), Some(last)) = (suspects.first(), suspects.last()) else { return Ok(()) };

    let index_of = |block: &u64| ((block - first) / BLOCK) as usize;
    let question =
        hub().submit_owned(image, Op::Written { offset: *first, buf: buffer(index_of(last) + 1)? });
    let done = question.await;
    done.result?;

    let stored = done.buf.ok_or(IoError::Invalid)?;
    let are_stored = suspects.iter().all(|block| stored.as_slice().get(index_of(block)) == Some(&1));
    if are_stored { Ok(()) } else { Err(IoError::Corrupt) }
}

/// A settled ledger changes only after the metadata's losses, so it is kept until then.
async fn current_ledger<P: Protocol, H: DerefMut<Target = Hub<P>>>(
    hub: &impl Fn() -> H,
    image: ImageHandle,
) -> Result<Rc<Ledger>, IoError> {
    if let Some(ledger) = hub().ledgers.get(&image) {
        return Ok(ledger.clone());
    }

    let read = hub().submit_owned(image, Op::Read { offset: LEDGER_AT, buf: buffer(LEDGER_BYTES)? });
    let stored = ledger_of(read.await)?;

    let mut borrowed = hub();
    let hub = &mut *borrowed;
    let client = hub.event_loop.client();
    let volume = client.info(image).ok_or(IoError::FENCED)?.id;
    let ledger = Rc::new(stored.with_losses(&hub.catalog().losses, volume));

    if ledger.is_settled() || client.snapshot_of(image).is_some() {
        hub.ledgers.retain(|handle, _| client.info(*handle).is_some());
        hub.ledgers.insert(image, ledger.clone());
    }
    Ok(ledger)
}

/// A leader's way to its ledger, between turns. The volume's own completions stay queued meanwhile.
pub struct LedgerFile<'a> {
    pub event_loop: &'a RefCell<EventLoop>,
    pub image: ImageHandle,
    /// It is called before each sleep, and returns whether to keep waiting. It may borrow the event loop.
    pub while_waiting: &'a dyn Fn() -> bool,
}

impl LedgerFile<'_> {
    /// Returns `None` after a disk's error, which may pass.
    pub fn read(&self) -> Result<Option<Ledger>, Error> {
        let buf = IoBuf::heap(LEDGER_BYTES).map_err(Error::transport)?;
        let done = self.run(Op::Read { offset: LEDGER_AT, buf })?;
        match ledger_of(done) {
            Ok(ledger) => Ok(Some(ledger)),
            Err(IoError::Device) => Ok(None),
            Err(error) => Err(volume::Error::Device(crate::device::fault_of(error)).into()),
        }
    }

    /// Returns whether the ledger was written, which it is not in a full pool.
    pub fn write(&self, ledger: &Ledger) -> Result<bool, Error> {
        // Writing the whole object replaces any bad block in it.
        let mut bytes = ledger.encode();
        bytes.resize(LEDGER_BYTES, 0);

        let buf = IoBuf::from_vec(bytes).map_err(Error::transport)?;
        Ok(self.run(Op::Write { offset: LEDGER_AT, buf })?.result.is_ok())
    }

    fn run(&self, op: Op) -> Result<IoDone, Error> {
        self.event_loop.borrow_mut().submit(self.image, op, LEDGER_TAG);

        let mut others = Vec::new();
        while (self.while_waiting)() {
            let mut event_loop = self.event_loop.borrow_mut();
            match event_loop.next_io() {
                Some(done) if done.user == LEDGER_TAG => {
                    event_loop.put_back(others);
                    return Ok(done);
                }
                Some(done) => others.push(done),
                None => event_loop.poll(CANCEL_CHECK_INTERVAL)?,
            }
        }
        Err(Error::Cancelled)
    }
}
