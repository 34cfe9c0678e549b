//! OPEN, OPEN_DOWNGRADE and CLOSE.

use super::attr::{Bitmap, NewAttrs, SIZE, read_new_attrs};
use super::delegation::{
    OPEN_DELEGATE_READ, OPEN4_SHARE_ACCESS_WANT_DELEG_MASK, accepts_read_delegation, write_delegation,
};
use super::failover::ChangeKind;
use super::lease::LeasedFile;
use super::names::{ChangeInfo, read_name};
use super::share::{
    OPEN4_SHARE_ACCESS_BOTH, OPEN4_SHARE_ACCESS_READ, OPEN4_SHARE_ACCESS_WRITE, OPEN4_SHARE_DENY_BOTH,
    PLAIN_READ,
};
use super::state::{ByteRange, Grant, GrantKind};
use super::stateid::{GrantId, StateId};
use super::version::MinorVersion;
use super::{Compound, FileContext, NFS4_OPAQUE_LIMIT};
use crate::caller::{ACCESS_EXECUTE, ACCESS_READ, new_file};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{Attr, AttrChanges, Create, FileKind, Handle, IfExists, Op, SetTime, Share, Time};

// The low byte of `share_access` is the access itself, and the next one says which delegation the client wants.
const SHARE_ACCESS_MASK: u32 = 0x00ff;

// enum createmode4
const UNCHECKED4: u32 = 0;
const GUARDED4: u32 = 1;
const EXCLUSIVE4: u32 = 2;
const EXCLUSIVE4_1: u32 = 3;

// enum open_claim_type4
const CLAIM_NULL: u32 = 0;
const CLAIM_PREVIOUS: u32 = 1;
const CLAIM_DELEGATE_CUR: u32 = 2;
const CLAIM_DELEGATE_PREV: u32 = 3;
const CLAIM_FH: u32 = 4;
const CLAIM_DELEG_CUR_FH: u32 = 5;
const CLAIM_DELEG_PREV_FH: u32 = 6;

/// Without this flag in the result of OPEN, Linux takes no locks.
const OPEN4_RESULT_LOCKTYPE_POSIX: u32 = 4;
/// Without this one, it ignores CB_NOTIFY_LOCK.
const OPEN4_RESULT_MAY_NOTIFY_LOCK: u32 = 0x20;

/// Tells the leader that a file is open, without a check of permissions.
const UNCHECKED_OPEN: Op = Op::Open { read: false, write: false };

/// How a client names the file that it opens.
enum OpenClaim {
    Name(Vec<u8>),
    CurrentFile,
    /// The client had the current file open at another gateway.
    Previous {
        was_delegated: bool,
    },
    /// The client has opened the file by itself, under this delegation. Without a name it is the current file.
    Delegated(StateId, Option<Vec<u8>>),
}

/// A `createhow4`.
struct CreateHow {
    existing: IfExists,
    attrs: NewAttrs,
}

struct ShareArgs {
    share: Share,
    /// One of `OPEN4_SHARE_ACCESS_WANT_*`.
    wanted_delegation: u32,
}

/// The outcome of making the file of an OPEN the current one.
struct OpenLookup<'a, H> {
    change: ChangeInfo,
    /// The file, if this OPEN has created it. It is then already open at the leader.
    created: Option<LeasedFile<'a, H>>,
}

fn read_share(args: &mut Reader<'_>) -> Result<ShareArgs, Status> {
    let _seqid = args.u32()?;
    let share_access = args.u32()?;
    let deny = args.u32()?;

    let access = share_access & SHARE_ACCESS_MASK;
    if access == 0 || access > OPEN4_SHARE_ACCESS_BOTH || deny > OPEN4_SHARE_DENY_BOTH {
        return Err(Status::INVAL);
    }
    Ok(ShareArgs {
        share: Share { access, deny },
        wanted_delegation: share_access & OPEN4_SHARE_ACCESS_WANT_DELEG_MASK,
    })
}

