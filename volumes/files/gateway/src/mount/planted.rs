//! Deliberate bugs, for proving that the simulator sees them. `reactor::Planted` switches them on.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// An evicted mount continues writing under its next id.
    WriteAfterEviction,
    /// A program whose copy was lost can still remove the original.
    RemoveAfterLoss,
    /// A program whose new name was lost continues without an error.
    ChangeAfterLostName,
    /// A read of pages that meets a truncation is answered like any other.
    ShortReadAtOnce,
    /// A request for a lock overtakes the release of a closed file.
    LockBeforeRelease,
    /// A file whose writes were lost can still replace another.
    RenameAfterLoss,
    /// A lease is returned while the kernel still has its names.
    ReturnBeforeNamesExpire,
    /// A request that has overtaken the registration of its open finds a removed file stale.
    ForgoRevival,
}
