//! What `/proc` says about the threads that make requests.

/// The kernel turns a fatal signal into a pending `SIGKILL` of each thread. `None` if the thread cannot be seen from here: outside
/// the mount's PID namespace it has the number 0.
pub fn is_dying(thread: u32) -> Option<bool> {
    // In the `/proc` of another namespace, the number would be somebody else's.
    let pid_in_proc = std::fs::read_link("/proc/self").ok()?;
    if pid_in_proc.to_str()? != std::process::id().to_string() {
        return None;
    }

    let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let pending = status.lines().find_map(|line| line.strip_prefix("SigPnd:"))?;
    let pending = u64::from_str_radix(pending.trim(), 16).ok()?;
    Some(pending & (1 << (libc::SIGKILL - 1)) != 0)
}

/// FUSE does not pass these. A thread in another PID namespace seems to have none, and so loses a set-group-ID bit.
#[allow(clippy::disallowed_methods, reason = "procfs does not wait for a device")]
pub fn supplementary_groups(thread: u32) -> Vec<u32> {
    let status = std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
    groups.split_whitespace().filter_map(|gid| gid.parse().ok()).collect()
}
