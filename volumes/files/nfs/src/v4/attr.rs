//! Attributes: a bitmap says which there are, and their values follow in its order.

use super::share::OPEN4_SHARE_ACCESS_WRITE;
use super::{Compound, MinorVersion, operation};
use crate::caller::MODE_MASK;
use crate::handle::{self, HandleFormat};
use crate::rpc::{NO_ID, NOBODY, ROOT};
use crate::v3::{DOT_DOT_COOKIE, NANOSECONDS_PER_SECOND, TIME_RESOLUTION};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{
    Attr, AttrChanges, Body, ExtendedMode, FILE_BYTES_MAX, FileKind, Handle, IO_BYTES_MAX, Inode, LEASE_S,
    LINKS_MAX, NAME_BYTES_MAX, Op, SetTime, SpaceUsage, Time,
};
use wire::ImageId;

// The numbers of the attributes (`FATTR4_*`).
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
const MODE_UMASK: u32 = 81;
const XATTR_SUPPORT: u32 = 82;

const FH4_PERSISTENT: u32 = 0;
const UMASK_MAX: u32 = 0o777;

// enum time_how4
const SET_TO_SERVER_TIME4: u32 = 0;
const SET_TO_CLIENT_TIME4: u32 = 1;

/// A set of attributes, with one bit for each number.
pub(super) type Bitmap = u128;

/// The attributes from `first` to `last`, both included.
const fn span(first: u32, last: u32) -> Bitmap {
    (2 << last) - (1 << first)
}

const WRITE_ONLY: Bitmap = 1 << TIME_ACCESS_SET | 1 << TIME_MODIFY_SET | 1 << MODE_UMASK;
const SETTABLE: Bitmap = 1 << SIZE | 1 << MODE | span(OWNER, OWNER_GROUP) | WRITE_ONLY;
/// The attributes whose values come from `Op::SpaceUsage`.
const SPACE_ATTRS: Bitmap = span(FILES_AVAIL, FILES_TOTAL) | span(SPACE_AVAIL, SPACE_TOTAL);
const SUPPORTED: Bitmap = span(SUPPORTED_ATTRS, RDATTR_ERROR)
    | 1 << ACLSUPPORT
    | span(CANSETTIME, FILES_TOTAL)
    | span(HOMOGENEOUS, MAXWRITE)
    | span(MODE, OWNER_GROUP)
    | span(RAWDEV, SPACE_USED)
    | span(TIME_ACCESS, TIME_ACCESS_SET)
    | span(TIME_DELTA, MOUNTED_ON_FILEID)
    | 1 << SUPPATTR_EXCLCREAT;

fn supported_in(minor: MinorVersion) -> Bitmap {
    match minor {
        MinorVersion::V1 => SUPPORTED,
        MinorVersion::V2 => SUPPORTED | span(MODE_UMASK, XATTR_SUPPORT),
    }
}

/// Stands for the pseudo root where an image is needed.
const PSEUDO_IMAGE: ImageId = ImageId(u64::MAX);

/// The attributes that a client wants to set.
#[derive(Default)]
pub(super) struct NewAttrs {
    pub(super) changes: AttrChanges,
    pub(super) bitmap: Bitmap,
}

/// Reads a `bitmap4`. The highest bit of the result also stands for all attributes beyond it, none of which is supported.
fn read_bitmap(args: &mut Reader<'_>) -> Result<Bitmap, Status> {
    let mut bitmap = 0;
    for index in 0..args.u32()? {
        let word = Bitmap::from(args.u32()?);
        if index < Bitmap::BITS / u32::BITS {
            bitmap |= word << (u32::BITS * index);
        } else if word != 0 {
            bitmap |= 1 << (Bitmap::BITS - 1);
        }
    }
    Ok(bitmap)
}

