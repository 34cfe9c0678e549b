//! Open files, and reads and writes under them.

use super::attr::{SIZE, read_changes};
use super::failover::Step;
use super::lease::Member;
use super::names::read_name;
use super::state::{Grant, Granted, StateId};
use super::{Compound, OPAQUE_BYTES_MAX, Place};
use crate::caller::{EXECUTE, READ, new_file};
use crate::v3::{FILE_SYNC, WRITE_VERIFIER};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{Changes, Create, Existing, Handle, IO_BYTES_MAX, Kind, Op, Share, Time, When};

const READING: u32 = 1;
pub(super) const WRITING: u32 = 2;
/// A flag of OPEN's result, without which Linux takes no locks.
const POSIX_LOCKS: u32 = 4;

/// How a client names the file that it opens.
enum Claim {
    Name(Vec<u8>),
    Current,
    /// It had the current file open at another gateway.
    Previous,
}

/// What an OPEN says of a file that is to be made.
struct Making {
    existing: Existing,
    changes: Changes,
    bits: u128,
}

/// The directory's `ctime` around an OPEN.
#[derive(Default)]
struct Change {
    /// No other change lies between.
    is_alone: bool,
    before: Time,
    after: Time,
}

fn read_share(args: &mut Reader) -> Result<(Share, u32), Status> {
    let (_sequence, access, deny) = (args.u32()?, args.u32()?, args.u32()?);
    Status::INVAL.when(!(1..=3).contains(&(access & 0xff)) || deny > 3)?;
    Ok((Share { access: access & 0xff, deny }, access >> 8 & 0xff))
}

fn read_making(args: &mut Reader) -> Result<Making, Status> {
    let how = args.up_to(3)?;
    let existing = match how {
        0 => Existing::Use,
        1 => Existing::Refuse,
        _ => Existing::Verifier(args.u64()?),
    };
    let (changes, bits) = if how == 2 { Default::default() } else { read_changes(args)? };
    Ok(Making { existing, changes, bits })
}

fn read_claim(args: &mut Reader) -> Result<Claim, Status> {
    match args.up_to(6)? {
        0 => read_name(args).map(Claim::Name),
        1 => args.u32().map(|_delegation| Claim::Previous),
        4 => Ok(Claim::Current),
        _ => Err(Status::NOTSUPP),
    }
}

/// Stands for a directory's unknown `ctime` before a creation. Linux learns from the difference that the file is new.
fn just_before(after: Time) -> Time {
    Time(after.0.wrapping_sub(1))
}

/// The result of OPEN after its state. `set` has the attributes that it has set.
fn write_opened(change: &Change, set: u128, wish: u32, out: &mut Writer) {
    out.bool(change.is_alone).u64(change.before.0 as u64).u64(change.after.0 as u64);
    out.u32(POSIX_LOCKS).bitmap(set);

    // No delegation. A client that has said whether it wants one is told why: not wanted, cancelled, or not supported.
    out.words(match wish {
        0 => &[0],
        4 => &[3, 0],
        5 => &[3, 7],
        _ => &[3, 3],
    });
}

impl<'a, H: Host> Compound<'a, H> {
    pub(super) fn read_state(&self, args: &mut Reader) -> Result<StateId, Status> {
        Ok(match StateId::read(args)? {
            StateId::CURRENT => self.current.and_then(|place| place.state).unwrap_or(StateId::INVALID),
            id => id,
        })
    }

    pub(super) fn return_state(&mut self, id: StateId, out: &mut Writer) {
        self.current = self.current.map(|place| Place { state: Some(id), ..place });
        id.write(out);
    }

    /// Looks at what a state of the current file stands for.
    pub(super) fn look<T>(&self, id: StateId, look: impl FnOnce(&Grant) -> Option<T>) -> Result<T, Status> {
        let (file, state) = (self.place()?.file, self.state());
        Some(state.named(self.client()?, id)?)
            .filter(|it| Some(it.file) == file)
            .and_then(look)
            .ok_or(Status::BAD_STATEID)
    }

