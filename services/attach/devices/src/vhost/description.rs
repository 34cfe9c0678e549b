//! What a machine is told about its disk: the features that it may choose from, and the disk's configuration.

use super::VhostError;
use super::device::QUEUES;
use super::request::SECTOR_BYTES;
use super::ring::Suppression;
use drystone::MAX_IO_BYTES;
use vhost::vhost_user::message::VhostUserVirtioFeatures;
use virtio_bindings::virtio_blk::*;
use virtio_bindings::virtio_config::{VIRTIO_F_ANY_LAYOUT, VIRTIO_F_VERSION_1};
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// Buffers of a request that the machine is told of: with its header and its status, they fit QEMU's default queue of 128.
const SEGMENTS: u32 = 126;

const LOG_ALL: u64 = VhostUserVirtioFeatures::LOG_ALL.bits();
const PROTOCOL_FEATURES: u64 = VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();
const EVENT_INDEX: u64 = 1 << VIRTIO_RING_F_EVENT_IDX;

/// What every disk can do. Whatever is answered is durable, so there is no flush. QEMU offers legacy drivers any layout without
/// asking, and passes their choice on.
const COMMON: u64 = 1 << VIRTIO_BLK_F_SEG_MAX
    | 1 << VIRTIO_BLK_F_BLK_SIZE
    | 1 << VIRTIO_BLK_F_TOPOLOGY
    | 1 << VIRTIO_BLK_F_MQ
    | 1 << VIRTIO_BLK_F_DISCARD
    | 1 << VIRTIO_BLK_F_WRITE_ZEROES
    | 1 << VIRTIO_F_ANY_LAYOUT
    | 1 << VIRTIO_F_VERSION_1
    | 1 << VIRTIO_RING_F_INDIRECT_DESC
    | LOG_ALL
    | PROTOCOL_FEATURES;

/// The bits of a disk's features.
pub fn offered(is_read_only: bool, has_event_index: bool) -> u64 {
    let read_only = if is_read_only { 1 << VIRTIO_BLK_F_RO } else { 0 };
    let event_index = if has_event_index { EVENT_INDEX } else { 0 };
    COMMON | read_only | event_index
}

/// What QEMU and the machine have chosen, as far as it changes how the disk works.
#[derive(Clone, Copy)]
pub struct Features {
    pub suppression: Suppression,
    pub is_migrating: bool,
    /// Otherwise no message can enable a queue, as with QEMU before 7.2.
    pub has_protocol_features: bool,
}

impl Features {
    pub fn accepted(bits: u64, is_read_only: bool) -> Result<Self, VhostError> {
        // A running machine keeps its features if the service restarts without `--event-index`.
        if bits & !offered(is_read_only, true) != 0 {
            return Err(VhostError::Protocol("a feature that was not offered"));
        }

        Ok(Self {
            suppression: if bits & EVENT_INDEX == 0 { Suppression::Flags } else { Suppression::EventIndex },
            is_migrating: bits & LOG_ALL != 0,
            has_protocol_features: bits & PROTOCOL_FEATURES != 0,
        })
    }
}

/// The configuration of a disk of this size, as the machine reads it.
pub fn config(disk_bytes: u64) -> Vec<u8> {
    const BLOCK_SECTORS: u32 = BLOCK_BYTES as u32 / SECTOR_BYTES as u32;
    const OBJECT_SECTORS: u32 = OBJECT_BYTES as u32 / SECTOR_BYTES as u32;
    const OPERATION_SECTORS: u32 = (MAX_IO_BYTES / SECTOR_BYTES) as u32;

    let config = virtio_blk_config {
        capacity: (disk_bytes / SECTOR_BYTES).to_le(),
        seg_max: SEGMENTS.to_le(),
        blk_size: (SECTOR_BYTES as u32).to_le(),
        physical_block_exp: BLOCK_SECTORS.ilog2() as u8,
        min_io_size: (BLOCK_SECTORS as u16).to_le(),
        opt_io_size: OBJECT_SECTORS.to_le(),
        num_queues: QUEUES.to_le(),
        max_discard_sectors: OPERATION_SECTORS.to_le(),
        max_discard_seg: 1u32.to_le(),
        discard_sector_alignment: BLOCK_SECTORS.to_le(),
        max_write_zeroes_sectors: OPERATION_SECTORS.to_le(),
        max_write_zeroes_seg: 1u32.to_le(),
        write_zeroes_may_unmap: 1,
        ..virtio_blk_config::default()
    };
    // SAFETY: the structure is packed and has only numbers, so all of its bytes are initialised.
    unsafe { std::slice::from_raw_parts((&raw const config).cast(), size_of_val(&config)) }.to_vec()
}