/// Reads which attributes a client asks for, and leaves out those that are not supported.
pub(super) fn read_attr_request(args: &mut Reader<'_>, minor: MinorVersion) -> Result<Bitmap, Status> {
    let requested = read_bitmap(args)? & supported_in(minor);
    if requested & WRITE_ONLY != 0 {
        return Err(Status::INVAL);
    }
    Ok(requested)
}

/// Reads a user or group. Clients that send numbers may still send root and nobody by name, with or without a domain.
fn read_owner(values: &mut Reader) -> Result<u32, Status> {
    let text = str::from_utf8(values.bytes()?).map_err(|_| Status::BADOWNER)?;
    match text.split('@').next() {
        Some("root") => Ok(ROOT),
        Some("nobody") => Ok(NOBODY),
        _ => match text.parse() {
            Ok(NO_ID) | Err(_) => Err(Status::BADOWNER),
            Ok(id) => Ok(id),
        },
    }
}

fn read_settime4(values: &mut Reader) -> Result<SetTime, Status> {
    match values.u32()? {
        SET_TO_SERVER_TIME4 => Ok(SetTime::Now),
        SET_TO_CLIENT_TIME4 => {
            let seconds = values.u64()? as i64;
            let nanoseconds = values.u32()?;
            if nanoseconds >= NANOSECONDS_PER_SECOND {
                return Err(Status::INVAL);
            }
            Ok(SetTime::At(Time::new(seconds, nanoseconds)))
        }
        _ => Err(Status::BADXDR),
    }
}

/// Reads a `fattr4` with attributes to be set.
pub(super) fn read_new_attrs(args: &mut Reader<'_>, minor: MinorVersion) -> Result<NewAttrs, Status> {
    let bitmap = read_bitmap(args)?;
    let values = &mut Reader(args.bytes()?);
    if bitmap & !supported_in(minor) != 0 {
        return Err(Status::ATTRNOTSUPP);
    }
    if bitmap & !SETTABLE != 0 {
        return Err(Status::INVAL);
    }

    let has = |attribute: u32| bitmap & (1 << attribute) != 0;
    let mut changes = AttrChanges::default();
    if has(SIZE) {
        changes.size = Some(values.u64()?);
    }
    if has(MODE) {
        changes.mode = Some(values.u32()? & MODE_MASK);
    }
    if has(OWNER) {
        changes.uid = Some(read_owner(values)?);
    }
    if has(OWNER_GROUP) {
        changes.gid = Some(read_owner(values)?);
    }
    if has(TIME_ACCESS_SET) {
        changes.atime = Some(read_settime4(values)?);
    }
    if has(TIME_MODIFY_SET) {
        changes.mtime = Some(read_settime4(values)?);
    }
    // The umask comes apart from the mode so that a default ACL can override it (RFC 8275).
    if has(MODE_UMASK) {
        let mode = values.u32()?;
        let umask = values.u32()?;
        if has(MODE) || umask > UMASK_MAX {
            return Err(Status::INVAL);
        }
        changes.mode = Some(ExtendedMode::with_umask(mode, umask).0);
    }

    if !values.0.is_empty() {
        return Err(Status::BADXDR);
    }
    Ok(NewAttrs { changes, bitmap })
}

/// The attributes of a directory that anybody may list. The pseudo root and its entries have them, so that no leader is asked.
pub(crate) fn synthetic_directory(image: ImageId, time: Time) -> Attr {
    Attr {
        handle: Handle::root(image),
        kind: FileKind::Directory,
        mode: 0o555,
        links: 2,
        uid: ROOT,
        gid: ROOT,
        size: 0,
        used_bytes: 0,
        device: (0, 0),
        atime: time,
        mtime: time,
        ctime: time,
    }
}

/// The fileid of the directory in the pseudo root that a file system is mounted on. It is also that entry's cookie.
pub(super) fn mount_point_id(image: ImageId) -> u64 {
    image.0.saturating_add(DOT_DOT_COOKIE + 1)
}

