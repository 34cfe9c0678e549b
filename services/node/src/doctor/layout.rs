//! The cores that the node takes at its next start, and whether they suit the host.

use super::{Finding, Host};
use crate::layout::{NumaNode, Processors, parse_cpu_list};
use meta::txn::counted;
use reactor::backend::Cpu;
use std::collections::BTreeSet;

const FIX: &str = "leave node.cores and node.cpus out, or name one CPU of each physical core near the drives in node.cpus \
                   (`lscpu -e` lists them)";

/// The CPUs of the data cores that are pinned.
pub(super) fn pinned_cpus(host: &Host) -> Vec<usize> {
    let pinned = host.layout.cores().iter().filter_map(|core| match core.cpu {
        Cpu::Pinned(cpu) => Some(cpu),
        Cpu::Floating => None,
    });
    pinned.collect()
}

/// How many cores there are, and where.
pub(super) fn cores(host: &Host) -> Finding {
    const CHECK: &str = "layout";
    let pinned = pinned_cpus(host);
    let count = host.layout.cores().len();
    let available = host.processors.allowed.len().min(host.processors.quota.unwrap_or(usize::MAX)).max(1);

    let numbers: Vec<String> = pinned.iter().map(usize::to_string).collect();
    let place =
        if pinned.is_empty() { "not pinned".to_owned() } else { format!("pinned to {}", numbers.join(",")) };
    let found = format!(
        "{} for {}, {place}; the node may use {}",
        counted(count, "data core", "data cores"),
        counted(host.drives.len(), "disk", "disks"),
        counted(available, "CPU", "CPUs"),
    );

    let physical: BTreeSet<usize> =
        pinned.iter().map(|cpu| host.processors.cpu(*cpu).physical_core).collect();
    if physical.len() < pinned.len() {
        Finding::note(CHECK, found, "data cores that share a physical core slow each other down", FIX)
    } else if count > available {
        Finding::note(CHECK, found, "data cores that wait for a CPU hold up all their slices", FIX)
    } else {
        Finding::ok(CHECK, found)
    }
}

/// Whether slices are served on the NUMA node of their drive.
pub(super) fn numa(host: &Host) -> Finding {
    const CHECK: &str = "NUMA";
    let nodes: BTreeSet<NumaNode> = host.processors.online.values().filter_map(|cpu| cpu.numa_node).collect();
    if nodes.len() < 2 {
        return Finding::ok(CHECK, "one node");
    }

    let cores = host.layout.cores();
    let cards = host.cards();
    let mut parts = Vec::new();
    for node in nodes {
        let own_cores = cores.iter().filter(|core| core.numa_node == Some(node)).count();
        let own_drives = host.drives.iter().filter(|drive| drive.numa_node == Some(node)).count();
        let own_cards =
            cards.iter().filter(|card| NumaNode::of_device(&host.card_device(card)) == Some(node));

        let mut has = vec![counted(own_cores, "core", "cores"), counted(own_drives, "disk", "disks")];
        has.extend(own_cards.cloned());
        parts.push(format!("node {} has {}", node.0, has.join(", ")));
    }

    let mut distant = 0;
    for (drive, owners) in host.drives.iter().zip(host.layout.clone().deal(&host.drives)) {
        let places = owners.iter().filter_map(|core| cores.get(usize::from(*core))?.numa_node);
        distant += places.filter(|place| drive.numa_node.is_some_and(|own| own != *place)).count();
    }
    if distant == 0 {
        return Finding::ok(CHECK, parts.join("; "));
    }
    parts.push(format!("{} served from another node", counted(distant, "slice is", "slices are")));
    Finding::note(
        CHECK,
        parts.join("; "),
        "each operation of those crosses the link between the sockets",
        FIX,
    )
}

/// Narrows what this process may use to what the node's unit may.
pub(super) fn within_unit(
    mut processors: Processors,
    property: impl Fn(&str) -> Option<String>,
) -> Processors {
    for name in ["AllowedCPUs", "CPUAffinity"] {
        let cpus = parse_cpu_list(&property(name).unwrap_or_default());
        processors.allowed.retain(|cpu| cpus.is_empty() || cpus.contains(cpu));
    }
    if let Some(quota) = property("CPUQuotaPerSecUSec").as_deref().and_then(whole_seconds) {
        processors.quota = Some(quota);
    }
    processors
}

/// Reads a time span of systemd, such as `500ms` or `1min 4.500000s`. `infinity` is none.
fn whole_seconds(span: &str) -> Option<usize> {
    let mut seconds = 0;
    for part in span.split(' ') {
        let number: usize = part.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?;
        match part.trim_start_matches(|c: char| !c.is_ascii_alphabetic()) {
            "min" => seconds += 60 * number,
            "s" => seconds += number,
            _ => {}
        }
    }
    Some(seconds)
}

#[cfg(test)]
mod tests {
    use super::super::{FindingLevel, tree::Tree};
    use super::*;
    use crate::layout::tests::{machine, ssds};
    use crate::layout::{CoreSettings, Layout};

    #[test]
    fn the_layout_is_printed_and_a_poor_choice_of_cpus_is_noted() {
        let tree = Tree::with(&[
            ("sys/class/net/eth0/device/numa_node", "1"),
            ("sys/class/net/eth0/operstate", "up"),
        ]);
        let host = |cpus: Option<&[u16]>| {
            let processors = machine(2, 4);
            let drives = ssds(&[0, 1]);
            let layout = Layout::plan(CoreSettings { cores: None, cpus }, &processors, &drives);
            Host { processors, drives, layout, ..tree.host() }
        };
        let found = "2 data cores for 2 disks, pinned to 1,4; the node may use 16 CPUs";
        assert_eq!(cores(&host(None)), Finding::ok("layout", found));
        assert_eq!(
            numa(&host(None)),
            Finding::ok("NUMA", "node 0 has 1 core, 1 disk; node 1 has 1 core, 1 disk, eth0")
        );

        let siblings = host(Some(&[1, 9]));
        assert_eq!([cores(&siblings).verdict, numa(&siblings).verdict], [FindingLevel::Note; 2]);
        assert!(numa(&siblings).found.contains("8 slices are served"));
    }

    #[test]
    fn the_units_limits_count() {
        for (span, quota) in [("infinity", None), ("500ms", Some(0)), ("1min 4.500000s", Some(64))] {
            let unit = within_unit(machine(2, 4), |name| match name {
                "AllowedCPUs" => Some("2-3 9".into()),
                "CPUAffinity" => Some(String::new()),
                _ => Some(span.into()),
            });
            assert_eq!((unit.allowed, unit.quota), (vec![2, 3, 9], quota));
        }
    }
}
