//! A job's values of fio's own options. They are found by name, through the table with which fio parses them, so no version
//! needs offsets of its own here. An option that this fio lacks counts as not given, with the value zero.

use crate::layout::{self, File, OptionEntry, ThreadData};
use libc::{c_char, c_uint, c_void};
use std::ffi::CStr;
use std::mem::transmute;
use std::ptr::NonNull;
use std::time::Duration;

/// Bits of the option `rw`.
const WRITES: u32 = 1 << 1;
const RANDOM: u32 = 1 << 2;
const TRIMS: u32 = 1 << 3;

/// fio's own options of one job.
#[derive(Clone, Copy)]
pub struct StockOptions(*mut ThreadData);

/// A function or variable that every fio of `LAYOUTS` exports.
fn exported(name: &CStr) -> *mut c_void {
    layout::symbol(name).unwrap_or_else(|| panic!("this fio does not export {name:?}")).as_ptr()
}

/// Where fio stores an option's values, which are one for each direction or end of a range.
fn offsets(name: &CStr) -> impl Iterator<Item = c_uint> + use<> {
    type Find = unsafe extern "C" fn(*const c_char) -> *const OptionEntry;

    // SAFETY: the function has this signature, and returns null or an entry of a static table.
    let entry =
        unsafe { transmute::<*mut c_void, Find>(exported(c"fio_option_find"))(name.as_ptr()).as_ref() };
    entry.into_iter().flat_map(|entry| entry.offsets).filter(|offset| *offset != 0)
}

impl StockOptions {
    /// # Safety
    /// `td` is the `thread_data` of a fio of `LAYOUTS`, and lives as long as the result is used.
    pub unsafe fn of(td: *mut ThreadData) -> Self {
        Self(td)
    }

    /// Whether the job names this option, whatever its value.
    pub fn is_given(self, name: &CStr) -> bool {
        type IsSet = unsafe extern "C" fn(*mut c_void, c_uint) -> bool;

        // SAFETY: the function has this signature, and only reads the job's options.
        offsets(name).next().is_some_and(|offset| unsafe {
            transmute::<*mut c_void, IsSet>(exported(c"__fio_option_is_set"))(
                layout::stock_options(self.0),
                offset,
            )
        })
    }

    /// The value of an option that fio stores in 32 bits: a switch, a count or a choice.
    pub fn small(self, name: &CStr) -> u32 {
        self.small_at(name, 0)
    }

    /// The value for writes of such an option that has one for each direction.
    pub fn small_for_writes(self, name: &CStr) -> u32 {
        self.small_at(name, 1)
    }

    fn small_at(self, name: &CStr, index: usize) -> u32 {
        // SAFETY: fio's own offset lies within the job's options.
        offsets(name).nth(index).map_or(0, |offset| unsafe { layout::stock_value(self.0, offset) })
    }

    /// The values of an option that fio stores in 64 bits: bytes or microseconds. A percentage reads as zero.
    pub fn large_values(self, name: &CStr) -> impl Iterator<Item = u64> + use<> {
        // SAFETY: as in `small_at`.
        offsets(name).map(move |offset| unsafe { layout::stock_value(self.0, offset) })
    }

    /// The largest of `large_values`.
    pub fn large(self, name: &CStr) -> u64 {
        self.large_values(name).max().unwrap_or(0)
    }

    /// Whether the job writes or trims. For a replay, fio knows that only once it has read the log, which is before `init`.
    pub fn changes_data(self) -> bool {
        // SAFETY: `read_only` is a C `bool`, which fio sets while it parses `--readonly`.
        let is_read_only = unsafe { exported(c"read_only").cast::<bool>().read() };
        let directions = self.small(c"rw");
        let skips_its_writes = directions & WRITES != 0 && self.small(c"verify_only") != 0;

        directions & (WRITES | TRIMS) != 0 && !skips_its_writes && !is_read_only
    }

    /// Whether `rw` is random.
    pub fn is_random(self) -> bool {
        self.small(c"rw") & RANDOM != 0
    }

    /// Whether `rw` has trims.
    pub fn trims(self) -> bool {
        self.small(c"rw") & TRIMS != 0
    }

    /// Whether the job replays a log, instead of making its own operations.
    pub fn replays(self) -> bool {
        self.is_given(c"read_iolog")
    }

    /// Whether `numjobs` has made several of this job. fio resets that option in the copies.
    pub fn has_copies(self) -> bool {
        // SAFETY: by the promise of `of`.
        self.small(c"numjobs") > 1 || unsafe { layout::copy_number(self.0) } > 0
    }

    /// After how long fio ends the job, if it has such a limit.
    pub fn time_limit(self) -> Option<Duration> {
        let runtime = self.large(c"runtime");
        (runtime > 0).then(|| Duration::from_micros(runtime.saturating_add(self.large(c"ramp_time"))))
    }

    /// Where the job begins in the file, by `offset`, `offset_increment` and `offset_align`.
    ///
    /// # Safety
    /// `file` is a live file of this job, and has its size.
    pub unsafe fn start_in(self, file: NonNull<File>) -> u64 {
        type StartOffset = unsafe extern "C" fn(*mut ThreadData, *mut File) -> u64;

        // SAFETY: the function has this signature, and changes nothing.
        unsafe { transmute::<*mut c_void, StartOffset>(exported(c"get_start_offset"))(self.0, file.as_ptr()) }
    }
}
