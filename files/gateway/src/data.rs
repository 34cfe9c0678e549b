//! Data that does not pass through the leader.
//!
//! A read asks the leader where its bytes are. A large write goes to addresses that this gateway has reserved, and then has the
//! leader adopt them: so a write that lands late can only leak space. Small writes and appends are the leader's.

use crate::Tree;
use crate::gateway::State;
use crate::hub::TOUCH_MS;
use crate::tasks::{Promise, promise};
use crate::{Error as StartError, Gateway};
use client::{AdminDone, AdminError, ImageHandle, IoError, OpenMode};
use files_protocol::*;
use reactor::{IoBuf, Mono};
use std::ptr::NonNull;
use volume::Range;

/// Shortest write that goes to the primaries directly.
const DIRECT_BYTES_MIN: usize = 256 << 10;
/// A reservation is given up after this long without use, in milliseconds: well within the lease.
const IDLE_MS: u64 = 20_000;
/// The pause before something is tried again.
const AGAIN_MS: u64 = 20;
const BLOCK: u64 = wire::BLOCK_BYTES as u64;

/// A tree's image, for data.
#[derive(Default)]
pub(crate) struct Opened {
    image: Option<ImageHandle>,
    /// A mount or a command has it: it stays open.
    is_pinned: bool,
    /// A task opens it, or asks for a reservation.
    is_busy: bool,
    reserved: Range,
    used_at: Mono,
}

impl Opened {
    pub(crate) fn pinned(&self) -> Option<ImageHandle> {
        self.image.filter(|_| self.is_pinned)
    }
}

impl State {
    fn opened(&mut self, tree: Tree) -> &mut Opened {
        let now = self.hub.station.mono();
        let opened = self.opened.entry(tree).or_default();
        opened.used_at = now;
        opened
    }

    fn close_image(&mut self, tree: Tree, image: ImageHandle) {
        if self.opened.get(&tree).is_some_and(|it| it.image == Some(image) && !it.is_pinned) {
            self.opened(tree).image = None;
            self.hub.station.with(|client, env| client.close(env, image));
        }
    }

    pub(crate) fn tidy_opened(&mut self, now: Mono) {
        for tree in self.opened.keys().copied().collect::<Vec<_>>() {
            let is_served = self.hub.known.find(tree.0).is_some_and(|it| !it.options.stopped);
            let Some(opened) = self.opened.get_mut(&tree).filter(|it| !it.is_busy) else { continue };
            let is_idle = opened.used_at.plus_ms(IDLE_MS) < now;
            if is_idle {
                // The leader frees it when the lease ends, or this gateway joins again.
                opened.reserved = 0..0;
            }
            if !opened.is_pinned && (is_idle || !is_served) {
                opened.image.into_iter().for_each(|image| self.close_image(tree, image));
                self.opened.remove(&tree);
            }
        }
    }
}

fn error_of(error: IoError) -> Error {
    match error {
        IoError::NoSpace => Error::NoSpace,
        IoError::DENIED => Error::Denied,
        IoError::ImageRemoved | IoError::NotFound => Error::Stale,
        _ => Error::Io,
    }
}

impl Gateway {
    async fn open_image(&self, name: &str, mode: OpenMode) -> Result<ImageHandle, AdminError> {
        match self.admin(|client, env| client.open(env, &placement::files::image_name(name), mode)).await {
            AdminDone::Opened { result, .. } => result,
            _ => Err(AdminError::NotFound),
        }
    }

    /// The root of `NAME` or `NAME@SNAPSHOT`, for a mount or a command. It stays open, and is stale for good after a rollback.
    pub async fn open(&self, name: &str) -> Result<Handle, StartError> {
        let image = self.open_image(name, OpenMode::ReadOnly).await?;
        let mut state = self.state();
        let client = state.hub.station.client();
        let tree = (client.info(image).ok_or(AdminError::NotFound)?.id, client.snapshot_of(image));
        let opened = state.opened(tree);
        (opened.image, opened.is_pinned) = (Some(image), true);
        Ok(Handle { snapshot: tree.1, ..Handle::root(tree.0) })
    }

    /// Ends when the nodes refuse it for good, as after a rebuild of the metadata.
    pub async fn cast_out(&self) -> AdminError {
        loop {
            if let Some(error) = self.state().hub.refusal.clone() {
                return error;
            }
            self.sleep(TOUCH_MS).await;
        }
    }

