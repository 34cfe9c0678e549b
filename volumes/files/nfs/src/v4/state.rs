//! A gateway's NFSv4 state: its clients, with their sessions, leases, opens and locks.

use super::Replay;
use super::callback::BackChannel;
use super::eviction::LostOpens;
use super::lease::{LeaseAction, LeaseTask, NO_LEASE};
use super::lock_waiters::LockWaiter;
use super::recall::Delegations;
use super::share::PendingOpen;
use super::stateid::{ALL_ONES, ALL_ZEROS, GrantId, LATEST_SEQID, StateId};
use super::subscription::DelegationTask;
use crate::handle::HandleFormat;
use crate::{Peer, Status, digest};
use files_protocol::{ClientId, Handle, LEASE_S, Op, Share};
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::discriminant;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use wire::ImageId;

/// The most opens and lock owners of all clients together.
const GRANTS_MAX: usize = 1 << 18;
const CLIENT_GRANTS_MAX: usize = 1 << 16;
const LEASE_MS: u64 = LEASE_S * 1000;
/// A lease at a leader outlasts the client's own by up to this much.
const RENEWAL_INTERVAL_MS: u64 = 5_000;
/// A lease without opens and locks ends after this long without use. NFSv4 tells a server nothing of an unmount.
const UNUSED_MS: u64 = 30_000;
/// How long a client is told that it has lost state. Linux searches for that state after every such reply.
const REVOCATION_NOTICE_MS: u64 = 10_000;
const CLOSE_BUCKETS: usize = 32;

const NFS4_SESSIONID_SIZE: usize = 16;

pub(super) type SessionId = [u8; NFS4_SESSIONID_SIZE];

/// The bytes of a file from `first` to `last`, both included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ByteRange {
    pub(super) first: u64,
    pub(super) last: u64,
}

impl ByteRange {
    pub(super) const WHOLE_FILE: Self = Self { first: 0, last: u64::MAX };

    /// Whether two ranges overlap or are adjacent.
    fn touches(self, other: Self) -> bool {
        self.first <= other.last.saturating_add(1) && other.first <= self.last.saturating_add(1)
    }
}

/// Disjoint ranges, in no particular order.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct RangeSet(pub(super) Vec<ByteRange>);

impl RangeSet {
    pub(super) fn remove(&mut self, removed: ByteRange) {
        for ByteRange { first, last } in std::mem::take(&mut self.0) {
            if first < removed.first {
                self.0.push(ByteRange { first, last: last.min(removed.first - 1) });
            }
            if last > removed.last {
                self.0.push(ByteRange { first: first.max(removed.last + 1), last });
            }
        }
    }

    /// Ranges that touch are merged, so there are no more of them than the leader has locks.
    pub(super) fn add(&mut self, added: ByteRange) {
        let mut merged = added;
        for range in self.0.extract_if(.., |range| range.touches(added)) {
            merged.first = merged.first.min(range.first);
            merged.last = merged.last.max(range.last);
        }
        self.0.push(merged);
    }
}

pub(super) enum GrantKind {
    Open(Share),
    Locks {
        open: GrantId,
        ranges: RangeSet,
    },
    /// A read delegation, with the format of the handle by which the client knows the file.
    Delegation(HandleFormat),
}

/// What a stateid stands for: one owner's open of a file, its locks on that file, or a client's delegation.
pub(super) struct Grant {
    pub(super) clientid: u64,
    pub(super) file: Handle,
    pub(super) owner: Vec<u8>,
    pub(super) seqid: u32,
    pub(super) kind: GrantKind,
}

impl Grant {
    pub(super) fn is_open(&self) -> bool {
        matches!(self.kind, GrantKind::Open(_))
    }

    pub(super) fn is_delegation(&self) -> bool {
        matches!(self.kind, GrantKind::Delegation(_))
    }

