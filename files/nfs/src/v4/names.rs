//! Finding, listing, making and removing names.

use super::attr::{FILEHANDLE, made_up, number_in_top, read_changes, read_wanted};
use super::{Compound, HANDLE_BYTES_MAX, Place, operation};
use crate::caller::{self, LOOKUP, READ, new_file};
use crate::rpc::{AUTH_NONE, AUTH_SYS};
use crate::xdr::{Reader, Writer};
use crate::{Host, SMALL_REPLY_BYTES, Status, handle};
use files_protocol::{
    Attr, Body, Create, ENTRIES_MAX, Entry, Handle, Kind, Op, Removal, Renaming, Reply, Stamp, Time,
};

pub(super) fn read_name(args: &mut Reader) -> Result<Vec<u8>, Status> {
    let name = args.bytes()?;
    Status::INVAL.when(name.is_empty())?;
    Status::BADNAME.when(matches!(name, b"." | b"..") || name.contains(&b'/') || name.contains(&0))?;
    caller::name(name)
}

impl Writer {
    /// A directory before and after a change, and whether it is certain that no other change lies between.
    pub(super) fn change4(&mut self, before: Option<Stamp>, after: Time) -> &mut Self {
        self.bool(before.is_some()).u64(before.map_or(after, |it| it.ctime).0 as u64).u64(after.0 as u64)
    }
}

