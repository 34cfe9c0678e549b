//! The leader's turn: it takes completions and requests, applies them in one transaction, commits, and only then answers.
//!
//! What a crash may lose does not wait for a commit: the times of a file that is being overwritten, who has a file open, and the
//! progress of work in the background. The transaction then stays open for a moment.

use crate::node::{Node, is_root};
use crate::recall::Recalls;
use crate::retention::Retention;
use crate::state::{Fail, Outcome, State, Step, Stored, require};
use crate::{Bug, CONTENTS};
use files_protocol::*;
use reactor::Mono;
use reactor::invariant::OrBug;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use volume::{Database, Device, Done, Fault, Io, Limits, Now, Replies, ReplyTo, VolumeIdentity};

/// Requests of one turn.
const TURN_REQUESTS_MAX: usize = 512;
/// Numbers of files that are set aside at once.
const INODES_AHEAD: u64 = 2 * TURN_REQUESTS_MAX as u64;
/// How long a transaction stays open that nobody waits for, in milliseconds.
const LAZY_MS: u64 = 100;
/// How often leases and hot files are looked at.
const TICK_MS: u64 = 1_000;
/// Garbage is kept this long, for the readers who have its addresses.
const GARBAGE_MS: u64 = MAP_VALID_MS * 5 / 4;
/// In a stored reply: the file is new.
const MADE: u64 = 1 << 62;
/// In place of a stored reply: the change must not be made.
const CANCELLED: u64 = 1 << 61;
const NEXT_INODE: &str = "next inode";

/// A call, and what is known of who brings it.
#[derive(Clone, Debug)]
pub struct Request {
    /// See there.
    pub asker: ReplyTo,
    /// The gateway's session.
    pub via: u64,
    /// The call.
    pub call: Call,
}

/// See the module. After an error it is dropped, with all that it has not answered.
pub struct Leader {
    state: State,
    replies: Replies,
    recalls: Recalls,
    /// New requests, after those that have to be tried again.
    waiting: VecDeque<Request>,
    /// The last turn has left work that needs no completion.
    has_more: bool,
    /// Data to be written in this turn.
    unsent: Vec<(Io, u64)>,
    last_write: u64,
    /// The stored bound of `next_inode`.
    inodes_below: u64,
    answers: Vec<(ReplyTo, Answer)>,
    commit_at: Option<Mono>,
    tick_at: Mono,
    commits: u64,
}

impl Leader {
    /// Opens a file system, or makes it, and takes over from its last leader.
    pub fn open(device: Box<dyn Device>, place: VolumeIdentity, now: Now) -> Stored<Self> {
        Self::open_with(device, place, None, now)
    }

    pub fn open_with(
        device: Box<dyn Device>,
        place: VolumeIdentity,
        bug: Option<Bug>,
        now: Now,
    ) -> Stored<Self> {
        let db = Database::open(device, &CONTENTS, place.snapshot.is_some())?;
        let next_inode = db.setting(NEXT_INODE)?.unwrap_or(Inode::SNAPSHOTS.0 + 1);
        let mut state = State {
            db,
            space: volume::Space::default(),
            place,
            bug,
            limits: Limits::default(),
            now,
            last_time: Time::default(),
            next_inode,
            last_found: Cell::new(None),
            members: BTreeMap::new(),
            retention: Retention::default(),
            writes: BTreeMap::new(),
            hot: BTreeMap::new(),
            must_commit: false,
            has_reserved: false,
            has_chores: place.snapshot.is_none(),
        };
        state.load_retained()?;

        let mut leader = Self {
            state,
            replies: Replies::default(),
            recalls: Recalls::default(),
            waiting: VecDeque::new(),
            has_more: false,
            unsent: Vec::new(),
            last_write: 0,
            inodes_below: next_inode,
            answers: Vec::new(),
            commit_at: None,
            tick_at: now.mono,
            commits: 0,
        };
        if place.snapshot.is_none() {
            leader.take_over()?;
        }
        Ok(leader)
    }

