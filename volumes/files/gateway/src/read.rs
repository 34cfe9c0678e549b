//! Reads. The leader says where a file's bytes are, and the gateway fetches them from the primaries.

use crate::Gateway;
use crate::images::{RETRY_DELAY_MS, to_file_error};
use crate::protocol::volume_of;
use client::{ImageHandle, IoError};
use files_protocol::{Attr, Body, Credentials, Error, Files, Handle, MAP_VALID_MS, MappedExtent, Op};
use reactor::{IoBuf, Mono};
use std::cell::RefMut;
use std::ptr::NonNull;
use volume_client::verify_zeroes;

/// Where a range of a file lies in the volume.
struct Mapping {
    attr: Attr,
    /// The length of the range, cut at the end of the file.
    len: u32,
    /// The written parts of the range. The rest reads as zeroes.
    extents: Vec<MappedExtent>,
    /// Until then the leader discards none of these addresses, even if the file is overwritten.
    valid_until: Mono,
}

impl Gateway {
    pub(crate) async fn read_direct(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), Error> {
        let volume = volume_of(file);
        let mut mapping = self.map_range(credentials, file, offset, len).await?;

        loop {
            let buf = IoBuf::heap(mapping.len as usize).map_err(|_| Error::Io)?;
            if mapping.extents.is_empty() {
                return Ok((mapping.attr, buf));
            }

            let image = self.ensure_open(volume).await?;
            let mut result = Ok(());
            for read in self.submit_reads(image, &mapping.extents, offset, &buf)? {
                result = result.and(read.await);
            }

            if result.is_ok() {
                result = self.verify_extents(image, &mapping.extents, offset, &buf).await;
            }

            match result {
                Ok(()) if self.now() < mapping.valid_until => return Ok((mapping.attr, buf)),
                Ok(()) | Err(IoError::Corrupt) => {}
                // The file system has been rolled back.
                Err(IoError::FENCED) => {
                    self.state().close_image(volume, image);
                    self.sleep(RETRY_DELAY_MS).await;
                }
                Err(error) => return Err(to_file_error(error)),
            }

            // The addresses may have been discarded meanwhile, unless the file still has them.
            let latest = self.map_range(credentials, file, offset, len).await?;
            if result != Err(IoError::FENCED)
                && latest.len == mapping.len
                && latest.extents == mapping.extents
            {
                return result.map(|()| (mapping.attr, buf)).map_err(to_file_error);
            }
            mapping = latest;
        }
    }

    /// Fails if zeroes that were read into `buf` stand for lost data.
    async fn verify_extents(
        &self,
        image: ImageHandle,
        extents: &[MappedExtent],
        offset: u64,
        buf: &IoBuf,
    ) -> Result<(), IoError> {
        let hub = || RefMut::map(self.state(), |state| &mut state.hub);
        for extent in extents {
            let start = (extent.offset - offset) as usize;
            let data = buf.as_slice().get(start..start + extent.len as usize).ok_or(IoError::Invalid)?;
            verify_zeroes(hub, image, extent.address, data).await?;
        }
        Ok(())
    }

    /// Maps up to `len` bytes. A fragmented range takes several calls.
    async fn map_range(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: u64,
        len: u32,
    ) -> Result<Mapping, Error> {
        let valid_until = self.now().plus_ms(MAP_VALID_MS);
        let mut mapped_len: u32 = 0;
        let mut extents = Vec::new();

        loop {
            let start = offset.saturating_add(u64::from(mapped_len));
            let reply =
                self.call(credentials, file, Op::Map { offset: start, len: len - mapped_len }).await?;
            let Body::Map { len: reply_len, pieces: reply_extents } = reply.body else {
                return Err(Error::Io);
            };

            mapped_len = len.min(mapped_len.saturating_add(reply_len));
            extents.extend(reply_extents);

            let is_eof = start.saturating_add(reply_len.into()) >= reply.attr.size;
            if reply_len == 0 || mapped_len == len || is_eof {
                return Ok(Mapping { attr: reply.attr, len: mapped_len, extents, valid_until });
            }
        }
    }

    /// Starts a read of each extent into its part of `buf`, which stands for the file from `offset` on. The caller must not look at
    /// `buf` before all reads have ended.
    fn submit_reads(
        &self,
        image: ImageHandle,
        extents: &[MappedExtent],
        offset: u64,
        buf: &IoBuf,
    ) -> Result<Vec<impl Future<Output = Result<(), IoError>> + use<>>, Error> {
        let mut reads = Vec::new();
        let mut previous_end = 0;

        for extent in extents {
            // Memory safety must not depend on what the leader has sent.
            let start = extent.offset.checked_sub(offset).ok_or(Error::Io)?;
            let end = start.checked_add(extent.len).ok_or(Error::Io)?;
            if start < previous_end || end > buf.len() as u64 {
                return Err(Error::Io);
            }
            previous_end = end;

            let pointer = NonNull::new(buf.as_ptr().wrapping_add(start as usize)).ok_or(Error::Io)?;
            // SAFETY: the parts are disjoint and within `buf`. The hub keeps that until each read has ended, and nobody reads it before.
            let part = unsafe { IoBuf::foreign(pointer, extent.len as usize) };

            let op = client::Op::Read { offset: extent.address, buf: part };
            reads.push(self.state().hub.submit_io(image, op, buf));
        }
        Ok(reads)
    }
}
