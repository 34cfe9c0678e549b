//! How much memory this process may have, and giving back what it has freed.

use std::path::Path;

/// The host's memory, or the lowest limit of this process's cgroup and those above it. `root` is `/` but in tests.
pub fn available_memory(root: &Path) -> Option<u64> {
    let text = |path: &Path| std::fs::read_to_string(path).ok();
    let meminfo = text(&root.join("proc/meminfo"))?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next());
    let mut bytes = total?.parse::<u64>().ok()?.saturating_mul(1024);
    for line in text(&root.join("proc/self/cgroup")).unwrap_or_default().lines() {
        let (mount, files, group): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => continue,
        };
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let limits =
            groups.flat_map(|group| files.iter().map(move |file| root.join(mount).join(group).join(file)));
        bytes = limits.filter_map(|path| text(&path)?.trim().parse().ok()).fold(bytes, u64::min);
    }
    Some(bytes)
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
