//! Clients and their sessions.

use super::failover::{DeadSession, Step};
use super::lease::Work;
use super::state::{Client, Limits, Progress, Session, SessionId, Slot, State};
use super::{Compound, OPAQUE_BYTES_MAX};
use crate::rpc::{AUTH_NONE, AUTH_SYS, User};
use crate::xdr::{Reader, Writer};
use crate::{Host, RECORD_BYTES_MAX, Server, Status, digest, octets};
use files_protocol::{ClientId, IdempotencyKey};
use std::rc::Rc;

const CLIENTS_MAX: usize = 4096;
/// Containers with one address are each a client.
const HOST_CLIENTS_MAX: usize = 512;
const CLIENT_SESSIONS_MAX: usize = 8;
/// Beyond this many sessions a client gets only one, and that has few slots.
const FULL_SESSIONS_MAX: usize = 512;
const SLOTS_MAX: u32 = 64;
const FEW_SLOTS: u32 = 8;
const OPERATIONS_MAX: u32 = 64;
/// Longest reply that a slot keeps.
const CACHED_BYTES_MAX: u32 = 4096;
/// A message with a SEQUENCE alone takes so much.
const MESSAGE_BYTES_MIN: u32 = 80;
const SEQUENCE_RESULT_BYTES: usize = 36;
/// Of a client's name in its label.
const LABEL_BYTES_MAX: usize = 128;

/// Flags of EXCHANGE_ID.
const KNOWN_FLAGS: u32 = 0x4007_0103;
const UPDATE: u32 = 0x4000_0000;
const CONFIRMED: u32 = 0x8000_0000;
const NO_LAYOUTS: u32 = 0x1_0000;
/// A flag of SEQUENCE.
const SOME_STATE_REVOKED: u32 = 0x10;
const RPCSEC_GSS: u32 = 6;

/// So many bytes of a request's operations tell it from another one that its client has sent with the same sequence number.
const CHECKSUM_BYTES_MAX: usize = 1024;

/// What a request has in common with its retries, on any connection and at any gateway. Its call number may change.
#[derive(Clone, Copy)]
pub(super) struct RequestId {
    pub(super) session: SessionId,
    pub(super) slot: u32,
    pub(super) sequence: u32,
    checksum: u32,
}

impl RequestId {
    /// The name of a change of the operation with this index.
    pub(super) fn once(&self, index: u32, step: Step) -> IdempotencyKey {
        let numbers = [self.slot, self.sequence, self.checksum, index, step as u32].map(u32::to_be_bytes);
        IdempotencyKey(digest(&[&self.session, numbers.as_flattened()]))
    }
}

/// A request's use of a slot.
pub(super) struct Turn<'a, H: Host> {
    server: &'a Server<H>,
    pub(super) client: u64,
    session: SessionId,
    slot: u32,
    limits: Limits,
    is_cached: bool,
    outcome: Progress,
}

impl Limits {
    fn read(args: &mut Reader) -> Result<Self, Status> {
        let (_padding, request_bytes, reply_bytes) = (args.u32()?, args.u32()?, args.u32()?);
        let (cached_bytes, operations, slots) = (args.u32()?, args.u32()?, args.u32()?);
        let _rdma = args.option(Reader::u32)?;
        Ok(Self { request_bytes, reply_bytes, cached_bytes, operations, slots })
    }

    fn write(self, out: &mut Writer) {
        out.words(&[
            0,
            self.request_bytes,
            self.reply_bytes,
            self.cached_bytes,
            self.operations,
            self.slots,
            0,
        ]);
    }

    /// `size` is that of the record, with its first word.
    fn check_reply(self, size: usize, is_cached: bool) -> Result<(), Status> {
        Status::REP_TOO_BIG.when(size - 4 > self.reply_bytes as usize)?;
        Status::REP_TOO_BIG_TO_CACHE.when(is_cached && size - 4 > self.cached_bytes as usize)
    }
}

impl<H: Host> Turn<'_, H> {
    pub(super) fn check_reply(&self, size: usize) -> Result<(), Status> {
        self.limits.check_reply(size, self.is_cached)
    }

    /// The request's results begin at this byte of the reply.
    pub(super) fn end(mut self, reply: &Writer, results_at: usize) {
        self.outcome = Progress::Answered(self.is_cached.then(|| reply.to_vec().split_off(results_at)));
    }
}

