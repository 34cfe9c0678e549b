//! The table of cache leases. A *holder* is a gateway, by its session.
//!
//! The invariants:
//!
//! - A lease ends only when its holder gives it up, or has expired. A holder expires later than it was told.
//! - An exclusive lease is the only one on its inode.
//! - No renewal takes a holder further than one term past its oldest open recall. That bounds every wait.

use crate::Bug;
use files_protocol::{
    Answer, Attr, Body, Error, FLUSH_RECALL, HOLDER_LEASES_MAX, Inode, LEASE_TERM_MS, LeaseMode, Reply,
};
use reactor::invariant::OrBug;
use reactor::{Mono, Planted};
use std::collections::BTreeMap;
use volume::{Outbox, ReplyTo};

/// How long a holder outlasts its term. This covers the drift of clocks, and the time until a kernel starts its own timeouts.
const MARGIN_MS: u64 = 500;
/// The least time that a renewal waits for recalls.
const POLL_MS: u64 = 900;
/// The interval at which holders are checked for these two times.
const SCAN_MS: u64 = 100;
/// How long an inode gets no lease that would only be recalled again.
const CONTENTION_MS: u64 = 2_000;
const CONTENDED_MAX: usize = 1 << 16;
const HOLDERS_MAX: usize = 8192;
/// A file system has at most as many leases as this many holders may have.
const FULL_HOLDERS_MAX: usize = 4;
/// The most recalls in one answer, and the number of leases that are recalled at a bound.
const RECALL_BATCH: usize = 1024;
const NS_PER_MS: u64 = 1_000_000;

/// What a request does with an inode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Access {
    Read,
    Change,
}

#[derive(Clone, Copy)]
pub(crate) struct Lease {
    /// Its key in `Holder::granted`.
    number: u64,
    pub is_exclusive: bool,
}

/// An `Op::AwaitRecalls` that waits.
struct Poll {
    reply_to: ReplyTo,
    root: Attr,
    since: Mono,
    due: Mono,
}

struct Holder {
    mode: LeaseMode,
    /// `None` if answers may have been lost, so that the holder has to subscribe again.
    connection: Option<u64>,
    /// The start of the current term.
    renewed: Mono,
    /// The leases that are not recalled, the oldest first.
    granted: BTreeMap<u64, Inode>,
    /// The others, each with the time of its recall.
    recalled: BTreeMap<Inode, Mono>,
    unsent: Vec<Inode>,
    /// It has not returned the last `FLUSH_RECALL`.
    owes_flush: bool,
    poll: Option<Poll>,
}

impl Holder {
    fn lease_count(&self) -> usize {
        self.granted.len() + self.recalled.len()
    }

    fn recall(&mut self, number: u64, now: Mono) -> bool {
        let Some(inode) = self.granted.remove(&number) else { return false };
        self.recalled.insert(inode, now);
        self.unsent.push(inode);
        true
    }

    fn answer_poll(&mut self, outbox: &mut Outbox<Answer>) {
        let Some(poll) = self.poll.take() else { return };
        if self.connection.is_none() {
            return outbox.push(poll.reply_to, Err(Error::NotHeld));
        }

        let valid_ms = self.renewed.plus_ms(LEASE_TERM_MS).since(poll.since) / NS_PER_MS;
        let inodes = self.unsent.split_off(self.unsent.len().saturating_sub(RECALL_BATCH));
        outbox.push(poll.reply_to, Ok(Reply::new(poll.root, Body::Recalls { valid_ms, inodes })));
    }
}

/// The strongest access that has lately met another gateway's lease.
struct Contention {
    access: Access,
    until: Mono,
}

#[derive(Default)]
pub(crate) struct Leases {
    holders: BTreeMap<u64, Holder>,
    /// By inode and holder. Each is also in `granted` or `recalled` of that holder.
    leases: BTreeMap<(Inode, u64), Lease>,
    contended: BTreeMap<Inode, Contention>,
    holder_leases_max: usize,
    last_number: u64,
    scan_at: Mono,
    /// A holder has something to be told.
    has_news: bool,
    now: Mono,
    planted: Planted<Bug>,
}

/// When the leader may ignore a holder whose term has begun at this time.
pub(crate) fn expiry_of(renewed: Mono) -> Mono {
    renewed.plus_ms(LEASE_TERM_MS + MARGIN_MS)
}

