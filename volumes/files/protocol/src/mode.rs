//! The two kinds of POSIX ACL, and what a mode says about them.

use serde::{Deserialize, Serialize};

/// The longest ACL, as an extended attribute. It has 511 entries, and is all that FUSE carries with pages of 4 KiB.
pub const ACL_BYTES_MAX: usize = 4096;

const MODE_BITS: u32 = 0o7777;
const PERMISSION_BITS: u32 = 0o777;
const WITHHELD_SHIFT: u32 = 18;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AclKind {
    /// Decides who may use the file.
    Access,
    /// Is inherited by what is created in the directory.
    Default,
}

impl AclKind {
    pub const ALL: [Self; 2] = [Self::Access, Self::Default];

    pub fn xattr_name(self) -> &'static [u8] {
        match self {
            Self::Access => b"system.posix_acl_access",
            Self::Default => b"system.posix_acl_default",
        }
    }

    pub fn of_xattr(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.xattr_name() == name)
    }

    /// The bit of an [`ExtendedMode`] that says that the file has such an ACL.
    pub const fn flag(self) -> u32 {
        match self {
            Self::Access => 1 << 16,
            Self::Default => 1 << 17,
        }
    }
}

/// A mode that is safe in the hands of a release without ACLs, which looks only at the low twelve bits.
///
/// Those lack the *withheld* permissions, which stand in bits 18 to 26. A file withholds what its ACL denies to anybody in the
/// class, and a creation withholds its umask. Bits 16 and 17 are [`AclKind::flag`]. A plain mode is also an extended one.
/// This form is stored, sent in `Op::Create`, and returned to callers with `is_kernel_checked`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExtendedMode(pub u32);

impl ExtendedMode {
    /// The mode of a creation. The umask applies unless the directory has a default ACL.
    pub fn with_umask(mode: u32, umask: u32) -> Self {
        Self::default().with_mode(mode, umask)
    }

    /// Replaces all but the flags.
    pub fn with_mode(self, mode: u32, withheld: u32) -> Self {
        let flags = self.0 & (AclKind::Access.flag() | AclKind::Default.flag());
        let withheld = withheld & mode & PERMISSION_BITS;
        Self(flags | (mode & MODE_BITS & !withheld) | (withheld << WITHHELD_SHIFT))
    }

    pub fn with_acl(self, kind: AclKind, is_present: bool) -> Self {
        Self(if is_present { self.0 | kind.flag() } else { self.0 & !kind.flag() })
    }

    pub fn has_acl(self, kind: AclKind) -> bool {
        self.0 & kind.flag() != 0
    }

    pub fn withheld(self) -> u32 {
        (self.0 >> WITHHELD_SHIFT) & PERMISSION_BITS
    }

    /// The mode that applies where there are no ACLs.
    pub fn fallback(self) -> u32 {
        self.0 & MODE_BITS
    }

    /// The mode as `stat` shows it, or as `open` was given it.
    pub fn full(self) -> u32 {
        self.fallback() | self.withheld()
    }
}