impl<H: Host> Drop for Turn<'_, H> {
    fn drop(&mut self) {
        let State { sessions, clients, .. } = &mut *self.server.state.borrow_mut();
        if let Some(slot) =
            sessions.get_mut(&self.session).and_then(|it| it.slots.get_mut(self.slot as usize))
            && let Some(client) = clients.get_mut(&self.client)
        {
            slot.progress = std::mem::take(&mut self.outcome);
            if matches!(slot.progress, Progress::Answered(_)) {
                slot.losses = client.losses;
            }
        }
    }
}

/// How the server could call the client. It never does.
pub(super) fn skip_callback(args: &mut Reader) -> Result<(), Status> {
    let _program = args.u32()?;
    for _ in 0..args.u32()? {
        match args.u32()? {
            AUTH_NONE => {}
            AUTH_SYS => _ = User::read(args)?,
            RPCSEC_GSS => _ = (args.u32()?, args.bytes()?, args.bytes()?),
            _ => return Err(Status::BADXDR),
        }
    }
    Ok(())
}

impl<H: Host> Compound<'_, H> {
    /// The caller has named something that is not known here.
    fn note_stray(&self, state: &mut State) {
        let neighbours = state.clients.values_mut().filter(|client| self.is_from_here(client));
        neighbours.for_each(|client| client.has_strayed = true);
    }

    fn is_from_here(&self, client: &Client) -> bool {
        client.from.is_some_and(|from| from.ip() == self.caller.peer.from.ip())
    }

    pub(super) fn sequence(&mut self, args: &mut Reader, out: &mut Writer) -> Result<(), Status> {
        let (id, sequence, index) = (args.array()?, args.u32()?, args.u32()?);
        let highest_slot = args.u32()?;
        let is_cached = args.bool()?;
        let checksum = wire::crc::block_crc(args.0.get(..CHECKSUM_BYTES_MAX).unwrap_or(args.0));
        let request = RequestId { session: id, slot: index, sequence, checksum };
        self.request = Some(request);

        let (server, state) = (self.caller.server, &mut *self.state());
        let Some(Session { client: number, limits, slots }) = state.sessions.get_mut(&id) else {
            self.note_stray(state);
            Status::BADSESSION.when(self.count > OPERATIONS_MAX)?;
            self.dead_session = Some(DeadSession::begin(&request, highest_slot, is_cached, out));
            return Ok(());
        };
        let client = state.clients.get_mut(number).ok_or(Status::BADSESSION)?;
        let slot = slots.get_mut(index as usize).ok_or(Status::BADSLOT)?;
        Status::REQ_TOO_BIG.when(self.request_bytes > limits.request_bytes as usize)?;
        Status::TOO_MANY_OPS.when(self.count > limits.operations)?;
        limits.check_reply(out.size() + SEQUENCE_RESULT_BYTES, is_cached)?;
        (client.heard, client.peer, client.has_strayed) =
            (server.now(), Rc::downgrade(self.caller.peer), false);
        match (sequence.wrapping_sub(slot.sequence), &slot.progress) {
            (0 | 1, Progress::Running) => return Err(Status::DELAY),
            (0, Progress::Answered(reply)) => self.replay = Some(reply.clone()),
            (0, Progress::Abandoned) | (1, _) => {
                (slot.sequence, slot.progress) = (sequence, Progress::Running);
                if slot.losses == client.losses {
                    client.losses_seen = client.losses;
                }
                let (client, limits, outcome) = (*number, *limits, Progress::Abandoned);
                self.turn =
                    Some(Turn { server, client, session: id, slot: index, limits, is_cached, outcome });
            }
            _ => return Err(Status::SEQ_MISORDERED),
        }
        let has_lost = !client.revoked.is_empty();
        client.told = client.told.or(Some(client.heard)).filter(|_| has_lost);
        let flags = if has_lost { SOME_STATE_REVOKED } else { 0 };
        out.raw(&id).words(&[sequence, index, limits.slots - 1, limits.slots - 1, flags]);
        Ok(())
    }

    pub(super) fn exchange_id(&mut self, args: &mut Reader, out: &mut Writer) -> Result<(), Status> {
        let (verifier, owner, flags) = (args.u64()?, args.bytes_up_to(OPAQUE_BYTES_MAX)?, args.u32()?);
        // Both ways to protect a client's state need Kerberos.
        let protection = args.up_to(2)?;
        Status::INVAL.when(flags & !KNOWN_FLAGS != 0 || protection == 1)?;
        Status::ENCR_ALG_UNSUPP.when(protection == 2)?;
        let _program = args.option(|args| Ok((args.bytes()?, args.bytes()?, args.array::<12>()?)))?;
        self.caller.check_known()?;
        let cluster = self.caller.server.host.cluster().ok_or(Status::DELAY)?.to_string();
        let (peer, state) = (self.caller.peer, &mut *self.state());
        let name = String::from_utf8_lossy(owner.get(..LABEL_BYTES_MAX).unwrap_or(owner));
        let new = Client {
            // A client that has mounted two addresses counts them as two servers, and has a lease at each.
            id: Some(ClientId(u64::from_be_bytes(digest(&[&octets(peer.own.ip()), owner])))),
            verifier,
            label: format!("{} at {}", name.replace(char::is_control, "?"), peer.from.ip()),
            uid: self.caller.user.uid,
            from: Some(peer.from),
            peer: Rc::downgrade(peer),
            heard: self.caller.server.now(),
            ..Client::default()
        };
        let number = self.admit(state, new, flags & UPDATE != 0)?;
        let client = state.client(number)?;
        let flags = if client.is_confirmed { NO_LAYOUTS | CONFIRMED } else { NO_LAYOUTS };
        out.u64(number).words(&[client.sequence.wrapping_add(1), flags, 0]);
        // The owner says which addresses share sessions; the scope, where locks can be reclaimed.
        out.u64(0).bytes(format!("{cluster} {}", peer.own.ip()).as_bytes()).bytes(cluster.as_bytes()).u32(0);
        Ok(())
    }

    /// The record for a client: its old one, or this. The cases are those of RFC 8881, section 18.35.4.
    fn admit(&self, state: &mut State, new: Client, is_update: bool) -> Result<u64, Status> {
        match state.clients.iter().find(|(_, old)| old.id == new.id && old.is_confirmed) {
            None => Status::NOENT.when(is_update)?,
            Some((number, old)) if is_update => {
                Status::PERM.when(old.uid != new.uid)?;
                return Status::NOT_SAME.when(old.verifier != new.verifier).map(|()| *number);
            }
            Some((&number, old)) if old.uid != new.uid => {
                Status::CLID_INUSE.when(state.sessions_of(number) > 0 || !old.grants.is_empty())?;
                state.remove_client(number, true);
            }
            Some((number, old)) if old.verifier == new.verifier && !old.has_strayed => return Ok(*number),
            Some((_, old))
                if old.verifier != new.verifier && !self.is_from_here(old) && old.peer.strong_count() > 0 =>
            {
                if self.caller.server.may_warn(&self.caller.server.twin_warned) {
                    tracing::warn!(
                        first = old.label,
                        second = new.label,
                        "two NFS clients have the same name: give each its own host name, or set nfs.nfs4_unique_id"
                    );
                }
                // Taken for a restart, the second would end the locks of the first.
                Status::CLID_INUSE.when(!old.grants.is_empty())?;
            }
            Some(_) => {}
        }
        state.clients.retain(|_, old| old.id != new.id || old.is_confirmed);
        let neighbours = state.clients.values().filter(|client| self.is_from_here(client)).count();
        Status::DELAY.when(state.clients.len() >= CLIENTS_MAX || neighbours >= HOST_CLIENTS_MAX)?;
        let number = u64::from_be_bytes(state.draw());
        state.clients.insert(number, new);
        Ok(number)
    }

    pub(super) fn create_session(&mut self, args: &mut Reader, out: &mut Writer) -> Result<(), Status> {
        let (number, sequence, flags) = (args.u64()?, args.u32()?, args.u32()?);
        let (asked, back) = (Limits::read(args)?, Limits::read(args)?);
        skip_callback(args)?;
        let state = &mut *self.state();
        let Some(client) = state.clients.get(&number) else {
            self.note_stray(state);
            return Err(Status::STALE_CLIENTID);
        };
        Status::CLID_INUSE.when(!client.is_confirmed && client.uid != self.caller.user.uid)?;
        match (sequence.wrapping_sub(client.sequence), &client.last_session) {
            (0, Some(result)) => return Ok(_ = out.raw(result)),
            (step, _) => Status::SEQ_MISORDERED.when(step != 1)?,
        }
        Status::INVAL.when(flags > 7 || asked.slots == 0)?;
        Status::TOOSMALL
            .when([asked, back].iter().any(|it| it.request_bytes.min(it.reply_bytes) < MESSAGE_BYTES_MIN))?;
        let is_crowded = state.sessions.len() >= FULL_SESSIONS_MAX;
        Status::NOSPC.when(state.sessions_of(number) >= if is_crowded { 1 } else { CLIENT_SESSIONS_MAX })?;
        let former =
            state.clients.iter().find(|(it, old)| **it != number && old.id == client.id && old.is_confirmed);
        if let Some((&former, old)) = former.filter(|_| !client.is_confirmed) {
            state.remove_client(former, old.verifier != client.verifier);
        }
        let limits = Limits {
            request_bytes: asked.request_bytes.min(RECORD_BYTES_MAX as u32),
            reply_bytes: asked.reply_bytes.min(RECORD_BYTES_MAX as u32),
            cached_bytes: asked.cached_bytes.min(CACHED_BYTES_MAX),
            operations: asked.operations.min(OPERATIONS_MAX),
            slots: asked.slots.min(if is_crowded { FEW_SLOTS } else { SLOTS_MAX }),
        };
        let (id, mut result): (SessionId, _) = (state.draw(), Writer::new());
        limits.write(result.raw(&id).words(&[sequence, 0]));
        back.write(&mut result);
        let client = state.client(number)?;
        (client.is_confirmed, client.heard, client.sequence) = (true, self.caller.server.now(), sequence);
        out.raw(client.last_session.insert(result.to_vec()));
        let slots = vec![Slot { losses: client.losses, ..Slot::default() }; limits.slots as usize];
        state.sessions.insert(id, Session { client: number, limits, slots });
        Ok(())
    }

    pub(super) fn destroy_session(&mut self, args: &mut Reader) -> Result<(), Status> {
        let id = args.array()?;
        let is_own = self.turn.as_ref().is_some_and(|turn| turn.session == id);
        Status::NOT_ONLY_OP.when(is_own && self.index + 1 < self.count)?;
        self.state().sessions.remove(&id).map(drop).ok_or(Status::BADSESSION)
    }

    pub(super) fn destroy_client(&mut self, args: &mut Reader) -> Result<(), Status> {
        let (number, mut state) = (args.u64()?, self.state());
        Status::STALE_CLIENTID.when(!state.clients.contains_key(&number))?;
        Status::CLIENTID_BUSY.when(state.sessions_of(number) > 0)?;
        state.remove_client(number, true);
        Ok(())
    }

    /// Any connection may carry any session's requests, and none carries calls to the client.
    pub(super) fn bind_connection(&mut self, args: &mut Reader, out: &mut Writer) -> Result<(), Status> {
        const FORWARD: u32 = 1;
        const FORWARD_OR_BOTH: u32 = 3;
        let (id, direction, _rdma) = (args.array()?, args.u32()?, args.bool()?);
        Status::BADSESSION.when(!self.state().sessions.contains_key(&id))?;
        Status::INVAL.when(!matches!(direction, FORWARD | FORWARD_OR_BOTH))?;
        out.raw(&id).u32(FORWARD).bool(false);
        Ok(())
    }

    pub(super) fn reclaim_complete(&mut self, args: &mut Reader) -> Result<(), Status> {
        // For one file system it ends a migration, and there are none.
        if args.bool()? {
            return self.place().map(drop);
        }
        let (number, state) = (self.client()?, &mut *self.state());
        let client = state.clients.get_mut(&number).ok_or(Status::BADSESSION)?;
        Status::COMPLETE_ALREADY.when(std::mem::replace(&mut client.has_reclaimed, true))?;
        let untidy = client.leases.iter().filter(|(_, lease)| lease.has_leftovers);
        state.chores.extend(untidy.map(|(image, _)| client.chore(number, *image, Work::Sweep)));
        Ok(())
    }
}
