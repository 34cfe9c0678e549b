//! The kernel's version, and what its ublk driver is good for.

use std::path::Path;

/// A file's text without the newline, if it can be read.
pub fn text(root: &Path, path: &str) -> Option<String> {
    std::fs::read_to_string(root.join(path)).ok().map(|text| text.trim().to_owned())
}

/// The first two numbers of a release.
pub fn parse(release: &str) -> Option<(u32, u32)> {
    let mut parts = release.split(|c: char| !c.is_ascii_digit());
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// The stable release that a kernel was made from. Debian's and Ubuntu's names for theirs stay at `6.1.0`, and they say it
/// elsewhere.
pub fn stable(root: &Path) -> Option<(u32, u32, u32)> {
    let name = text(root, "proc/sys/kernel/osrelease")?;
    let debian =
        text(root, "proc/sys/kernel/version").and_then(|text| Some(text.split_once("Debian ")?.1.to_owned()));
    let ubuntu = || Some(text(root, "proc/version_signature")?.split_whitespace().last()?.to_owned());
    let release = debian.or_else(ubuntu).unwrap_or(name);
    let (major, minor) = parse(&release)?;
    let patch = release.split(|c: char| !c.is_ascii_digit()).nth(2)?.parse().ok()?;
    Some((major, minor, patch))
}

/// What a kernel's driver is good for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fitness {
    /// Everything.
    Good,
    /// Everything but telling a device's new size while it is in use.
    FixedSize,
    /// Nothing: it is too old, or known to fail.
    Unfit,
}

/// What the driver of this kernel version is good for.
pub fn fitness((major, minor, patch): (u32, u32, u32)) -> Fitness {
    match (major, minor) {
        // Known for anything from refused devices to a panic.
        (6, 17) => Fitness::Unfit,
        (6, 18) if patch <= 4 => Fitness::Unfit,
        version if version >= (6, 16) => Fitness::Good,
        version if version >= (6, 5) => Fitness::FixedSize,
        _ => Fitness::Unfit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_that_are_old_or_fail_are_not_used() {
        assert_eq!(fitness((6, 1, 100)), Fitness::Unfit);
        assert_eq!(fitness((6, 12, 0)), Fitness::FixedSize);
        assert_eq!(fitness((6, 16, 0)), Fitness::Good);
        assert_eq!((fitness((6, 17, 9)), fitness((6, 18, 4))), (Fitness::Unfit, Fitness::Unfit));
        assert_eq!((fitness((6, 18, 5)), fitness((7, 0, 0))), (Fitness::Good, Fitness::Good));
    }
}
