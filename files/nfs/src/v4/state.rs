//! What a gateway knows of its clients.

use super::lease::{Chore, Work};
use super::share::PendingOpen;
use crate::xdr::{Reader, Writer};
use crate::{Peer, Status, digest};
use files_protocol::{ClientId, Handle, LEASE_S, Share};
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Weak;
use wire::ImageId;

/// Open files and lock owners, of all clients and of one.
const GRANTS_MAX: usize = 1 << 18;
const CLIENT_GRANTS_MAX: usize = 1 << 16;
const LEASE_MS: u64 = LEASE_S * 1000;
/// How long a client is told that it has lost something. Linux searches for it after every such reply.
const TELLING_MS: u64 = 10_000;

pub(super) type SessionId = [u8; 16];

/// The name of a [`Grant`], and how often that has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StateId {
    pub(super) version: u32,
    pub(super) name: GrantName,
}

pub(super) type GrantName = [u8; 12];

impl StateId {
    pub(super) const ANONYMOUS: Self = Self { version: 0, name: [0; 12] };
    pub(super) const BYPASS: Self = Self { version: u32::MAX, name: [0xff; 12] };
    /// Stands for the one that the last operation has returned.
    pub(super) const CURRENT: Self = Self { version: 1, name: [0; 12] };
    pub(super) const INVALID: Self = Self { version: u32::MAX, name: [0; 12] };

    pub(super) fn read(args: &mut Reader) -> Result<Self, Status> {
        Ok(Self { version: args.u32()?, name: args.array()? })
    }

    pub(super) fn write(self, out: &mut Writer) -> &mut Writer {
        out.u32(self.version).raw(&self.name)
    }
}

/// Bytes of a file, first and last of each run.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Ranges(pub(super) Vec<(u64, u64)>);

impl Ranges {
    pub(super) fn remove(&mut self, (first, last): (u64, u64)) {
        let left = self.0.iter().flat_map(|&(from, to)| {
            [(from < first).then(|| (from, to.min(first - 1))), (to > last).then(|| (from.max(last + 1), to))]
        });
        self.0 = left.flatten().collect();
    }

    /// Runs that touch become one, so there are no more of them than the leader has locks.
    pub(super) fn add(&mut self, (first, last): (u64, u64)) {
        let touches =
            |run: &mut (u64, u64)| run.0 <= last.saturating_add(1) && first <= run.1.saturating_add(1);
        let joined = self.0.extract_if(.., touches).fold((first, last), |a, b| (a.0.min(b.0), a.1.max(b.1)));
        self.0.push(joined);
    }
}

pub(super) enum Granted {
    Open(Share),
    Locks { open: GrantName, ranges: Ranges },
}

/// What one owner has of one file.
pub(super) struct Grant {
    pub(super) client: u64,
    pub(super) file: Handle,
    pub(super) owner: Vec<u8>,
    pub(super) version: u32,
    pub(super) what: Granted,
}

impl Grant {
    pub(super) fn share(&self) -> Option<Share> {
        if let Granted::Open(share) = self.what { Some(share) } else { None }
    }

    pub(super) fn ranges(&self) -> &[(u64, u64)] {
        if let Granted::Locks { ranges, .. } = &self.what { &ranges.0 } else { &[] }
    }
}

/// A client's lease at one file system's leader.
#[derive(Default)]
pub(super) struct Lease {
    /// Tells it from earlier ones.
    pub(super) number: u64,
    pub(super) renewed: Mono,
    pub(super) is_renewing: bool,
    /// The leader may have locks or share reservations from another gateway's time that the client has not reclaimed.
    pub(super) has_leftovers: bool,
    /// By the rest of an inode's number: `State::serial` when the leader was last told that such a file is closed.
    pub(super) closed: [u64; 32],
}

impl Lease {
    pub(super) fn closed(&mut self, file: Handle) -> Option<&mut u64> {
        self.closed.get_mut(file.inode.0 as usize % 32)
    }
}

#[derive(Default)]
pub(super) struct Client {
    /// What leaders know it as.
    pub(super) id: Option<ClientId>,
    /// Changes when it restarts.
    pub(super) verifier: u64,
    pub(super) label: String,
    /// Who has made this record, and from where.
    pub(super) uid: u32,
    pub(super) from: Option<SocketAddr>,
    /// The connection that it has used last.
    pub(super) peer: Weak<Peer>,
    pub(super) heard: Mono,
    /// It has made a session.
    pub(super) is_confirmed: bool,
    /// The number and the result of its last CREATE_SESSION.
    pub(super) sequence: u32,
    pub(super) last_session: Option<Vec<u8>>,
    pub(super) has_reclaimed: bool,
    /// Its host has named a session or a client that is not known here: it may have been at another gateway meanwhile.
    pub(super) has_strayed: bool,
    pub(super) leases: BTreeMap<ImageId, Lease>,
    pub(super) grants: BTreeSet<GrantName>,
    /// What it has lost and not freed, and when it was first told.
    pub(super) revoked: BTreeSet<GrantName>,
    pub(super) told: Option<Mono>,
    /// How many leases it has lost, and after how many of these it has surely had a reply from here. Requests that were sent
    /// before may be left over from a client that has moved on: they must not take its lease back from its new gateway.
    pub(super) losses: u32,
    pub(super) losses_seen: u32,
}

