//! WRITE and COMMIT for both versions. An export may allow unstable writes, which `write_buffers` keeps.
//!
//! A gateway that hangs may deliver its buffers after their client has moved on and committed newer data. So buffered writes name a
//! client of the leader, which refuses them once that has joined through another gateway. For NFSv3 the host is that client.
//!
//! Against other writers a buffer has an exclusive lease with space, like that of a mount. If the gateway hangs past that lease and
//! the file is changed, the leader refuses the buffer, and the client's COMMIT fails.

use crate::caller::FsAccess;
use crate::write_buffers::Chunk;
use crate::{Host, Server, Status, digest, octets};
use files_protocol::{
    Attr, Body, ChangeStamp, ClientId, Credentials, Files, Handle, IO_BYTES_MAX, IfExists, LEASE_S, Op, Reply,
};
use reactor::IoBuf;
use std::future::poll_fn;
use std::pin::pin;
use wire::ImageId;

// enum stable_how
pub(crate) const UNSTABLE: u32 = 0;
pub(crate) const FILE_SYNC: u32 = 2;

/// How often an NFSv3 host that writes joins again, so that its lease does not end.
const REJOIN_MS: u64 = LEASE_S * 1000 / 3;

pub(crate) struct WriteResult {
    pub(crate) before: Option<ChangeStamp>,
    /// After an unstable write, only the size is up to date.
    pub(crate) attr: Attr,
    /// The number of bytes written, which may be fewer than were sent.
    pub(crate) count: u32,
    /// The `stable_how` that was achieved.
    pub(crate) committed: u32,
}

impl<H: Host> Server<H> {
    pub(crate) async fn write_back(&self, mut chunk: Chunk) {
        let answer = match chunk.take_data() {
            Ok(data) => self.host.flush(&chunk.credentials, chunk.file, chunk.range.start, data).await,
            Err(error) => Err(error),
        };

        if let Err(error) = answer
            && self.write_back_warnings.try_acquire(self.now())
        {
            tracing::warn!(image = %chunk.file.image, inode = chunk.file.inode.0, "an unstable NFS write has failed: {error}");
        }
        self.buffers.borrow_mut().finish(&chunk, &answer, self.now());
    }

    /// Waits for the unstable writes that these files have now.
    pub(crate) async fn flush_files(&self, files: &[Handle]) {
        let serial = self.buffers.borrow().last_serial();
        for file in files {
            poll_fn(|context| self.buffers.borrow_mut().poll_flushed(*file, serial, context)).await;
        }
    }

    /// Returns at a moment when nothing relies on the leases of these files.
    pub(crate) async fn stop_buffering(&self, files: &[Handle]) {
        loop {
            for file in files {
                self.buffers.borrow_mut().end_lease(*file);
            }
            if !files.iter().any(|file| self.buffers.borrow().is_dirty(*file)) {
                return;
            }
            self.flush_files(files).await;
        }
    }
}