    fn take_over(&mut self) -> Stored {
        let state = &mut self.state;
        state.db.begin()?;
        state.space = volume::Space::take_over(&state.db)?;
        state.load_members()?;
        state.remove_orphaned_shares()?;
        if volume::claim_volume(&state.db, &state.place)? {
            while let Some(client) = state.members.keys().next().copied() {
                state.expel(client)?;
            }
        }
        let now = state.time().0;
        state
            .db
            .run("UPDATE inodes SET atime = ?1, mtime = ?1, ctime = ?1 WHERE id = 1 AND ctime = 0", [now])?;
        if !state.bug(Bug::ForgetHotFiles) {
            // Their last overwrites may be missing from their times. Caches must not trust those.
            // The new ctime is whole milliseconds from now, so it has this leader's microseconds (`State::time`).
            let sql = "UPDATE inodes SET mtime = mtime + 1, ctime = ?1 + max(0, (ctime - ?1) / 1000000 + 2) * 1000000
                WHERE id IN hot";
            state.db.run(sql, [now])?;
        }
        state.db.run("DELETE FROM hot", [])?;
        if !state.bug(Bug::ForgetReplies) {
            self.replies = Replies::load(&state.db)?;
        }
        self.commit()
    }

    /// Takes a request for the next turn.
    pub fn submit(&mut self, request: Request) {
        self.waiting.push_back(request);
        self.has_more = true;
    }

    /// Drops the requests of a connection that have not begun.
    pub fn forget(&mut self, connection: u64) {
        self.waiting.retain(|request| request.asker.0 != connection);
    }

    /// Requests that have no answer yet.
    pub fn backlog(&self) -> usize {
        self.waiting.len() + self.state.writes.len() + self.answers.len()
    }

    /// See there.
    pub fn set_limits(&mut self, limits: Limits) {
        self.state.limits = limits;
    }

    /// When the next turn is due, unless a request or a completion comes before.
    pub fn due(&self) -> Mono {
        let (state, sweep) = (&self.state, self.state.space.due_ms().map(|ms| Mono(0).plus_ms(ms)));
        match self.has_more || state.has_chores || state.db.has_completed() {
            true => Mono(0),
            false => [self.commit_at, sweep].into_iter().flatten().fold(self.tick_at, Mono::min),
        }
    }

