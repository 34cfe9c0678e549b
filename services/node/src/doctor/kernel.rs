//! What every node needs of the kernel: a release without known faults, locked memory, and CPUs and a clock that do not doze.

use super::{Finding, Host};
use crate::run::locked_besides_buffers;
use admin_cluster::units::ByteSize;
use meta::txn::counted;
use reactor::CORE_CONNECTIONS_MAX;
use reactor::backend::open_files::WANTED_LIMIT;
use std::ops::Range;
use support_os::kernel::{KernelVersion, upstream_version};

/// These releases tell programs that a drive's queue is full, instead of waiting for room. The kernel cannot be asked for that.
const REPORT_FULL_QUEUES: Range<KernelVersion> = (6, 1, 0)..(6, 1, 16);

/// Names the kernel. Its number does not tell what it can do, so only releases with a known fault get a note.
pub(super) fn version(host: &Host) -> Finding {
    const CHECK: &str = "kernel version";
    let name = host.text("proc/sys/kernel/osrelease").unwrap_or_else(|| "unknown".to_owned());
    let Some(upstream) = upstream_version(&host.root) else { return Finding::ok(CHECK, name) };

    let (major, minor, patch) = upstream;
    let found = format!("{name}, made from {major}.{minor}.{patch}");
    if !REPORT_FULL_QUEUES.contains(&upstream) {
        return Finding::ok(CHECK, found);
    }
    Finding::note(
        CHECK,
        found,
        "operations that find a drive's queue full come back, and the node has to try them again and again",
        "install 6.1.16 or later (every kernel of Debian 12 is)",
    )
}

/// Whether a node may lock as much memory as it registers.
pub(super) fn memlock(host: &Host, rdma: bool, polls: bool) -> Finding {
    const CHECK: &str = "locked memory";
    let rings = if polls { 2 } else { 1 };
    // The kernel counts buffers for each ring, and for the RDMA device once more.
    let times = rings + u64::from(rdma);
    let buffers = u64::from(host.layout.core_count()).saturating_mul(host.buffer_bytes).saturating_mul(times);
    let wanted = ByteSize(buffers.saturating_add(locked_besides_buffers(host.layout.core_count(), rings)));
    let demand = counted(host.layout.core_count(), "core wants", "cores want");
    let Some(limit) = host.memlock.map(ByteSize) else {
        return Finding::ok(CHECK, format!("unlimited; {demand} {wanted}"));
    };
    let found = format!("the limit here is {limit}; {demand} {wanted}");
    let fix = "LimitMEMLOCK=infinity in the node's unit (the unit in deploy/ has it), or `ulimit -l unlimited` in \
               the shell that starts it";
    match (limit >= wanted, rdma) {
        (true, _) => Finding::ok(CHECK, found),
        (false, true) => Finding::problem(
            CHECK,
            found,
            "buffers that cannot be registered with the RDMA device leave their core on TCP",
            fix,
        ),
        (false, false) => Finding::note(
            CHECK,
            found,
            "buffers that are not registered work, a little slower: the kernel pins them for each operation",
            fix,
        ),
    }
}

/// Whether a node may open a file for each connection that its cores take.
pub(super) fn open_files(host: &Host) -> Finding {
    const CHECK: &str = "open files";
    let with_control_core = host.layout.cores().len() + 1;
    let connections = with_control_core * CORE_CONNECTIONS_MAX;
    let found =
        format!("the limit is {}; the node's cores take up to {connections} connections", host.open_files);
    if host.open_files >= connections.min(WANTED_LIMIT) {
        return Finding::ok(CHECK, found);
    }
    Finding::note(
        CHECK,
        found,
        "each client thread connects to each data core, and near the limit the node refuses further ones",
        format!("LimitNOFILE={WANTED_LIMIT} in the unit of the node, or of its container runtime"),
    )
}

/// Whether CPUs run at their full frequency.
pub(super) fn governor(host: &Host) -> Finding {
    const CHECK: &str = "CPU governor";
    const CPUS: &str = "sys/devices/system/cpu";
    let is_cpu = |name: &String| name.strip_prefix("cpu").is_some_and(|rest| rest.parse::<u32>().is_ok());
    let governors: Vec<String> = host
        .names(CPUS)
        .iter()
        .filter(|name| is_cpu(name))
        .filter_map(|cpu| host.text(&format!("{CPUS}/{cpu}/cpufreq/scaling_governor")))
        .collect();
    let slow: Vec<&String> = governors.iter().filter(|name| *name != "performance").collect();
    match slow.first() {
        None if governors.is_empty() => Finding::ok(CHECK, "the kernel does not scale frequencies here"),
        None => Finding::ok(CHECK, format!("performance on all {} CPUs", governors.len())),
        Some(first) => Finding::note(
            CHECK,
            format!("{first} on {} of {} CPUs", slow.len(), governors.len()),
            "a core that sleeps between operations is given a low frequency, and each operation takes longer",
            "cpupower frequency-set -g performance",
        ),
    }
}

/// Whether a program sets the wall clock.
pub(super) fn time_service(host: &Host) -> Finding {
    const CHECK: &str = super::TIME_SERVICE;
    const SERVICES: [&str; 6] = ["chronyd", "ntpd", "ntp-daemon", "openntpd", "phc2sys", "systemd-timesyn"];
    let mut running =
        host.names("proc").into_iter().filter_map(|process| host.text(&format!("proc/{process}/comm")));
    match running.find(|name| SERVICES.contains(&name.as_str())) {
        Some(name) => Finding::ok(CHECK, name),
        None => Finding::note(
            CHECK,
            "no time service runs",
            "data does not depend on the wall clock; logs, scrub dates and the expiry of tokens do",
            "install chrony, with apt or dnf",
        ),
    }
}

