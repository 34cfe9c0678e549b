//! The production environment: one loop per core on one io_uring.
//!
//! `core` is the loop, `ring` its io_uring, `polled` a second one for drives that are polled, and `probe` what the kernel
//! offers for them. `epoll` stands in for io_uring where that is refused, and `choice` decides when it does.
//! `disk_file` and `disk` are the drives, `ballast` the space kept for sparse ones, `device` what the kernel says of them, `links` which
//! connections there are, `mesh` the rings between cores, `transport` the seam behind which `net-tcp` and `net-rdma` live. `launch`
//! starts a node's cores on threads that glommio pins; `foreign` drives the same loop from somebody else's thread (fio,
//! QEMU), for which `host_thread` can make one.
//!
//! Nothing outside this module and the transports names io_uring, glommio, sockets or threads. Start
//! reading at `core`.

mod ballast;
mod busy;
mod choice;
mod clock;
mod core;
mod device;
mod disk;
mod disk_file;
mod epoll;
mod error;
mod eventfd;
mod foreign;
mod heap;
mod host_thread;
mod idle;
mod late_disks;
mod launch;
mod links;
mod memory;
mod mesh;
pub mod open_files;
mod options;
mod polled;
mod probe;
mod ring;
mod rng;
pub mod spsc;
mod stats;
mod timers;
mod transfer;
mod transport;
pub mod whole_files;

pub use self::choice::Backend;
pub use self::core::host_queues::HostQueues;
pub use self::device::{Device, DeviceError};
pub use self::disk::DISK_OPS_MAX;
pub use self::disk_file::{DiskFile, DiskOpenError};
pub use self::error::CoreError;
pub use self::foreign::ForeignCore;
pub use self::heap::{CountingHeap, allocations_of_this_thread};
pub use self::host_thread::HostThread;
pub use self::late_disks::{LATE_DISKS_MAX, LateDisks, TooManyDisks};
pub use self::launch::{
    CorePlan, Cpu, LaunchError, Running, ServiceFactory, TransportFactory, allowed_cpus, launch,
};
pub use self::links::{Link, LinkLoss, LinkSocket, LinkState, LinkTable, SocketRef};
pub use self::mesh::{OUTSIDE, Poster};
pub use self::options::CoreOptions;
pub use self::polled::Polling;
pub use self::probe::{probe_block_commands, probe_io_uring};
pub use self::ring::Ring;
pub use self::stats::{CoreStats, Counter, STALL_NS};
pub use self::transfer::TransferLimits;
pub use self::transport::{NoTransport, Polled, Transport, TransportIo};
pub use memory::{available_memory, release_free_memory};
