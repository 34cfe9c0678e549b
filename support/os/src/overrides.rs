//! What a test can fix for the processes that it starts, so that its result does not depend on chance or on the machine's load.
//!
//! These are variables and not flags, because they must reach a program's children, and earlier releases must ignore them.
//! A shipped program ignores them too.

use crate::Error;
use crate::error::{at, doing};
use crate::paths::{SETTINGS_BYTES_MAX, bytes_of};
use rustix::process::{Signal, getpid, kill_process};
use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::path::Path;

/// Names a file whose contents seed the identifiers of disks and slices. Placement follows from those.
pub const SEED_FILE_VARIABLE: &str = "DRYSTONE_TEST_SEED_FILE";
/// The time to live of a node's lease, in milliseconds.
pub const LEASE_VARIABLE: &str = "DRYSTONE_TEST_LEASE_MS";
/// Any value says that a node competes with other tests for processors, so that its stalls say nothing about a host or a disk.
pub const SHARED_PROCESSORS_VARIABLE: &str = "DRYSTONE_TEST_SHARED_PROCESSORS";
/// Any value shrinks a node's thresholds, so that a small cluster works in steps and pages.
pub const SMALL_THRESHOLDS_VARIABLE: &str = "DRYSTONE_TEST_SMALL_THRESHOLDS";
/// Any value has a command stop itself before each of its steps, so that a test can inject a fault there.
pub const STEPWISE_VARIABLE: &str = "DRYSTONE_TEST_STEPWISE";
/// Any value makes every second node of a test's cluster run without io_uring.
pub const MIXED_BACKENDS_VARIABLE: &str = "DRYSTONE_TEST_MIXED_BACKENDS";

fn variable(name: &str) -> Option<OsString> {
    if reactor::invariant::IS_TESTED { std::env::var_os(name) } else { None }
}

/// A new identifier, which is random unless a test has seeded it. It must never be used as a secret.
pub fn new_identifier() -> Result<u128, Error> {
    match variable(SEED_FILE_VARIABLE) {
        Some(path) => next_identifier(Path::new(&path)),
        None => crate::random_u128(),
    }
}

/// Draws an identifier from a seed file. Each draw lengthens the file, so that no process gets the same one again.
#[allow(clippy::disallowed_methods, reason = "a test's seed is not a disk")]
pub fn next_identifier(path: &Path) -> Result<u128, Error> {
    let mut file = std::fs::File::options().read(true).append(true).open(path).map_err(at("open", path))?;
    file.lock().map_err(at("lock", path))?;
    let contents = bytes_of(&file, SETTINGS_BYTES_MAX).map_err(at("read", path))?;
    file.write_all(b"+").map_err(at("write", path))?;

    let half = |number: u8| {
        let mut hasher = DefaultHasher::new();
        (number, &contents).hash(&mut hasher);
        u128::from(hasher.finish())
    };
    Ok(half(0) << u64::BITS | half(1))
}

/// The time to live of a node's lease, if a test has chosen one.
pub fn lease_ttl_ms() -> Result<Option<u64>, Error> {
    let Some(text) = variable(LEASE_VARIABLE) else { return Ok(None) };
    let parsed = text.to_string_lossy().parse().map_err(io::Error::other);
    parsed.map(Some).map_err(doing(format!("read {LEASE_VARIABLE}")))
}

/// Whether a test has set `MIXED_BACKENDS_VARIABLE`.
pub fn mixes_backends() -> bool {
    variable(MIXED_BACKENDS_VARIABLE).is_some()
}

/// Whether a test has set `SHARED_PROCESSORS_VARIABLE`.
pub fn shares_processors() -> bool {
    variable(SHARED_PROCESSORS_VARIABLE).is_some()
}

/// Whether a test has set `SMALL_THRESHOLDS_VARIABLE`.
pub fn has_small_thresholds() -> bool {
    variable(SMALL_THRESHOLDS_VARIABLE).is_some()
}

/// Marks a step: a transaction, or the write of a stream's record. With `STEPWISE_VARIABLE` the process waits here for `SIGCONT`.
pub fn begin_step() {
    if variable(STEPWISE_VARIABLE).is_some() {
        // A process may always signal itself.
        let _ = kill_process(getpid(), Signal::STOP);
    }
}