impl<H: Host> Compound<'_, H> {
    pub(super) fn move_about(
        &mut self,
        operation: u32,
        args: &mut Reader,
        out: &mut Writer,
    ) -> Result<(), Status> {
        match operation {
            operation::PUTFH => {
                let bytes = args.bytes_up_to(HANDLE_BYTES_MAX)?;
                let file = (bytes != handle::TOP).then(|| self.caller.take_handle(bytes)).transpose()?;
                file.map(|file| self.caller.export(file.image)).transpose()?;
                self.current = Some(Place { file, ..Place::default() });
            }
            operation::GETFH => match self.place()?.file {
                Some(file) => _ = handle::write(out, file, self.caller.form.get()),
                None => _ = out.bytes(handle::TOP),
            },
            operation::SAVEFH => self.saved = Some(Place { attr: None, ..self.place()? }),
            operation::RESTOREFH => self.current = Some(self.saved.ok_or(Status::NOFILEHANDLE)?),
            _ => self.current = Some(Place::default()),
        }
        Ok(())
    }

    /// The directory, and what a name in it leads to.
    pub(super) async fn find(&mut self, name: Vec<u8>) -> Result<(Time, Place), Status> {
        let Some(directory) = self.place()?.file else {
            let root = self.caller.root(&name)?;
            let mut guest = self.caller.enter(root).await?;
            guest.may_give_up = !self.has_changed;
            self.caller.begin_mount(&guest, root.image).await?;
            return Ok((Time(0), Place { file: Some(root), ..Place::default() }));
        };
        match self.call(directory, Op::Lookup { name }).await {
            Ok(Reply { attr, child, .. }) => Ok((attr.ctime, Place::of(child.ok_or(Status::SERVERFAULT)?))),
            Err(Status::NOTDIR) if self.attributes().await?.kind == Kind::Symlink => Err(Status::SYMLINK),
            Err(status) => Err(status),
        }
    }

    pub(super) async fn lookup(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        self.place()?;
        self.current = Some(self.find(read_name(args)?).await?.1);
        Ok(())
    }

    pub(super) async fn lookup_parent(&mut self) -> Result<(), Status> {
        let directory = self.file_or(Status::NOENT)?;
        let is_root = directory == Handle::root(directory.image);
        self.current = Some(if is_root { Place::default() } else { self.find(b"..".to_vec()).await?.1 });
        Ok(())
    }

    pub(super) async fn security(
        &mut self,
        operation: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        match operation {
            operation::SECINFO => self.lookup(args).await?,
            _ if args.bool()? => self.lookup_parent().await?,
            _ => _ = self.place()?,
        }
        self.current = None;
        out.words(&[2, AUTH_SYS, AUTH_NONE]);
        Ok(())
    }

    pub(super) async fn access(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (asked, mut known, mut granted) = (args.u32()?, caller::EXECUTE - 1, READ | LOOKUP);
        if let Some(file) = self.place()?.file {
            let (member, attr): (_, Attr);
            member = self.enter(file).await?;
            (attr, known, granted) = self.judge(&member, member.guest.access(file).await)?;
            self.note(attr);
        }
        out.words(&[asked & known, asked & granted]);
        Ok(())
    }

    pub(super) async fn read_link(&mut self, out: &mut Writer) -> Result<(), Status> {
        let reply = self.call(self.file_or(Status::WRONG_TYPE)?, Op::ReadLink).await?;
        let Body::Bytes(target) = reply.body else { return Err(Status::SERVERFAULT) };
        out.bytes(&target);
        Ok(())
    }

    pub(super) async fn list(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (cookie, _verifier, _names_bytes) = (args.u64()?, args.u64()?, args.u32()?);
        let bytes = (args.u32()? as usize).min(SMALL_REPLY_BYTES);
        let mut wanted = read_wanted(args)?;
        let space = self.space(wanted).await?;
        Status::BAD_COOKIE.when(matches!(cookie, 1 | 2))?;
        Status::TOOSMALL.when(bytes < 16)?;
        let end = out.size() + bytes;
        let (entries, is_end) = match self.place()?.file {
            Some(directory) => {
                // An entry whose name has 12 bytes.
                let mut usual = Writer::new();
                usual.raw(&[0; 28]).attr4(
                    wanted,
                    &made_up(Some(directory.image), Time(0)),
                    &space,
                    self.caller.form.get(),
                );
                let most = ((bytes / usual.size()) as u32).clamp(1, ENTRIES_MAX);
                let listed = self.call(directory, Op::List { cookie, most }).await?.body;
                let Body::Entries { entries, is_end } = listed else { return Err(Status::SERVERFAULT) };
                (entries, is_end)
            }
            None => {
                // Each file system has its own form of handles, which only its leader knows. Clients then look the name up.
                wanted &= !(1 << FILEHANDLE);
                let entry = |(image, name): (_, String)| Entry {
                    cookie: number_in_top(image),
                    name: name.into_bytes(),
                    attr: made_up(Some(image), Time(0)),
                };
                (
                    self.mountable()?.into_iter().map(entry).filter(|entry| entry.cookie > cookie).collect(),
                    true,
                )
            }
        };
        out.u64(0).listing(&entries, is_end, end, |out, entry| {
            out.u64(entry.cookie).bytes(&entry.name).attr4(
                wanted,
                &entry.attr,
                &space,
                self.caller.form.get(),
            );
        })
    }

    pub(super) async fn create(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let directory = self.file_or(Status::ROFS)?;
        let kind =
            Kind::from_number(args.u32()?).filter(|kind| *kind != Kind::File).ok_or(Status::BADTYPE)?;
        let (target, device) = match kind {
            Kind::Symlink => (caller::target(args.bytes()?)?, (0, 0)),
            Kind::BlockDevice | Kind::CharDevice => (Vec::new(), (args.u32()?, args.u32()?)),
            _ => (Vec::new(), (0, 0)),
        };
        let (name, (changes, bits)) = (read_name(args)?, read_changes(args)?);
        let reply = self
            .call(directory, Op::Create(Create { target, device, ..new_file(&name, kind, changes) }))
            .await?;
        self.current = Some(Place::of(reply.child.ok_or(Status::SERVERFAULT)?));
        out.change4(reply.before, reply.attr.ctime).bitmap(bits);
        Ok(())
    }

    /// LINK, REMOVE and RENAME.
    pub(super) async fn change_name(
        &mut self,
        operation: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let other = if operation == operation::REMOVE { self.current } else { self.saved };
        let (other, name) = (other.ok_or(Status::NOFILEHANDLE)?.file, read_name(args)?);
        let to_name = if operation == operation::RENAME { read_name(args)? } else { Vec::new() };
        let directory = self.file_or(Status::ROFS)?;
        let other = other.filter(|other| other.image == directory.image).ok_or(Status::XDEV)?;
        let (at, op) = match operation {
            operation::LINK => (directory, Op::Link { name, file: other }),
            operation::REMOVE => (directory, Op::Remove { name, what: Removal::Any }),
            _ => (other, Op::Rename { name, to: directory, to_name, how: Renaming::Replace }),
        };
        let reply = self.call(at, op).await?;
        out.change4(reply.before, reply.attr.ctime);
        let (before, after) = reply.target.unwrap_or((reply.before, reply.attr));
        if operation == operation::RENAME {
            out.change4(before, after.ctime);
        }
        self.note(after);
        Ok(())
    }
}