impl<H: Host> FsAccess<'_, H> {
    /// An export without unstable writes loses nothing, so its verifier is the same on all services and in all releases. No unstable
    /// write is acknowledged with that one, so clients also write again when an export stops allowing them.
    pub(crate) fn write_verifier(&self, image: ImageId) -> u64 {
        const STABLE_VERIFIER: u64 = 0;

        if self.allows_unstable_writes {
            self.caller.server.buffers.borrow().verifier(image)
        } else {
            STABLE_VERIFIER
        }
    }

    /// Writes without a copy, so `bytes` must be part of the request's record. The caller reads the verifier before it awaits anything.
    pub(crate) async fn write(
        &self,
        file: Handle,
        offset: u64,
        bytes: &[u8],
        stable_how: u32,
    ) -> Result<WriteResult, Status> {
        if self.is_read_only {
            return Err(Status::ROFS);
        }
        self.check_data_access(file).await?;

        let server = self.caller.server;
        let bytes = bytes.get(..IO_BYTES_MAX).unwrap_or(bytes);
        let data = self.caller.record.slice_of(bytes).ok_or(Status::SERVERFAULT)?;
        let result = if stable_how == UNSTABLE && self.allows_unstable_writes && !server.is_draining.get() {
            Box::pin(self.write_unstable(file, offset, data)).await?
        } else {
            server.buffers.borrow_mut().seal(file);
            self.write_stable(file, offset, data).await?
        };

        server.count(|counts| counts.written_bytes += u64::from(result.count));
        Ok(result)
    }

    async fn write_stable(&self, file: Handle, offset: u64, data: IoBuf) -> Result<WriteResult, Status> {
        self.flush(file).await?;

        let count = data.len() as u32;
        let write = self.caller.server.host.files().write_from(&self.credentials, file, Some(offset), data);
        let Reply { before, attr, .. } = self.wait(file, self.delay_peer(), pin!(write)).await?;
        Ok(WriteResult { before, attr, count, committed: FILE_SYNC })
    }

    async fn write_unstable(&self, file: Handle, offset: u64, data: IoBuf) -> Result<WriteResult, Status> {
        let server = self.caller.server;
        if server.buffers.borrow().is_full(file) {
            let room = poll_fn(|context| server.buffers.borrow_mut().poll_room(file, context).map(Ok));
            self.wait(file, self.delay_peer(), pin!(room)).await?;
        }

        let client = self.credentials.client.unwrap_or_else(|| self.host_as_client());
        let writer = Credentials { client: Some(client), idempotency_key: None, ..self.credentials.clone() };
        let memory_bytes = self.caller.record.len();
        if self.prepare_buffer(file, &writer, data.len()).await?
            && let Some(attr) =
                server.buffers.borrow_mut().push(file, &writer, offset, &data, memory_bytes, server.now())
        {
            return Ok(WriteResult { before: None, attr, count: data.len() as u32, committed: UNSTABLE });
        }

        // A stored reply says nothing of the permissions, and the requests behind it may be as old.
        let result = self.write_stable(file, offset, data).await?;
        if result.before.is_some() {
            server.buffers.borrow_mut().open(file, writer, result.attr, server.now());
        }
        Ok(result)
    }

    /// Asks for a lease and space if a write needs them. Returns whether the gateway's leases are valid.
    async fn prepare_buffer(&self, file: Handle, writer: &Credentials, len: usize) -> Result<bool, Status> {
        let server = self.caller.server;
        let is_accepted = server.buffers.borrow().accepts(file, writer, server.now());
        if !is_accepted || !server.ensure_subscribed(file.image).await {
            return Ok(false);
        }

        let request = server.buffers.borrow_mut().request_space(file, len);
        if let Some(request) = request {
            // After a refusal the write is stable, and reports the error itself.
            let call = async { Ok(server.host.files().call(writer, file, Op::Buffer).await) };
            if let Ok(Reply { body: Body::Offset(space_bytes), .. }) =
                self.wait(file, self.delay_peer(), pin!(call)).await?
            {
                server.buffers.borrow_mut().grant_space(file, request, space_bytes);
            }
        }
        Ok(server.is_subscribed(file.image))
    }

    /// Returns the file's attributes if they are at hand.
    pub(crate) async fn commit(&self, file: Handle) -> Result<Option<Attr>, Status> {
        if self.is_read_only && !self.caller.server.buffers.borrow().is_dirty(file) {
            return Ok(None);
        }

        self.flush(file).await?;
        Ok(self.caller.server.buffers.borrow_mut().take_result(file, self.caller.server.now())?)
    }

    /// Waits for the unstable writes that a file has now.
    pub(crate) async fn flush(&self, file: Handle) -> Result<(), Status> {
        let buffers = &self.caller.server.buffers;
        if !buffers.borrow().is_dirty(file) {
            return Ok(());
        }

        let serial = buffers.borrow().last_serial();
        let flushed = poll_fn(|context| buffers.borrow_mut().poll_flushed(file, serial, context).map(Ok));
        self.wait(file, self.delay_peer(), pin!(flushed)).await
    }

    /// Waits for the unstable writes that an operation must not overtake.
    pub(crate) async fn flush_before(&self, file: Handle, op: &Op) -> Result<(), Status> {
        let buffers = &self.caller.server.buffers;
        let affected = match op {
            Op::TestShare(_) | Op::TestDelegation => return Ok(()),
            // Writes that another gateway has fenced would become valid again.
            Op::Join { .. } => buffers.borrow_mut().seal_client(file.image, self.credentials.client),
            Op::Create(create) if create.existing == IfExists::Use && create.changes.size.is_some() => {
                let lookup = Op::Lookup { name: create.name.clone() };
                let call = pin!(self.caller.server.host.files().call(&self.credentials, file, lookup));
                let truncated = self.wait(file, None, call).await.ok().and_then(|reply| reply.child);
                Vec::from_iter(truncated.map(|attr| attr.handle))
            }
            _ => vec![file],
        };

        for file in affected {
            if op.is_write() {
                buffers.borrow_mut().seal(file);
            }
            self.flush(file).await?;
        }
        Ok(())
    }

    /// Lookups and listings do not wait for data, but their sizes include it.
    pub(crate) fn adjust_sizes(&self, reply: &mut Reply) {
        let buffers = self.caller.server.buffers.borrow();
        reply.child.iter_mut().for_each(|attr| buffers.adjust_size(attr));
        if let Body::Entries { entries, .. } = &mut reply.body {
            entries.iter_mut().for_each(|entry| buffers.adjust_size(&mut entry.attr));
        }
    }

    /// An NFSv3 host has the same id at every gateway that takes the server's address.
    fn host_as_client(&self) -> ClientId {
        let peer = self.caller.peer;
        ClientId(u64::from_be_bytes(digest(&[b"NFSv3", &octets(peer.local.ip()), &octets(peer.host)])))
    }

    /// Makes the leader refuse what other gateways still buffer for this NFSv3 host.
    pub(crate) async fn fence_other_gateways(&self, image: ImageId) -> Result<(), Status> {
        let peer = self.caller.peer;
        let now = self.caller.server.now();
        if peer.joined.borrow().get(&image).is_some_and(|joined| now < joined.plus_ms(REJOIN_MS)) {
            return Ok(());
        }

        let credentials = Credentials { client: Some(self.host_as_client()), ..Credentials::default() };
        let join = Op::Join { verifier: 0, label: format!("NFS 3 at {}", peer.host) };
        FsAccess { credentials, may_delay: false, ..*self }.call(Handle::root(image), join).await?;
        peer.joined.borrow_mut().insert(image, now);
        Ok(())
    }
}
