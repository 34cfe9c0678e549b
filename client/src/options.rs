//! Choices of whoever creates a client.

use crate::error::AdminError;
use crate::planted::Bug;
use placement::{Image, ImageState};
use reactor::Planted;

/// What to do when a slice of the PG is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OnNoSpace {
    /// Complete the operation with `IoError::NoSpace`.
    #[default]
    Fail,
    /// Try again until there is space: what a virtual machine wants that must not see an error.
    Wait,
}

/// What an image may be used for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OpenMode {
    /// Everything but deleting objects.
    #[default]
    ReadWrite,
    /// Reads and flushes.
    ReadOnly,
    /// As `ReadWrite`, with nobody beside: other clients cannot change the image while this one has it open. Refused while
    /// another one that lives holds it.
    Exclusive,
    /// As `Exclusive`, from whoever holds it: once the image is open, nothing that the former holder sends changes it.
    TakeOver,
    /// As `Exclusive`, beginning with the first change: until then another client may hold the image, and loses it with that.
    /// For the destination of a live migration.
    Successor,
    /// Everything, also while the image is marked as being removed: for removal itself.
    Removal,
    /// As `ReadWrite`, also while the image is being imported: for the import itself.
    Import,
    /// As `ReadOnly`, in any state and without counting as a user: for scans and flattening.
    Maintenance,
}

impl OpenMode {
    /// This mode for an image, and `ReadOnly` for `image@snapshot`.
    pub fn for_name(self, name: &str) -> Self {
        if self.writes() && name.contains('@') { Self::ReadOnly } else { self }
    }

    pub(crate) fn writes(self) -> bool {
        !matches!(self, Self::ReadOnly | Self::Maintenance)
    }

    /// Whether this is the mode of a command that works on the image, and not of somebody who uses it as a disk.
    pub(crate) fn is_administrative(self) -> bool {
        matches!(self, Self::Removal | Self::Import | Self::Maintenance)
    }

    /// Whether an image or one of its snapshots can be used in this mode. An import changes no snapshot.
    pub(crate) fn admits_at(self, image: &Image, snapshot: Option<wire::Layer>) -> Result<(), AdminError> {
        if snapshot.is_some() && image.state() == ImageState::Importing { Ok(()) } else { self.admits(image) }
    }

    /// Whether an image can be used in this mode.
    pub(crate) fn admits(self, image: &Image) -> Result<(), AdminError> {
        match (image.state(), self) {
            (ImageState::Damaged, _) => Err(AdminError::Damaged),
            (ImageState::Ready, _)
            | (_, Self::Removal | Self::Maintenance)
            | (ImageState::Importing, Self::Import) => Ok(()),
            (ImageState::Importing, _) => Err(AdminError::Importing),
            (ImageState::Removing | ImageState::Trashed, _) => Err(AdminError::Removing),
        }
    }
}

/// How a client behaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// Milliseconds after which an operation ends with `IoError::TimedOut`; `None` tries forever.
    pub io_timeout_ms: Option<u64>,
    /// Milliseconds that opening an image or a metadata request may take.
    pub admin_timeout_ms: u64,
    /// What to do when a slice is full.
    pub on_no_space: OnNoSpace,
    /// A deliberate bug, for proving that the simulator sees it.
    #[cfg(feature = "planted")]
    pub bug: Option<Bug>,
}

impl Options {
    /// The switch for `bug`. It is not a field itself, because programs build `Options` by naming all of its fields.
    #[inline]
    pub(crate) fn planted(&self) -> Planted<Bug> {
        #[cfg(feature = "planted")]
        return self.bug.into();
        #[cfg(not(feature = "planted"))]
        Planted::none()
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            io_timeout_ms: None,
            admin_timeout_ms: 10_000,
            on_no_space: OnNoSpace::Fail,
            #[cfg(feature = "planted")]
            bug: None,
        }
    }
}
