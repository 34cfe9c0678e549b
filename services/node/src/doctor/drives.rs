//! Whether NVMe drives can be polled and monitored, SSDs told what is free, and whether others may take the node's disks for theirs.

use super::{Finding, Host};
use crate::disks;
use admin_cluster::words::shell_word;
use meta::txn::counted;
use support_os::signatures::describe_signatures;

const CHECK: &str = "NVMe poll queues";
/// A drive that is polled saves each operation its interrupt.
const WHY: &str = "each completion costs an interrupt; a drive with poll queues is polled instead";

/// The NVMe drives, and whether each can be polled. Those beneath a mapping never are, and are left out.
fn drives(host: &Host) -> Vec<(String, bool)> {
    let polls = |drive: &str| host.text(&format!("sys/block/{drive}/queue/io_poll")).as_deref() == Some("1");
    let names = host
        .names("sys/block")
        .into_iter()
        .filter(|name| is_namespace(name) && mapping_on(host, name).is_none());
    names.map(|name| (name.clone(), polls(&name))).collect()
}

/// The kernel's name of the mapping that has a whole drive.
fn mapping_on(host: &Host, drive: &str) -> Option<String> {
    host.names(&format!("sys/block/{drive}/holders")).into_iter().find(|name| name.starts_with("dm-"))
}

/// `nvme0n1`, and not `nvme0c0n1`: that is a hidden path to one.
pub(super) fn is_namespace(name: &str) -> bool {
    let number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let numbers = name.strip_prefix("nvme").and_then(|rest| rest.split_once('n'));
    numbers.is_some_and(|(controller, namespace)| number(controller) && number(namespace))
}

/// Whether any drive is polled: then cores have two rings.
pub(super) fn any_polls(host: &Host) -> bool {
    drives(host).iter().any(|(_, polls)| *polls)
}

/// Whether all are.
pub(super) fn poll_queues(host: &Host) -> Finding {
    let all = drives(host);
    let without: Vec<&str> = all.iter().filter(|(_, polls)| !polls).map(|(name, _)| name.as_str()).collect();
    if all.is_empty() {
        return Finding::ok(CHECK, "no NVMe drives here to poll");
    }
    if without.is_empty() {
        return Finding::ok(CHECK, format!("on {}", counted(all.len(), "drive", "drives")));
    }
    let parameter = host.text("sys/module/nvme/parameters/poll_queues");
    let found = match parameter.as_deref() {
        Some(number) => format!("none on {} (the driver's poll_queues is {number})", without.join(", ")),
        None => format!("none on {}", without.join(", ")),
    };
    // Before the node has disks, it is likely to get a core for each of these.
    let planned = host.layout.cores().len();
    let cores = if host.drives.is_empty() { planned.max(all.len()) } else { planned };
    let fix = format!(
        "`options nvme poll_queues={}` in /etc/modprobe.d/nvme.conf, update-initramfs -u, and a reboot; one for each \
         data core. It is a trade: a core that polls keeps its CPU busy",
        cores
    );
    Finding::note(CHECK, found, WHY, fix)
}

/// The lines of a drop-in that let the packaged service read SMART logs.
const HEALTH_DROP_IN: [&str; 3] =
    ["[Service]", "CapabilityBoundingSet=CAP_SYS_ADMIN", "AmbientCapabilities=CAP_SYS_ADMIN"];

/// Whether the node's service may read the SMART logs. There is no finding without NVMe drives, or without the service.
pub(super) fn health_log(host: &Host) -> Option<Finding> {
    const CHECK: &str = "NVMe health";
    const WHY: &str = "`disk ls`, `status` and the metrics show no wear, spare capacity or critical warnings";

    let capabilities = host.capabilities.as_deref()?;
    if !host.names("sys/block").iter().any(|name| is_namespace(name)) {
        return None;
    }
    if capabilities.split_whitespace().any(|name| name.eq_ignore_ascii_case("CAP_SYS_ADMIN")) {
        return Some(Finding::ok(CHECK, "the node's service may read it"));
    }

    let fix = format!(
        "add the lines `{}` with `systemctl edit drystone`, and restart the node. That capability is nearly as \
         powerful as root, so you may prefer smartd",
        HEALTH_DROP_IN.join("`, `")
    );
    Some(Finding::note(CHECK, "the node's service lacks CAP_SYS_ADMIN to read it", WHY, fix))
}

