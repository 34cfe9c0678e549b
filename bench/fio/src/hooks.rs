//! The functions that fio calls, in the order of a job's life: `setup` in fio's main process before it
//! forks (how large is the image?), `init` in the job's own thread or process, then `queue`, `getevents`
//! and `event` in a loop, and `cleanup`.
//!
//! fio allocates the options block of each job and hands its address back through `thread_data`; the job
//! lives behind its last field. Every hook is called by the job's own thread, so nothing here is shared.

use crate::ending::Ending;
use crate::job::{Job, JobError, Start};
use crate::layout::{self, Answer, Direction, EngineOps, File, IoU, ThreadData};
use crate::options::{OPTIONS, Options};
use crate::rules;
use crate::stock::StockOptions;
use drystone::OpenMode;
use libc::{c_char, c_int, c_uint, c_void, timespec};
use std::ffi::CString;
use std::sync::Once;
use std::time::Duration;

/// What fio looks up in the library: it gets the engine in the layout of its own version.
///
/// # Safety
/// `engine` is valid to write to.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn get_ioengine(engine: *mut *mut EngineOps) {
    static FITTED: Once = Once::new();
    FITTED.call_once(|| {
        let running = *layout::RUNNING;
        if !layout::LAYOUTS.contains(&running) {
            complain(&format!(
                "this engine serves {} on x86-64 and cannot run inside {}: fio's internal layout differs \
                 between versions. Install the fio of Debian 12 or 13.",
                layout::LAYOUTS.map(|known| known.version).join(" and "),
                layout::running_version().unwrap_or("an unknown program"),
            ));
        }
        // SAFETY: written once, before anybody has been given its address.
        unsafe {
            ENGINE.version = running.interface;
            ENGINE.tail = running.tail(size_of::<Options>(), OPTIONS.0.as_ptr());
        }
    });
    // SAFETY: by the caller's promise.
    unsafe { engine.write(&raw mut ENGINE) }
}

/// `get_ioengine` fills in `version` and `tail`.
static mut ENGINE: EngineOps = EngineOps {
    list: [std::ptr::null_mut(); 2],
    name: c"drystone".as_ptr(),
    version: 0,
    flags: layout::FLAG_DISKLESS
        | layout::FLAG_NO_EXTEND
        | layout::FLAG_NO_DISK_UTIL
        | layout::FLAG_MEM_ALIGN,
    reserved: std::ptr::null_mut(),
    setup: Some(setup),
    init: Some(init),
    post_init: None,
    prep: Some(prep),
    queue: Some(queue),
    commit: Some(commit),
    getevents: Some(getevents),
    event: Some(event),
    errdetails: std::ptr::null(),
    cancel: std::ptr::null(),
    cleanup: Some(cleanup),
    open_file: Some(nothing_to_do_for_a_file),
    close_file: Some(nothing_to_do_for_a_file),
    invalidate: Some(nothing_to_do_for_a_file),
    // Without this hook, fio would remove a local file with the name that it has given the image.
    unlink_file: Some(nothing_to_do_for_a_file),
    get_file_size: Some(nothing_to_do_for_a_file),
    unused_a: [std::ptr::null(); 2],
    iomem_alloc: Some(iomem_alloc),
    iomem_free: Some(iomem_free),
    tail: [0; layout::TAIL_WORDS],
};

/// Prints a line where fio prints its own errors.
fn complain(message: &str) {
    type LogErr = unsafe extern "C" fn(*const c_char, ...) -> usize;
    let Ok(line) = CString::new(format!("drystone: {message}\n")) else { return };
    let Some(at) = layout::symbol(c"log_err") else {
        return eprint!("{}", line.to_string_lossy());
    };
    // SAFETY: a fio exports `log_err` with printf's signature; the text is passed as an argument, never
    // as the format.
    unsafe { std::mem::transmute::<*mut c_void, LogErr>(at.as_ptr())(c"%s".as_ptr(), line.as_ptr()) };
}

