//! Releases, and the floor: the oldest release whose programs may run beside this build.
//!
//! Stored data has no floor. A cluster of any age can be stopped, upgraded and started.

use crate::frame::HELLO_FLAGS;
use crate::{FrameKind, Header};
use std::fmt;

/// The major and minor number of a version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Release(pub u16, pub u16);

/// What an operator does about a running node below the floor. Every refusal of such a node ends with it.
pub const NODE_UPGRADE_STEP: &str =
    "stop all nodes, install this release on each, and start them; or upgrade every node to 0.14.0 first";

impl Release {
    /// The release of this build.
    pub const CURRENT: Self =
        Self(number(env!("CARGO_PKG_VERSION_MAJOR")), number(env!("CARGO_PKG_VERSION_MINOR")));

    /// The oldest release that this build runs beside.
    pub const FLOOR: Self = Self(0, 14);

    /// Reads a version such as `0.8.1`.
    pub fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.split('.');
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self(major, minor))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.0, self.1)
    }
}

impl Header {
    /// The header of this build's `Hello`.
    pub fn hello(request: u64) -> Self {
        Self { flags: HELLO_FLAGS, ..Self::new(FrameKind::Hello, request) }.with_release(Release::CURRENT)
    }

    /// The release of the sender of a `Hello`. Programs state it from 0.15.0 on, in `argument`, which earlier ones do not read.
    pub fn release(&self) -> Option<Release> {
        let release = Release((self.argument >> u16::BITS) as u16, self.argument as u16);
        (self.argument != 0).then_some(release)
    }

    /// Sets `release`.
    #[must_use]
    pub fn with_release(self, Release(major, minor): Release) -> Self {
        debug_assert_eq!(self.kind, FrameKind::Hello);
        Self { argument: (u64::from(major) << u16::BITS) | u64::from(minor), ..self }
    }
}

/// Runs only at compile time.
const fn number(digits: &str) -> u16 {
    let parsed = u16::from_str_radix(digits, 10);
    assert!(parsed.is_ok(), "a version consists of small numbers");
    if let Ok(number) = parsed { number } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BlockCrcs;

    #[test]
    fn a_hello_states_this_release_and_one_of_0_14_states_none() {
        let mut bytes = Vec::new();
        Header::hello(1).encode_into(&BlockCrcs::default(), &mut bytes);
        let (header, _) = Header::decode(&bytes).unwrap();

        assert_eq!(header.release(), Release::parse(env!("CARGO_PKG_VERSION")));
        assert_eq!(Header::new(FrameKind::Hello, 1).release(), None);
    }

    #[test]
    fn the_upgrade_step_names_the_floor() {
        assert!(NODE_UPGRADE_STEP.contains(&Release::FLOOR.to_string()));
    }
}
