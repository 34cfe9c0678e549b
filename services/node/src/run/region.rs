//! Space for the metadata region, which must not find its file system full later, and a start where it has none.

use super::meta_file;
use crate::Error;
use crate::config::NodeConfig;
use crate::disks::take_space;
use admin_cluster::units::ByteSize;
use reactor::backend::{DiskFile, DiskOpenError};
use rustix::io::Errno;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use support_os::in_place::is_copied_on_write;

/// Whether a file system is full or has broken down, as opposed to a mistake in the configuration.
fn cannot_write(error: &Error) -> bool {
    let (Error::Admin(admin_cluster::Error::Io { source: error, .. })
    | Error::DiskOpen(DiskOpenError::Os { error, .. })) = error
    else {
        return false;
    };
    matches!(Errno::from_io_error(error), Some(Errno::NOSPC | Errno::DQUOT | Errno::ROFS | Errno::IO))
}

/// The metadata region, and what is wrong with it for `drystone status`. A node that can follow another voter starts without
/// its space, or without it altogether. The only voter does not: the whole cluster would stop at some later write.
pub fn open(
    config: &NodeConfig,
    is_only_voter: bool,
) -> Result<(Option<Arc<DiskFile>>, Option<String>), Error> {
    let region = match meta_file(config) {
        Err(error) if !is_only_voter && cannot_write(&error) => {
            return Ok((None, Some(format!("{error}: the node cannot vote. Fix that and restart it"))));
        }
        region => region?,
    };
    if config.meta_sparse {
        super::ballast::keep_for_region(&region);
    }

    let lack = if config.meta_sparse { None } else { reserve(&region) };
    match lack {
        Some(lack) if is_only_voter => {
            let why =
                format!("{lack}, and no other node keeps the metadata. Free that space and start it again");
            Err(Error::cannot_run(config.id, why))
        }
        lack => {
            let advice = "the node stops voting when it needs more. Free that space and restart it";
            Ok((Some(region), lack.map(|lack| format!("{lack}: {advice}"))))
        }
    }
}

/// Takes the metadata region's space, so that logs that fill up the file system do not cost the node its vote. Returns what
/// is wrong.
fn reserve(region: &DiskFile) -> Option<String> {
    let (path, bytes) = (region.path(), region.info().size_bytes);
    let file = OpenOptions::new().write(true).open(path);
    let taken = file.and_then(|file| {
        // A full XFS refuses to set aside what a file has already.
        let has_all = file.metadata()?.blocks() * 512 >= bytes;
        take_space(&file, bytes).or_else(|error| if has_all { Ok(()) } else { Err(error) })?;
        is_copied_on_write(&file)
    });
    let path = path.display();
    match taken {
        Ok(false) => None,
        Ok(true) => {
            tracing::warn!(%path, "this file system copies on write, so no space can be set aside: keep some free");
            None
        }
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            tracing::warn!(%path, "this file system cannot set space aside: keep some free");
            None
        }
        Err(error) => {
            Some(format!("no space for the {} of the metadata region {path} ({error})", ByteSize(bytes)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn holes_are_filled_and_data_stays() {
        const BYTES: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meta");
        let file = OpenOptions::new().create_new(true).read(true).write(true).open(&path).unwrap();
        file.set_len(BYTES).unwrap();
        file.write_all_at(b"here", 5000).unwrap();
        assert!(file.metadata().unwrap().blocks() * 512 < BYTES);
        for _ in 0..2 {
            assert_eq!(reserve(&DiskFile::open(&path).unwrap()), None);
            assert!(file.metadata().unwrap().blocks() * 512 >= BYTES);
        }
        let mut read = [0; 6];
        file.read_exact_at(&mut read, 4999).unwrap();
        assert_eq!(&read, b"\0here\0");
    }
}