/// Whether a node can tell SSDs what is free, which it does when `node.discard` is true.
pub(super) fn discards(host: &Host) -> Finding {
    const CHECK: &str = "discards (TRIM)";
    const WHY: &str = "an SSD that is not told what is free takes it for data, and gets slower as it ages";
    let of = |drive: &str, attribute: &str| host.text(&format!("sys/block/{drive}/queue/{attribute}"));
    // Drives have a device behind them, what the kernel makes up has none.
    let is_ssd = |name: &String| {
        host.exists(&format!("sys/block/{name}/device")) && of(name, "rotational").as_deref() == Some("0")
    };
    let ssds: Vec<String> = host.names("sys/block").into_iter().filter(is_ssd).collect();
    if ssds.is_empty() {
        return Finding::ok(CHECK, "no SSDs here");
    }
    let takes = |name: &&String| of(name, "discard_max_bytes").is_some_and(|max| max != "0");
    let (able, unable): (Vec<&String>, Vec<&String>) = ssds.iter().partition(takes);
    // The answer is the same for all drives. Who may open none of them gets no answer.
    let ask_kernel = |drive: &&String| (host.probe_block_commands)(&host.path(&format!("dev/{drive}"))).ok();
    let takes_commands = able.iter().find_map(ask_kernel);
    if takes_commands == Some(false) {
        let fix = "a kernel from 6.12 on (Debian 13 has it)";
        return Finding::note(CHECK, "this kernel cannot do it beside other work", WHY, fix);
    }
    let closed = able.iter().filter_map(|drive| mapping_on(host, drive)).filter(|mapping| !takes(&mapping));
    let closed: Vec<String> =
        closed.filter_map(|mapping| host.text(&format!("sys/block/{mapping}/dm/name"))).collect();
    if unable.is_empty() && !closed.is_empty() {
        let fix = "for LUKS, the option `discard` in /etc/crypttab: see docs/operate/luks.md";
        return Finding::note(
            CHECK,
            format!("not let through by the mapping {}", closed.join(", ")),
            WHY,
            fix,
        );
    }
    if unable.is_empty() {
        let caveat =
            if takes_commands.is_none() { "; only root can ask whether the kernel sends them" } else { "" };
        return Finding::ok(CHECK, format!("taken by all {} SSD(s){caveat}", able.len()));
    }
    let names = unable.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ");
    let fix = "a RAID controller or virtual machine in between may hide it: give the drive through as it is";
    Finding::note(CHECK, format!("not taken by {names}"), WHY, fix)
}

