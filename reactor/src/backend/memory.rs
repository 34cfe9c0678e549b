//! How much memory this process may have, and giving back what it has freed.

use super::whole_files::read_system_text;
use std::path::Path;

/// Where a version of cgroups keeps its limits on memory.
struct CgroupHierarchy {
    mount: &'static str,
    limits: &'static [&'static str],
}

const CGROUP_V1: CgroupHierarchy =
    CgroupHierarchy { mount: "sys/fs/cgroup/memory", limits: &["memory.limit_in_bytes"] };
const CGROUP_V2: CgroupHierarchy =
    CgroupHierarchy { mount: "sys/fs/cgroup", limits: &["memory.max", "memory.high"] };

/// The host's memory, or the lowest limit of this process's cgroup and those above it. `root` is `/` but in tests.
pub fn available_memory(root: &Path) -> Option<u64> {
    let total_bytes = host_memory(root)?;
    let cgroups = read_system_text(root.join("proc/self/cgroup")).unwrap_or_default();
    Some(cgroups.lines().filter_map(|line| cgroup_limit(root, line)).fold(total_bytes, u64::min))
}

fn host_memory(root: &Path) -> Option<u64> {
    let meminfo = read_system_text(root.join("proc/meminfo")).ok()?;
    let kib = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next())?;
    Some(kib.parse::<u64>().ok()?.saturating_mul(1024))
}

/// The lowest limit on the cgroup in a line of `/proc/self/cgroup`, and on its ancestors.
fn cgroup_limit(root: &Path, line: &str) -> Option<u64> {
    let (_number, rest) = line.split_once(':')?;
    let (controller, group) = rest.split_once(':')?;
    let hierarchy = match controller {
        "" => CGROUP_V2,
        "memory" => CGROUP_V1,
        _ => return None,
    };

    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let directories = groups.map(|group| root.join(hierarchy.mount).join(group));
    let files =
        directories.flat_map(|directory| hierarchy.limits.iter().map(move |name| directory.join(name)));
    // A file that is missing or says `max` sets no limit.
    files.filter_map(|file| read_system_text(file).ok()?.trim().parse().ok()).min()
}

/// Has the allocator give free memory back to the kernel, also where it lies between what is in use.
pub fn release_free_memory() {
    // SAFETY: it takes no pointer, and touches only memory that is free.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(available_memory(root.path()), None);
        for (path, text, bytes) in [
            ("proc/meminfo", "MemTotal:       1000 kB\nMemFree: 5 kB\n", 1_024_000),
            ("proc/self/cgroup", "4:memory:/docker/1\n0::/system.slice/a:b.service\n", 1_024_000),
            ("sys/fs/cgroup/system.slice/a:b.service/memory.max", "max\n", 1_024_000),
            ("sys/fs/cgroup/system.slice/memory.max", "900000\n", 900_000),
            ("sys/fs/cgroup/system.slice/a:b.service/memory.high", "800000\n", 800_000),
            // A container sees its own group as the root.
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "700000\n", 700_000),
        ] {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            assert_eq!(available_memory(root.path()), Some(bytes));
        }
    }
}
