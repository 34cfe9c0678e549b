//! What hosts that use images need: the service for programs that speak NBD, and what makes block devices of images.

use super::{Finding, Host};
use std::process::Command;
use support_os::kernel::{UblkSupport, ublk_support, upstream_version};

/// The service's socket, and the settings of its unit: who has those means to use it.
const SOCKET: &str = "/run/drystone/nbd.sock";
const SETTINGS: &str = "etc/drystone/attach.env";
/// Images that are mapped, now and after each restart.
const MAPPED: [&str; 2] = ["run/drystone/maps", "etc/drystone/maps"];
/// What the paths of mapped images begin with.
const DEVICES: [&str; 3] = ["/dev/nbd", "/dev/ublkb", "/dev/drystone/"];
const LVM: &str = "LVM and mapped images";
const LVM_HARM: &str = "the host activates guests' volume groups on mapped images: these cannot be unmapped then, and two hosts write them";

pub(super) fn examine(host: &Host) -> Vec<Finding> {
    let mut findings = vec![service(host), devices(host)];
    if MAPPED.iter().any(|dir| !host.names(dir).is_empty()) {
        findings.push(volume_groups(host));
    }
    findings
}

/// Whether programs of this host can use images.
fn service(host: &Host) -> Finding {
    const CHECK: &str = "drystone attach";
    let sockets = host.text("proc/net/unix").unwrap_or_default();
    let named = std::env::var("DRYSTONE_NBD_SOCKET").ok().filter(|path| !path.is_empty());
    let is_bound = |socket: &&str| sockets.lines().any(|line| line.ends_with(&format!(" {socket}")));

    if let Some(socket) = named.as_deref().into_iter().chain([SOCKET]).find(is_bound) {
        Finding::ok(CHECK, format!("serves at {socket}"))
    } else if host.exists(SETTINGS) {
        Finding::note(
            CHECK,
            format!("/{SETTINGS} is there, and nobody serves at {SOCKET}"),
            "virtual machines and mapped images of this host wait for it",
            "systemctl enable --now drystone-attach; journalctl -u drystone-attach",
        )
    } else {
        Finding::ok(CHECK, "does not run; only hosts that use images need it")
    }
}

/// Whether the kernel has a module, or can load it.
fn has_module(host: &Host, name: &str) -> bool {
    let release = host.text("proc/sys/kernel/osrelease").unwrap_or_default();
    let (file, loaded) = (format!("/{name}.ko"), format!("sys/module/{name}"));
    let listed = |list: &str| {
        let modules = host.text(&format!("lib/modules/{release}/{list}")).unwrap_or_default();
        modules.lines().any(|line| line.split(':').next().is_some_and(|path| path.contains(&file)))
    };
    host.exists(&loaded) || listed("modules.dep") || listed("modules.builtin")
}

/// Whether images can be block devices.
fn devices(host: &Host) -> Finding {
    const CHECK: &str = "drystone map";
    let nbd = has_module(host, "nbd");
    let ublk = match upstream_version(&host.root).map_or(UblkSupport::Unusable, ublk_support) {
        UblkSupport::Unusable => None,
        fitness => has_module(host, "ublk_drv").then_some(fitness),
    };
    match (nbd, ublk) {
        (_, Some(UblkSupport::Full)) => Finding::ok(CHECK, "the kernel has a good ublk driver"),
        (true, Some(_)) => Finding::ok(
            CHECK,
            "the kernel has an NBD client; its ublk driver is faster, and cannot change a device's size (--driver ublk)",
        ),
        (true, None) => {
            Finding::ok(CHECK, "the kernel has an NBD client, and no ublk driver that is good enough")
        }
        (false, found) => Finding::note(
            CHECK,
            if found.is_some() {
                "no NBD client, but a ublk driver"
            } else {
                "no NBD client and no good ublk driver"
            },
            "images cannot be block devices of this host; virtual machines do not need that",
            "install the kernel's further modules (linux-modules-extra, kernel-modules-extra) if you want to map images",
        ),
    }
}

/// Whether this host's LVM leaves guests' volume groups alone.
fn volume_groups(host: &Host) -> Finding {
    let mut programs = ["usr/sbin/lvmconfig", "sbin/lvmconfig"].into_iter().map(|path| host.path(path));
    let Some(program) = programs.find(|path| path.exists()) else {
        return Finding::ok(LVM, "this host has no LVM");
    };
    // Only LVM knows which of its files counts: a list in `lvmlocal.conf` replaces that of `lvm.conf`.
    let said = Command::new(program).args(["--typeconfig", "full", "devices/global_filter"]).output();
    let Some(said) = said.ok().filter(|said| said.status.success()) else {
        let fix = "run `lvmconfig --typeconfig full devices/global_filter` as root, and see docs/use/map.md";
        return Finding::note(LVM, "lvmconfig does not tell the filter", LVM_HARM, fix);
    };
    let local = host.text("etc/lvm/lvmlocal.conf").unwrap_or_default();
    let is_local = local.lines().any(|line| line.trim_start().starts_with("global_filter"));
    lvm_filter(&String::from_utf8_lossy(&said.stdout), if is_local { "lvmlocal.conf" } else { "lvm.conf" })
}