    /// A client first reclaims what it had, and then takes anything new.
    pub(super) fn check_grace(&self, is_reclaim: bool) -> Result<(), Status> {
        let has_reclaimed = self.state().client(self.client()?)?.has_reclaimed;
        Status::NO_GRACE.when(is_reclaim && has_reclaimed)?;
        Status::GRACE.when(!is_reclaim && !has_reclaimed)
    }

    /// What the open of a state may do.
    pub(super) fn access_of(&self, id: StateId) -> Result<u32, Status> {
        let open =
            self.look(id, |it| Some(if let Granted::Locks { open, .. } = it.what { open } else { id.name }))?;
        self.look(StateId { version: 0, name: open }, |it| it.share()).map(|share| share.access)
    }

    pub(super) async fn check_io(
        &self,
        member: &Member<'a, H>,
        id: StateId,
        access: u32,
    ) -> Result<(), Status> {
        match id {
            StateId::BYPASS if access == READING => Ok(()),
            StateId::ANONYMOUS | StateId::BYPASS => {
                let share = Share { access, deny: 0 };
                Status::LOCKED.when(self.conflicts_here(member.file, share))?;
                Status::LOCKED.when(self.conflicts_at_leader(member, Op::TestShare(share)).await?)
            }
            // Who may only write still reads, to fill pages.
            _ => Status::OPENMODE.when((self.access_of(id)? | READING) & access == 0),
        }
    }

    fn check_share(&self, file: Handle, share: Share) -> Result<(), Status> {
        Status::SHARE_DENIED.when(self.conflicts_here(file, share))
    }

    pub(super) async fn open(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let ((share, wish), _client, owner) =
            (read_share(args)?, args.u64()?, args.bytes_up_to(OPAQUE_BYTES_MAX)?);
        let (making, claim) = (args.option(read_making)?, read_claim(args)?);
        let is_reclaim = matches!(claim, Claim::Previous);
        let is_by_name = matches!(claim, Claim::Name(_));
        self.place()?;
        if self.dead_session.is_some() {
            return self.replay_open(&making.ok_or(Status::DELAY)?, wish, out).await;
        }

        self.check_grace(is_reclaim)?;
        self.state().check_room(self.client()?)?;
        let began = self.state().serial;
        let (change, made) = match (claim, &making) {
            (Claim::Name(name), Some(making)) => self.make(name, making).await?,
            (Claim::Name(name), None) => (self.go_to(name).await?, None),
            (Claim::Current, Some(_)) => return Err(Status::INVAL),
            _ => (Change::default(), None),
        };

        let truncates =
            made.is_none() && !is_reclaim && making.as_ref().is_some_and(|it| it.changes.size == Some(0));
        let set = if made.is_some() { making.map_or(0, |it| it.bits) } else { u128::from(truncates) << SIZE };
        let mut member = match made {
            Some(member) => member,
            None => match self.open_existing(share, is_reclaim).await {
                // The file has lost the name since it was looked up. The next try finds the one that has it now.
                Err(Status::STALE) if is_by_name => return Err(Status::DELAY),
                opened => opened?,
            },
        };

        let reservation = self.reserve(&member, share).await?;
        if truncates {
            Status::INVAL.when(share.access & WRITING == 0)?;
            // POSIX wants a new time for an empty file, too, and clients leave that to the server.
            let changes = Changes { size: Some(0), mtime: Some(When::Now), ..Changes::default() };
            let reply = self.ask(&mut member, Op::SetAttr { changes, ctime: None }).await?;
            self.note(reply.attr);
        }

        self.check_lease(&member)?;
        self.check_share(member.file, share)?;
        let (client, file, owner) = (member.client, member.file, owner.to_vec());
        let id = self.state().grant(
            Grant { client, file, owner, version: 0, what: Granted::Open(share) },
            |what| {
                if let Granted::Open(had) = what {
                    *had = had.union(share);
                }
            },
        )?;
        reservation.keep();

        // The leader does not count opens: another owner's close may have overtaken this one.
        let closed =
            self.state().lease(client, file.image, member.lease).and_then(|it| it.closed(file).copied());
        if closed > Some(began) {
            _ = self.ask(&mut member, Op::Open { read: false, write: false }).await;
        }
        self.return_state(id, out);
        write_opened(&change, set, wish, out);
        Ok(())
    }