    /// Has a task of its own do something for a tree, unless one is at it: a caller may be dropped. Then the caller looks again.
    async fn prepare(
        &self,
        tree: Tree,
        work: impl Future<Output = Result<(), Error>> + 'static,
    ) -> Result<(), Error> {
        if std::mem::replace(&mut self.state().opened(tree).is_busy, true) {
            self.sleep(1).await;
            return Ok(());
        }
        let ((promise, done), gateway) = (promise(), self.clone());
        self.spawn(async move {
            promise.keep(work.await);
            gateway.state().opened(tree).is_busy = false;
        });
        done.await
    }

    async fn image(&self, tree: Tree) -> Result<ImageHandle, Error> {
        loop {
            if let Some(image) = self.state().opened(tree).image {
                return Ok(image);
            }
            let gateway = self.clone();
            let open = async move {
                let mode = tree.1.map_or(OpenMode::ReadOnly, |_| OpenMode::Maintenance);
                match gateway.open_image(&gateway.name_of(tree).await?, mode).await {
                    Ok(image) => gateway.state().opened(tree).image = Some(image),
                    Err(error) if error.denial().is_some() => return Err(Error::Denied),
                    Err(AdminError::Unreachable { .. } | AdminError::NoAnswer { .. }) => {}
                    Err(_) => return Err(Error::Stale),
                }
                Ok(())
            };
            self.prepare(tree, open).await?;
        }
    }

    /// Where up to `len` bytes are, and how many the file has there.
    async fn map(
        &self,
        who: &Credentials,
        at: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, u32, Vec<Piece>), Error> {
        let (mut found, mut all) = (0, Vec::new());
        loop {
            let from = offset.saturating_add(found.into());
            let reply = self.call(who, at, Op::Map { offset: from, len: len - found }).await?;
            let Body::Map { len: more, pieces } = reply.body else { return Err(Error::Io) };
            found = len.min(found.saturating_add(more));
            all.extend(pieces);
            if more == 0 || found == len || from.saturating_add(more.into()) >= reply.attr.size {
                return Ok((reply.attr, found, all));
            }
        }
    }

    pub(crate) async fn read_directly(
        &self,
        who: &Credentials,
        at: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), Error> {
        let (tree, mut asked) = ((at.image, at.snapshot), self.now());
        let (mut attr, mut found, mut pieces) = self.map(who, at, offset, len).await?;
        loop {
            let buf = IoBuf::heap(found as usize).map_err(|_| Error::Io)?;
            if pieces.is_empty() {
                return Ok((attr, buf));
            }
            let (image, mut reads) = (self.image(tree).await?, Vec::new());
            let mut end = 0;
            for piece in &pieces {
                let from = piece.offset.checked_sub(offset).filter(|from| *from >= end).ok_or(Error::Io)?;
                end = from.checked_add(piece.len).filter(|end| *end <= found.into()).ok_or(Error::Io)?;
                let start = NonNull::new(buf.as_ptr().wrapping_add(from as usize)).ok_or(Error::Io)?;
                // SAFETY: the pieces lie apart within `buf`, which `io` keeps until each has ended, and nobody reads before.
                let part = unsafe { IoBuf::foreign(start, piece.len as usize) };
                reads.push(self.state().hub.io(
                    image,
                    client::Op::Read { offset: piece.address, buf: part },
                    &buf,
                ));
            }
            let mut result = Ok(());
            for read in reads {
                result = result.and(read.await);
            }
            match result {
                Ok(()) if self.now() < asked.plus_ms(MAP_VALID_MS) => return Ok((attr, buf)),
                Ok(()) => {}
                // After a rollback.
                Err(IoError::FENCED) => {
                    self.state().close_image(tree, image);
                    self.sleep(AGAIN_MS).await;
                }
                Err(error) => return Err(error_of(error)),
            }
            // The addresses may have been discarded meanwhile, unless the file still has them.
            asked = self.now();
            let again = self.map(who, at, offset, len).await?;
            if result.is_ok() && (again.1, &again.2) == (found, &pieces) {
                return Ok((attr, buf));
            }
            (attr, found, pieces) = again;
        }
    }

