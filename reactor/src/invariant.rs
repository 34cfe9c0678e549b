//! States that cannot be. Tests and the simulator stop at one. A shipped program logs and counts it, and continues:
//! to stop would take all of its disks or volumes away.

use std::panic::Location;
use std::sync::atomic::{AtomicU64, Ordering};

/// Whether this is a build for tests, which stops at a broken invariant.
pub const IS_TESTED: bool = cfg!(any(debug_assertions, feature = "planted"));

/// Of all cores of the process. Nothing writes it while all is well.
static BROKEN: AtomicU64 = AtomicU64::new(0);

/// For a lookup that cannot fail.
pub trait OrBug {
    /// The same value. `None` is a bug, and is reported with the caller's place.
    fn or_bug(self) -> Self;
}

impl<T> OrBug for Option<T> {
    #[inline(always)]
    #[track_caller]
    fn or_bug(self) -> Self {
        if self.is_none() {
            report(Location::caller());
        }
        self
    }
}

/// States what is always true. If it is not, that is reported like a failed lookup.
#[inline(always)]
#[track_caller]
pub fn holds(is_true: bool) {
    if !is_true {
        report(Location::caller());
    }
}

/// Reports a branch that cannot be reached. Unlike `unreachable!`, it returns in a shipped program.
#[cold]
#[track_caller]
pub fn impossible() {
    report(Location::caller());
}

#[cold]
#[inline(never)]
fn report(place: &'static Location<'static>) {
    let count = BROKEN.fetch_add(1, Ordering::Relaxed) + 1;
    // The same bug may be met with every operation.
    if count.is_power_of_two() {
        tracing::error!(%place, count, "an invariant is broken; this is a bug, please report it");
    }
    if IS_TESTED {
        panic!("an invariant is broken at {place}");
    }
}

/// How often one was found broken.
pub fn broken() -> u64 {
    BROKEN.load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_invariant_is_counted_and_stops_a_test_with_its_place() {
        assert_eq!(Some(1).or_bug(), Some(1));
        let before = broken();
        let (panic, line) = (std::panic::catch_unwind(|| None::<u8>.or_bug()).unwrap_err(), line!());
        assert!(panic.downcast_ref::<String>().unwrap().contains(&format!("invariant.rs:{line}")));
        assert!(broken() > before);
    }
}
