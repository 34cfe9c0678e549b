//! Which of fio's own options the engine refuses, before the job has touched the image.
//!
//! An option is refused if it would fail half-way, make sound data fail verification, or silently measure something other than it says.

use crate::stock::StockOptions;
use drystone::MAX_IO_BYTES;
use std::ffi::CStr;
use std::fmt;

const SECTOR_BYTES: u64 = 512;
/// The values of `verify` with which it does not matter who has written a block: none, `pattern` and `null`.
const VERIFY_ANY_WRITER: [u32; 3] = [0, 18, 19];
/// The `size` that fio gives a job with `fill_device`.
const UNLIMITED: u64 = u64::MAX;

/// An option that the job cannot have.
#[derive(Debug)]
pub struct Refusal {
    option: &'static CStr,
    why: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{} is refused: {}", self.option.to_string_lossy(), self.why)
    }
}

/// When an option is refused.
enum When {
    Given,
    /// Its value is above this one, which is the default.
    Above(u32),
}

const ONE_IMAGE: &str = "a job has no files, only the image that --image names";
const NO_BLOCK_LAYER: &str = "the engine does not use the kernel's block layer";
const NO_PLACEMENT: &str = "the cluster decides where data is placed";

const UNSUPPORTED: &[(&CStr, When, &str)] = &[
    (c"filename", When::Given, ONE_IMAGE),
    (c"directory", When::Given, ONE_IMAGE),
    (c"opendir", When::Given, ONE_IMAGE),
    (c"nrfiles", When::Above(1), ONE_IMAGE),
    (c"lockfile", When::Above(0), "fio's locks do not reach from one job's image to another's"),
    (c"pre_read", When::Above(0), "there is no page cache to fill"),
    (c"fsync_on_close", When::Above(0), "there is no file to close; use --end_fsync"),
    (
        c"io_submit_mode",
        When::Above(0),
        "a job's client runs in the job's own thread; use --numjobs for more threads",
    ),
    (c"iomem", When::Given, "the engine allocates the buffers, to register them for RDMA"),
    (c"bs_unaligned", When::Above(0), "offsets and lengths must be multiples of 512"),
    (c"atomic", When::Above(0), "a write that spans objects is not atomic"),
    (c"write_barrier", When::Above(0), "there are no barriers; use --fsync"),
    (c"block_error_percentiles", When::Above(0), "it counts the erase cycles of raw flash"),
    (c"ioscheduler", When::Given, NO_BLOCK_LAYER),
    (c"prio", When::Given, NO_BLOCK_LAYER),
    (c"prioclass", When::Given, NO_BLOCK_LAYER),
    (c"priohint", When::Given, NO_BLOCK_LAYER),
    (c"cgroup", When::Given, NO_BLOCK_LAYER),
    (c"write_hint", When::Given, NO_PLACEMENT),
    (c"fdp", When::Above(0), NO_PLACEMENT),
    (c"dataplacement", When::Above(0), NO_PLACEMENT),
];

/// The options from which fio makes the offsets of operations.
const OFFSETS: [&CStr; 8] = [
    c"blockalign",
    c"offset",
    c"offset_increment",
    c"offset_align",
    c"zonesize",
    c"zonerange",
    c"zoneskip",
    c"zonecapacity",
];

fn refuse(option: &'static CStr, why: impl Into<String>) -> Result<(), Refusal> {
    Err(Refusal { option, why: why.into() })
}

/// Checks all that does not depend on the image.
pub fn check(job: StockOptions) -> Result<(), Refusal> {
    for (option, when, why) in UNSUPPORTED {
        let is_refused = match when {
            When::Given => job.is_given(option),
            When::Above(default) => job.small(option) > *default,
        };
        if is_refused {
            return refuse(option, *why);
        }
    }

    if job.small(c"trim_percentage") > 0 && !job.trims() {
        return refuse(c"trim_percentage", "fio aborts at a trim unless --rw has trims; use --rw=trimwrite");
    }

    check_lengths(job)?;
    for option in OFFSETS {
        job.large_values(option).try_for_each(|bytes| check_sectors(option, bytes))?;
    }

    let checks_headers = job.small(c"do_verify") != 0 && !VERIFY_ANY_WRITER.contains(&job.small(c"verify"));
    if checks_headers && job.changes_data() && !job.replays() {
        check_copies(job)?;
        check_rewrites(job)?;
    }
    Ok(())
}