    pub(super) fn share(&self) -> Option<Share> {
        match self.kind {
            GrantKind::Open(share) => Some(share),
            GrantKind::Locks { .. } | GrantKind::Delegation(_) => None,
        }
    }

    pub(super) fn ranges(&self) -> &[ByteRange] {
        match &self.kind {
            GrantKind::Open(_) | GrantKind::Delegation(_) => &[],
            GrantKind::Locks { ranges, .. } => &ranges.0,
        }
    }
}

/// A client's lease at one file system's leader.
#[derive(Default)]
pub(super) struct Lease {
    /// Tells this lease from the client's earlier ones.
    pub(super) serial: u64,
    pub(super) renewed: Mono,
    pub(super) is_renewing: bool,
    /// When a request has last needed it.
    pub(super) used: Mono,
    /// Each request that is using it has a clone.
    pub(super) users: Rc<()>,
    /// The reclaims that the leader has yet to confirm, in order. `None` unless the lease is provisional: see `provisional`.
    pub(super) unconfirmed: Option<VecDeque<(Handle, Op)>>,
    /// The leader still knew the client when it joined through this gateway.
    pub(super) was_kept: bool,
    /// The leader may have locks or share reservations from another gateway's time that the client has not reclaimed.
    pub(super) needs_sweep: bool,
    /// For each bucket of inodes, the serial at which the leader was last told that one of them is closed.
    pub(super) last_closes: [u64; CLOSE_BUCKETS],
}

impl Lease {
    pub(super) fn last_close_mut(&mut self, file: Handle) -> &mut u64 {
        &mut self.last_closes[file.inode.0 as usize % CLOSE_BUCKETS]
    }
}

#[derive(Default)]
pub(super) struct Client {
    /// The id by which leaders know the client. Unlike its clientid, this is the same at every gateway.
    pub(super) id_at_leader: Option<ClientId>,
    /// The verifier changes when the client restarts.
    pub(super) verifier: u64,
    pub(super) label: String,
    /// The user that has created this record.
    pub(super) uid: u32,
    /// The address from which this record was created.
    pub(super) address: Option<SocketAddr>,
    /// The connection that the client has used last.
    pub(super) peer: Weak<Peer>,
    pub(super) last_seen: Mono,

    /// The client has created a session.
    pub(super) is_confirmed: bool,
    /// The sequence number of the last CREATE_SESSION, whose result is kept for a retry.
    pub(super) sequence: u32,
    pub(super) create_session_result: Option<Vec<u8>>,
    pub(super) has_reclaimed: bool,
    /// The client's host has named a session or a client that is not known here, so it may have been at another gateway meanwhile.
    pub(super) may_have_moved: bool,

    pub(super) leases: BTreeMap<ImageId, Lease>,
    pub(super) grants: BTreeSet<GrantId>,
    /// The grants that the client has lost and not freed yet.
    pub(super) revoked: BTreeSet<GrantId>,
    /// The same for the delegations that it has not returned in time.
    pub(super) revoked_delegations: BTreeSet<GrantId>,
    pub(super) lost_opens: LostOpens,
    pub(super) delegation_count: usize,
    pub(super) unsent_recalls: BTreeSet<GrantId>,
    /// The owners for which the gateway waits at a leader.
    pub(super) lock_waiters: Vec<LockWaiter>,
    /// Those that have to ask again.
    pub(super) unsent_notifications: VecDeque<LockWaiter>,
    /// When SEQUENCE first told the client of revoked grants.
    pub(super) notified_at: Option<Mono>,
    /// The number of leases that the client has lost.
    pub(super) losses: u32,
    /// The number of losses after which the client has certainly had a reply from here. Requests that were sent before may be left
    /// over from a client that has moved on, and must not take its lease back from its new gateway.
    pub(super) losses_seen: u32,
}

impl Client {
    pub(super) fn join(&self) -> Op {
        Op::Join { verifier: self.verifier, label: self.label.clone() }
    }