fn read_create_how(args: &mut Reader<'_>, minor: MinorVersion) -> Result<CreateHow, Status> {
    let mode = args.u32()?;
    let existing = match mode {
        UNCHECKED4 => IfExists::Use,
        GUARDED4 => IfExists::Refuse,
        EXCLUSIVE4 | EXCLUSIVE4_1 => IfExists::Verifier(args.u64()?),
        _ => return Err(Status::BADXDR),
    };

    let attrs = if mode == EXCLUSIVE4 { NewAttrs::default() } else { read_new_attrs(args, minor)? };
    Ok(CreateHow { existing, attrs })
}

fn read_claim(args: &mut Reader<'_>) -> Result<OpenClaim, Status> {
    match args.u32()? {
        CLAIM_NULL => Ok(OpenClaim::Name(read_name(args)?)),
        CLAIM_PREVIOUS => Ok(OpenClaim::Previous { was_delegated: args.u32()? == OPEN_DELEGATE_READ }),
        CLAIM_FH => Ok(OpenClaim::CurrentFile),
        CLAIM_DELEGATE_CUR => Ok(OpenClaim::Delegated(StateId::read(args)?, Some(read_name(args)?))),
        CLAIM_DELEG_CUR_FH => Ok(OpenClaim::Delegated(StateId::read(args)?, None)),
        CLAIM_DELEGATE_PREV | CLAIM_DELEG_PREV_FH => Err(Status::NOTSUPP),
        _ => Err(Status::BADXDR),
    }
}

/// Stands for a directory's unknown `ctime` before a creation. Linux learns from the difference that the file is new.
fn just_before(after: Time) -> Time {
    Time(after.0.wrapping_sub(1))
}

fn check_regular_file(kind: FileKind) -> Result<(), Status> {
    match kind {
        FileKind::File => Ok(()),
        FileKind::Directory => Err(Status::ISDIR),
        // Linux reacts to this status by looking the name up, which is right for special files too.
        _ => Err(Status::SYMLINK),
    }
}

