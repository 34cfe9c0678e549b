//! What limits the transfers of drives and cards: the size of a command, and the IOMMU.

use super::drives::is_namespace;
use super::{Finding, Host};
use admin_cluster::units::ByteSize;
use meta::txn::some_of;
use reactor::backend::TransferLimits;
use std::collections::BTreeMap;
use support_os::kernel::read_trimmed;

/// The largest read or write that each NVMe drive gets in one command; nothing without such drives.
pub(super) fn largest_transfer(host: &Host) -> Option<Finding> {
    const CHECK: &str = "largest transfer";
    let mut by_bytes = BTreeMap::<usize, Vec<String>>::new();
    for drive in host.names("sys/block").into_iter().filter(|name| is_namespace(name)) {
        let number = |name: &str| host.text(&format!("sys/block/{drive}/queue/{name}"))?.parse().ok();
        if let Some((kib, segments)) = number("max_sectors_kb").zip(number("max_segments")) {
            by_bytes.entry(TransferLimits::new(kib, segments).max_bytes).or_default().push(drive);
        }
    }

    let smallest = *by_bytes.first_key_value()?.0;
    let sizes =
        by_bytes.iter().map(|(bytes, drives)| format!("{} on {}", ByteSize(*bytes as u64), some_of(drives)));
    let found = Vec::from_iter(sizes).join("; ");
    if smallest >= wire::OBJECT_BYTES {
        return Some(Finding::ok(CHECK, found));
    }
    let fix =
        "raise max_sectors_kb in /sys/block/DRIVE/queue if max_hw_sectors_kb is higher, and restart the node";
    Some(Finding::note(CHECK, found, "reading one object takes several commands", fix))
}

/// Whether addresses are translated for the NVMe controllers and network cards.
pub(super) fn iommu(host: &Host) -> Finding {
    const CHECK: &str = "IOMMU";
    let controllers = host
        .names("sys/class/nvme")
        .into_iter()
        .map(|name| (host.path(&format!("sys/class/nvme/{name}/device")), name));
    let cards = host.cards().into_iter().map(|name| (host.card_device(&name), name));

    let mut translated = Vec::new();
    for (device, name) in controllers.chain(cards) {
        if read_trimmed(&device, "iommu_group/type").is_some_and(|kind| kind.starts_with("DMA")) {
            translated.push(name);
        }
    }
    if translated.is_empty() {
        return Finding::ok(CHECK, "translates for no NVMe drive or network card");
    }
    Finding::note(
        CHECK,
        format!("translates for {}", some_of(&translated)),
        "each transfer is mapped and unmapped, and NVMe drives get smaller commands",
        "`iommu=pt` on the kernel's command line (`iommu.passthrough=1` on arm64). It is a trade: the host's own devices can then \
         reach all memory, while those of guests stay confined",
    )
}

#[cfg(test)]
mod tests {
    use super::super::{FindingLevel, tree::Tree};
    use super::*;

    #[test]
    fn small_commands_and_a_translating_iommu_are_noted() {
        let tree = Tree::with(&[("sys/block/nvme0n1/queue/max_segments", "33")]);
        for (kib, kind, verdict) in
            [("128", "identity", FindingLevel::Ok), ("64", "DMA-FQ", FindingLevel::Note)]
        {
            tree.put("sys/block/nvme0n1/queue/max_sectors_kb", kib);
            tree.put("sys/class/nvme/nvme0/device/iommu_group/type", kind);
            let transfer = largest_transfer(&tree.host()).unwrap();
            assert_eq!(transfer.found, format!("{kib}KiB on nvme0n1"));
            assert_eq!([transfer.verdict, iommu(&tree.host()).verdict], [verdict; 2]);
        }
    }
}