    pub(super) fn task(&self, clientid: u64, image: ImageId, action: LeaseAction) -> LeaseTask {
        let lease = self.leases.get(&image).map_or(NO_LEASE, |lease| lease.serial);
        LeaseTask { clientid, id_at_leader: self.id_at_leader, image, lease, action }
    }

    /// Ends the leases that protect nothing, so that their file systems can become idle.
    fn end_unused_leases(
        &mut self,
        clientid: u64,
        grants: &BTreeMap<GrantId, Grant>,
        now: Mono,
        tasks: &mut VecDeque<LeaseTask>,
    ) {
        let is_unused = |lease: &Lease| {
            now >= lease.used.plus_ms(UNUSED_MS) && Rc::strong_count(&lease.users) == 1 && !lease.needs_sweep
        };
        let mut unused: BTreeSet<ImageId> =
            self.leases.iter().filter(|(_, lease)| is_unused(lease)).map(|(image, _)| *image).collect();
        if unused.is_empty() {
            return;
        }

        // A lease with grants is looked at again only after another while, since that costs a pass over them.
        for grant in self.grants.iter().filter_map(|id| grants.get(id)) {
            if unused.remove(&grant.file.image)
                && let Some(lease) = self.leases.get_mut(&grant.file.image)
            {
                lease.used = now;
            }
        }

        for image in unused {
            tasks.push_back(self.task(clientid, image, LeaseAction::Leave));
            self.leases.remove(&image);
        }
    }

    /// Renews the leases that are older than the client's last request, so that none ends before the one that the client counts on.
    fn queue_renewals(&mut self, clientid: u64, now: Mono, tasks: &mut VecDeque<LeaseTask>) {
        for (image, lease) in &mut self.leases {
            let is_due = self.last_seen > lease.renewed && now >= lease.renewed.plus_ms(RENEWAL_INTERVAL_MS);
            if !is_due || lease.is_renewing || lease.unconfirmed.is_some() {
                continue;
            }

            lease.renewed = now;
            lease.is_renewing = true;
            tasks.push_back(LeaseTask {
                clientid,
                id_at_leader: self.id_at_leader,
                image: *image,
                lease: lease.serial,
                action: LeaseAction::Renew,
            });
        }
    }
}

#[derive(Clone, Default)]
pub(super) enum SlotState {
    #[default]
    Unused,
    Running,
    /// The request's connection has ended before it was answered.
    Abandoned,
    Answered(Replay),
}

#[derive(Clone)]
pub(super) struct Slot {
    pub(super) sequence: u32,
    pub(super) state: SlotState,
    /// The value of `Client::losses` at the slot's last reply.
    pub(super) losses: u32,
}

/// A `channel_attrs4`: the upper limits for a session's requests and replies.
#[derive(Clone, Copy)]
pub(super) struct ChannelAttrs {
    pub(super) request_bytes: u32,
    pub(super) reply_bytes: u32,
    pub(super) cached_bytes: u32,
    pub(super) operations: u32,
    pub(super) slots: u32,
}

pub(super) struct Session {
    pub(super) clientid: u64,
    pub(super) limits: ChannelAttrs,
    pub(super) slots: Vec<Slot>,
    /// This is `None` if the client cannot be called on its terms.
    pub(super) back_channel: Option<BackChannel>,
}

#[derive(Default)]
pub(crate) struct StateTable {
    seed: u128,
    /// Counts up, for whatever needs an order or a fresh number.
    pub(super) serial: u64,
    /// The clients, by clientid.
    pub(super) clients: BTreeMap<u64, Client>,
    pub(super) sessions: BTreeMap<SessionId, Session>,
    /// Each grant is also listed in `grants_by_file` and in its client's `grants`.
    pub(super) grants: BTreeMap<GrantId, Grant>,
    grants_by_file: BTreeSet<(Handle, GrantId)>,
    /// The opens in flight, by their serial.
    pub(super) pending_opens: BTreeMap<u64, PendingOpen>,
    /// There is at most one task for each lease and each file that was open.
    pub(super) tasks: VecDeque<LeaseTask>,
    /// The waiters that have no task yet.
    pub(super) new_lock_waiters: VecDeque<LockWaiter>,
    pub(super) delegations: Delegations,
}