impl Leases {
    pub(crate) fn new(holder_leases_max: Option<usize>) -> Self {
        Self { holder_leases_max: holder_leases_max.unwrap_or(HOLDER_LEASES_MAX), ..Self::default() }
    }

    pub(crate) fn begin_turn(&mut self, now: Mono, planted: Planted<Bug>) {
        self.now = now;
        self.planted = planted;
    }

    pub(crate) fn count(&self) -> usize {
        self.leases.len()
    }

    pub(crate) fn has_holders(&self) -> bool {
        !self.holders.is_empty()
    }

    pub(crate) fn has_room_for_holder(&self) -> bool {
        self.holders.len() < HOLDERS_MAX
    }

    pub(crate) fn mode(&self, gateway: u64) -> Option<LeaseMode> {
        self.holders.get(&gateway).map(|holder| holder.mode)
    }

    /// Whether a gateway gets leases unasked, and keeps them through its own changes.
    pub(crate) fn is_cache(&self, gateway: u64) -> bool {
        self.mode(gateway).is_some_and(|mode| mode != LeaseMode::Delegations)
    }

    pub(crate) fn due(&self) -> Option<Mono> {
        self.has_holders().then_some(if self.has_news { Mono(0) } else { self.scan_at })
    }

    /// Adds a holder, which must not be one yet.
    pub(crate) fn subscribe(&mut self, gateway: u64, connection: u64, mode: LeaseMode) {
        let holder = Holder {
            mode,
            connection: Some(connection),
            renewed: self.now,
            granted: BTreeMap::new(),
            recalled: BTreeMap::new(),
            unsent: Vec::new(),
            owes_flush: false,
            poll: None,
        };
        self.holders.insert(gateway, holder);
    }

    /// Removes a holder with all its leases. Returns whether there was one.
    pub(crate) fn remove(&mut self, gateway: u64, outbox: &mut Outbox<Answer>) -> bool {
        let Some(mut holder) = self.holders.remove(&gateway) else { return false };
        holder.connection = None;
        holder.answer_poll(outbox);

        for inode in holder.granted.into_values().chain(holder.recalled.into_keys()) {
            self.leases.remove(&(inode, gateway)).or_bug();
        }
        true
    }

    /// Makes a holder subscribe again. Its leases count until then.
    pub(crate) fn suspend(&mut self, gateway: u64) {
        if let Some(holder) = self.holders.get_mut(&gateway) {
            holder.connection = None;
            self.has_news = true;
        }
    }

    pub(crate) fn disconnect(&mut self, connection: u64) {
        for holder in self.holders.values_mut().filter(|holder| holder.connection == Some(connection)) {
            holder.connection = None;
            holder.poll = None;
        }
    }

    /// Renews a holder's leases. `scan` answers the request.
    pub(crate) fn renew(&mut self, gateway: u64, reply_to: ReplyTo, root: Attr) -> Result<(), Error> {
        let holder = self.holders.get_mut(&gateway).ok_or(Error::NotHeld)?;
        if holder.connection != Some(reply_to.connection) || holder.poll.is_some() {
            return Err(Error::NotHeld);
        }

        let oldest_recall = holder.recalled.values().min().copied();
        let mut term_start = oldest_recall.unwrap_or(self.now);
        if self.planted.has(Bug::RenewPastRecall) {
            term_start = self.now;
        }

        holder.renewed = holder.renewed.max(term_start);
        holder.poll = Some(Poll { reply_to, root, since: self.now, due: self.now.plus_ms(POLL_MS) });
        self.has_news |= !holder.unsent.is_empty();
        Ok(())
    }

    /// Answers the renewals that have news or have waited enough, and returns the holders that have expired.
    pub(crate) fn scan(&mut self, outbox: &mut Outbox<Answer>) -> Vec<u64> {
        let now = self.now;
        if self.scan_at <= now {
            self.scan_at = now.plus_ms(SCAN_MS);
            self.contended.retain(|_, contention| now < contention.until);
        } else if !self.has_news {
            return Vec::new();
        }
        self.has_news = false;

        let mut expired = Vec::new();
        for (gateway, holder) in &mut self.holders {
            let mut expiry = expiry_of(holder.renewed);
            if self.planted.has(Bug::ExpireHolderEarly) {
                expiry = holder.renewed.plus_ms(LEASE_TERM_MS / 2);
            }

            let has_waited = holder.poll.as_ref().is_some_and(|poll| poll.due <= now);
            if expiry <= now {
                expired.push(*gateway);
            } else if has_waited || !holder.unsent.is_empty() || holder.connection.is_none() {
                holder.answer_poll(outbox);
            }
        }
        expired
    }