/// What the job's options say, unless one of them is refused.
///
/// # Safety
/// `td` is fio's live `thread_data` of a job of this engine, and outlives the result.
unsafe fn start_of<'a>(td: *mut ThreadData) -> Result<Start<'a>, String> {
    // SAFETY: by the caller's promise. fio allocated the block with `option_struct_size` bytes for this engine and keeps
    // it, with its strings, until the job is over.
    let (stock, block, flag) = unsafe {
        (StockOptions::of(td), layout::options::<Options>(td).as_ref(), layout::terminate_flag(td))
    };
    let own = block.ok_or("fio passed no options")?.parse()?;
    rules::check(stock).map_err(|refusal| refusal.to_string())?;

    Ok(Start {
        own,
        mode: if stock.changes_data() { OpenMode::ReadWrite } else { OpenMode::ReadOnly },
        replays: stock.replays(),
        ending: Ending::new(flag, stock.time_limit()),
    })
}

/// Asks the cluster for the image's size, so that `--size` defaults to all of it. Runs in fio's main
/// process before it forks: the client made here is gone when this returns.
unsafe extern "C" fn setup(td: *mut ThreadData) -> c_int {
    // SAFETY: `td` comes from a fio whose layout is known, or it would not have loaded the engine.
    let outcome = unsafe { start_of(td) }.and_then(|start| {
        let replays = start.replays;
        let size = Job::start(start).map_err(|error| error.to_string())?.image_bytes();
        // A replay gets its files and offsets from its log.
        if replays {
            return Ok(());
        }

        // SAFETY: as above; the name is only compared, to notice a layout that is not the expected one.
        unsafe {
            let file = layout::first_file(td).ok_or("fio gave the job no file")?;
            if layout::file_name(file).is_none_or(|name| name.is_empty()) {
                return Err("fio's file structure is not the expected one".to_string());
            }
            layout::set_real_file_size(file, size);

            let stock = StockOptions::of(td);
            rules::check_range(stock, stock.start_in(file), size).map_err(|refusal| refusal.to_string())
        }
    });
    status(outcome)
}

/// Opens the image for this job, in the thread or process that runs it.
unsafe extern "C" fn init(td: *mut ThreadData) -> c_int {
    // SAFETY: `td` comes from a fio whose layout is known, or it would not have loaded the engine.
    let outcome = unsafe { start_of(td) }.and_then(|start| {
        let job = Job::start(start).map_err(|error| error.to_string())?;
        // SAFETY: the block is this job's own, and only its thread is running its hooks.
        unsafe { (*layout::options::<Options>(td)).job = Box::into_raw(Box::new(job)) };
        Ok(())
    });
    status(outcome)
}

fn status(outcome: Result<(), String>) -> c_int {
    match outcome {
        Ok(()) => 0,
        Err(message) => {
            complain(&message);
            1
        }
    }
}

/// The job that `init` made, if it is still there.
///
/// # Safety
/// `td` is fio's live `thread_data`, this fio's layout is known, and no other reference to the job lives.
unsafe fn job_of<'a>(td: *mut ThreadData) -> Option<&'a mut Job> {
    // SAFETY: `job` is null or came from `Box::into_raw` in `init`; hooks of one job never overlap.
    unsafe { (*layout::options::<Options>(td)).job.as_mut() }
}

unsafe extern "C" fn prep(_: *mut ThreadData, _: *mut IoU) -> c_int {
    0
}

unsafe extern "C" fn commit(td: *mut ThreadData) -> c_int {
    // SAFETY: fio calls with its live structures, after `init`.
    if let Some(Err(reason)) = unsafe { job_of(td) }.map(Job::commit) {
        complain(&reason.to_string());
    }
    0
}

unsafe extern "C" fn nothing_to_do_for_a_file(_: *mut ThreadData, _: *mut File) -> c_int {
    0
}

unsafe extern "C" fn queue(td: *mut ThreadData, io_u: *mut IoU) -> c_int {
    // SAFETY: fio calls with its live structures, after `init`.
    let (job, request) = unsafe { (job_of(td), layout::request(io_u)) };
    let Some(job) = job else { return fail(io_u, libc::EBADF) };
    let user = io_u as u64;
    let taken = match request.direction {
        // SAFETY: fio keeps the buffer of a queued `io_u`, and leaves it alone, until `event` has
        // brought it back or the job's memory is freed, which `iomem_free` does when nothing uses it.
        Direction::Read => unsafe { job.read(user, request.offset, request.buf, request.len) },
        // SAFETY: as for reading.
        Direction::Write => unsafe { job.write(user, request.offset, request.buf, request.len) },
        Direction::Trim => job.discard(user, request.offset, request.len),
        Direction::Sync => job.flush(user),
        Direction::Other(_) => return fail(io_u, libc::EOPNOTSUPP),
    };
    match taken {
        Ok(()) => Answer::Queued as c_int,
        Err(JobError::Busy) => Answer::Busy as c_int,
        Err(error) => {
            complain(&error.to_string());
            fail(io_u, error.errno())
        }
    }
}

