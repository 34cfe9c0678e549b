//! The C functions through which SQLite reaches a [`Disk`]. Each database has a VFS of its own, and one connection on one thread.

use crate::disk::{Disk, LOG_BYTES_MAX};
use crate::{Error, Fault, Result};
use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};
use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::NonNull;
use std::rc::Rc;

const PATHNAME_BYTES_MAX: c_int = 64;
/// The result of reading a lost page. `SQLITE_IOERR` would roll back the whole transaction, and plain `SQLITE_CORRUPT` would forbid
/// its commit. This code fails only the statement, and has no other source, since volumes have no virtual tables.
const LOST_PAGE: c_int = ffi::SQLITE_CORRUPT_VTAB;

pub(crate) fn is_malformed(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ffi::ErrorCode::DatabaseCorrupt | ffi::ErrorCode::NotADatabase))
}

/// A registered VFS. It has to outlive the connection that uses it.
pub(crate) struct Vfs {
    /// SQLite links it into a list, so it is only reached through this pointer.
    raw: NonNull<sqlite3_vfs>,
    name: CString,
    pub disk: Rc<RefCell<Disk>>,
}

/// What SQLite allocates for an open file.
#[repr(C)]
struct VfsFile {
    base: sqlite3_file,
    disk: *const RefCell<Disk>,
    kind: FileKind,
}

#[derive(Clone, Copy)]
enum FileKind {
    Database,
    Log,
}

impl Vfs {
    pub(crate) fn register(disk: Disk) -> Result<Self> {
        let disk = Rc::new(RefCell::new(disk));
        let name =
            CString::new(format!("drystone-{:p}", Rc::as_ptr(&disk))).map_err(rusqlite::Error::from)?;

        let raw = NonNull::from(Box::leak(Box::new(sqlite3_vfs {
            iVersion: 1,
            szOsFile: size_of::<VfsFile>() as c_int,
            mxPathname: PATHNAME_BYTES_MAX,
            zName: name.as_ptr(),
            pAppData: Rc::as_ptr(&disk).cast_mut().cast(),
            xOpen: Some(open),
            xDelete: Some(delete),
            xAccess: Some(access),
            xFullPathname: Some(full_pathname),
            // SAFETY: the other fields are pointers, which may be null: this use of SQLite calls none of them.
            ..unsafe { std::mem::zeroed() }
        })));

        // SAFETY: the structure, its name and its disk live until `drop` has unregistered it.
        unsafe { ffi::sqlite3_vfs_register(raw.as_ptr(), 0) };
        Ok(Self { raw, name, disk })
    }

    /// Prefers the device's fault to SQLite's error, which only says that I/O has failed.
    pub(crate) fn cause(&self, error: rusqlite::Error) -> Error {
        let mut disk = self.disk.borrow_mut();
        if let Some(fault) = disk.fault {
            return Error::Device(fault);
        }
        if error.sqlite_error().is_some_and(|error| error.extended_code.get() == LOST_PAGE) {
            return Error::Device(Fault::Damaged);
        }

        disk.damage.has_malformed_page |= is_malformed(&error);
        Error::Database(error)
    }

    pub(crate) fn name(&self) -> &CStr {
        &self.name
    }
}

impl Drop for Vfs {
    fn drop(&mut self) {
        // SAFETY: `register` has leaked this box, and SQLite forgets it first.
        unsafe {
            ffi::sqlite3_vfs_unregister(self.raw.as_ptr());
            drop(Box::from_raw(self.raw.as_ptr()));
        }
    }
}

static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(file_size),
    xLock: Some(lock),
    xUnlock: Some(lock),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(sector_size),
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

/// Runs an action on a file's disk, and returns SQLite's result code for it.
///
/// # Safety
/// `open` has filled the file.
unsafe fn with_disk(
    file: *mut sqlite3_file,
    action: impl FnOnce(&mut Disk, FileKind) -> Result<(), Fault>,
) -> c_int {
    // SAFETY: the caller promises that this is an initialised `VfsFile`.
    let file = unsafe { &*file.cast::<VfsFile>() };
    // SAFETY: the disk lives as long as the VFS.
    let disk = unsafe { &*file.disk };
    let Ok(mut disk) = disk.try_borrow_mut() else { return ffi::SQLITE_MISUSE };

    match action(&mut disk, file.kind) {
        Ok(()) => ffi::SQLITE_OK,
        Err(Fault::Damaged) if disk.fault.is_none() => LOST_PAGE,
        Err(fault) => {
            disk.fault.get_or_insert(fault);
            ffi::SQLITE_IOERR
        }
    }
}