    /// The leases on an inode, each with its holder.
    pub(crate) fn on(&self, inode: Inode) -> impl Iterator<Item = (u64, Lease)> {
        self.leases.range((inode, 0)..=(inode, u64::MAX)).map(|((_, holder), lease)| (*holder, *lease))
    }

    /// Whether a gateway has an exclusive lease, be it recalled or not.
    pub(crate) fn is_exclusive(&self, gateway: u64, inode: Inode) -> bool {
        self.leases.get(&(inode, gateway)).is_some_and(|lease| lease.is_exclusive)
    }

    /// All files on which a holder has a lease, each with whether that is exclusive.
    pub(crate) fn files_of(&self, gateway: u64) -> BTreeMap<Inode, bool> {
        let Some(holder) = self.holders.get(&gateway) else { return BTreeMap::new() };
        let inodes = holder.granted.values().chain(holder.recalled.keys());
        inodes.map(|inode| (*inode, self.is_exclusive(gateway, *inode))).collect()
    }

    fn conflicts(&self, gateway: u64, inode: Inode, access: Access) -> impl Iterator<Item = (u64, Lease)> {
        // An exclusive lease stands alone, so a read looks at no more than one.
        let candidates =
            self.on(inode).take_while(move |(_, lease)| access == Access::Change || lease.is_exclusive);
        candidates.filter(move |(holder, lease)| {
            *holder != gateway || !(lease.is_exclusive || self.is_cache(gateway))
        })
    }

    /// Recalls the leases that stand in a gateway's way. Returns whether there are any.
    pub(crate) fn recall_conflicts(&mut self, gateway: u64, inode: Inode, access: Access) -> bool {
        let conflicts: Vec<(u64, Lease)> = self.conflicts(gateway, inode, access).collect();
        for (holder, lease) in &conflicts {
            self.recall(*holder, *lease);
        }
        if conflicts.is_empty() {
            return false;
        }

        self.note_contention(inode, access);
        !self.planted.has(Bug::AnswerBeforeReturn)
    }

    pub(crate) fn recall(&mut self, gateway: u64, lease: Lease) {
        if let Some(holder) = self.holders.get_mut(&gateway).or_bug() {
            self.has_news |= holder.recall(lease.number, self.now);
        }
    }

    pub(crate) fn recall_if_exclusive(&mut self, gateway: u64, inode: Inode) {
        if let Some(lease) = self.leases.get(&(inode, gateway)).filter(|lease| lease.is_exclusive) {
            self.recall(gateway, *lease);
        }
    }

    /// Sends `FLUSH_RECALL` to the holders that may have buffers.
    pub(crate) fn recall_buffers(&mut self) {
        for holder in self.holders.values_mut().filter(|holder| holder.mode != LeaseMode::Cache) {
            holder.owes_flush = true;
            holder.unsent.push(FLUSH_RECALL);
            self.has_news = true;
        }
    }

    /// Whether a holder has yet to return `FLUSH_RECALL`, or a write-back mount a lease that was recalled by this time.
    pub(crate) fn awaits_buffers(&self, recalled_by: Mono) -> bool {
        self.holders.values().any(|holder| {
            holder.owes_flush
                || (holder.mode == LeaseMode::Buffered
                    && holder.recalled.values().any(|at| *at <= recalled_by))
        })
    }

    /// Keeps new leases from getting in the way of such an access again.
    pub(crate) fn note_contention(&mut self, inode: Inode, access: Access) {
        if self.contended.len() >= CONTENDED_MAX {
            self.contended.pop_first();
        }

        let access = self.contention(inode).map_or(access, |earlier| earlier.max(access));
        self.contended.insert(inode, Contention { access, until: self.now.plus_ms(CONTENTION_MS) });
    }