impl<'a, H: Host> Compound<'a, H> {
    pub(super) async fn open(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let ShareArgs { share, wanted_delegation } = read_share(args)?;
        let _clientid = args.u64()?;
        let owner = args.bytes_up_to(NFS4_OPAQUE_LIMIT)?;
        let create_how = args.option(|args| read_create_how(args, self.minor))?;
        let claim = read_claim(args)?;

        self.require_current()?;
        if self.dead_session.is_some() {
            let create_how = create_how.ok_or(Status::DELAY)?;
            return self.replay_open(&create_how, wanted_delegation, out).await;
        }

        let is_reclaim = matches!(claim, OpenClaim::Previous { .. });
        let is_by_name = matches!(claim, OpenClaim::Name(_));
        if is_reclaim {
            self.check_may_reclaim()?;
        } else {
            self.check_reclaim_complete()?;
        }
        self.state().check_grant_limits(self.clientid()?)?;

        if is_reclaim
            && let Some(target) =
                Box::pin(self.provisional_target(self.current_file_or(Status::ISDIR)?)).await?
        {
            return self.open_provisionally(&target, owner, share, out);
        }

        let serial_at_start = self.state().serial;
        let OpenLookup { change, created } = match (&claim, &create_how) {
            (OpenClaim::Name(name), Some(create_how)) => {
                self.create_for_open(name.clone(), create_how).await?
            }
            (OpenClaim::Name(name) | OpenClaim::Delegated(_, Some(name)), None) => {
                self.lookup_for_open(name.clone()).await?
            }
            (OpenClaim::CurrentFile | OpenClaim::Delegated(..), Some(_)) => return Err(Status::INVAL),
            _ => OpenLookup { change: ChangeInfo::default(), created: None },
        };

        let found = self.require_current()?.attr;
        if let OpenClaim::Delegated(delegation, _) = claim {
            self.check_delegation(delegation)?;
        }

        if share.access & OPEN4_SHARE_ACCESS_WRITE != 0 {
            let file = self.current_file_or(Status::ISDIR)?;

            // A client recovers an open by the file's handle, never by its name.
            let was_lost = self.state().client_mut(self.clientid()?)?.lost_opens.take(file, owner);
            if was_lost && !is_by_name {
                return Err(Status::IO);
            }
            if is_reclaim {
                Box::pin(self.check_not_evicted(file)).await?;
            }
        }

        // The mode may have changed since a reclaimed file was opened. Reads and writes are still checked each time.
        let checked_access = if is_reclaim { 0 } else { share.access };
        let is_created = created.is_some();
        let mut target = match created {
            Some(target) => target,
            None => match self.open_existing(share, checked_access).await {
                // The file has lost the name since it was looked up. The next try finds the one that has it now.
                Err(Status::STALE) if is_by_name => return Err(Status::DELAY),
                result => result?,
            },
        };

        let reservation = self.reserve_share(&target, share).await?;
        let attrs_set = match &create_how {
            Some(how) if is_created => how.attrs.bitmap,
            Some(how) if !is_reclaim && how.attrs.changes.size == Some(0) => {
                self.truncate(&mut target, share).await?;
                1 << SIZE
            }
            _ => 0,
        };
        let stateid = self.record_open(&target, owner, share)?;
        reservation.commit();

        // The leader does not count opens, and another owner's close may have overtaken this one.
        if self.was_closed_since(&target, serial_at_start) {
            // The open is already granted, so an error here must not fail it.
            _ = self.call_leased(&mut target, UNCHECKED_OPEN).await;
        }

        let may_delegate = share == PLAIN_READ && accepts_read_delegation(wanted_delegation);
        let delegation = match (claim, found.or(self.require_current()?.attr)) {
            (OpenClaim::Previous { was_delegated: true }, _) => {
                Box::pin(self.reclaim_delegation(&target)).await
            }
            (OpenClaim::Name(_) | OpenClaim::CurrentFile, Some(attr)) if may_delegate => {
                Box::pin(self.delegate(&target, attr.ctime)).await
            }
            _ => None,
        };

        self.return_stateid(stateid, out);
        self.write_open_result(&change, attrs_set, out);
        write_delegation(delegation, wanted_delegation, out);
        Ok(())
    }

    /// A client that had a delegation gets none, and so reclaims the opens and locks that it has made under it.
    fn open_provisionally(
        &mut self,
        target: &LeasedFile<'a, H>,
        owner: &[u8],
        share: Share,
        out: &mut Writer,
    ) -> Result<(), Status> {
        if share.access & OPEN4_SHARE_ACCESS_WRITE != 0 && target.fs.is_read_only {
            return Err(Status::ROFS);
        }

        self.defer_reclaim(target, [UNCHECKED_OPEN, Op::AddShare(share)])?;
        let stateid = self.record_open(target, owner, share)?;

        self.return_stateid(stateid, out);
        self.write_open_result(&ChangeInfo::default(), 0, out);
        write_delegation(None, 0, out);
        Ok(())
    }

    /// Writes the part of an `OPEN4resok` between the stateid and the delegation.
    fn write_open_result(&self, change: &ChangeInfo, attrs_set: Bitmap, out: &mut Writer) {
        let mut flags = OPEN4_RESULT_LOCKTYPE_POSIX;
        if self.is_callable() {
            flags |= OPEN4_RESULT_MAY_NOTIFY_LOCK;
        }

        change.write(out);
        out.u32(flags).bitmap4(attrs_set);
    }

    async fn truncate(&mut self, target: &mut LeasedFile<'a, H>, share: Share) -> Result<(), Status> {
        if share.access & OPEN4_SHARE_ACCESS_WRITE == 0 {
            return Err(Status::INVAL);
        }

        // POSIX wants a new time for an empty file, too, and clients leave that to the server.
        let changes = AttrChanges { size: Some(0), mtime: Some(SetTime::Now), ..AttrChanges::default() };
        let reply = self.call_leased(target, Op::SetAttr { changes, ctime: None }).await?;
        self.cache_attr(reply.attr);
        Ok(())
    }