fn check_sectors(option: &'static CStr, bytes: u64) -> Result<(), Refusal> {
    if bytes.is_multiple_of(SECTOR_BYTES) {
        return Ok(());
    }
    refuse(option, format!("offsets and lengths must be multiples of {SECTOR_BYTES}, and {bytes} is not"))
}

fn check_lengths(job: StockOptions) -> Result<(), Refusal> {
    let option = [c"bssplit", c"bsrange"].into_iter().find(|option| job.is_given(option)).unwrap_or(c"bs");

    // fio has turned each of the three into the ranges of `bsrange`.
    for bytes in job.large_values(c"bsrange") {
        check_sectors(option, bytes)?;
        if bytes > MAX_IO_BYTES {
            return refuse(option, format!("an operation has at most {} MiB", MAX_IO_BYTES >> 20));
        }
    }
    Ok(())
}

/// With files, each copy of a job has its own. Here they share the image, and would take each other's blocks for damage.
fn check_copies(job: StockOptions) -> Result<(), Refusal> {
    if !job.has_copies() {
        return Ok(());
    }

    // Percentages read as zero, and are trusted.
    let increment = job.large(c"offset_increment");
    let has_own_range = job.is_given(c"offset_increment")
        && (job.is_given(c"size") || job.is_given(c"filesize"))
        && (increment == 0 || length(job).1 <= increment);
    if has_own_range {
        return Ok(());
    }

    let why = "the jobs would overwrite the blocks that the others verify; give each a range of its own, with --size and an \
               --offset_increment that is at least as large";
    refuse(c"numjobs", why)
}

/// Unless a job has `norandommap`, fio expects each block's first write, and takes a second one for damage.
fn check_rewrites(job: StockOptions) -> Result<(), Refusal> {
    let has_map = job.small(c"norandommap") == 0;
    let has_random_map = has_map && job.is_random();
    let zone_range = job.large(c"zonerange");
    // A skewed distribution turns the map off by itself, but too late for the check of seeds that fio 3.39 has.
    let checks_seeds = job.is_random() && job.small(c"verify_header_seed") != 0;

    let causes = [
        (
            c"percentage_random",
            has_random_map && (1..100).contains(&job.small_for_writes(c"percentage_random")),
        ),
        (c"rw_sequencer", has_random_map && job.small(c"rw_sequencer") != 0),
        (c"zonesize", has_map && zone_range > 0 && job.large(c"zonesize") > zone_range),
        (c"random_distribution", checks_seeds && job.small(c"random_distribution") != 0),
    ];
    let Some((option, _)) = causes.into_iter().find(|(_, applies)| *applies) else { return Ok(()) };
    refuse(
        option,
        "the job would write blocks twice, which fio's verification takes for damage; add --norandommap",
    )
}

/// The option that says how long the job's range is, and its bytes: zero if the range follows the image's size.
fn length(job: StockOptions) -> (&'static CStr, u64) {
    match (job.large(c"filesize"), job.large(c"size")) {
        (0, UNLIMITED) => (c"size", 0),
        (0, size) => (c"size", size),
        (file_size, _) => (c"filesize", file_size),
    }
}

/// Checks that the job's range, which begins at `start`, lies within the image. fio would end the job early, and call it a success.
pub fn check_range(job: StockOptions, start: u64, image_bytes: u64) -> Result<(), Refusal> {
    let past_the_end = |option, verb, at| {
        refuse(option, format!("the job would {verb} at byte {at}, and the image has {image_bytes} bytes"))
    };
    if start >= image_bytes {
        let is_moved = job.has_copies() && job.is_given(c"offset_increment");
        return past_the_end(if is_moved { c"offset_increment" } else { c"offset" }, "begin", start);
    }

    // `filesize` counts from the start of the image, and `size` from that of the job.
    let (option, bytes) = length(job);
    let end = if option == c"size" { start.saturating_add(bytes) } else { bytes };
    if end > image_bytes { past_the_end(option, "end", end) } else { Ok(()) }
}