/// All that the values of a file's attributes depend on.
#[derive(Clone, Copy)]
pub(super) struct AttrSource<'a> {
    attr: &'a Attr,
    space: &'a SpaceUsage,
    minor: MinorVersion,
    format: HandleFormat,
}

impl Writer {
    pub(super) fn bitmap4(&mut self, bitmap: Bitmap) -> &mut Self {
        let word_count = (Bitmap::BITS - bitmap.leading_zeros()).div_ceil(u32::BITS);
        self.u32(word_count);
        for index in 0..word_count {
            self.u32((bitmap >> (u32::BITS * index)) as u32);
        }
        self
    }

    fn nfstime4(&mut self, time: Time) -> &mut Self {
        let (seconds, nanoseconds) = time.parts();
        self.u64(seconds as u64).u32(nanoseconds)
    }

    pub(super) fn fattr4(&mut self, requested: Bitmap, source: AttrSource<'_>) {
        self.bitmap4(requested).length_prefixed(|out| out.attr_values(requested, source));
    }

    fn attr_values(&mut self, requested: Bitmap, source: AttrSource<'_>) {
        let mut remaining = requested;
        while remaining != 0 {
            self.attr_value(remaining.trailing_zeros(), source);
            // This clears the lowest bit.
            remaining &= remaining - 1;
        }
    }

    #[inline]
    fn attr_value(&mut self, attribute: u32, source: AttrSource<'_>) {
        let AttrSource { attr, space, minor, format } = source;
        let file = attr.handle;
        let is_pseudo_root = file.image == PSEUDO_IMAGE;

        match attribute {
            SUPPORTED_ATTRS => self.bitmap4(supported_in(minor)),
            SUPPATTR_EXCLCREAT => self.bitmap4(SETTABLE & supported_in(minor)),
            TYPE => self.u32(attr.kind as u32),
            FH_EXPIRE_TYPE => self.u32(FH4_PERSISTENT),
            CHANGE => self.u64(attr.ctime.0 as u64),
            SIZE => self.u64(attr.size),
            // The minor number sets the pseudo root apart from every image.
            FSID if is_pseudo_root => self.u64(0).u64(1),
            FSID => self.u64(file.image.0).u64(format.export_id()),
            LEASE_TIME => self.u32(LEASE_S as u32),
            RDATTR_ERROR => self.u32(Status::OK.0),
            ACLSUPPORT => self.u32(0),
            FILEHANDLE if is_pseudo_root => self.bytes(handle::PSEUDO_ROOT),
            FILEHANDLE => self.file_handle(file, format),
            MOUNTED_ON_FILEID if !is_pseudo_root && file.file_id() == Inode::ROOT.0 => {
                self.u64(mount_point_id(file.image))
            }
            FILEID | MOUNTED_ON_FILEID => self.u64(file.file_id()),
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
            TIME_ACCESS => self.nfstime4(attr.atime),
            TIME_DELTA => self.nfstime4(TIME_RESOLUTION),
            TIME_METADATA => self.nfstime4(attr.ctime),
            TIME_MODIFY => self.nfstime4(attr.mtime),
            LINK_SUPPORT | SYMLINK_SUPPORT | CANSETTIME | CASE_PRESERVING | CHOWN_RESTRICTED
            | HOMOGENEOUS | NO_TRUNC | XATTR_SUPPORT => self.bool(true),
            UNIQUE_HANDLES | NAMED_ATTR | CASE_INSENSITIVE => self.bool(false),
            _ => self,
        };
    }
}