    /// Grants an open, or upgrades the one that the owner has.
    fn record_open(&self, target: &LeasedFile<H>, owner: &[u8], share: Share) -> Result<StateId, Status> {
        // Other requests have run while the leader was asked.
        self.check_lease(target)?;
        if self.conflicts_locally(target.file, share) {
            return Err(Status::SHARE_DENIED);
        }

        let initial = Grant {
            clientid: target.clientid,
            file: target.file,
            owner: owner.to_vec(),
            seqid: 0,
            kind: GrantKind::Open(share),
        };
        self.state().upsert_grant(initial, |kind| {
            if let GrantKind::Open(held) = kind {
                *held = held.union(share);
            }
        })
    }

    /// Whether the leader may have been told after `serial` that the file is closed.
    fn was_closed_since(&self, target: &LeasedFile<H>, serial: u64) -> bool {
        let mut state = self.state();
        let lease = state.lease_mut(target.clientid, target.file.image, target.lease);
        lease.is_some_and(|lease| *lease.last_close_mut(target.file) > serial)
    }

    /// Answers an OPEN on a dead session, if it has created or truncated a file. The client reclaims the open with all its others.
    async fn replay_open(
        &mut self,
        create_how: &CreateHow,
        wanted_delegation: u32,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let mut directory = self.ensure_lease(self.current_file_or(Status::ROFS)?).await?;
        let created = self.cancel(&mut directory, ChangeKind::Create).await?;
        let is_created = created.is_some();
        let reply = match created {
            Some(reply) => reply,
            None => self.cancel(&mut directory, ChangeKind::Modify).await?.ok_or(Status::DELAY)?,
        };

        let after = self.fetch_attr().await?.ctime;
        let before = if is_created { just_before(after) } else { after };
        let attrs_set = if is_created { create_how.attrs.bitmap } else { 1 << SIZE };

        let stateid = StateId { seqid: 1, other: self.state().generate_id() };
        self.current = Some(FileContext::from_attr(reply.child.ok_or(Status::STALE)?));
        self.return_stateid(stateid, out);
        self.write_open_result(&ChangeInfo { atomic: false, before, after }, attrs_set, out);
        write_delegation(None, wanted_delegation, out);
        Ok(())
    }

