//! Attributes: a bitmap says which there are, and their values follow in its order.

use super::open::WRITING;
use super::{Compound, operation};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status, handle};
use files_protocol::{
    Attr, Body, Changes, FILE_BYTES_MAX, Files, Handle, IO_BYTES_MAX, Inode, Kind, LEASE_S, LINKS_MAX,
    NAME_BYTES_MAX, Op, Space, Time, When,
};
use wire::ImageId;

const SUPPORTED_ATTRS: u32 = 0;
const TYPE: u32 = 1;
const FH_EXPIRE_TYPE: u32 = 2;
const CHANGE: u32 = 3;
pub(super) const SIZE: u32 = 4;
const LINK_SUPPORT: u32 = 5;
const SYMLINK_SUPPORT: u32 = 6;
const NAMED_ATTR: u32 = 7;
const FSID: u32 = 8;
const UNIQUE_HANDLES: u32 = 9;
const LEASE_TIME: u32 = 10;
const RDATTR_ERROR: u32 = 11;
const ACLSUPPORT: u32 = 13;
const CANSETTIME: u32 = 15;
const CASE_INSENSITIVE: u32 = 16;
const CASE_PRESERVING: u32 = 17;
const CHOWN_RESTRICTED: u32 = 18;
pub(super) const FILEHANDLE: u32 = 19;
const FILEID: u32 = 20;
const FILES_AVAIL: u32 = 21;
const FILES_FREE: u32 = 22;
const FILES_TOTAL: u32 = 23;
const HOMOGENEOUS: u32 = 26;
const MAXFILESIZE: u32 = 27;
const MAXLINK: u32 = 28;
const MAXNAME: u32 = 29;
const MAXREAD: u32 = 30;
const MAXWRITE: u32 = 31;
const MODE: u32 = 33;
const NO_TRUNC: u32 = 34;
const NUMLINKS: u32 = 35;
const OWNER: u32 = 36;
const OWNER_GROUP: u32 = 37;
const RAWDEV: u32 = 41;
const SPACE_AVAIL: u32 = 42;
const SPACE_FREE: u32 = 43;
const SPACE_TOTAL: u32 = 44;
const SPACE_USED: u32 = 45;
const TIME_ACCESS: u32 = 47;
const TIME_ACCESS_SET: u32 = 48;
const TIME_DELTA: u32 = 51;
const TIME_METADATA: u32 = 52;
const TIME_MODIFY: u32 = 53;
const TIME_MODIFY_SET: u32 = 54;
const MOUNTED_ON_FILEID: u32 = 55;
const SUPPATTR_EXCLCREAT: u32 = 75;

/// The bits from one attribute to another.
const fn span(first: u32, last: u32) -> u128 {
    (2 << last) - (1 << first)
}

const WRITE_ONLY: u128 = 1 << TIME_ACCESS_SET | 1 << TIME_MODIFY_SET;
const SETTABLE: u128 = 1 << SIZE | 1 << MODE | span(OWNER, OWNER_GROUP) | WRITE_ONLY;
/// Those that take `Op::Space`.
const OF_SPACE: u128 = span(FILES_AVAIL, FILES_TOTAL) | span(SPACE_AVAIL, SPACE_TOTAL);
const SUPPORTED: u128 = span(SUPPORTED_ATTRS, RDATTR_ERROR)
    | 1 << ACLSUPPORT
    | span(CANSETTIME, FILES_TOTAL)
    | span(HOMOGENEOUS, MAXWRITE)
    | span(MODE, OWNER_GROUP)
    | span(RAWDEV, SPACE_USED)
    | span(TIME_ACCESS, TIME_ACCESS_SET)
    | span(TIME_DELTA, MOUNTED_ON_FILEID)
    | 1 << SUPPATTR_EXCLCREAT;

/// Stands for the top where a file system is needed.
const NO_IMAGE: ImageId = ImageId(u64::MAX);

/// The top bit stands for all further ones.
fn read_bitmap(args: &mut Reader) -> Result<u128, Status> {
    (0..args.u32()?).try_fold(0, |bits, index| {
        let word = u128::from(args.u32()?);
        Ok(bits | if index < 4 { word << (32 * index) } else { word.min(1) << 127 })
    })
}

/// Which attributes a client wants to have, of those that there are.
pub(super) fn read_wanted(args: &mut Reader) -> Result<u128, Status> {
    let wanted = read_bitmap(args)?;
    Status::INVAL.when(wanted & WRITE_ONLY != 0).map(|()| wanted & SUPPORTED)
}