    /// Answers an OPEN on a dead session, if it has created or truncated a file. The client reclaims the open with all its others.
    async fn replay_open(&mut self, making: &Making, wish: u32, out: &mut Writer) -> Result<(), Status> {
        let mut member = self.enter(self.file_or(Status::ROFS)?).await?;
        let created = self.cancel(&mut member, Step::Create).await?;
        let is_created = created.is_some();
        let reply = match created {
            Some(reply) => reply,
            None => self.cancel(&mut member, Step::Modify).await?.ok_or(Status::DELAY)?,
        };

        let after = self.attributes().await?.ctime;
        let before = if is_created { just_before(after) } else { after };
        let set = if is_created { making.bits } else { 1 << SIZE };
        let name = self.state().draw();
        self.current = Some(Place::of(reply.child.ok_or(Status::STALE)?));
        self.return_state(StateId { version: 1, name }, out);
        write_opened(&Change { is_alone: false, before, after }, set, wish, out);
        Ok(())
    }

    async fn go_to(&mut self, name: Vec<u8>) -> Result<Change, Status> {
        let (time, place) = self.find(name).await?;
        self.current = Some(place);
        Ok(Change { is_alone: true, before: time, after: time })
    }

    /// Goes to a new file, which is open then, or to one that was there and may be used.
    async fn make(
        &mut self,
        name: Vec<u8>,
        making: &Making,
    ) -> Result<(Change, Option<Member<'a, H>>), Status> {
        let mut member = self.enter(self.file_or(Status::ROFS)?).await?;
        // A file that is there must pass the checks of an open before it is truncated.
        let may_exist = making.existing == Existing::Use;
        let existing = if may_exist { Existing::Refuse } else { making.existing };
        let create = Create { existing, open: true, ..new_file(&name, Kind::File, making.changes) };
        let reply = match self.ask(&mut member, Op::Create(create)).await {
            Err(status @ (Status::EXIST | Status::ACCESS | Status::ROFS | Status::NOSPC | Status::DQUOT))
                if may_exist =>
            {
                return match self.go_to(name).await {
                    Err(Status::NOENT) => Err(if status == Status::EXIST { Status::DELAY } else { status }),
                    found => found.map(|change| (change, None)),
                };
            }
            reply => reply?,
        };
        self.current = Some(Place::of(reply.child.ok_or(Status::SERVERFAULT)?));
        member.file = self.file_or(Status::SERVERFAULT)?;
        let after = reply.attr.ctime;
        let before = reply.before.map_or(just_before(after), |before| before.ctime);
        Ok((Change { is_alone: reply.before.is_some(), before, after }, Some(member)))
    }