impl StateTable {
    pub(crate) fn new(seed: u128) -> Self {
        Self { seed, ..Self::default() }
    }

    pub(crate) fn confirmed_clients(&self) -> usize {
        self.clients.values().filter(|client| client.is_confirmed).count()
    }

    pub(super) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// An identifier that nobody can guess, and that no other gateway has given out.
    pub(crate) fn generate_id<const N: usize>(&mut self) -> [u8; N] {
        digest(&[&self.next_serial().to_be_bytes(), &self.seed.to_be_bytes()])
    }

    /// The client of a running request. If it is gone, so is the request's session.
    pub(super) fn client_mut(&mut self, clientid: u64) -> Result<&mut Client, Status> {
        self.clients.get_mut(&clientid).ok_or(Status::BADSESSION)
    }

    /// A client's confirmed record, with its clientid.
    pub(super) fn find_confirmed(&self, id_at_leader: Option<ClientId>) -> Option<(u64, &Client)> {
        self.clients
            .iter()
            .find(|(_, client)| client.id_at_leader == id_at_leader && client.is_confirmed)
            .map(|(clientid, client)| (*clientid, client))
    }

    pub(super) fn session_count(&self, clientid: u64) -> usize {
        self.sessions.values().filter(|session| session.clientid == clientid).count()
    }

    /// The grants on a file. A handle of generation 0 finds those of any generation.
    pub(super) fn grants_of(&self, file: Handle) -> impl Iterator<Item = (GrantId, &Grant)> {
        let last = if file.generation == 0 { Handle { generation: u32::MAX, ..file } } else { file };
        let entries = self.grants_by_file.range((file, ALL_ZEROS)..=(last, ALL_ONES));
        entries.filter_map(|(_, id)| Some((*id, self.grants.get(id)?)))
    }

    /// The first grant of locks that belongs to an open.
    pub(super) fn find_locks_under(&self, open_id: GrantId, file: Handle) -> Option<GrantId> {
        self.grants_of(file)
            .find(|(_, grant)| matches!(grant.kind, GrantKind::Locks { open, .. } if open == open_id))
            .map(|(id, _)| id)
    }

    /// Fails if a client cannot have another grant now.
    pub(super) fn check_grant_limits(&self, clientid: u64) -> Result<(), Status> {
        let client = self.clients.get(&clientid).ok_or(Status::BADSESSION)?;
        let revoked = client.revoked.len().max(client.lost_opens.count()) + client.revoked_delegations.len();
        if self.grants.len() >= GRANTS_MAX || client.grants.len() + revoked >= CLIENT_GRANTS_MAX {
            return Err(Status::DELAY);
        }
        Ok(())
    }

    /// Updates an owner's grant. If the owner has none of this kind on the file, `initial` is inserted first.
    pub(super) fn upsert_grant(
        &mut self,
        initial: Grant,
        update: impl FnOnce(&mut GrantKind),
    ) -> Result<StateId, Status> {
        let existing = self.grants_of(initial.file).find(|(_, grant)| {
            grant.clientid == initial.clientid
                && grant.owner == initial.owner
                && discriminant(&grant.kind) == discriminant(&initial.kind)
        });
        let id = match existing {
            Some((id, _)) => id,
            None => self.generate_id(),
        };

        self.client_mut(initial.clientid)?.grants.insert(id);
        self.grants_by_file.insert((initial.file, id));
        self.grants.entry(id).or_insert(initial);
        self.update_grant(id, update)
    }