#[derive(Clone, Default)]
pub(super) enum Progress {
    #[default]
    Unused,
    Running,
    /// Its connection has ended first.
    Abandoned,
    /// With the reply, if the client wanted it kept.
    Answered(Option<Vec<u8>>),
}

#[derive(Clone, Default)]
pub(super) struct Slot {
    pub(super) sequence: u32,
    pub(super) progress: Progress,
    /// `Client::losses` at its last reply.
    pub(super) losses: u32,
}

/// What a session's requests and replies may be.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) request_bytes: u32,
    pub(super) reply_bytes: u32,
    pub(super) cached_bytes: u32,
    pub(super) operations: u32,
    pub(super) slots: u32,
}

pub(super) struct Session {
    pub(super) client: u64,
    pub(super) limits: Limits,
    pub(super) slots: Vec<Slot>,
}

#[derive(Default)]
pub(crate) struct State {
    seed: u128,
    /// Counts up, for whatever needs an order or a fresh number.
    pub(super) serial: u64,
    pub(super) clients: BTreeMap<u64, Client>,
    pub(super) sessions: BTreeMap<SessionId, Session>,
    pub(super) grants: BTreeMap<GrantName, Grant>,
    by_file: BTreeSet<(Handle, GrantName)>,
    /// The opens in flight, by their serial.
    pub(super) opening: BTreeMap<u64, PendingOpen>,
    /// At most one for each lease and each file that was open.
    pub(super) chores: VecDeque<Chore>,
}

impl State {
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

    /// A name that nobody can guess, and that no other gateway has given out.
    pub(crate) fn draw<const N: usize>(&mut self) -> [u8; N] {
        digest(&[&self.next_serial().to_be_bytes(), &self.seed.to_be_bytes()])
    }

    /// The client of a request that has begun.
    pub(super) fn client(&mut self, number: u64) -> Result<&mut Client, Status> {
        self.clients.get_mut(&number).ok_or(Status::BADSESSION)
    }

    pub(super) fn sessions_of(&self, client: u64) -> usize {
        self.sessions.values().filter(|session| session.client == client).count()
    }

    /// A handle of generation 0 finds those of any generation.
    pub(super) fn grants_of(&self, file: Handle) -> impl Iterator<Item = (GrantName, &Grant)> {
        let last = if file.generation == 0 { Handle { generation: u32::MAX, ..file } } else { file };
        let names = self.by_file.range((file, [0; 12])..=(last, [0xff; 12]));
        names.filter_map(|(_, name)| Some((*name, self.grants.get(name)?)))
    }

    /// An owner's open, or its locks.
    pub(super) fn find(
        &self,
        client: u64,
        file: Handle,
        owner: &[u8],
        is_open: bool,
    ) -> Option<(GrantName, &Grant)> {
        self.grants_of(file)
            .find(|(_, it)| it.client == client && it.owner == owner && it.share().is_some() == is_open)
    }

    pub(super) fn check_room(&mut self, client: u64) -> Result<(), Status> {
        let all = self.grants.len();
        let Client { grants, revoked, .. } = self.client(client)?;
        Status::DELAY.when(all >= GRANTS_MAX || grants.len() + revoked.len() >= CLIENT_GRANTS_MAX)
    }

    /// Changes what an owner has; if that is nothing so far, it begins as `new`.
    pub(super) fn grant(&mut self, new: Grant, change: impl FnOnce(&mut Granted)) -> Result<StateId, Status> {
        let found = self.find(new.client, new.file, &new.owner, new.share().is_some()).map(|(name, _)| name);
        let name = found.unwrap_or_else(|| self.draw());
        self.client(new.client)?.grants.insert(name);
        self.by_file.insert((new.file, name));
        self.grants.entry(name).or_insert(new);
        self.change(name, change)
    }

    pub(super) fn change(
        &mut self,
        name: GrantName,
        change: impl FnOnce(&mut Granted),
    ) -> Result<StateId, Status> {
        let grant = self.grants.get_mut(&name).ok_or(Status::BAD_STATEID)?;
        change(&mut grant.what);
        grant.version = grant.version.wrapping_add(1).max(1);
        Ok(StateId { version: grant.version, name })
    }

    /// What a client means by a state.
    pub(super) fn named(&self, client: u64, id: StateId) -> Result<&Grant, Status> {
        Status::EXPIRED.when(self.clients.get(&client).is_some_and(|it| it.revoked.contains(&id.name)))?;
        let grant = self.grants.get(&id.name).filter(|it| it.client == client).ok_or(Status::BAD_STATEID)?;
        Status::BAD_STATEID.when(id.version > grant.version)?;
        Status::OLD_STATEID.when(id.version != 0 && id.version < grant.version).map(|()| grant)
    }

