//! Read delegations and blocking locks. The caller decides when a callback is answered.

use crate::operation::{DELEGRETURN, GETFH, LOCK, OPEN, TEST_STATEID};
use crate::v4::{Open, Session, StateId};
use crate::{Error, LAST_FRAGMENT, Reader, Status, Writer};
use std::io::Write;

const OP_CB_RECALL: u32 = 4;
const OP_CB_SEQUENCE: u32 = 11;
const OP_CB_NOTIFY_LOCK: u32 = 13;

/// How an OPEN names its file.
#[derive(Clone, Copy)]
pub enum Claim<'a> {
    /// `CLAIM_NULL`.
    Name(&'a str),
    /// `CLAIM_PREVIOUS`, with a read delegation.
    Previous,
    /// `CLAIM_DELEGATE_CUR`, or without a name `CLAIM_DELEG_CUR_FH`.
    Delegated(StateId, Option<&'a str>),
}

impl Session {
    /// Opens a file only for reading. It also returns the delegation, if one is granted.
    pub fn open_to_read(&mut self, at: &[u8], claim: Claim<'_>) -> Result<(Open, Option<StateId>), Error> {
        let mut out = Writer::new();
        out.words(&[OPEN, 0, 1, 0]).u64(0).bytes(b"reader").u32(0);
        match claim {
            Claim::Name(name) => out.u32(0).bytes(name.as_bytes()),
            Claim::Previous => out.words(&[1, 1]),
            Claim::Delegated(delegation, Some(name)) => out.u32(2).raw(&delegation).bytes(name.as_bytes()),
            Claim::Delegated(delegation, None) => out.u32(5).raw(&delegation),
        };

        let results = self.run(at, 2, &out.u32(GETFH).to_vec())?;
        let mut results = Reader(&results);
        let state = results.array()?;
        let _change_flags_and_empty_bitmap = results.array::<28>()?;
        let delegation = results.option(Reader::array)?;
        if delegation.is_some() {
            let _recall_and_ace = results.array::<20>()?;
        }

        let _getfh_and_status = results.u64()?;
        Ok((Open { file: results.bytes()?.to_vec(), state, open: state }, delegation))
    }

    /// Takes a shared lock on the whole file.
    pub fn lock_shared(&mut self, open: &Open) -> Result<(), Error> {
        self.on(&open.file, LOCK, |out| {
            out.u32(1).bool(false).u64(0).u64(u64::MAX);
            out.words(&[1, 0]).raw(&open.open).u32(0).u64(0).bytes(b"locker")
        })?;
        Ok(())
    }

    /// Waits for a CB_RECALL, answers it with this status, and returns its delegation.
    pub fn answer_recall(&mut self, status: Status) -> Result<StateId, Error> {
        Ok(Reader(&self.answer_callback(OP_CB_RECALL, status)?).array()?)
    }

    /// Takes an exclusive lock on the whole file. While that is denied, it asks again only after a CB_NOTIFY_LOCK.
    pub fn wait_for_lock(&mut self, open: &Open) -> Result<(), Error> {
        const WRITEW_LT: u32 = 4;

        loop {
            let result = self.on(&open.file, LOCK, |out| {
                out.u32(WRITEW_LT).bool(false).u64(0).u64(u64::MAX);
                out.words(&[1, 0]).raw(&open.open).u32(0).u64(0).bytes(b"locker")
            });
            if result != Err(Status::DENIED.into()) {
                return result.map(drop);
            }

            let arguments = self.answer_callback(OP_CB_NOTIFY_LOCK, Status::OK)?;
            if arguments != Writer::new().bytes(&open.file).u64(self.client).bytes(b"locker").to_vec() {
                return Err(Status::BADXDR.into());
            }
        }
    }

    /// Returns the arguments of the next callback, which must be this operation.
    fn answer_callback(&mut self, opcode: u32, status: Status) -> Result<Vec<u8>, Error> {
        let call = match self.connection.callbacks.pop_front() {
            Some(call) => call,
            None => self.connection.receive_record()?.to_vec(),
        };
        let mut call = Reader(&call);
        let xid = call.u32()?;
        let _headers = call.array::<56>()?;
        let session_and_slots = call.array::<28>()?;
        let _rest = call.array::<8>()?;
        if call.u32()? != opcode {
            return Err(Status::OP_ILLEGAL.into());
        }

        let mut reply = Writer::new();
        reply.words(&[xid, 1, 0, 0, 0, 0]).u32(status.0).bytes(b"").u32(2);
        reply.words(&[OP_CB_SEQUENCE, 0]).raw(&session_and_slots).u32(0).words(&[opcode, status.0]);
        let record = Writer::new().u32(LAST_FRAGMENT | reply.size() as u32).raw(&reply.to_vec()).to_vec();
        self.connection.socket().write_all(&record)?;
        Ok(call.0.to_vec())
    }

    pub fn return_delegation(&mut self, file: &[u8], delegation: StateId) -> Result<(), Error> {
        self.on(file, DELEGRETURN, |out| out.raw(&delegation)).map(drop)
    }

    pub fn test_stateid(&mut self, stateid: StateId) -> Result<Status, Error> {
        let results = self.on(&[], TEST_STATEID, |out| out.u32(1).raw(&stateid))?;
        let mut results = Reader(&results);
        let _count = results.u32()?;
        Ok(Status(results.u32()?))
    }
}
