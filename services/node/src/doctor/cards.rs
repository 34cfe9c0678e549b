//! Where the network cards interrupt, and what they have counted of congestion and loss.

use super::layout::pinned_cpus;
use super::{Finding, Host};
use crate::layout::parse_cpu_list;
use meta::txn::counted;
use std::collections::BTreeSet;

/// A card with fewer interrupts has too few queues to spread.
const SPREAD_INTERRUPTS_MIN: usize = 4;
/// Counters of RDMA packets that were lost or sent again, as mlx5, bnxt_re, irdma and soft RoCE name them.
const RETRY_COUNTERS: [&str; 12] = [
    "local_ack_timeout_err",
    "out_of_sequence",
    "packet_seq_err",
    "rnr_nak_retry_err",
    "roce_adp_retrans",
    "to_retransmits",
    "seq_err_naks_rcvd",
    "max_retry_exceeded",
    "RetransSegs",
    "completer_retry_err",
    "out_of_seq_request",
    "retry_exceeded_err",
];

pub(super) fn examine(host: &Host) -> Vec<Finding> {
    let cards = host.cards();
    let mut findings = Vec::new();
    findings.extend(cards.iter().filter_map(|card| interrupts(host, card)));
    findings.extend(cards.iter().map(|card| pauses(host, card)));
    findings.extend(host.names("sys/class/infiniband").iter().map(|device| retries(host, device)));
    findings
}

/// Nothing where the kernel does not show a card's interrupts.
fn interrupts(host: &Host, card: &str) -> Option<Finding> {
    const CHECK: &str = "interrupts";
    let cpu_of = |irq: &String| {
        let cpus = host.text(&format!("proc/irq/{irq}/effective_affinity_list"))?;
        parse_cpu_list(&cpus).first().copied()
    };
    let targets: Vec<usize> =
        host.names(&format!("sys/class/net/{card}/device/msi_irqs")).iter().filter_map(cpu_of).collect();
    if targets.is_empty() {
        return None;
    }

    let data_cpus = pinned_cpus(host);
    let on_data_cores = targets.iter().filter(|cpu| data_cpus.contains(cpu)).count();
    let cpus = BTreeSet::from_iter(&targets).len();
    let found = format!(
        "{card} has {} on {}, {on_data_cores} of them on data cores",
        targets.len(),
        counted(cpus, "CPU", "CPUs")
    );

    let online = host.processors.online.len();
    let why = if cpus == 1 && online > 1 && targets.len() >= SPREAD_INTERRUPTS_MIN {
        "one CPU does the work of all the card's queues"
    } else if 2 * on_data_cores > targets.len() && 2 * data_cpus.len() < online {
        "most interrupts hold up data cores, although most CPUs have none"
    } else {
        return Some(Finding::ok(CHECK, found));
    };
    let fix = "run irqbalance, with the data cores' CPUs in IRQBALANCE_BANNED_CPULIST";
    Some(Finding::note(CHECK, found, why, fix))
}

/// Lists the counters that are not zero.
fn nonzero(counters: &[(&str, u64)]) -> Option<String> {
    let raised = counters.iter().filter(|(_, count)| *count > 0);
    let raised: Vec<String> = raised.map(|(name, count)| format!("{name} {count}")).collect();
    (!raised.is_empty()).then(|| raised.join(", "))
}

fn pauses(host: &Host, card: &str) -> Finding {
    const CHECK: &str = "pause frames";
    let Some(statistics) = (host.card_statistics)(card) else {
        return Finding::ok(CHECK, format!("{card}: unknown, as `ethtool -S {card}` cannot be run"));
    };

    let counts_frames = |name: &str| {
        let has_any = |words: [&str; 3]| words.iter().any(|word| name.contains(word));
        has_any(["pause", "xoff", "pfc"]) && !has_any(["duration", "transition", "storm"])
    };
    let counters: Vec<(&str, u64)> = statistics
        .lines()
        .filter_map(|line| line.trim().rsplit_once(": "))
        .filter(|(name, _)| counts_frames(name))
        .filter_map(|(name, count)| Some((name, count.parse().ok()?)))
        .collect();

    match nonzero(&counters) {
        None if counters.is_empty() => Finding::ok(CHECK, format!("{card} does not count them")),
        None => Finding::ok(CHECK, format!("none on {card}")),
        Some(raised) => Finding::note(
            CHECK,
            format!("{card} has counted {raised}"),
            "a pause stops all traffic of its priority on the link",
            "look again under load. If received ones grow fast, let the switches mark with ECN earlier; if sent ones do, \
             check the width of the card's PCIe link",
        ),
    }
}

fn retries(host: &Host, device: &str) -> Finding {
    const CHECK: &str = "RDMA retries";
    let ports = format!("sys/class/infiniband/{device}/ports");
    let total = |name: &'static str| {
        let read = |port: String| host.text(&format!("{ports}/{port}/hw_counters/{name}"))?.parse().ok();
        Some((name, host.names(&ports).into_iter().filter_map(read).reduce(u64::saturating_add)?))
    };
    let counters: Vec<(&str, u64)> = RETRY_COUNTERS.into_iter().filter_map(total).collect();

    match nonzero(&counters) {
        None if counters.is_empty() => Finding::ok(CHECK, format!("{device} has no known counter of them")),
        None => Finding::ok(CHECK, format!("none on {device}")),
        Some(raised) => Finding::note(
            CHECK,
            format!("{device} has counted {raised}"),
            "a lost packet stalls its connection until it is sent again",
            "look again under load, as a peer's death counts too. If they grow, check that PFC or ECN covers the traffic \
             class: see docs/operate/rdma.md",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FindingLevel, tree::Tree};
    use super::*;

    #[test]
    fn interrupts_that_crowd_one_cpu_or_the_data_cores_are_noted() {
        let tree = Tree::new();
        for (cpus, verdict) in [
            ([0, 4, 8, 12], FindingLevel::Ok),
            ([9; 4], FindingLevel::Note),
            ([0, 1, 2, 9], FindingLevel::Note),
        ] {
            for (irq, cpu) in cpus.iter().enumerate() {
                tree.put(&format!("sys/class/net/eth0/device/msi_irqs/{irq}"), "msix");
                tree.put(&format!("proc/irq/{irq}/effective_affinity_list"), &cpu.to_string());
            }
            assert_eq!(interrupts(&tree.host(), "eth0").unwrap().verdict, verdict, "{cpus:?}");
        }
    }

    #[test]
    fn pauses_and_retries_are_named() {
        const STATISTICS: &str = "NIC statistics:\n  rx_bytes: 9\n  rx_prio3_pause: 7\n  rx_prio3_pause_duration: 80\n  tx_prio3_pause: 0";
        const COUNTER: &str = "sys/class/infiniband/mlx5_0/ports/1/hw_counters/packet_seq_err";
        let tree = Tree::with(&[
            (COUNTER, "0"),
            ("sys/class/net/eth0/operstate", "up"),
            ("sys/class/net/tap0/operstate", "up"),
        ]);
        tree.dir("sys/class/net/eth0/device");
        assert!(examine(&tree.host()).iter().all(|finding| finding.verdict == FindingLevel::Ok));

        tree.put(COUNTER, "3");
        let findings = examine(&Host { card_statistics: |_| Some(STATISTICS.into()), ..tree.host() });
        let found = Vec::from_iter(findings.iter().map(|finding| finding.found.as_str()));
        assert_eq!(found, ["eth0 has counted rx_prio3_pause 7", "mlx5_0 has counted packet_seq_err 3"]);
    }
}