    /// Changes a grant, and returns its next stateid.
    pub(super) fn update_grant(
        &mut self,
        id: GrantId,
        update: impl FnOnce(&mut GrantKind),
    ) -> Result<StateId, Status> {
        let grant = self.grants.get_mut(&id).ok_or(Status::BAD_STATEID)?;
        update(&mut grant.kind);

        // The seqid wraps to 1, because 0 is `LATEST_SEQID`.
        grant.seqid = grant.seqid.wrapping_add(1).max(1);
        Ok(StateId { seqid: grant.seqid, other: id })
    }

    /// The grant that a client means by a stateid.
    pub(super) fn resolve(&self, clientid: u64, stateid: StateId) -> Result<&Grant, Status> {
        match self.clients.get(&clientid) {
            Some(client) if client.revoked.contains(&stateid.other) => return Err(Status::EXPIRED),
            Some(client) if client.revoked_delegations.contains(&stateid.other) => {
                return Err(Status::DELEG_REVOKED);
            }
            _ => {}
        }

        let grant = self.grants.get(&stateid.other).ok_or(Status::BAD_STATEID)?;
        if grant.clientid != clientid || stateid.seqid > grant.seqid {
            return Err(Status::BAD_STATEID);
        }
        if stateid.seqid != LATEST_SEQID && stateid.seqid < grant.seqid {
            return Err(Status::OLD_STATEID);
        }
        Ok(grant)
    }

    pub(super) fn remove_grant(&mut self, id: GrantId) {
        let Some(grant) = self.grants.remove(&id) else { return };

        self.grants_by_file.remove(&(grant.file, id));
        let was_delegation = self.delegations.all.remove(&(grant.file.image, id));
        if was_delegation {
            self.delegations.recalls.remove(&id);
            self.delegations.tasks.push_back(DelegationTask::ReturnLease(grant.file));
        }

        if let Some(client) = self.clients.get_mut(&grant.clientid) {
            client.grants.remove(&id);
            client.unsent_recalls.remove(&id);
            client.delegation_count -= usize::from(was_delegation);
        }
    }

    /// Removes a client with its sessions and grants from this gateway. The leaders keep what it has there.
    pub(super) fn remove_client(&mut self, clientid: u64) -> Option<Client> {
        let client = self.clients.remove(&clientid)?;

        self.sessions.retain(|_, session| session.clientid != clientid);
        for id in &client.grants {
            self.remove_grant(*id);
        }
        Some(client)
    }

    /// Removes a client, and also ends its leases at the leaders.
    pub(super) fn expire_client(&mut self, clientid: u64) {
        let Some(client) = self.remove_client(clientid) else { return };
        for image in client.leases.keys() {
            self.tasks.push_back(client.task(clientid, *image, LeaseAction::Leave));
        }
    }

    /// The lease with this serial, unless it has ended.
    pub(super) fn lease_mut(&mut self, clientid: u64, image: ImageId, serial: u64) -> Option<&mut Lease> {
        self.clients.get_mut(&clientid)?.leases.get_mut(&image).filter(|lease| lease.serial == serial)
    }

    /// Revokes all that a client had in a file system, because the leader has ended its lease.
    pub(super) fn revoke(&mut self, clientid: u64, image: ImageId, lease: u64) {
        if self.lease_mut(clientid, image, lease).is_none() {
            return;
        }
        let Some(client) = self.clients.get_mut(&clientid) else { return };

        let is_lost = |id: &GrantId| self.grants.get(id).is_some_and(|grant| grant.file.image == image);
        let lost: Vec<_> = client.grants.iter().copied().filter(is_lost).collect();
        if !lost.is_empty() {
            tracing::warn!(client = client.label, %image, "an NFS client has lost its locks and open files");
        }

        for (id, grant) in lost.iter().filter_map(|id| self.grants.get_key_value(id)) {
            client.lost_opens.note_revoked(*id, grant);
        }

        client.leases.remove(&image);
        client.revoked.extend(&lost);
        client.notified_at = None;
        client.losses = client.losses.wrapping_add(1);

        for id in lost {
            self.remove_grant(id);
        }
    }