/// A user or group. Clients that send numbers may still send these two by name, with or without a domain.
fn read_owner(values: &mut Reader) -> Result<u32, Status> {
    let text = str::from_utf8(values.bytes()?).map_err(|_| Status::BADOWNER)?;
    match text.split('@').next() {
        Some("root") => Ok(0),
        Some("nobody") => Ok(crate::rpc::NOBODY),
        _ => text.parse().ok().filter(|id| *id != u32::MAX).ok_or(Status::BADOWNER),
    }
}

/// Attributes to be set, and which they are.
pub(super) fn read_changes(args: &mut Reader) -> Result<(Changes, u128), Status> {
    let (bits, values) = (read_bitmap(args)?, &mut Reader(args.bytes()?));
    Status::ATTRNOTSUPP.when(bits & !SUPPORTED != 0)?;
    Status::INVAL.when(bits & !SETTABLE != 0)?;
    let has = |attribute: u32| bits >> attribute & 1 == 1;
    let when = |values: &mut Reader| match values.option(|values| Ok((values.u64()?, values.u32()?)))? {
        None => Ok(When::Now),
        Some((_, 1_000_000_000..)) => Err(Status::INVAL),
        Some((seconds, nanoseconds)) => Ok(When::At(Time::new(seconds as i64, nanoseconds))),
    };
    let changes = Changes {
        size: has(SIZE).then(|| values.u64()).transpose()?,
        mode: has(MODE).then(|| values.u32()).transpose()?.map(|mode| mode & 0o7777),
        uid: has(OWNER).then(|| read_owner(values)).transpose()?,
        gid: has(OWNER_GROUP).then(|| read_owner(values)).transpose()?,
        atime: has(TIME_ACCESS_SET).then(|| when(values)).transpose()?,
        mtime: has(TIME_MODIFY_SET).then(|| when(values)).transpose()?,
    };
    Status::BADXDR.when(!values.0.is_empty()).map(|()| (changes, bits))
}

/// A directory that anybody may list: the top, or a file system as it is listed there, without a question to its leader.
pub(super) fn made_up(image: Option<ImageId>, time: Time) -> Attr {
    let (handle, kind) = (Handle::root(image.unwrap_or(NO_IMAGE)), Kind::Directory);
    let (atime, mtime, ctime) = (time, time, time);
    Attr {
        handle,
        kind,
        mode: 0o555,
        links: 2,
        uid: 0,
        gid: 0,
        size: 0,
        used_bytes: 0,
        device: (0, 0),
        atime,
        mtime,
        ctime,
    }
}

/// A file system's cookie in the top, and the number of the directory that it is mounted on.
pub(super) fn number_in_top(image: ImageId) -> u64 {
    image.0.saturating_add(3)
}

impl Writer {
    pub(super) fn bitmap(&mut self, bits: u128) -> &mut Self {
        let words = (u128::BITS - bits.leading_zeros()).div_ceil(32);
        (0..words).fold(self.u32(words), |out, index| out.u32((bits >> (32 * index)) as u32))
    }

    fn time4(&mut self, time: Time) -> &mut Self {
        let (seconds, nanoseconds) = time.parts();
        self.u64(seconds as u64).u32(nanoseconds)
    }

    pub(super) fn attr4(&mut self, wanted: u128, attr: &Attr, space: &Space, form: handle::Form) {
        let len = self.bitmap(wanted).gap();
        let start = self.size();
        self.values(wanted, attr, space, form);
        self.set(len, (self.size() - start) as u32);
    }

