//! Whether the node's memory is enough for its disks when they are full.

use super::{Finding, Host};
use admin_cluster::units::ByteSize;
use placement::{Memory, memory_budget};
use std::path::Path;

const CHECK: &str = "memory";

fn size_of(host: &Host, disk: &Path) -> Option<u64> {
    let path = disk.canonicalize().ok()?;
    let file = path.metadata().ok().filter(std::fs::Metadata::is_file).map(|file| file.len());
    let sectors =
        || host.text(&format!("sys/class/block/{}/size", path.file_name()?.to_str()?))?.parse::<u64>().ok();
    file.or_else(|| sectors()?.checked_mul(512))
}

pub(super) fn examine(host: &Host) -> Option<Finding> {
    let available = reactor::backend::available_memory(&host.root)?.min(host.memory_max.unwrap_or(u64::MAX));
    let budget = memory_budget(
        host.memory,
        available,
        host.buffer_bytes.saturating_mul(host.layout.core_count().into()),
    );
    let disks: u64 = host.disks.iter().filter_map(|disk| size_of(host, disk)).sum();
    let [ordered, scattered] = Memory::forecast(disks, budget);
    let all = ByteSize(scattered.needed_bytes());
    let mut found = format!("{} of {} for index and block maps", ByteSize(budget), ByteSize(available));
    if disks > 0 {
        let (size, least) = (ByteSize(disks), ByteSize(ordered.needed_bytes()));
        found += &format!("; {size} of disks need {least} to {all} when full of whole objects");
    }
    let more = format!("set node.memory to {all}, on a host and in a cgroup that have room for it");
    Some(if let Some(asked) = host.memory.filter(|asked| *asked > budget) {
        let found = format!("{found}; node.memory asks for {}", ByteSize(asked));
        Finding::note(
            CHECK,
            found,
            "the node takes no more than there is room for",
            "lower node.memory, or leave it out",
        )
    } else if ordered.is_exceeded() {
        Finding::note(CHECK, found, "the index alone will take more, and the node may be killed for it", more)
    } else if scattered.percent() < 100 {
        let found =
            format!("{found}, and {}% to {}% of the block maps fit", scattered.percent(), ordered.percent());
        Finding::note(CHECK, found, "a read whose block map is not in memory reads the drive twice", more)
    } else {
        Finding::ok(CHECK, found)
    })
}

#[cfg(test)]
mod tests {
    use super::super::FindingLevel;
    use super::super::tree::Tree;
    use super::*;

    #[test]
    fn it_says_what_share_fits_and_what_all_would_take() {
        let tree = Tree::new();
        tree.put("proc/meminfo", "MemTotal: 16777216 kB");
        tree.put("sys/class/block/null/size", "1953125000");
        for (memory, verdict, words) in [
            (None, FindingLevel::Ok, "when full"),
            (Some(800_000_000), FindingLevel::Note, "27% to 50% of the block maps fit"),
            (Some(100_000_000), FindingLevel::Note, "the index alone"),
            (Some(1 << 40), FindingLevel::Note, "node.memory asks for 1"),
        ] {
            let finding = examine(&Host { memory, disks: vec!["/dev/null".into()], ..tree.host() }).unwrap();
            assert!(finding.verdict == verdict && format!("{finding:?}").contains(words), "{finding:?}");
        }
    }
}