    /// Forgets the clients that have been silent for a whole lease, and looks after the leases of the others.
    ///
    /// The fault may be this gateway's, so only the leaders expire a client. One that returns reclaims what they have kept for it.
    pub(crate) fn tick(&mut self, now: Mono) {
        // A client that waits for us is not silent.
        for session in self.sessions.values() {
            let is_waiting = session.slots.iter().any(|slot| matches!(slot.state, SlotState::Running));
            if is_waiting && let Some(client) = self.clients.get_mut(&session.clientid) {
                client.last_seen = now;
            }
        }

        let mut silent = Vec::new();
        for (clientid, client) in &mut self.clients {
            if now >= client.last_seen.plus_ms(LEASE_MS) {
                silent.push(*clientid);
                continue;
            }

            if client.notified_at.is_some_and(|since| now >= since.plus_ms(REVOCATION_NOTICE_MS)) {
                client.notified_at = None;
                client.revoked.clear();
                client.revoked_delegations.clear();
            }
            client.lost_opens.expire(client.last_seen);
            client.end_unused_leases(*clientid, &self.grants, now, &mut self.tasks);
            client.queue_renewals(*clientid, now, &mut self.tasks);
        }

        for clientid in silent {
            self.remove_client(clientid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u64, last: u64) -> ByteRange {
        ByteRange { first, last }
    }

    #[test]
    fn ranges_are_joined_and_split() {
        let mut ranges = RangeSet::default();
        ranges.add(range(0, 4));
        ranges.add(range(10, u64::MAX));
        ranges.add(range(5, 8));
        assert_eq!(ranges.0, [range(10, u64::MAX), range(0, 8)]);

        ranges.remove(range(0, 0));
        ranges.remove(range(20, 29));
        ranges.remove(range(40, u64::MAX));
        assert_eq!(ranges.0, [range(10, 19), range(30, 39), range(1, 8)]);
    }

    const IMAGE: ImageId = ImageId(7);

    fn at(seconds: u64) -> Mono {
        Mono(0).plus_ms(seconds * 1000)
    }

    /// A client with a lease, which was last heard after 29 seconds.
    fn with_client(has_open_file: bool) -> StateTable {
        let mut state = StateTable::new(1);
        let leases = BTreeMap::from([(IMAGE, Lease::default())]);
        state.clients.insert(1, Client { leases, last_seen: at(29), ..Client::default() });

        if has_open_file {
            let kind = GrantKind::Open(Share::default());
            let open = Grant { clientid: 1, file: Handle::root(IMAGE), owner: Vec::new(), seqid: 0, kind };
            state.upsert_grant(open, |_| ()).unwrap();
        }
        state
    }

    fn actions_in(state: &mut StateTable, seconds: std::ops::Range<u64>) -> Vec<(u64, LeaseAction)> {
        let mut actions = Vec::new();
        for second in seconds {
            state.tick(at(second));
            actions.extend(state.tasks.drain(..).map(|task| (second, task.action)));
            if let Some(lease) = state.lease_mut(1, IMAGE, 0) {
                lease.is_renewing = false;
            }
        }
        actions
    }

    #[test]
    fn a_lease_is_renewed_while_its_client_is_heard_and_left_to_the_leader_when_it_is_not() {
        let mut state = with_client(true);

        assert_eq!(actions_in(&mut state, 29..200), [(29, LeaseAction::Renew)]);
        assert!(state.clients.is_empty());
    }

    #[test]
    fn a_lease_without_opens_ends_once_no_request_uses_it() {
        let mut state = with_client(false);
        let request = state.lease_mut(1, IMAGE, 0).unwrap().users.clone();
        assert_eq!(actions_in(&mut state, 29..40), [(29, LeaseAction::Renew)]);

        drop(request);
        assert_eq!(actions_in(&mut state, 40..50), [(40, LeaseAction::Leave)]);
        assert!(state.clients[&1].leases.is_empty());
    }
}