fn fail(io_u: *mut IoU, errno: c_int) -> c_int {
    // SAFETY: called from `queue` with the live `io_u` that fio passed in.
    unsafe { layout::set_error(io_u, errno) };
    Answer::Completed as c_int
}

unsafe extern "C" fn getevents(
    td: *mut ThreadData,
    min: c_uint,
    max: c_uint,
    timeout: *const timespec,
) -> c_int {
    // SAFETY: fio calls with its live structures, after `init`.
    let Some(job) = (unsafe { job_of(td) }) else { return -libc::EBADF };
    // SAFETY: null or a valid `timespec` by fio's interface.
    let timeout = unsafe { timeout.as_ref() }
        .map(|t| Duration::new(t.tv_sec.max(0) as u64, t.tv_nsec.clamp(0, 999_999_999) as u32));
    // This never fails: fio would ask again and again until it has all its operations back.
    if let Err(reason) = job.reap(min as usize, max as usize, timeout) {
        complain(&reason.to_string());
    }
    job.reaped().len() as c_int
}

unsafe extern "C" fn event(td: *mut ThreadData, index: c_int) -> *mut IoU {
    // SAFETY: fio calls with its live structures, after `getevents` said how many there are.
    let Some(job) = (unsafe { job_of(td) }) else { return std::ptr::null_mut() };
    let Some(done) = job.reaped().get(index as usize) else { return std::ptr::null_mut() };
    let io_u = done.user as *mut IoU;
    if let Err(error) = &done.result
        && !matches!(error, JobError::Abandoned)
    {
        complain(&error.to_string());
    }
    // SAFETY: `user` is the address of the `io_u` given to `queue`, which fio keeps until it comes back
    // from here.
    unsafe { layout::set_error(io_u, done.result.as_ref().map_or_else(JobError::errno, |()| 0)) };
    io_u
}

/// Memory for all buffers of a job, registered for RDMA: payloads then travel without a copy. After `init`.
unsafe extern "C" fn iomem_alloc(td: *mut ThreadData, bytes: usize) -> c_int {
    // SAFETY: a fresh anonymous mapping touches nothing that exists.
    let memory = unsafe {
        let (protection, flags) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        libc::mmap(std::ptr::null_mut(), bytes, protection, flags, -1, 0)
    };
    if memory == libc::MAP_FAILED {
        return 1;
    }
    // SAFETY: this fio's layout is known, and only this job's thread runs its hooks. The mapping lives until `iomem_free`,
    // which ends the job's use of it first.
    unsafe {
        let options = layout::options::<Options>(td);
        ((*options).memory, (*options).memory_bytes) = (memory, bytes);
        layout::set_buffers(td, memory.cast());
        if let Some(job) = job_of(td) {
            job.register(memory.cast(), bytes);
        }
    }
    0
}

/// fio frees buffers before it calls `cleanup`, and after an error with operations in flight.
unsafe extern "C" fn iomem_free(td: *mut ThreadData) {
    // SAFETY: as `iomem_alloc`; the mapping is taken exactly once, and nothing refers to it when it goes.
    unsafe {
        let options = layout::options::<Options>(td);
        let memory = std::mem::replace(&mut (*options).memory, std::ptr::null_mut());
        if memory.is_null() {
            return;
        }
        match job_of(td) {
            Some(job) if job.is_busy() => end_job(td),
            Some(job) => job.unregister(memory.cast()),
            None => {}
        }
        libc::munmap(memory, (*options).memory_bytes);
    }
}

unsafe extern "C" fn cleanup(td: *mut ThreadData) {
    // SAFETY: as `job_of`.
    unsafe { end_job(td) }
}

/// Drops the job, and with it every use of fio's memory.
///
/// # Safety
/// As `job_of`.
unsafe fn end_job(td: *mut ThreadData) {
    // SAFETY: the pointer is null or came from `Box::into_raw` in `init`, and is taken exactly once.
    unsafe {
        let options = layout::options::<Options>(td);
        if !options.is_null() {
            let job = std::mem::replace(&mut (*options).job, std::ptr::null_mut());
            if !job.is_null() {
                drop(Box::from_raw(job));
            }
        }
    }
}
