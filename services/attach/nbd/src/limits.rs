//! The bounds that clients live within, and the size of a sector.

use client::MAX_IO_BYTES;

/// The smallest piece that clients may read and write, in bytes, and what offsets and lengths are multiples of.
pub const SECTOR_BYTES: u32 = wire::SECTOR_BYTES as u32;
/// The size from which on writes cost no reading, in bytes.
pub const PREFERRED_BYTES: u32 = wire::BLOCK_BYTES as u32;
/// Longest read or write, in bytes: what the client library takes, and what every NBD client may count on.
pub const PAYLOAD_BYTES_MAX: u32 = MAX_IO_BYTES as u32;

/// Connections of one thread: a host's virtual machines with a few disks each. A further one takes the place of one that has
/// yet to prove its key for TLS, or else is closed.
pub const CONNECTIONS_MAX: usize = 512;
/// Requests of one connection in flight; a client that sends more is not read on until some are answered.
pub const REQUESTS_MAX: usize = 256;
/// Bytes of one connection's reads and writes that are in flight or wait for the client to take them. One request may always
/// go, however long it is.
pub const CONNECTION_BYTES_MAX: usize = 8 << 20;
/// Bytes that an image may have in flight however much the others hold. Where the arena is used up, they come from the heap.
pub const RESERVED_BYTES: usize = 2 << 20;
/// Reads and writes are handled in pieces of at most this many bytes: the largest buffer that an arena has.
pub const PIECE_BYTES: usize = reactor::buf::ARENA_BUF_BYTES_MAX;
/// Pieces of one long trim or write-zeroes that are in flight: the others' requests need places, too.
pub const ZERO_PIECES_MAX: u32 = 4;
/// The same for a block status request.
pub const STATUS_PIECES_MAX: usize = 4;
/// Extents in one context from which on a block status request is answered as far as it has come. Clients ask for the rest.
pub const EXTENTS_MAX: usize = 1 << 16;
/// Bytes of one connection's writes that wait for space in the pool. A further write is not read, nor what follows it.
pub const WAITING_BYTES_MAX: usize = 32 << 20;
/// Buffers that the service's core should have. Half is for reads. Memory is taken when first used.
pub const ARENA_BYTES: usize = 512 << 20;

/// Options that a client may send before it chooses an image.
pub const OPTIONS_MAX: u32 = 4096;
/// Data of one option, in bytes: a name and a long list of queries. More is skipped, and answered with an error.
pub const OPTION_BYTES_MAX: u32 = 64 << 10;
/// Longest string of the protocol, in bytes.
pub const STRING_BYTES_MAX: usize = 4096;
/// Dirty bitmaps that a client may name at once: each is one more operation for every block status request.
pub const BITMAPS_MAX: usize = 8;
/// Keys in one answer of the metadata store: a page of images, or the dirty bitmaps that a client is told of.
pub const LIST_MAX: u32 = 1000;
/// Images named to a client that asks for the list. With more it is refused.
pub const LISTED_IMAGES_MAX: usize = 100_000;
/// How long a client may take to choose an image, in milliseconds.
pub const HANDSHAKE_MS: u64 = 60_000;
/// Shortest time between two warnings of clients that fail in TLS, in milliseconds.
pub const TLS_WARNING_MS: u64 = 60_000;
