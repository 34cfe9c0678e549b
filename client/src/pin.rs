//! Which disk a user had. A name does not say that: it can go to another image or snapshot, and an image's contents can be
//! replaced under it. A user that comes back with data in its caches must meet the same disk, or be refused.

use crate::error::AdminError;
use crate::stored_hold::boot_checksum;
use serde::{Deserialize, Serialize};
use std::fmt;
use wire::{ClusterId, HoldNumber, ImageId, Layer};

/// One image with one past, or one snapshot. `NAME/PIN` opens only that.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pin {
    /// The end of the cluster's identity: a copy on another cluster may have the same name and number.
    cluster: u32,
    image: ImageId,
    /// A snapshot's layer, or an image's generation.
    past: u64,
}

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}-{}", self.cluster, self.image, self.past)
    }
}

impl Pin {
    /// The pin of a snapshot, or else of the image in this generation: see `placement::key::generation`.
    pub fn new(cluster: ClusterId, image: ImageId, snapshot: Option<Layer>, generation: u64) -> Self {
        let past = snapshot.map_or(generation, |layer| layer.0.into());
        Self { cluster: cluster.0 as u32, image, past }
    }

    /// The name and the pin of `NAME/PIN`. Any other text is a name as it is.
    pub fn split(text: &str) -> (&str, Option<Self>) {
        let pinned = || {
            let (name, pin) = text.rsplit_once('/')?;
            let (cluster, rest) = pin.split_once('-')?;
            let (image, past) = rest.split_once('-')?;
            let cluster = u32::from_str_radix(cluster, 16).ok()?;
            Some((name, Some(Self { cluster, image: image.parse().ok()?, past: past.parse().ok()? })))
        };
        pinned().unwrap_or((text, None))
    }

    /// Whether a user that had this may continue with what the name leads to now.
    pub(crate) fn admits(self, now: Self, is_snapshot: bool) -> Result<(), AdminError> {
        if self == now {
            Ok(())
        } else if is_snapshot || (self.cluster, self.image) != (now.cluster, now.image) {
            Err(AdminError::NotFound)
        } else {
            Err(AdminError::Fenced)
        }
    }
}

/// Which disk a user has had, and since when. A service keeps this through its own restarts, for `ClientCore::reopen`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FencingToken {
    image: ImageId,
    /// The first number that can have been the user's. 0: it does not hold the image.
    first: HoldNumber,
    /// Missing in what version 0.3.0 has kept.
    #[serde(default)]
    pin: Option<Pin>,
    /// The checksum of the boot ID under which the service has kept it.
    #[serde(skip)]
    pub(crate) boot: Option<u32>,
}

impl FencingToken {
    pub(crate) fn new(pin: Pin, first: HoldNumber) -> Self {
        Self { image: pin.image, first, pin: Some(pin), boot: None }
    }

    /// For a user that has outlived a reboot of its service's host. A hold from that boot then counts as this host's.
    #[doc(hidden)]
    #[must_use]
    pub fn with_boot_id(self, boot_id: &str) -> Self {
        Self { boot: Some(boot_checksum(boot_id)), ..self }
    }

    /// The first hold number that can have been the user's, if it has held the image.
    pub(crate) fn first_hold(&self) -> Option<HoldNumber> {
        (self.first > HoldNumber(0)).then_some(self.first)
    }

    /// Whether the user may continue with what its name leads to now.
    pub(crate) fn admits(&self, now: Pin, is_snapshot: bool) -> Result<(), AdminError> {
        match self.pin {
            Some(pin) => pin.admits(now, is_snapshot),
            None if self.image == now.image => Ok(()),
            None => Err(AdminError::NotFound),
        }
    }
}

/// What a service knows of the user for whom it opens an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UserHistory {
    /// It has had the image.
    Returning(FencingToken),
    /// It has not: the service would have its token.
    New,
    /// It may have had the image, but the service keeps no tokens for its kind.
    Unknown,
}

impl UserHistory {
    /// The token of a returning user.
    pub fn token(self) -> Option<FencingToken> {
        match self {
            Self::Returning(token) => Some(token),
            Self::New | Self::Unknown => None,
        }
    }
}

impl From<Option<FencingToken>> for UserHistory {
    fn from(token: Option<FencingToken>) -> Self {
        token.map_or(Self::Unknown, Self::Returning)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_is_read_as_written_and_other_names_stay_whole() {
        let pin = Pin::new(ClusterId(0x1234_0000_00ab), ImageId(17), None, 2);
        assert_eq!(pin.to_string(), "000000ab-17-2");
        assert_eq!(Pin::split("a-1-2@s/000000ab-17-2"), ("a-1-2@s", Some(pin)));
        for name in ["vm1", "a-1-2", "trash/2", "ssd/vm-1-2", "vm1/", "vm1/ab-17"] {
            assert_eq!(Pin::split(name), (name, None));
        }
    }
}