    /// The answers that may leave. All may, if the hold is sure to last past this moment.
    pub fn answers(&mut self, now: Mono, held_until: Mono) -> impl Iterator<Item = (ReplyTo, Answer)> + '_ {
        let may = now < held_until || self.state.bug(Bug::AnswerWithoutLease);
        self.answers.drain(..if may { self.answers.len() } else { 0 })
    }

    /// What the whole file system holds.
    pub fn space(&self) -> Stored<Space> {
        self.state.space_of(0)
    }

    /// Commits, clients and locks.
    pub fn counts(&self) -> (u64, usize, u64) {
        let members = &self.state.members;
        (self.commits, members.len(), members.values().map(|member| member.locks).sum())
    }

    /// See the module.
    pub fn turn(&mut self, now: Now) -> Stored {
        // Before any lease is renewed, or that one would get the time twice.
        if now.mono > self.tick_at {
            self.state.prolong_leases(now.mono.since(self.tick_at));
        }
        self.state.now = now;
        // Here, and not after the commit, whose answers would wait for it.
        if self.state.db.wants_checkpoint() && self.state.place.snapshot.is_none() {
            self.commit()?;
            self.state.db.checkpoint()?;
        }
        self.state.db.begin()?;
        while let Some(done) = self.state.db.completed() {
            self.completed(&done)?;
        }
        self.end_writes()?;
        self.serve_waiting()?;
        if now.mono >= self.tick_at {
            self.tick_at = now.mono.plus_ms(TICK_MS);
            self.state.expel_silent()?;
            self.state.cool_idle()?;
            self.recalls.tick(&self.replies);
        }
        let state = &mut self.state;
        if state.has_chores {
            state.has_chores = false;
            state.has_chores |= state.release_doomed()? | state.close_for_leaving()? | state.retag_some()?;
        }
        if state.place.snapshot.is_none() {
            self.has_more |= state.release_expired()?;
        }
        if state.bug(Bug::DiscardBeforeCommit) {
            state.space.committed(0);
        }
        state.space.sweep(&state.db, now.mono_ms())?;
        self.end_turn()?;

        // The answers leave now, so none may still wait for a commit.
        self.state.holds(!self.state.must_commit);
        Ok(())
    }

    fn end_turn(&mut self) -> Stored {
        let is_reserved = !self.state.has_reserved || self.state.bug(Bug::WriteBeforeReservation);
        if !is_reserved {
            self.commit()?;
        }
        self.state.holds(!self.state.has_reserved);
        self.unsent.drain(..).for_each(|(io, tag)| self.state.db.submit(io, tag));
        let now = self.state.now.mono;
        let is_urgent = self.state.must_commit && !self.state.bug(Bug::ReplyBeforeCommit);
        if is_urgent || self.state.db.is_dirty() && *self.commit_at.get_or_insert(now.plus_ms(LAZY_MS)) <= now
        {
            self.commit()?;
        }
        Ok(())
    }

    /// Makes all durable, as before an orderly end.
    pub fn commit(&mut self) -> Stored {
        let state = &mut self.state;
        self.commits += u64::from(state.db.is_dirty());
        state.db.commit()?;
        state.space.committed(state.now.mono_ms() + GARBAGE_MS);
        (state.must_commit, state.has_reserved, self.commit_at) = (false, false, None);
        Ok(())
    }

    /// See `Database::limit_cache`.
    pub fn limit_cache(&mut self, bytes: u64) -> Stored {
        self.state.db.limit_cache(bytes)
    }

    /// Migrates the volume, between turns. `format` is the newest that all services can lead.
    pub fn migrate(&mut self, format: u32) -> Stored {
        if self.state.db.format() >= format {
            return Ok(());
        }
        self.commit()?;
        self.state.db.migrate(&CONTENTS, format)
    }

    fn completed(&mut self, done: &Done) -> Stored {
        if done.result == Err(Fault::Lost) {
            return Err(volume::Error::Device(Fault::Lost));
        }
        if done.tag == volume::Space::TAG {
            return self.state.space.discarded(&self.state.db, done);
        }
        if let Some(write) = self.state.writes.get_mut(&done.tag) {
            write.pieces_left = write.pieces_left.checked_sub(1).or_bug().unwrap_or(0);
            write.fault = write.fault.or(done.result.as_ref().err().copied());
        }
        Ok(())
    }

    /// Those of one file end in the order of their start, so that it never grows past bytes that are still to come.
    fn end_writes(&mut self) -> Stored {
        let (mut unfinished, is_hasty) = (BTreeSet::new(), self.state.bug(Bug::CommitBeforeData));
        let ends = |(tag, write): (&u64, &crate::data::Writing)| {
            if write.pieces_left > 0 && !is_hasty {
                unfinished.insert(write.inode);
            }
            (!unfinished.contains(&write.inode)).then_some(*tag)
        };
        for tag in self.state.writes.iter().filter_map(ends).collect::<Vec<_>>() {
            if let Some(write) = self.state.writes.remove(&tag).or_bug() {
                let outcome = self.state.end_write(&write);
                self.answer(write.asker, write.once, outcome)?;
            }
        }
        Ok(())
    }

    fn answer(&mut self, asker: ReplyTo, once: Option<IdempotencyKey>, outcome: Outcome<Reply>) -> Stored {
        if let (Some(once), Ok(reply)) = (once, &outcome) {
            self.state.holds(self.replies.recall(&once.0).is_none());
            let made = if reply.body == Body::Made(true) { MADE } else { 0 };
            let stored = reply.child.unwrap_or(reply.attr).handle.inode.0 | made;
            self.replies.remember(&self.state.db, once.0, stored)?;
        }
        if let Ok(Reply { before: Some(_), attr, .. }) = &outcome {
            // Of all changes only the overwrite of a hot file is answered without a commit.
            self.state.holds(self.state.must_commit || self.state.hot.contains_key(&attr.handle.inode));
        }
        self.answers.push((asker, Fail::answer(outcome)?));
        Ok(())
    }

    fn serve_waiting(&mut self) -> Stored {
        if self.state.next_inode + TURN_REQUESTS_MAX as u64 > self.inodes_below
            && self.state.place.snapshot.is_none()
        {
            self.inodes_below = self.state.next_inode + INODES_AHEAD;
            self.state.db.set(NEXT_INODE, self.inodes_below)?;
        }
        // Changes of a file's data do not overtake one that waits.
        let (mut again, mut held_up, mut served) = (VecDeque::new(), BTreeSet::new(), 0);
        self.has_more = false;
        while let Some(mut request) = self.waiting.pop_front() {
            let Call { who, at, op } = &mut request.call;
            who.once = who.once.filter(|_| is_made_once(op));
            who.once = who.once.map(|once| self.recalls.resolve(&self.replies, once, request.via));
            let is_ordered = matches!(
                op,
                Op::Write { .. } | Op::Adopt { .. } | Op::SetAttr { .. } | Op::Punch { .. } | Op::Recall(_)
            );
            let (inode, once) = (at.inode, who.once);
            if served == TURN_REQUESTS_MAX || is_ordered && held_up.contains(&inode) {
                self.has_more |= served == TURN_REQUESTS_MAX;
                again.push_back(request);
                continue;
            }
            match self.attempt(&request) {
                Ok((step @ (Step::Later | Step::More), _)) => {
                    self.has_more |= matches!(step, Step::More);
                    held_up.insert(inode);
                    again.push_back(request);
                    continue;
                }
                Ok((Step::Writing(write, pieces), _)) => {
                    self.last_write += 1;
                    self.unsent.extend(pieces.into_iter().map(|io| (io, self.last_write)));
                    self.state
                        .writes
                        .insert(self.last_write, crate::data::Writing { asker: request.asker, ..write });
                }
                Ok((Step::Done(reply), is_new)) => {
                    self.answer(request.asker, once.filter(|_| is_new), Ok(reply))?
                }
                Err(fail) => self.answer(request.asker, None, Err(fail))?,
            }
            served += 1;
        }
        self.waiting = again;
        Ok(())
    }

    /// A change that is refused leaves nothing behind. The flag says that it was not made before.
    fn attempt(&mut self, request: &Request) -> Outcome<(Step, bool)> {
        let (Request { via, call, .. }, state) = (request, &mut self.state);
        let is_frozen = state.place.snapshot.is_some();
        require(!is_frozen || !call.op.changes(), Error::ReadOnly)?;
        if let Some(client) = call.who.client.filter(|_| !is_frozen && !matches!(call.op, Op::Join { .. })) {
            state.renew(client, *via)?;
        }
        if let Some(once) = call.who.once {
            if state.writes.values().any(|write| write.once == Some(once)) {
                return Ok((Step::Later, false));
            }
            if let Some(stored) = self.replies.recall(&once.0) {
                require(stored != CANCELLED, Error::Cancelled)?;
                return Ok((Step::Done(state.reply_again(call, stored)?), false));
            }
        }
        if let Op::Cancel(once) = call.op {
            return Ok((self.cancel(call.at, once)?, true));
        }
        if call.op == Op::Mount {
            self.recalls.note_mount(*via);
        }
        if let Op::Recall(once) = call.op {
            require(state.has_second_format(), Error::Unsupported)?;
            if state.writes.values().filter_map(|write| write.once).any(|it| it.prefix() == once.prefix()) {
                return Ok((Step::Later, false));
            }
            let file = state.node(call.at)?;
            let found = self.recalls.recall(&self.replies, once, *via);
            return Ok((Step::Done(state.reply(&file, Body::Recalled(found))), true));
        }
        // These are refused before they change anything.
        if !call.op.changes() || matches!(call.op, Op::Open { .. } | Op::Lock { .. } | Op::Write { .. }) {
            return Ok((state.perform(call, *via)?, true));
        }
        state.db.run("SAVEPOINT change", [])?;
        let outcome = state.perform(call, *via);
        if matches!(outcome, Err(Fail::Refused(_))) {
            state.db.run("ROLLBACK TO change", [])?;
            state.last_found.set(None);
        }
        if !matches!(outcome, Err(Fail::Broken(_))) {
            state.db.run("RELEASE change", [])?;
        }
        state.must_commit |= matches!(outcome, Ok(Step::Done(_) | Step::More));
        Ok((outcome?, true))
    }

    fn cancel(&mut self, at: Handle, once: IdempotencyKey) -> Outcome<Step> {
        let state = &mut self.state;
        // A leader of release 0.7.0 would take the mark for a reply.
        require(state.has_second_format(), Error::Unsupported)?;
        if state.writes.values().any(|write| write.once == Some(once)) {
            return Ok(Step::Later);
        }

        let mut reply = state.reply(&state.node(at)?, Body::Made(false));
        match self.replies.recall(&once.0) {
            None => {
                self.replies.remember(&state.db, once.0, CANCELLED)?;
                state.must_commit = true;
            }
            Some(CANCELLED) => {}
            Some(stored) => {
                reply.body = Body::Made(true);
                reply.child = state.find(Inode(stored & !MADE))?.map(|file| state.attr(&file));
            }
        }
        Ok(Step::Done(reply))
    }
}