    async fn lookup_for_open(&mut self, name: Vec<u8>) -> Result<OpenLookup<'a, H>, Status> {
        let ctime = self.walk(name).await?;
        Ok(OpenLookup { change: ChangeInfo { atomic: true, before: ctime, after: ctime }, created: None })
    }

    /// Creates and opens a file, or looks up the existing one if the client allows that.
    async fn create_for_open(&mut self, name: Vec<u8>, how: &CreateHow) -> Result<OpenLookup<'a, H>, Status> {
        let mut target = self.ensure_lease(self.current_file_or(Status::ROFS)?).await?;

        // The leader must not use an existing file, which has to pass the checks of an open before it is truncated.
        let may_exist = how.existing == IfExists::Use;
        let existing = if may_exist { IfExists::Refuse } else { how.existing };
        let create = Create { existing, open: true, ..new_file(&name, FileKind::File, how.attrs.changes) };

        let reply = match self.call_leased(&mut target, Op::Create(create)).await {
            Err(status @ (Status::EXIST | Status::ACCESS | Status::ROFS | Status::NOSPC | Status::DQUOT))
                if may_exist =>
            {
                return match self.lookup_for_open(name).await {
                    // The file was removed in between, so the next try can create it.
                    Err(Status::NOENT) if status == Status::EXIST => Err(Status::DELAY),
                    Err(Status::NOENT) => Err(status),
                    result => result,
                };
            }
            result => result?,
        };

        self.current = Some(FileContext::from_attr(reply.child.ok_or(Status::SERVERFAULT)?));
        target.file = self.current_file_or(Status::SERVERFAULT)?;

        let after = reply.attr.ctime;
        let change = match reply.before {
            Some(before) => ChangeInfo { atomic: true, before: before.ctime, after },
            None => ChangeInfo { atomic: false, before: just_before(after), after },
        };
        Ok(OpenLookup { change, created: Some(target) })
    }

    /// Opens the current file at the leader, which checks the caller's permissions for `checked_access`.
    async fn open_existing(
        &mut self,
        share: Share,
        checked_access: u32,
    ) -> Result<LeasedFile<'a, H>, Status> {
        if let Some(attr) = self.require_current()?.attr {
            check_regular_file(attr.kind)?;
        }

        let mut target = self.ensure_lease(self.current_file_or(Status::ISDIR)?).await?;
        let writes = share.access & OPEN4_SHARE_ACCESS_WRITE != 0;
        if writes && target.fs.is_read_only {
            return Err(Status::ROFS);
        }
        if self.conflicts_locally(target.file, share) {
            return Err(Status::SHARE_DENIED);
        }

        let attr = if target.file.snapshot.is_some() {
            // A snapshot is read-only, and no leader keeps track of its open files.
            self.check_read_or_execute(&target).await?
        } else {
            let op = Op::Open {
                read: checked_access & OPEN4_SHARE_ACCESS_READ != 0,
                write: checked_access & OPEN4_SHARE_ACCESS_WRITE != 0,
            };
            match self.call_leased(&mut target, op).await {
                Err(Status::ACCESS) if !writes => {
                    self.check_read_or_execute(&target).await?;
                    self.call_leased(&mut target, UNCHECKED_OPEN).await?.attr
                }
                result => result?.attr,
            }
        };

        check_regular_file(attr.kind)?;
        self.cache_attr(attr);
        Ok(target)
    }

    /// The permission to execute is enough for reading, because a client has to read a program in order to run it.
    async fn check_read_or_execute(&self, target: &LeasedFile<'a, H>) -> Result<Attr, Status> {
        let access = self.handle_expiry(target, target.fs.access(target.file).await)?;
        if access.granted & (ACCESS_READ | ACCESS_EXECUTE) == 0 {
            return Err(Status::ACCESS);
        }
        Ok(access.attr)
    }

    pub(super) async fn open_downgrade(
        &mut self,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let stateid = self.read_stateid(args)?;
        let share = read_share(args)?.share;

        let held = self.with_grant(stateid, Grant::share)?;
        if share.access & !held.access != 0 || share.deny & !held.deny != 0 {
            return Err(Status::INVAL);
        }

        let stateid = self.state().update_grant(stateid.other, |kind| *kind = GrantKind::Open(share))?;
        self.release_share(self.clientid()?, self.current_file_or(Status::BAD_STATEID)?, held).await;
        self.return_stateid(stateid, out);
        Ok(())
    }

    pub(super) async fn close(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let _seqid = args.u32()?;
        let stateid = self.read_stateid(args)?;

        let clientid = self.clientid()?;
        self.state().client_mut(clientid)?.lost_opens.note_closed(stateid.other);

        let held = self.with_grant(stateid, Grant::share)?;
        let file = self.current_file_or(Status::BAD_STATEID)?;

        self.release_locks_under(stateid.other, file).await?;
        self.state().remove_grant(stateid.other);
        self.release_share(clientid, file, held).await;

        self.return_stateid(StateId::INVALID, out);
        Ok(())
    }

    /// Ends all locks that were taken under an open. They are looked up one by one, as other requests run while the leader is asked.
    async fn release_locks_under(&mut self, open: GrantId, file: Handle) -> Result<(), Status> {
        loop {
            let next = self.state().find_locks_under(open, file);
            let Some(id) = next else { return Ok(()) };

            let owner_with_locks = match self.state().grants.get(&id) {
                Some(grant) if !grant.ranges().is_empty() => Some(grant.owner.clone()),
                _ => None,
            };
            if let Some(owner) = owner_with_locks {
                let mut target = self.ensure_lease(file).await?;
                self.unlock_at_leader(&mut target, owner, ByteRange::WHOLE_FILE).await?;
            }

            self.state().remove_grant(id);
        }
    }
}