    async fn open_existing(&mut self, share: Share, is_reclaim: bool) -> Result<Member<'a, H>, Status> {
        let check_kind = |kind| match kind {
            Kind::File => Ok(()),
            Kind::Directory => Err(Status::ISDIR),
            // Linux answers this one by looking the name up.
            _ => Err(Status::SYMLINK),
        };
        self.place()?.attr.map_or(Ok(()), |attr| check_kind(attr.kind))?;
        let mut member = self.enter(self.file_or(Status::ISDIR)?).await?;
        let (read, write) = (share.access & READING != 0, share.access & WRITING != 0);
        Status::ROFS.when(write && member.guest.is_read_only)?;
        self.check_share(member.file, share)?;
        // The mode may have changed since a reclaimed file was opened. Reads and writes are checked each time.
        let checked = Op::Open { read: read && !is_reclaim, write: write && !is_reclaim };
        let opened = match member.file.snapshot {
            None => self.ask(&mut member, checked).await,
            Some(_) => Err(Status::ACCESS),
        };
        let attr = match opened {
            Ok(reply) => reply.attr,
            // A program is read in order to be run.
            Err(Status::ACCESS) if !write => {
                let (attr, _, granted) = self.judge(&member, member.guest.access(member.file).await)?;
                Status::ACCESS.when(granted & (READ | EXECUTE) == 0)?;
                match member.file.snapshot {
                    None => self.ask(&mut member, Op::Open { read: false, write: false }).await?.attr,
                    Some(_) => attr,
                }
            }
            Err(status) => return Err(status),
        };
        check_kind(attr.kind)?;
        self.note(attr);
        Ok(member)
    }

    pub(super) async fn downgrade(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (id, (share, _)) = (self.read_state(args)?, read_share(args)?);
        let had = self.look(id, Grant::share)?;
        Status::INVAL.when(share.access & !had.access != 0 || share.deny & !had.deny != 0)?;
        let id = self.state().change(id.name, |what| *what = Granted::Open(share))?;
        self.give_back(self.client()?, self.file_or(Status::BAD_STATEID)?, had).await;
        self.return_state(id, out);
        Ok(())
    }

    pub(super) async fn close(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (_sequence, id) = (args.u32()?, self.read_state(args)?);
        let (client, file, had) = self.look(id, |it| Some((it.client, it.file, it.share()?)))?;
        let is_under = |grant: &Grant| matches!(grant.what, Granted::Locks { open, .. } if open == id.name);
        loop {
            let holder =
                |(name, it): (_, &Grant)| (name, (!it.ranges().is_empty()).then(|| it.owner.clone()));
            let next = self.state().grants_of(file).find(|(_, grant)| is_under(grant)).map(holder);
            let Some((name, owner)) = next else { break };
            if let Some(owner) = owner {
                let mut member = self.enter(file).await?;
                self.release(&mut member, owner, (0, u64::MAX)).await?;
            }
            self.state().remove_grant(name);
        }
        self.state().remove_grant(id.name);
        self.give_back(client, file, had).await;
        self.return_state(StateId::INVALID, out);
        Ok(())
    }

    pub(super) async fn read(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (id, offset, len) = (self.read_state(args)?, args.u64()?, args.u32()?);
        let member = self.enter(self.file_or(Status::ISDIR)?).await?;
        self.check_io(&member, id, READING).await?;
        let room =
            self.caller.room.checked_sub(out.size()).filter(|room| *room > 0).ok_or(Status::REP_TOO_BIG)?;
        let read = member.guest.read(member.file, offset, room.min(len as usize)).await;
        let (attr, data, is_end) = self.judge(&member, read)?;
        self.note(attr);
        out.bool(is_end).data(data);
        Ok(())
    }

    pub(super) async fn write(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (id, offset, _stable, data) =
            (self.read_state(args)?, args.u64()?, args.up_to(FILE_SYNC)?, args.bytes()?);
        let mut member = self.enter(self.file_or(Status::ISDIR)?).await?;

        let len = if self.dead_session.is_some() {
            self.cancel(&mut member, Step::Modify).await?.ok_or(Status::DELAY)?;
            data.len().min(IO_BYTES_MAX) as u32
        } else {
            self.check_io(&member, id, WRITING).await?;
            self.name_change(&mut member, Step::Modify);
            let (reply, len) = self.judge(&member, member.guest.write(member.file, offset, data).await)?;
            self.note(reply.attr);
            len
        };
        out.words(&[len, FILE_SYNC]).u64(WRITE_VERIFIER);
        Ok(())
    }

    pub(super) fn commit(&mut self, args: &mut Reader, out: &mut Writer) -> Result<(), Status> {
        let _range_and_file = (args.array::<12>()?, self.file_or(Status::ISDIR)?);
        out.u64(WRITE_VERIFIER);
        Ok(())
    }
}
