//! What keeps chance out of the tests: seeded identifiers, leases that outlast a busy machine, and no limits on time by day.

use std::cell::Cell;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::overrides::{
    LEASE_VARIABLE, SEED_FILE_VARIABLE, SHARED_PROCESSORS_VARIABLE, SMALL_THRESHOLDS_VARIABLE,
};

/// Any text here gives all tests other identifiers, and so other placements.
const SEED_VARIABLE: &str = "DRYSTONE_TEST_SEED";

// Each test has a thread of its own, which is named after it.
thread_local! {
    static SEEDS_MADE: Cell<u32> = const { Cell::new(0) };
    static HAS_SHORT_LEASES: Cell<bool> = const { Cell::new(false) };
}

/// Begins a test of failover: the nodes that it prepares from now on get the product's lease. All others inherit the long one that
/// `make test` sets, so that a busy machine does not cause a failover.
pub fn use_short_leases() {
    HAS_SHORT_LEASES.set(true);
}

/// Whether this is a nightly run, which has the machine to itself.
pub fn is_night() -> bool {
    std::env::var_os("DRYSTONE_FULL_LOAD").is_some()
}

/// Checks a limit on time, which can only hold at night.
#[track_caller]
pub fn assert_in_time(what: &str, took: Duration, limit: Duration) {
    println!("{what} took {took:?}");
    assert!(took < limit || !is_night(), "{what} took {took:?}, and may take {limit:?}");
}

/// Writes the seed for the identifiers of a cluster or host into its directory. Each run of a test gets the same ones.
pub(crate) fn write_seed(dir: &Path) -> PathBuf {
    let number = SEEDS_MADE.replace(SEEDS_MADE.get() + 1);
    let thread = std::thread::current();
    let test = thread.name().expect("clusters to be prepared in their test's own thread");
    let chosen = std::env::var(SEED_VARIABLE).unwrap_or_default();

    let path = dir.join("seed");
    std::fs::write(&path, format!("{test} {number} {chosen}\n")).unwrap();
    path
}

/// The variables for the nodes and commands that draw from this seed.
pub(crate) fn variables(seed_file: PathBuf) -> Vec<(&'static str, OsString)> {
    let mut variables = vec![(SEED_FILE_VARIABLE, seed_file.into()), (SMALL_THRESHOLDS_VARIABLE, "1".into())];
    if !is_night() {
        variables.push((SHARED_PROCESSORS_VARIABLE, "1".into()));
    }
    if HAS_SHORT_LEASES.get() {
        variables.push((LEASE_VARIABLE, engine_control::LEASE_TTL_MS.to_string().into()));
    }
    variables
}

/// The same for processes that inherit no variables, and may belong to another user. The seed goes into `dir`.
pub fn all_variables(dir: &Path) -> Vec<(&'static str, OsString)> {
    let seed_file = write_seed(dir);
    std::fs::set_permissions(&seed_file, PermissionsExt::from_mode(0o666)).unwrap();

    let long_lease = std::env::var_os(LEASE_VARIABLE).map(|lease| (LEASE_VARIABLE, lease));
    long_lease.into_iter().chain(variables(seed_file)).collect()
}