/// Whether something is left on the node's disks by which others know theirs.
pub(super) fn leftovers(host: &Host) -> Finding {
    const CHECK: &str = "others' signatures";
    const WHY: &str =
        "whoever knows the disk by it may take it at the next boot, and write over the node's data";
    let (mut left, mut fixes, mut looked_at) = (Vec::new(), Vec::new(), 0);
    for path in &host.disks {
        // What is wrong with a disk that is not prepared, or not there, the node says itself.
        let Ok(found) = disks::peek(path).and_then(|own| disks::leftovers(path, &own)) else { continue };
        looked_at += 1;
        if !found.is_empty() {
            left.push(format!("{}: {}", path.display(), describe_signatures(&found)));
            fixes.push(format!("drystone disk check --repair {}", shell_word(path)));
        }
    }
    match left.is_empty() {
        true => {
            Finding::ok(CHECK, format!("none on {}", counted(looked_at, "prepared disk", "prepared disks")))
        }
        false => {
            let fix = format!("with the node stopped: {}", fixes.join("; "));
            Finding::problem(CHECK, left.join("; "), WHY, fix)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::FindingLevel;
    use super::super::tree::Tree;
    use super::*;

    #[test]
    fn drives_without_poll_queues_are_named() {
        let tree = Tree::with(&[
            ("sys/block/nvme0n1/queue/io_poll", "1\n"),
            ("sys/block/nvme0c0n1/queue/io_poll", "0\n"),
            ("sys/block/sda/queue/io_poll", "0\n"),
        ]);
        assert_eq!(poll_queues(&tree.host()).verdict, FindingLevel::Ok);
        assert!(any_polls(&tree.host()));
        tree.put("sys/block/nvme1n1/queue/io_poll", "0\n");
        tree.put("sys/module/nvme/parameters/poll_queues", "2\n");
        let finding = poll_queues(&tree.host());
        assert_eq!(finding.verdict, FindingLevel::Note);
        assert_eq!(finding.found, "none on nvme1n1 (the driver's poll_queues is 2)");
        assert!(finding.fix.unwrap().contains("options nvme poll_queues=4"));
        tree.put("sys/block/nvme1n1/holders/dm-0", "");
        assert_eq!(poll_queues(&tree.host()).found, "on 1 drive");
    }

    #[test]
    fn ssds_that_are_not_told_what_is_free_are_named() {
        let ssd = |name: &str, max: &str| {
            let of = |attribute: &str| format!("sys/block/{name}/{attribute}");
            [
                (of("device/model"), "x".to_owned()),
                (of("queue/rotational"), "0".to_owned()),
                (of("queue/discard_max_bytes"), max.to_owned()),
            ]
        };
        let tree = Tree::new();
        let put = |files: [(String, String); 3]| files.iter().for_each(|(path, text)| tree.put(path, text));
        let look = || discards(&tree.host());
        assert_eq!(look().found, "no SSDs here");
        put(ssd("nvme0n1", "2199023255040"));
        tree.put("sys/block/loop0/queue/rotational", "0");
        tree.put("sys/block/sdb/device/model", "a disk with moving parts");
        tree.put("sys/block/sdb/queue/rotational", "1");
        assert_eq!(look().found, "taken by all 1 SSD(s)");
        let denied = Host {
            probe_block_commands: |_| Err(std::io::ErrorKind::PermissionDenied.into()),
            ..tree.host()
        };
        assert!(discards(&denied).found.contains("only root"));
        let old = discards(&Host { probe_block_commands: |_| Ok(false), ..tree.host() });
        assert!(old.verdict == FindingLevel::Note && old.fix.unwrap().contains("6.12"));
        tree.put("sys/block/nvme0n1/holders/dm-0", "");
        tree.put("sys/block/dm-0/dm/name", "drystone1");
        tree.put("sys/block/dm-0/queue/discard_max_bytes", "0");
        assert_eq!(look().found, "not let through by the mapping drystone1");
        tree.put("sys/block/dm-0/queue/discard_max_bytes", "2199023255040");
        assert_eq!(look().verdict, FindingLevel::Ok);
        put(ssd("sda", "0"));
        assert_eq!(look().found, "not taken by sda");
    }

    #[test]
    fn what_others_have_left_on_the_nodes_disks_is_a_problem() {
        use crate::disks::{Existing, prepare};
        use std::os::unix::fs::FileExt;
        let tree = Tree::new();
        tree.put("srv/my disk", "");
        let path = tree.host().root.join("srv/my disk");
        let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
        file.set_len(64 << 20).unwrap();
        let host = Host { disks: vec![path.clone(), "/srv/none".into()], ..tree.host() };
        assert_eq!(leftovers(&host).found, "none on 0 prepared disks");
        prepare(&path, wire::ClusterId(7), None, 1, Existing::Keep).unwrap();
        assert_eq!(leftovers(&host).found, "none on 1 prepared disk");
        file.write_all_at(b"_BHRfS_M", 65600).unwrap();
        let finding = leftovers(&host);
        assert_eq!(finding.verdict, FindingLevel::Problem);
        assert!(finding.found.ends_with("srv/my disk: btrfs at byte 65600"), "{}", finding.found);
        assert!(finding.fix.unwrap().contains("disk check --repair '/"));
    }

    #[test]
    fn a_service_that_may_not_read_smart_logs_gets_the_drop_in_of_the_manual() {
        let tree = Tree::new();
        let with = |names: &str| health_log(&Host { capabilities: Some(names.into()), ..tree.host() });
        assert_eq!(with(""), None);

        tree.put("sys/block/nvme0n1/queue/io_poll", "0");
        assert_eq!(with("cap_net_admin cap_sys_admin").unwrap().verdict, FindingLevel::Ok);

        let fix = with("").unwrap().fix.unwrap();
        assert!(HEALTH_DROP_IN.iter().all(|line| fix.contains(line)), "{fix}");
        assert!(include_str!("../../../../docs/operate/nvme-health.md").contains(&HEALTH_DROP_IN.join("\n")));
    }

    #[test]
    fn a_host_without_nvme_is_well() {
        let tree = Tree::with(&[("sys/block/sda/queue/io_poll", "0\n")]);
        assert_eq!(poll_queues(&tree.host()).verdict, FindingLevel::Ok);
        assert!(!any_polls(&tree.host()));
        assert!(!is_namespace("nvme0n1p1") && !is_namespace("nvme") && is_namespace("nvme10n12"));
    }
}