/// Judges the filter that `lvmconfig` has printed, which is set in `file`. The first pattern that matches a path decides.
fn lvm_filter(printed: &str, file: &str) -> Finding {
    let patterns: Vec<&str> = printed.split('"').skip(1).step_by(2).collect();
    // Whether a pattern rejects a device, if it matches. Expressions are understood as far as they are a path's beginning.
    let decides = |pattern: &str, device: &str| {
        let expression = pattern.get(2..pattern.len().checked_sub(1)?)?;
        let start = expression.trim_start_matches('^').trim_end_matches(".*");
        device.starts_with(start).then_some(pattern.starts_with('r'))
    };
    let is_open = |device: &&str| patterns.iter().find_map(|pattern| decides(pattern, device)) != Some(true);
    let open: Vec<&str> = DEVICES.into_iter().filter(is_open).collect();
    if open.is_empty() {
        return Finding::ok(LVM, "global_filter keeps them apart");
    }
    // To accept everything is the default, and as a pattern it would let a device in by any other name that it has.
    let kept = patterns.iter().filter(|pattern| **pattern != "a|.*|").map(|pattern| format!("\"{pattern}\""));
    let merged: Vec<String> = open.iter().map(|device| format!("\"r|^{device}|\"")).chain(kept).collect();
    Finding::note(
        LVM,
        format!("LVM's global_filter lets {} through", open.join(", ")),
        LVM_HARM,
        format!("in the section `devices` of /etc/lvm/{file}, set global_filter = [ {} ]", merged.join(", ")),
    )
}

#[cfg(test)]
mod tests {
    use super::super::FindingLevel;
    use super::super::tree::Tree;
    use super::*;

    #[test]
    fn a_service_that_is_set_up_and_does_not_run_is_named() {
        let tree = Tree::new();
        assert_eq!(service(&tree.host()).verdict, FindingLevel::Ok);
        tree.put("etc/drystone/attach.env", "DRYSTONE_CLUSTER=x\n");
        assert_eq!(service(&tree.host()).verdict, FindingLevel::Note);
        tree.put("proc/net/unix", "Num RefCount\n0: 2 0 10000 1 1 5 /run/drystone/nbd.sock\n");
        assert!(service(&tree.host()).found.starts_with("serves at"));
    }

    #[test]
    fn the_kernels_drivers_are_known_by_version_and_module() {
        let found = |release: &str, modules: &str| {
            let tree = Tree::with(&[("proc/sys/kernel/osrelease", release)]);
            tree.put(&format!("lib/modules/{release}/modules.dep"), modules);
            devices(&tree.host())
        };
        let both = "kernel/drivers/block/nbd.ko.xz:\nkernel/drivers/block/ublk_drv.ko.xz:\n";
        assert!(found("6.19.3", both).found.contains("good ublk driver"));
        assert!(found("6.12.1", both).found.contains("cannot change a device's size"));
        assert!(found("6.17.2", both).found.contains("no ublk driver that is good enough"));
        assert_eq!(found("6.1.0", "kernel/drivers/block/loop.ko:\n").verdict, FindingLevel::Note);
    }

    #[test]
    fn volume_groups_matter_to_hosts_that_map_images() {
        let tree = Tree::new();
        assert_eq!(examine(&tree.host()).len(), 2);
        tree.put("etc/drystone/maps/vm1", "x");
        assert_eq!(examine(&tree.host())[2].found, "this host has no LVM");
    }

    #[test]
    fn the_advised_filter_keeps_the_patterns_that_the_host_has() {
        let advice = |printed| lvm_filter(printed, "lvm.conf").fix;
        let proxmox = advice(r#"global_filter=["r|/dev/zd.*|","r|/dev/rbd.*|","r|/dev/nbd.*|"]"#).unwrap();
        let merged =
            r#"[ "r|^/dev/ublkb|", "r|^/dev/drystone/|", "r|/dev/zd.*|", "r|/dev/rbd.*|", "r|/dev/nbd.*|" ]"#;
        assert!(proxmox.ends_with(merged), "{proxmox}");
        let debian = advice(r#"global_filter=["a|.*|"]"#).unwrap();
        assert!(
            debian.ends_with(r#"[ "r|^/dev/nbd|", "r|^/dev/ublkb|", "r|^/dev/drystone/|" ]"#),
            "{debian}"
        );
        let shipped = include_str!("../../../../deploy/lvm/lvmlocal.conf");
        for good in [&proxmox, &debian, shipped, r#"global_filter=["a|^/dev/sda|","r|.*|"]"#] {
            assert_eq!(advice(good), None, "{good}");
        }
        assert!(advice(r#"global_filter=["a|.*|","r|^/dev/|"]"#).is_some(), "the first match decides");
    }
}