    pub(super) fn remove_grant(&mut self, name: GrantName) {
        if let Some(grant) = self.grants.remove(&name) {
            self.by_file.remove(&(grant.file, name));
            self.clients.entry(grant.client).and_modify(|client| _ = client.grants.remove(&name));
        }
    }

    /// With `leaves`, the leaders are told.
    pub(super) fn remove_client(&mut self, number: u64, leaves: bool) {
        let Some(client) = self.clients.remove(&number) else { return };
        self.sessions.retain(|_, session| session.client != number);
        client.grants.iter().for_each(|name| self.remove_grant(*name));
        if leaves {
            self.chores.extend(client.leases.keys().map(|image| client.chore(number, *image, Work::Leave)));
        }
    }

    /// A lease, unless it has ended.
    pub(super) fn lease(&mut self, client: u64, image: ImageId, number: u64) -> Option<&mut Lease> {
        self.clients.get_mut(&client)?.leases.get_mut(&image).filter(|lease| lease.number == number)
    }

    /// The leader has ended a lease: the client has lost all that it had there.
    pub(super) fn revoke(&mut self, number: u64, image: ImageId, lease: u64) {
        if self.lease(number, image, lease).is_none() {
            return;
        }
        let Some(client) = self.clients.get_mut(&number) else { return };
        let is_lost = |name: &GrantName| self.grants.get(name).is_some_and(|grant| grant.file.image == image);
        let lost: Vec<_> = client.grants.iter().copied().filter(is_lost).collect();
        if !lost.is_empty() {
            tracing::warn!(client = client.label, %image, "an NFS client has lost its locks and open files");
        }
        client.leases.remove(&image);
        client.revoked.extend(&lost);
        (client.told, client.losses) = (None, client.losses.wrapping_add(1));
        lost.into_iter().for_each(|name| self.remove_grant(name));
    }

    pub(crate) fn tick(&mut self, now: Mono) {
        for session in self.sessions.values() {
            // A client that waits for us is not silent.
            if session.slots.iter().any(|slot| matches!(slot.progress, Progress::Running)) {
                self.clients.entry(session.client).and_modify(|client| client.heard = now);
            }
        }
        let mut expired = Vec::new();
        for (number, client) in &mut self.clients {
            if now >= client.heard.plus_ms(LEASE_MS) {
                expired.push(*number);
                continue;
            }
            if client.told.take_if(|told| now >= told.plus_ms(TELLING_MS)).is_some() {
                client.revoked.clear();
            }
            // So the leader's lease never ends before the one that the client counts on.
            for (image, lease) in &mut client.leases {
                if client.heard > lease.renewed
                    && now >= lease.renewed.plus_ms(LEASE_MS / 3)
                    && !lease.is_renewing
                {
                    (lease.renewed, lease.is_renewing) = (now, true);
                    let (id, lease) = (client.id, lease.number);
                    self.chores.push_back(Chore {
                        client: *number,
                        id,
                        image: *image,
                        lease,
                        work: Work::Renew,
                    });
                }
            }
        }
        expired.into_iter().for_each(|number| self.remove_client(number, true));
    }
}

impl Client {
    pub(super) fn chore(&self, client: u64, image: ImageId, work: Work) -> Chore {
        let lease = self.leases.get(&image).map_or(0, |lease| lease.number);
        Chore { client, id: self.id, image, lease, work }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_and_split() {
        let mut ranges = Ranges::default();
        [(0, 4), (10, u64::MAX), (5, 8)].into_iter().for_each(|range| ranges.add(range));
        assert_eq!(ranges.0, [(10, u64::MAX), (0, 8)]);
        [(0, 0), (20, 29), (40, u64::MAX)].into_iter().for_each(|range| ranges.remove(range));
        assert_eq!(ranges.0, [(10, 19), (30, 39), (1, 8)]);
    }

    #[test]
    fn a_lease_is_renewed_while_its_client_is_heard_and_given_up_when_it_is_not() {
        let mut state = State::new(1);
        let at = |seconds: u64| Mono(0).plus_ms(seconds * 1000);
        let leases = BTreeMap::from([(ImageId(7), Lease::default())]);
        state.clients.insert(1, Client { leases, heard: at(29), ..Client::default() });
        let mut chores = Vec::new();
        for second in 29..200 {
            state.tick(at(second));
            chores.extend(state.chores.drain(..).map(|chore| (second, chore.work)));
            state.lease(1, ImageId(7), 0).into_iter().for_each(|lease| lease.is_renewing = false);
        }
        assert_eq!(chores, [(30, Work::Renew), (29 + LEASE_S, Work::Leave)]);
        assert!(state.clients.is_empty());
    }
}