    pub(crate) async fn write_either_way(
        &self,
        who: &Credentials,
        at: Handle,
        offset: Option<u64>,
        buf: IoBuf,
    ) -> Answer {
        let bytes = buf.as_slice();
        if at.snapshot.is_some() || at.inode == Inode::SNAPSHOTS {
            return Err(Error::ReadOnly);
        }
        // An append is one change, made whole or not at all. Whoever splits a longer one must keep its parts in order.
        let limit = if offset.is_some() { IO_BYTES_MAX } else { LEADER_WRITE_BYTES_MAX };
        if bytes.len() > limit {
            return Err(Error::Invalid);
        }
        if let Some(offset) = offset.filter(|_| bytes.len() >= DIRECT_BYTES_MIN) {
            let (gateway, who, (promise, answer)) = (self.clone(), who.clone(), promise());
            // A task of its own gives the addresses back if the caller is dropped.
            self.spawn(async move {
                let answer = gateway.write_directly(&who, at, offset, &buf, &promise).await;
                promise.keep(answer);
            });
            return answer.await;
        }
        self.forward(who, at, Op::Write { offset, bytes: bytes.to_vec() }).await
    }

    /// Asks the leader something in this gateway's own name.
    async fn as_itself(&self, tree: Tree, op: Op) -> Answer {
        let who = Credentials { client: Some(ClientId(self.state().hub.id)), ..Credentials::default() };
        self.forward(&who, Handle::root(tree.0), op).await
    }

    fn abandon(&self, tree: Tree, range: Range) {
        let gateway = self.clone();
        let op = Op::Abandon { address: range.start, len: range.end - range.start };
        if !range.is_empty() {
            self.spawn(async move { drop(gateway.as_itself(tree, op).await) });
        }
    }

    async fn reserve(&self, tree: Tree, image: ImageHandle) -> Result<(), Error> {
        let old = std::mem::take(&mut self.state().opened(tree).reserved);
        if old.end == 0 {
            // With a new verifier, so that the leader frees what this gateway has forgotten.
            let (verifier, label) =
                (self.state().hub.next_id(), format!("gateway on {}", drystone::this_program().host));
            self.as_itself(tree, Op::Join { verifier, label }).await?;
        }
        self.abandon(tree, old);
        match self.as_itself(tree, Op::Reserve).await.map(|reply| reply.body) {
            Ok(Body::Reserved { address, len, hold }) => {
                let mut state = self.state();
                state.hub.station.with(|client, _| client.borrow_hold(image, hold));
                state.opened(tree).reserved = address..address + len;
                Ok(())
            }
            Ok(_) => Err(Error::Io),
            Err(Error::Expired) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Whole blocks of the reservation, and the image to write them to.
    async fn allocate(&self, tree: Tree, len: u64) -> Result<(ImageHandle, Range), Error> {
        loop {
            let image = self.image(tree).await?;
            {
                let mut state = self.state();
                let reserved = &mut state.opened(tree).reserved;
                if reserved.end - reserved.start >= len {
                    reserved.start += len;
                    return Ok((image, reserved.start - len..reserved.start));
                }
            }
            let gateway = self.clone();
            self.prepare(tree, async move { gateway.reserve(tree, image).await }).await?;
        }
    }

    async fn write_directly(
        &self,
        who: &Credentials,
        at: Handle,
        offset: u64,
        buf: &IoBuf,
        caller: &Promise<Answer>,
    ) -> Answer {
        let (tree, skip, owner) = ((at.image, None), offset % BLOCK, ClientId(self.state().hub.id));
        loop {
            let (image, range) =
                self.allocate(tree, (skip + buf.len() as u64).next_multiple_of(BLOCK)).await?;
            let address = range.start + skip;
            let write =
                self.state().hub.io(image, client::Op::Write { offset: address, buf: buf.clone() }, buf);
            let answer = match write.await {
                _ if !caller.is_wanted() => Err(Error::Io),
                Ok(()) => {
                    self.forward(who, at, Op::Adopt { offset, len: buf.len() as u32, address, owner }).await
                }
                // The file system has another leader.
                Err(IoError::FENCED) => {
                    self.state().close_image(tree, image);
                    Err(Error::NotReserved)
                }
                Err(error) => Err(error_of(error)),
            };
            if answer.is_err() {
                self.abandon(tree, range.clone());
            }
            if answer != Err(Error::NotReserved) {
                return answer;
            }
            let reserved = self.state().opened(tree).reserved.clone();
            if (reserved.end.saturating_sub(volume::RESERVATION_BYTES)..reserved.end).contains(&range.start) {
                self.state().opened(tree).reserved.start = reserved.end;
                self.abandon(tree, reserved);
            }
            self.sleep(AGAIN_MS).await;
        }
    }
}