    fn values(&mut self, mut wanted: u128, attr: &Attr, space: &Space, form: handle::Form) {
        let file = attr.handle;
        let is_top = file.image == NO_IMAGE;
        while wanted != 0 {
            match wanted.trailing_zeros() {
                SUPPORTED_ATTRS => self.bitmap(SUPPORTED),
                SUPPATTR_EXCLCREAT => self.bitmap(SETTABLE),
                TYPE => self.u32(attr.kind as u32),
                CHANGE => self.u64(attr.ctime.0 as u64),
                SIZE => self.u64(attr.size),
                FSID if is_top => self.u64(0).u64(1),
                FSID => self.u64(file.image.0).u64(0),
                LEASE_TIME => self.u32(LEASE_S as u32),
                FILEHANDLE if is_top => self.bytes(handle::TOP),
                FILEHANDLE => handle::write(self, file, form),
                MOUNTED_ON_FILEID if !is_top && file.number() == Inode::ROOT.0 => {
                    self.u64(number_in_top(file.image))
                }
                FILEID | MOUNTED_ON_FILEID => self.u64(file.number()),
                FILES_AVAIL | FILES_FREE => self.u64(space.free_files),
                FILES_TOTAL => self.u64(space.files.saturating_add(space.free_files)),
                MAXFILESIZE => self.u64(FILE_BYTES_MAX),
                MAXLINK => self.u32(LINKS_MAX),
                MAXNAME => self.u32(NAME_BYTES_MAX as u32),
                MAXREAD | MAXWRITE => self.u64(IO_BYTES_MAX as u64),
                MODE => self.u32(attr.mode),
                NUMLINKS => self.u32(attr.links),
                OWNER => self.bytes(attr.uid.to_string().as_bytes()),
                OWNER_GROUP => self.bytes(attr.gid.to_string().as_bytes()),
                RAWDEV => self.words(&[attr.device.0, attr.device.1]),
                SPACE_AVAIL | SPACE_FREE => self.u64(space.free_bytes),
                SPACE_TOTAL => self.u64(space.used_bytes.saturating_add(space.free_bytes)),
                SPACE_USED => self.u64(attr.used_bytes),
                TIME_ACCESS => self.time4(attr.atime),
                TIME_DELTA => self.time4(Time(1)),
                TIME_METADATA => self.time4(attr.ctime),
                TIME_MODIFY => self.time4(attr.mtime),
                LINK_SUPPORT | SYMLINK_SUPPORT | CANSETTIME | CASE_PRESERVING | CHOWN_RESTRICTED
                | HOMOGENEOUS | NO_TRUNC => self.bool(true),
                UNIQUE_HANDLES | FH_EXPIRE_TYPE | NAMED_ATTR | RDATTR_ERROR | ACLSUPPORT
                | CASE_INSENSITIVE => self.u32(0),
                _ => self,
            };
            wanted &= wanted - 1;
        }
    }
}

impl<H: Host> Compound<'_, H> {
    /// What the top holds for this caller, in the order of the cookies.
    pub(super) fn mountable(&self) -> Result<Vec<(ImageId, String)>, Status> {
        let all = self.caller.server.host.files().file_systems().ok_or(Status::DELAY)?;
        let allowed = all.iter().filter(|it| self.caller.peer.export(it).is_ok());
        let mut listed: Vec<_> = allowed.map(|it| (it.image, it.name.clone())).collect();
        listed.sort();
        Ok(listed)
    }

    /// Of the current file.
    pub(super) async fn attributes(&mut self) -> Result<Attr, Status> {
        let place = self.place()?;
        let attr = match (place.attr, place.file) {
            (Some(attr), _) => attr,
            (_, Some(file)) => self.call(file, Op::GetAttr).await?.attr,
            // Its time changes with what it holds, and is the same at every gateway.
            (_, None) => {
                made_up(None, Time(wire::block_crc(format!("{:?}", self.mountable()?).as_bytes()).into()))
            }
        };
        self.note(attr);
        Ok(attr)
    }

    /// Of the current file's file system, if any of these attributes needs it.
    pub(super) async fn space(&mut self, wanted: u128) -> Result<Space, Status> {
        let Some(file) = self.place()?.file.filter(|_| wanted & OF_SPACE != 0) else {
            return Ok(Space::default());
        };
        let reply = self.call(file, Op::Space).await?;
        self.note(reply.attr);
        if let Body::Space(space) = reply.body { Ok(space) } else { Err(Status::SERVERFAULT) }
    }

    pub(super) async fn get_attributes(
        &mut self,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let wanted = read_wanted(args)?;
        let space = self.space(wanted).await?;
        out.attr4(wanted, &self.attributes().await?, &space, self.caller.form.get());
        Ok(())
    }

    pub(super) async fn verify(&mut self, operation: u32, args: &mut Reader<'_>) -> Result<(), Status> {
        let (bits, theirs) = (read_bitmap(args)?, args.bytes()?);
        let (space, mut ours) = (self.space(bits).await?, Writer::new());
        Status::ATTRNOTSUPP.when(bits & !SUPPORTED != 0)?;
        Status::INVAL.when(bits & (WRITE_ONLY | 1 << RDATTR_ERROR) != 0)?;
        ours.values(bits, &self.attributes().await?, &space, self.caller.form.get());
        match operation {
            operation::VERIFY => Status::NOT_SAME.when(ours.to_vec() != theirs),
            _ => Status::SAME.when(ours.to_vec() == theirs),
        }
    }

    pub(super) async fn set_attributes(
        &mut self,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let (id, (changes, bits)) = (self.read_state(args)?, read_changes(args)?);
        let mut member = self.enter(self.file_or(Status::ROFS)?).await?;
        if changes.size.is_some() && self.dead_session.is_none() {
            self.check_io(&member, id, WRITING).await?;
        }
        let reply = self.ask(&mut member, Op::SetAttr { changes, ctime: None }).await?;
        self.note(reply.attr);
        out.bitmap(bits);
        Ok(())
    }
}
