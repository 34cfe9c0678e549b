//! The kernel's version, and how far its ublk driver can be used.

use crate::paths::read_system_text;
use std::path::Path;

/// Major, minor and patch number. As a tuple it compares in the order of releases.
pub type KernelVersion = (u32, u32, u32);

/// The trimmed text of a file below `root`, or `None` if it cannot be read: which files exist depends on the kernel.
pub fn read_trimmed(root: &Path, path: &str) -> Option<String> {
    let contents = read_system_text(root.join(path)).ok()?;
    Some(contents.trim().to_owned())
}

/// Parses the major and minor number of a release.
pub fn parse_release(release: &str) -> Option<(u32, u32)> {
    let mut parts = release.split(|c: char| !c.is_ascii_digit());
    let major = parts.next()?.parse().ok()?;
    let minor = parts.next()?.parse().ok()?;
    Some((major, minor))
}

/// The upstream stable release that the running kernel was built from. Debian and Ubuntu keep names like `6.1.0` for their
/// kernels, and give the real release in other files.
pub fn upstream_version(root: &Path) -> Option<KernelVersion> {
    let name = read_trimmed(root, "proc/sys/kernel/osrelease")?;
    let release = debian_release(root).or_else(|| ubuntu_release(root)).unwrap_or(name);

    let (major, minor) = parse_release(&release)?;
    let patch = release.split(|c: char| !c.is_ascii_digit()).nth(2)?.parse().ok()?;
    Some((major, minor, patch))
}

fn debian_release(root: &Path) -> Option<String> {
    let version = read_trimmed(root, "proc/sys/kernel/version")?;
    let (_, release) = version.split_once("Debian ")?;
    Some(release.to_owned())
}

fn ubuntu_release(root: &Path) -> Option<String> {
    let signature = read_trimmed(root, "proc/version_signature")?;
    Some(signature.split_whitespace().last()?.to_owned())
}

/// How far a kernel's ublk driver can be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UblkSupport {
    Full,
    /// The driver works, but cannot resize a device that is in use.
    FixedSize,
    /// The driver is too old, or known to fail.
    Unusable,
}

pub fn ublk_support((major, minor, patch): KernelVersion) -> UblkSupport {
    match (major, minor) {
        // These releases have faults that range from refused devices to a panic.
        (6, 17) => UblkSupport::Unusable,
        (6, 18) if patch <= 4 => UblkSupport::Unusable,
        version if version >= (6, 16) => UblkSupport::Full,
        version if version >= (6, 5) => UblkSupport::FixedSize,
        _ => UblkSupport::Unusable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_that_are_old_or_fail_are_not_used() {
        assert_eq!(ublk_support((6, 1, 100)), UblkSupport::Unusable);
        assert_eq!(ublk_support((6, 12, 0)), UblkSupport::FixedSize);
        assert_eq!(ublk_support((6, 16, 0)), UblkSupport::Full);
        assert_eq!(ublk_support((6, 17, 9)), UblkSupport::Unusable);
        assert_eq!(ublk_support((6, 18, 4)), UblkSupport::Unusable);
        assert_eq!(ublk_support((6, 18, 5)), UblkSupport::Full);
        assert_eq!(ublk_support((7, 0, 0)), UblkSupport::Full);
    }
}