/// Whether making a change again could do harm.
fn is_made_once(op: &Op) -> bool {
    op.changes()
        && !matches!(
            op,
            Op::Open { .. }
                | Op::Lock { .. }
                | Op::Reserve
                | Op::Abandon { .. }
                | Op::SetQuota { .. }
                | Op::Cancel(_)
        )
}

impl State {
    /// The reply to a change that was made before, with today's attributes.
    fn reply_again(&mut self, call: &Call, stored: u64) -> Outcome<Reply> {
        if let Op::Adopt { address, len, owner, .. } = call.op {
            // It may have come through another gateway the first time.
            self.abandon(Some(owner), address, len.into())?;
        }
        let mut reply = self.reply(&self.node(call.at)?, Body::None);
        match &call.op {
            Op::Create(_) | Op::Link { .. } => {
                let child = self.find(Inode(stored & !MADE))?.ok_or(Error::Stale)?;
                if matches!(&call.op, Op::Create(new) if new.open && new.kind == Kind::File) {
                    // The gateway may have repeated an earlier close.
                    self.note_open(&call.who, &child)?;
                }
                reply.child = Some(self.attr(&child));
                reply.body =
                    if let Op::Create(_) = call.op { Body::Made(stored & MADE != 0) } else { Body::None };
            }
            Op::Rename { to, .. } => reply.target = Some((None, self.attr(&self.node(*to)?))),
            _ => {}
        }
        Ok(reply)
    }

