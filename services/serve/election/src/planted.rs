//! Deliberate bugs, for proving that the simulator sees them.

/// A bug that `reactor::Planted` can switch on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// The lease is counted from the arrival of a renewal's reply.
    LeaseCountedFromReply,
    /// The address is kept when the lease lapses.
    AddressOutlivesLease,
    /// The address is added as soon as the watch shows the own claim.
    WatchGrantsAddress,
    /// The holder does not look at its link.
    CarrierIgnored,
    /// The address is taken without probes.
    ProbesSkipped,
    /// The holder never gives way to a service that answers more.
    NeverYields,
    /// A service that has failed to add the address continues offering itself.
    FailedCandidateStays,
    /// The address is announced only once.
    AnnouncedOnce,
    /// A volume is not tried again after a failure.
    FailureIsFinal,
    /// The leader of a stopped volume runs on.
    StoppedVolumeLed,
    /// Only the services that run now limit the format.
    RestartOverlooked,
    /// A service that has just started, or was cut off, believes that it has seen all others.
    BlindTimeOverlooked,
    /// A leader stays where its clients miss it.
    MissedLeaderStays,
    /// The address stays on an excluded host.
    ExcludedHolderStays,
    /// A volume that is needed gets a leader only if a cache has room.
    DemandIgnored,
    /// A store's own work brings it no leader.
    StoresNeverVisited,
    /// A volume that nobody needs gets no leader, even if a cache has room.
    CacheNeverFilled,
    /// Idle leaders stay beyond the size of the cache.
    IdleLeaderStays,
    /// The leader of a volume that is mounted but quiet counts as idle.
    NeededLeaderRetires,
    /// Idle leaders keep their slots while a volume that is needed finds none.
    CacheNeverShrinks,
    /// A service fills its cache with volumes that it will give away, although their better host would not take them.
    FaultyHostFillsCache,
    /// The pause after a failure ends as soon as the cache is full for a moment.
    FullCacheEndsPause,
}

impl Bug {
    pub const ALL: &[Self] = &[
        Self::LeaseCountedFromReply,
        Self::AddressOutlivesLease,
        Self::WatchGrantsAddress,
        Self::CarrierIgnored,
        Self::ProbesSkipped,
        Self::NeverYields,
        Self::FailedCandidateStays,
        Self::AnnouncedOnce,
        Self::FailureIsFinal,
        Self::StoppedVolumeLed,
        Self::RestartOverlooked,
        Self::BlindTimeOverlooked,
        Self::MissedLeaderStays,
        Self::ExcludedHolderStays,
        Self::DemandIgnored,
        Self::StoresNeverVisited,
        Self::CacheNeverFilled,
        Self::IdleLeaderStays,
        Self::NeededLeaderRetires,
        Self::CacheNeverShrinks,
        Self::FaultyHostFillsCache,
        Self::FullCacheEndsPause,
    ];
}
