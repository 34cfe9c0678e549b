//! The kernel's clocks.

use crate::env::{Mono, NS_PER_MS, WallMs};

const MS_PER_SECOND: u64 = 1000;
const NS_PER_SECOND: u64 = MS_PER_SECOND * NS_PER_MS;

struct Timestamp {
    seconds: u64,
    nanos: u64,
}

fn read(clock: libc::clockid_t) -> Timestamp {
    let mut ts = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `ts` is a valid timespec to write to; the clocks used here exist on every Linux, so the
    // call cannot fail (and would leave zero, not garbage, if it did).
    unsafe { libc::clock_gettime(clock, &raw mut ts) };
    Timestamp { seconds: ts.tv_sec.max(0) as u64, nanos: ts.tv_nsec.max(0) as u64 }
}

/// Monotonic time, not set back by anybody. It continues while the machine is suspended, as leases do. Only differences of
/// it are given to the kernel, whose timeouts stand still meanwhile: what was due then is done some time after waking, as
/// soon as anything happens and at the latest when the present wait ends.
pub(crate) fn mono() -> Mono {
    Mono(read_ns(libc::CLOCK_BOOTTIME))
}

/// The time that the calling thread has had a CPU.
pub(crate) fn thread_cpu_ns() -> u64 {
    read_ns(libc::CLOCK_THREAD_CPUTIME_ID)
}

fn read_ns(clock: libc::clockid_t) -> u64 {
    let Timestamp { seconds, nanos } = read(clock);
    seconds.saturating_mul(NS_PER_SECOND).saturating_add(nanos)
}

/// Wall clock.
pub(crate) fn wall() -> WallMs {
    let Timestamp { seconds, nanos } = read(libc::CLOCK_REALTIME);
    WallMs(seconds.saturating_mul(MS_PER_SECOND).saturating_add(nanos / NS_PER_MS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// How long the machine of a time namespace says it has slept.
    const SLEPT_S: u64 = 1_000;
    const INSIDE: &str = "DRYSTONE_TEST_SLEPT";

    /// Otherwise a node that was suspended would wake up with the lease it had before.
    #[test]
    fn time_passes_while_the_machine_sleeps() {
        if std::env::var_os(INSIDE).is_some() {
            let awake = read(libc::CLOCK_MONOTONIC).seconds;
            let now = mono().0 / 1_000_000_000;
            assert!(now >= awake + SLEPT_S, "{now} s, {awake} s of them awake");
            return;
        }
        let name = concat!(module_path!(), "::time_passes_while_the_machine_sleeps");
        let name = name.split_once("::").unwrap().1;
        // SAFETY: `geteuid` takes no argument and cannot fail.
        let is_root = unsafe { libc::geteuid() } == 0;
        let user: &[&str] = if is_root { &[] } else { &["--user", "--map-root-user"] };
        let out = Command::new("unshare")
            .args(user)
            .args(["--time", "--fork", &format!("--boottime={SLEPT_S}"), "--"])
            .arg(std::env::current_exe().unwrap())
            .args(["--exact", name])
            .env(INSIDE, "1")
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&out.stdout);
        assert!(out.status.success() && text.contains("1 passed"), "{out:?}");
    }
}