impl<H: Host> Compound<'_, H> {
    /// The image and name of each file system in this caller's pseudo root, in the order of their cookies.
    pub(super) fn mountable(&self) -> Result<Vec<(ImageId, String)>, Status> {
        let file_systems = self.caller.file_systems()?;
        let exported = file_systems.iter().filter(|fs| self.caller.peer.check_admitted(fs).is_ok());

        let mut listed: Vec<_> = exported.map(|fs| (fs.image, fs.name.clone())).collect();
        listed.sort();
        Ok(listed)
    }

    /// The pseudo root's time is a checksum of its entries, so that it changes with them and is the same at every gateway.
    fn pseudo_root_attr(&self) -> Result<Attr, Status> {
        let entries = format!("{:?}", self.mountable()?);
        let time = Time(wire::block_crc(entries.as_bytes()).into());
        Ok(synthetic_directory(PSEUDO_IMAGE, time))
    }

    /// The current file's attributes. The leader is asked only if no earlier operation has left them.
    pub(super) async fn fetch_attr(&mut self) -> Result<Attr, Status> {
        let current = self.require_current()?;
        if let Some(attr) = current.attr {
            return Ok(attr);
        }

        let attr = match current.file {
            Some(file) => self.call(file, Op::GetAttr).await?.attr,
            None => self.pseudo_root_attr()?,
        };
        self.cache_attr(attr);
        Ok(attr)
    }

    pub(super) fn attr_source<'s>(&self, attr: &'s Attr, space: &'s SpaceUsage) -> AttrSource<'s> {
        AttrSource { attr, space, minor: self.minor, format: self.caller.handle_format.get() }
    }

    /// The space of the current file system, or zeroes if none of the requested attributes needs it.
    pub(super) async fn fetch_space(&mut self, requested: Bitmap) -> Result<SpaceUsage, Status> {
        let Some(file) = self.require_current()?.file else { return Ok(SpaceUsage::default()) };
        if requested & SPACE_ATTRS == 0 {
            return Ok(SpaceUsage::default());
        }

        let reply = self.call(file, Op::Space).await?;
        self.cache_attr(reply.attr);
        let Body::Space(space) = reply.body else { return Err(Status::SERVERFAULT) };
        Ok(space)
    }

    pub(super) async fn getattr(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let requested = read_attr_request(args, self.minor)?;

        let space = self.fetch_space(requested).await?;
        let attr = self.fetch_attr().await?;
        out.fattr4(requested, self.attr_source(&attr, &space));
        Ok(())
    }

    /// VERIFY and NVERIFY, which compare the attributes in their encoded form.
    pub(super) async fn verify(&mut self, opcode: u32, args: &mut Reader<'_>) -> Result<(), Status> {
        let bitmap = read_bitmap(args)?;
        let expected = args.bytes()?;

        let space = self.fetch_space(bitmap).await?;
        if bitmap & !supported_in(self.minor) != 0 {
            return Err(Status::ATTRNOTSUPP);
        }
        if bitmap & (WRITE_ONLY | (1 << RDATTR_ERROR)) != 0 {
            return Err(Status::INVAL);
        }

        let attr = self.fetch_attr().await?;
        let mut actual = Writer::new();
        actual.attr_values(bitmap, self.attr_source(&attr, &space));

        let is_same = actual.to_vec() == expected;
        match opcode {
            operation::VERIFY if !is_same => Err(Status::NOT_SAME),
            operation::NVERIFY if is_same => Err(Status::SAME),
            _ => Ok(()),
        }
    }

    pub(super) async fn setattr(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let stateid = self.read_stateid(args)?;
        let NewAttrs { changes, bitmap } = read_new_attrs(args, self.minor)?;
        // Only a creation has a umask.
        if bitmap & (1 << MODE_UMASK) != 0 {
            return Err(Status::INVAL);
        }

        let mut target = self.ensure_lease(self.current_file_or(Status::ROFS)?).await?;
        if changes.size.is_some() && self.dead_session.is_none() {
            self.check_io(&target, stateid, OPEN4_SHARE_ACCESS_WRITE).await?;
        }

        let reply = self.call_leased(&mut target, Op::SetAttr { changes, ctime: None }).await?;
        self.cache_attr(reply.attr);
        out.bitmap4(bitmap);
        Ok(())
    }
}
