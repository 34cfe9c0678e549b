//! The ways in which programs read and write. Each takes another path through the kernel and its caches.

use crate::finding::{Anomaly, Checked};
use crate::kernel::{self, retry};
use crate::record::Record;
use crate::stage::Client;
use rustix::fs::RawDir;
use std::fs::File;
use std::io::{ErrorKind, Result, Write};
use std::mem::MaybeUninit;
use std::os::unix::fs::FileExt;
use std::path::Path;

const PAGE_BYTES: usize = 4096;
const READ_BYTES_MAX: usize = 256 << 10;
const LISTING_BUFFER_BYTES: usize = 2048;
/// Far more than any workload makes.
const LISTED_NAMES_MAX: usize = 2000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadBy {
    Pread,
    Ring,
    Sendfile,
    Mmap,
}

#[derive(Clone, Copy, Debug)]
enum WriteBy {
    Pwrite,
    Ring,
    Mmap,
}

pub fn open(path: &Path) -> Result<File> {
    File::options().read(true).open(path)
}

pub fn open_to_write(path: &Path) -> Result<File> {
    File::options().read(true).write(true).open(path)
}

pub fn create(path: &Path) -> Result<File> {
    File::options().read(true).write(true).create(true).truncate(true).open(path)
}

/// Turns `ENOENT` into `None`.
pub fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// One read. It gives no bytes at the file's end.
pub fn read_at(file: &File, offset: usize, by: ReadBy) -> Result<Vec<u8>> {
    let read = match by {
        ReadBy::Pread => File::read_at,
        ReadBy::Ring => kernel::ring_read,
        ReadBy::Sendfile => kernel::sendfile_read,
        ReadBy::Mmap => kernel::mapped_read,
    };

    let mut buffer = vec![0; READ_BYTES_MAX];
    let len = retry(|| read(file, &mut buffer, offset as u64))?;
    Ok(buffer[..len].to_vec())
}

pub fn read_all(client: &mut Client<'_>, file: &File) -> Result<Vec<u8>> {
    let by = client.pick(&[ReadBy::Pread, ReadBy::Ring, ReadBy::Sendfile, ReadBy::Mmap]);
    client.remark(by);

    let mut all = Vec::new();
    loop {
        let bytes = read_at(file, all.len(), by)?;
        if bytes.is_empty() {
            return Ok(all);
        }
        all.extend(bytes);
    }
}

/// `write` gets the rest of the record, and the number of bytes before that.
fn write_fully(record: Record, mut write: impl FnMut(&[u8], usize) -> Result<usize>) -> Result<()> {
    let bytes = record.encode();
    let mut written = 0;
    while written < bytes.len() {
        match retry(|| write(&bytes[written..], written))? {
            0 => return Err(ErrorKind::WriteZero.into()),
            len => written += len,
        }
    }
    Ok(())
}

pub fn write_at(client: &mut Client<'_>, file: &File, offset: usize, record: Record) -> Result<()> {
    let by = client.pick(&[WriteBy::Pwrite, WriteBy::Ring, WriteBy::Mmap]);
    client.remark(by);

    write_fully(record, |bytes, written| {
        let offset = (offset + written) as u64;
        match by {
            WriteBy::Pwrite => file.write_at(bytes, offset),
            WriteBy::Ring => kernel::ring_write(file, bytes, Some(offset)),
            WriteBy::Mmap => kernel::mapped_write(file, bytes, offset),
        }
    })
}

/// The file must be open with `O_APPEND`.
pub fn append(client: &mut Client<'_>, mut file: &File, record: Record) -> Result<()> {
    if client.rng.coin() {
        client.remark(WriteBy::Ring);
        write_fully(record, |bytes, _| kernel::ring_write(file, bytes, None))
    } else {
        write_fully(record, |bytes, _| file.write(bytes))
    }
}

/// Creates or truncates a file, writes it, and closes it.
pub fn write_file(client: &mut Client<'_>, path: &Path, record: Record) -> Result<()> {
    let file = create(path)?;
    write_at(client, &file, 0, record)?;
    kernel::close(file)
}

/// Calls `visit` for each name as it comes. The buffer is small, so that a listing takes many system calls.
pub fn list(path: &Path, mut visit: impl FnMut(&str) -> Checked) -> Checked {
    let mut buffer = [MaybeUninit::uninit(); LISTING_BUFFER_BYTES];
    let mut entries = RawDir::new(open(path)?, &mut buffer);

    for _ in 0..LISTED_NAMES_MAX {
        let name = retry(|| {
            let entry = entries.next().transpose();
            entry.map(|entry| entry.map(|it| it.file_name().to_string_lossy().into_owned()))
        })?;
        match name.as_deref() {
            None => return Ok(()),
            Some("." | "..") => {}
            // An NFS client gives such a name to a file that is removed while it still uses it.
            Some(name) if name.starts_with(".nfs") => {}
            Some(name) => visit(name)?,
        }
    }
    Anomaly::Duplicated.found(format!("a listing has not ended after {LISTED_NAMES_MAX} names"))
}

pub fn sorted_names(path: &Path) -> Checked<Vec<String>> {
    let mut names = Vec::new();
    list(path, |name| {
        names.push(name.to_owned());
        Ok(())
    })?;

    names.sort();
    Ok(names)
}

pub fn rename(from: &Path, to: &Path) -> std::io::Result<()> {
    retry(|| std::fs::rename(from, to))
}

pub fn link(from: &Path, to: &Path) -> std::io::Result<()> {
    retry(|| std::fs::hard_link(from, to))
}

pub fn unlink(path: &Path) -> std::io::Result<()> {
    retry(|| std::fs::remove_file(path))
}

pub fn create_dir(path: &Path) -> std::io::Result<()> {
    retry(|| std::fs::create_dir(path))
}

/// Syncs each page before it writes the next. Linux's NFS client can send a later page first, and other hosts then read a hole.
pub fn append_page_by_page(client: &mut Client<'_>, mut file: &File, record: Record) -> Result<()> {
    let by_ring = client.rng.coin();
    let start = retry(|| file.metadata())?.len() as usize;

    write_fully(record, |bytes, written| {
        let room = PAGE_BYTES - (start + written) % PAGE_BYTES;
        let part = &bytes[..bytes.len().min(room)];
        let len = if by_ring { kernel::ring_write(file, part, None)? } else { file.write(part)? };

        retry(|| file.sync_data())?;
        Ok(len)
    })
}