unsafe extern "C" fn open(
    vfs: *mut sqlite3_vfs,
    _name: ffi::sqlite3_filename,
    file: *mut sqlite3_file,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // Journals and temporary tables stay in memory.
    let is_known = flags & (ffi::SQLITE_OPEN_MAIN_DB | ffi::SQLITE_OPEN_WAL) != 0;
    let base = sqlite3_file { pMethods: if is_known { &raw const METHODS } else { std::ptr::null() } };
    let kind = if flags & ffi::SQLITE_OPEN_WAL != 0 { FileKind::Log } else { FileKind::Database };

    // SAFETY: SQLite passes the registered VFS, `szOsFile` aligned bytes, and null or a place for the flags.
    unsafe {
        let disk = (*vfs).pAppData.cast_const().cast();
        file.cast::<VfsFile>().write(VfsFile { base, disk, kind });
        if let Some(granted) = granted.as_mut() {
            *granted = flags;
        }
    }
    if is_known { ffi::SQLITE_OK } else { ffi::SQLITE_CANTOPEN }
}

unsafe extern "C" fn delete(_: *mut sqlite3_vfs, _: *const c_char, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

/// The log is always there, and a journal never.
unsafe extern "C" fn access(_: *mut sqlite3_vfs, name: *const c_char, _: c_int, result: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a string and a place for the answer.
    unsafe { result.write(CStr::from_ptr(name).to_bytes().ends_with(b"-wal").into()) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn full_pathname(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    _: c_int,
    to: *mut c_char,
) -> c_int {
    let name = c"volume";
    // SAFETY: there is room for `mxPathname` bytes.
    unsafe { to.copy_from(name.as_ptr(), name.count_bytes() + 1) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn close(_: *mut sqlite3_file) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(file: *mut sqlite3_file, into: *mut c_void, len: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes an open file and room for `len` bytes, which are initialised before they become a slice.
    unsafe {
        into.cast::<u8>().write_bytes(0, len as usize);
        let into = std::slice::from_raw_parts_mut(into.cast(), len as usize);
        with_disk(file, |disk, kind| match kind {
            FileKind::Log => disk.read_log(offset as usize, into),
            FileKind::Database => disk.read_database(offset as u64, into),
        })
    }
}

unsafe extern "C" fn write(file: *mut sqlite3_file, bytes: *const c_void, len: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes an open file and `len` bytes.
    unsafe {
        let bytes = std::slice::from_raw_parts(bytes.cast(), len as usize);
        with_disk(file, |disk, kind| match kind {
            FileKind::Log => disk.write_log(offset as usize, bytes),
            FileKind::Database => disk.write_database(offset as u64, bytes),
        })
    }
}

/// Neither file shrinks.
unsafe extern "C" fn truncate(_: *mut sqlite3_file, _: i64) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn sync(file: *mut sqlite3_file, _: c_int) -> c_int {
    // SAFETY: SQLite passes an open file.
    unsafe {
        with_disk(file, |disk, kind| match kind {
            FileKind::Log => disk.sync_log(),
            FileKind::Database => disk.sync_database(),
        })
    }
}

unsafe extern "C" fn file_size(file: *mut sqlite3_file, bytes: *mut i64) -> c_int {
    // SAFETY: SQLite passes an open file and a place for the answer.
    unsafe {
        with_disk(file, |disk, kind| {
            bytes.write(match kind {
                FileKind::Log => LOG_BYTES_MAX as i64,
                FileKind::Database => disk.database_bytes as i64,
            });
            Ok(())
        })
    }
}

/// The image's hold is the lock.
unsafe extern "C" fn lock(_: *mut sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn check_reserved_lock(_: *mut sqlite3_file, result: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a place for the answer.
    unsafe { result.write(0) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_control(_: *mut sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

unsafe extern "C" fn sector_size(_: *mut sqlite3_file) -> c_int {
    wire::BLOCK_BYTES as c_int
}

/// A block is never torn, so a write cannot harm the bytes beside it.
unsafe extern "C" fn device_characteristics(_: *mut sqlite3_file) -> c_int {
    ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE
}
