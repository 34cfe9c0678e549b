//! The bounds that a client works within.

/// Longest read, write, discard or write-zeroes in one operation: 256 objects, so that one operation
/// cannot use up the parts of all others.
pub const MAX_IO_BYTES: u64 = 32 << 20;
/// Operations accepted and not yet polled. fio at depth 1024 with several images stays below.
pub const OPS_MAX: usize = 4096;
/// Parts (pieces of operations within one object) accepted and not finished: sixteen longest operations
/// are split at once, everything else is refused as `Busy` until some finish.
pub const PARTS_MAX: usize = 8192;
/// Probes (`io::probes`) at once, which do not count as parts here. Without one, an empty range costs a request for each object.
pub(crate) const PROBES_MAX: usize = 1024;
/// Parts sent and not answered. Bounds what a read burst can make the nodes send at us; below a
/// connection's send queue (4096 frames), so that one node taking all of it cannot refuse.
pub const IN_FLIGHT_MAX: usize = 1024;
/// Images open at once in one client.
pub const IMAGES_MAX: usize = 1024;
/// Tries of a part that ends in a checksum mismatch or a device error, before the caller hears of it.
pub const FAULT_TRIES_MAX: u8 = 4;