/// Whether the clock continues while the hypervisor lets the machine stand still.
pub(super) fn clock(host: &Host) -> Finding {
    const CHECK: &str = "clock";
    const CLOCKS: &str = "sys/devices/system/clocksource/clocksource0";
    const WHY: &str = "the clock of a guest stops while the guest is paused: a node then continues with a lease that has \
                       ended, and answers reads with old data for up to 0.7 s";
    const CHOOSE: &str = "echo tsc > /sys/devices/system/clocksource/clocksource0/current_clocksource, and \
                          clocksource=tsc on the kernel's command line for the next boot";
    let clock = host.text(&format!("{CLOCKS}/current_clocksource"));
    let others = host.text(&format!("{CLOCKS}/available_clocksource")).unwrap_or_default();
    match clock.as_deref() {
        Some("kvm-clock") if others.split_whitespace().any(|name| name == "tsc") => {
            Finding::note(CHECK, "kvm-clock", WHY, CHOOSE)
        }
        Some("kvm-clock") => {
            let fix = format!("give the guest an invariant TSC (QEMU: -cpu host,+invtsc), then {CHOOSE}");
            Finding::note(CHECK, "kvm-clock; the guest has no usable tsc", WHY, fix)
        }
        Some(clock) => Finding::ok(CHECK, clock),
        None => Finding::ok(CHECK, "the kernel does not say which"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::FindingLevel;
    use super::super::tree::Tree;
    use super::*;

    #[test]
    fn the_limit_on_open_files_is_held_against_the_cores() {
        let verdict = |limit| open_files(&Host { open_files: limit, ..Tree::new().host() }).verdict;
        assert_eq!([4096, 65_536].map(verdict), [FindingLevel::Note, FindingLevel::Ok]);
    }

    #[test]
    fn a_kernel_is_not_judged_by_its_number() {
        for release in ["6.1.16\n", "6.12", "7.0-rc1", "5.14.0-570.12.1.el9_6.x86_64", "hurd"] {
            let tree = Tree::with(&[("proc/sys/kernel/osrelease", release)]);
            assert_eq!(version(&tree.host()).verdict, FindingLevel::Ok, "{release}");
        }
    }

    #[test]
    fn the_release_behind_a_distributions_name_is_told() {
        for (file, text, found, verdict) in [
            ("proc/sys/kernel/version", "#1 SMP Debian 6.1.55-1 (2023-09-29)", "6.1.55", FindingLevel::Ok),
            ("proc/sys/kernel/version", "#1 SMP Debian 6.1.8-1 (2023-01-29)", "6.1.8", FindingLevel::Note),
            ("proc/version_signature", "Ubuntu 6.1.0-1036.36-oem 6.1.57", "6.1.57", FindingLevel::Ok),
            ("proc/sys/kernel/version", "#1 SMP PREEMPT_DYNAMIC", "6.1.0", FindingLevel::Note),
        ] {
            let tree = Tree::with(&[("proc/sys/kernel/osrelease", "6.1.0-13-amd64\n"), (file, text)]);
            let finding = version(&tree.host());
            assert_eq!(finding.verdict, verdict, "{text}");
            assert_eq!(finding.found, format!("6.1.0-13-amd64, made from {found}"));
        }
    }

    #[test]
    fn a_low_memlock_limit_is_a_problem_only_for_rdma() {
        let tree = Tree::new();
        let host = |memlock| Host { memlock, ..tree.host() };
        assert_eq!(memlock(&host(None), true, true).verdict, FindingLevel::Ok);
        assert_eq!(memlock(&host(Some(8 << 20)), false, false).verdict, FindingLevel::Note);
        assert_eq!(memlock(&host(Some(8 << 20)), true, false).verdict, FindingLevel::Problem);
        // Four cores of 64 MiB: once for the ring, a second time for the device, and a little more.
        assert_eq!(memlock(&host(Some(300 << 20)), false, false).verdict, FindingLevel::Ok);
        assert_eq!(memlock(&host(Some(300 << 20)), true, false).verdict, FindingLevel::Problem);
        assert_eq!(memlock(&host(Some(600 << 20)), true, false).verdict, FindingLevel::Ok);
        assert_eq!(memlock(&host(Some(600 << 20)), true, true).verdict, FindingLevel::Problem);
    }

    #[test]
    fn every_cpu_should_run_at_full_speed() {
        let tree = Tree::with(&[
            ("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor", "performance\n"),
            ("sys/devices/system/cpu/cpufreq/boost", "1\n"),
        ]);
        assert_eq!(governor(&tree.host()).verdict, FindingLevel::Ok);
        tree.put("sys/devices/system/cpu/cpu1/cpufreq/scaling_governor", "powersave\n");
        let finding = governor(&tree.host());
        assert_eq!(
            (finding.verdict, finding.found.as_str()),
            (FindingLevel::Note, "powersave on 1 of 2 CPUs")
        );
        assert_eq!(governor(&Tree::new().host()).verdict, FindingLevel::Ok);
    }

    #[test]
    fn the_clock_of_a_guest_should_not_stop_with_it() {
        const CURRENT: &str = "sys/devices/system/clocksource/clocksource0/current_clocksource";
        let tree = Tree::with(&[(CURRENT, "kvm-clock\n")]);
        let finding = clock(&tree.host());
        assert_eq!(finding.verdict, FindingLevel::Note);
        assert!(finding.fix.unwrap().contains("invtsc"));
        tree.put("sys/devices/system/clocksource/clocksource0/available_clocksource", "tsc kvm-clock\n");
        assert!(clock(&tree.host()).fix.unwrap().starts_with("echo tsc"));
        tree.put(CURRENT, "tsc\n");
        assert_eq!(clock(&tree.host()).verdict, FindingLevel::Ok);
    }
}