    fn contention(&self, inode: Inode) -> Option<Access> {
        self.contended.get(&inode).map(|contention| contention.access)
    }

    /// Notes a gateway's change, with which no lease conflicts. Its own becomes exclusive, so that nobody sees the change while
    /// its cache still has the state before.
    pub(crate) fn note_change(&mut self, gateway: u64, inode: Inode) {
        if self.contention(inode) == Some(Access::Read) {
            self.note_contention(inode, Access::Change);
        }

        let Some(lease) = self.leases.get_mut(&(inode, gateway)) else { return };
        lease.is_exclusive = true;

        let lease = *lease;
        if self.contention(inode).is_some() {
            self.recall(gateway, lease);
        }
    }

    /// Gives a holder a lease, unless it has one, others want the inode, or a bound is reached.
    pub(crate) fn acquire(&mut self, gateway: u64, inode: Inode, access: Access) {
        let is_contended = self.contention(inode).is_some_and(|other| other.max(access) == Access::Change);
        if self.leases.contains_key(&(inode, gateway))
            || is_contended
            || self.conflicts(gateway, inode, access).next().is_some()
            || !self.make_room(gateway)
        {
            return;
        }

        if let Some(holder) = self.holders.get_mut(&gateway).filter(|holder| holder.connection.is_some()) {
            self.last_number += 1;
            holder.granted.insert(self.last_number, inode);
            let lease = Lease { number: self.last_number, is_exclusive: access == Access::Change };
            self.leases.insert((inode, gateway), lease);
        }
    }

    /// Returns whether there is room for a lease. If not, the holder with the most is asked for its oldest.
    fn make_room(&mut self, gateway: u64) -> bool {
        let largest = if self.leases.len() >= FULL_HOLDERS_MAX * self.holder_leases_max {
            self.holders.values_mut().max_by_key(|holder| holder.lease_count())
        } else {
            self.holders.get_mut(&gateway).filter(|holder| holder.lease_count() >= self.holder_leases_max)
        };
        let Some(holder) = largest else { return true };
        if self.planted.has(Bug::UnboundedLeases) {
            return true;
        }

        while holder.recalled.len() < RECALL_BATCH
            && let Some(oldest) = holder.granted.keys().next().copied()
        {
            self.has_news |= holder.recall(oldest, self.now);
        }
        false
    }

    /// A gateway's lease, if it may continue relying on it.
    pub(crate) fn granted(&self, gateway: u64, inode: Inode) -> Option<Lease> {
        let holder = self.holders.get(&gateway)?;
        let is_usable = holder.connection.is_some() && !holder.recalled.contains_key(&inode);
        self.leases.get(&(inode, gateway)).copied().filter(|_| is_usable)
    }

    pub(crate) fn take_back(&mut self, gateway: u64, inodes: &[Inode]) {
        if !self.is_cache(gateway) {
            inodes.iter().for_each(|inode| self.release(gateway, *inode));
        }

        let Some(holder) = self.holders.get_mut(&gateway) else { return };
        for inode in inodes {
            if holder.recalled.remove(inode).is_some() {
                self.leases.remove(&(*inode, gateway)).or_bug();
            }
        }
        holder.unsent.retain(|inode| *inode == FLUSH_RECALL || holder.recalled.contains_key(inode));

        // A return that is repeated on a new connection may be that of an earlier recall.
        if inodes.contains(&FLUSH_RECALL) && holder.connection.is_some() {
            holder.owes_flush = holder.unsent.contains(&FLUSH_RECALL);
        }

        // A slow return has used up most of the term, so the renewal that it has limited counts now, and is answered at once.
        if let Some(poll) = &mut holder.poll
            && holder.renewed.plus_ms(POLL_MS) < poll.since
        {
            holder.renewed =
                holder.renewed.max(holder.recalled.values().copied().fold(poll.since, Mono::min));
            poll.due = self.now;
            self.has_news = true;
        }
    }

    /// Ends a gateway's lease on a file that it has removed, or no longer delegates.
    pub(crate) fn release(&mut self, gateway: u64, inode: Inode) {
        if let Some(lease) = self.granted(gateway, inode)
            && let Some(holder) = self.holders.get_mut(&gateway)
        {
            holder.granted.remove(&lease.number);
            self.leases.remove(&(inode, gateway));
        }
    }
}
