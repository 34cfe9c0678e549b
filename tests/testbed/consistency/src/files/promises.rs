//! What docs/use/files.md and docs/use/nfs.md promise beyond close-to-open consistency, atomic renames, and changes that are made exactly once.
//! This is the only place where the checker tells protocols apart.

#[derive(Clone, Copy, Debug)]
pub struct Promises {
    /// An open finds the file that has the name now.
    pub fresh_names: bool,
    /// Each read checks its file.
    pub fresh_reads: bool,
    /// Each write is visible when it returns, and not only after a close.
    pub write_through: bool,
    /// Appends of up to 1020 KiB are atomic between hosts.
    pub atomic_appends: bool,
    /// Locks hold between hosts.
    pub locks: bool,
    /// An open file outlives its last name.
    pub open_files_persist: bool,
    /// A name that a rename replaces keeps its place in a listing.
    pub stable_cookies: bool,
    /// The leader knows of buffered writes: they have space, snapshots recall them, and they never land on later ones.
    pub managed_buffers: bool,
    /// A host that loses a lock can write none of the files that it had open. Otherwise that holds only for the locked file.
    pub fences_all_files: bool,
    /// Such writes always fail with `EIO`. Linux's NFS client itself gives `EBADF` for some on an open that it could not recover.
    pub fences_with_eio: bool,
}

/// Those of a local file system, and of FUSE.
pub const POSIX: Promises = Promises {
    fresh_names: true,
    fresh_reads: true,
    write_through: true,
    atomic_appends: true,
    locks: true,
    open_files_persist: true,
    stable_cookies: true,
    managed_buffers: true,
    fences_all_files: true,
    fences_with_eio: true,
};

const NFS: Promises = Promises {
    fresh_reads: false,
    write_through: false,
    atomic_appends: false,
    managed_buffers: false,
    fences_all_files: false,
    fences_with_eio: false,
    ..POSIX
};

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Protocol {
    Fuse,
    Nfs3,
    #[value(name = "nfs4.1")]
    Nfs41,
}

impl Protocol {
    /// For NFS, those of a mount with `lookupcache=none`.
    pub fn promises(self) -> Promises {
        match self {
            Self::Fuse => POSIX,
            Self::Nfs3 => Promises { locks: false, open_files_persist: false, ..NFS },
            Self::Nfs41 => NFS,
        }
    }
}