    fn perform(&mut self, Call { who, at, op }: &Call, via: u64) -> Outcome<Step> {
        let is_live = self.place.snapshot.is_none();
        let at = match op {
            Op::Close if is_live => self.close(who, at.inode).map(|()| Handle::root(at.image))?,
            Op::Revive if is_live => self.revive(*at).map(|()| *at)?,
            _ => *at,
        };
        let node: Node = self.node(at)?;
        let body = match op {
            Op::SetAttr { changes, ctime } => {
                require(ctime.is_none_or(|ctime| ctime == node.ctime), Error::Changed)?;
                return self.set_attr(who, node, changes);
            }
            Op::Create(new) => return self.create(who, node, new),
            Op::Punch { offset, len } => return self.punch(who, node, *offset, *len),
            Op::Write { offset, bytes } => return self.start_write(who, node, *offset, bytes),
            Op::Adopt { offset, len, address, owner } => {
                return self.adopt(
                    who,
                    node,
                    Piece { offset: *offset, len: (*len).into(), address: *address },
                    *owner,
                );
            }
            Op::SetQuota { account, bytes, files } => {
                return self.set_quota(who, node, *account, (*bytes, *files));
            }
            Op::Lookup { name } => return self.lookup(who, node, name).map(Step::Done),
            Op::List { cookie, most } => return self.list(who, node, *cookie, *most).map(Step::Done),
            Op::Link { name, file } => return self.link(who, node, name, *file).map(Step::Done),
            Op::Remove { name, what } => return self.remove(who, node, name, *what).map(Step::Done),
            Op::Rename { name, to, to_name, how } => {
                return self.rename(who, (node, name), (*to, to_name), *how).map(Step::Done);
            }
            Op::SetXattr { name, value, mode } => {
                return self.set_xattr(who, node, (name, Some(value)), *mode).map(Step::Done);
            }
            Op::RemoveXattr { name } => {
                return self.set_xattr(who, node, (name, None), XattrMode::Replace).map(Step::Done);
            }
            Op::Access => Body::Access(node.access(who) as u8 & if is_live { 7 } else { 5 }),
            Op::ReadLink => self.read_link(&node)?,
            Op::Seek { offset, hole } => self.seek(node, *offset, *hole)?,
            Op::Map { offset, len } => self.map(who, node, *offset, *len)?,
            Op::Space => Body::Space(self.space_of(node.tree)?),
            Op::GetXattr { name } => self.get_xattr(who, &node, name)?,
            Op::ListXattrs => self.list_xattrs(&node)?,
            Op::Open { read, write } => self.open(who, node, *read, *write)?,
            Op::Lock { lock, reclaim } => self.lock(who, &node, lock, *reclaim)?,
            Op::TestLock(lock) => self.conflict(who, &node, lock)?,
            Op::Join { verifier, label } if is_live => self.join(who, via, *verifier, label)?,
            Op::Join { .. } => Body::Joined { kept: true },
            Op::Leave => self.expel(who.client.ok_or(Error::Invalid)?).map(|_| Body::None)?,
            Op::Expel(client) => {
                require(is_root(who), Error::NotPermitted)?;
                require(self.expel(*client)?, Error::NotFound).map(|()| Body::None)?
            }
            Op::ListLocks { after } => self.list_locks(*after)?,
            Op::ListQuotas { after } => self.list_quotas(*after)?,
            Op::Free { generation, ranges } => self.free(who, *generation, ranges)?,
            Op::Reserve => self.reserve(who)?,
            Op::Abandon { address, len } => self.abandon(who.client, *address, *len).map(|()| Body::None)?,
            Op::Format => Body::Format(self.db.format()),
            Op::AddShare(share) => self.add_share(who, &node, *share)?,
            Op::DowngradeShare(kept) => self.downgrade_share(who, &node, *kept)?,
            Op::TestShare(share) => self.test_share(who, &node, *share)?,
            Op::ListShares { after } => self.list_shares(who, *after)?,
            Op::GetAttr | Op::Renew | Op::Close | Op::Revive | Op::Recall(_) | Op::Mount | Op::Cancel(_) => {
                Body::None
            }
        };
        Ok(Step::Done(self.reply(&node, body)))
    }
}
