//! Zero-copy sends. The network card reads their bytes from our memory, again for each retransmission, until the peer has acknowledged
//! them. The kernel then posts a *notification*, which is a second completion.
//!
//! # Invariants
//!
//! - All memory of such a send belongs to its `PinnedSend` until the notification, even if its connection has ended by then.
//! - Memory whose notification never comes is never freed.
//! - Foreign memory is never sent this way, since holding a handle does not keep its owner from changing it.

use io_uring::cqueue;
use reactor::backend::CoreStats;
use reactor::invariant::OrBug;
use reactor::{ConnId, IoBuf, Mono};

/// `IORING_SEND_ZC_REPORT_USAGE`, since Linux 6.2: the notification tells whether the bytes were copied after all.
pub(crate) const REPORT_USAGE: u16 = 1 << 3;
/// `IORING_NOTIF_USAGE_ZC_COPIED`, in the result of a notification.
const USAGE_COPIED: i32 = 1 << 31;
/// For how long a connection copies after the kernel has copied or refused. Routes change, and so does the use of locked memory.
const PAUSE_MS: u64 = 60_000;

/// How a transport uses zero-copy sends. By default it does not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ZeroCopy {
    /// The most bytes that the kernel may hold at once. Further sends are copied, so peers that do not read cannot hold all buffers.
    pub pinned_bytes_max: usize,
    /// It continues where the kernel reports that it has copied, as on loopback. That costs time, and is for tests.
    pub is_forced: bool,
}

/// What one connection knows of its zero-copy sends.
#[derive(Default)]
pub(crate) struct ConnZeroCopy {
    /// Those that have not ended.
    pub(crate) pinned: usize,
    paused_until: Mono,
}

impl ConnZeroCopy {
    pub(crate) fn is_paused(&self, now: Mono) -> bool {
        now < self.paused_until
    }

    pub(crate) fn pause(&mut self, now: Mono) {
        self.paused_until = now.plus_ms(PAUSE_MS);
    }
}

/// The memory of one send.
#[derive(Default)]
pub(crate) struct PinnedMemory {
    /// A copy of the frames' heads, as the sender reuses its own buffer at once.
    pub(crate) heads: Vec<u8>,
    pub(crate) payloads: Vec<IoBuf>,
}

struct PinnedSend {
    conn: ConnId,
    memory: PinnedMemory,
    bytes: usize,
    awaits_result: bool,
    awaits_notification: bool,
}

/// What a completion of a zero-copy send means for its connection.
pub(crate) struct SendUpdate {
    pub(crate) conn: ConnId,
    /// As that of an ordinary send. A notification has none.
    pub(crate) result: Option<i32>,
    /// The connection is to copy for a while.
    pub(crate) pauses: bool,
    /// The send has ended, and its memory is released.
    pub(crate) is_released: bool,
}

/// Whether a send has failed only because it is a zero-copy one: the kernel or the socket has none, or too much memory is locked.
fn is_refusal(errno: i32) -> bool {
    matches!(errno, libc::EINVAL | libc::EOPNOTSUPP | libc::ENOMEM | libc::ENOBUFS)
}

/// A core's zero-copy sends that have not ended. `ZeroCopy::pinned_bytes_max` bounds their number, too.
#[derive(Default)]
pub(crate) struct PinnedSends {
    settings: ZeroCopy,
    sends: Vec<PinnedSend>,
    /// The indexes of those that have ended. Their vectors are used again.
    free: Vec<u32>,
    bytes: usize,
}

impl PinnedSends {
    pub(crate) fn new(settings: ZeroCopy) -> Self {
        Self { settings, sends: Vec::new(), free: Vec::new(), bytes: 0 }
    }

    #[inline]
    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        self.bytes + bytes <= self.settings.pinned_bytes_max
    }

    /// Adds a send, and returns its index and its empty memory.
    pub(crate) fn insert(
        &mut self,
        conn: ConnId,
        bytes: usize,
        stats: &CoreStats,
    ) -> (u32, &mut PinnedMemory) {
        self.bytes += bytes;
        stats.zero_copy_pinned_bytes.set(self.bytes as u64);

        let send =
            |memory| PinnedSend { conn, memory, bytes, awaits_result: true, awaits_notification: true };
        let index = match self.free.pop() {
            Some(index) => {
                let ended = &mut self.sends[index as usize];
                *ended = send(std::mem::take(&mut ended.memory));
                index
            }
            None => {
                self.sends.push(send(PinnedMemory::default()));
                self.sends.len() as u32 - 1
            }
        };
        (index, &mut self.sends[index as usize].memory)
    }

    /// Takes either of a send's completions.
    pub(crate) fn complete(
        &mut self,
        index: u32,
        result: i32,
        flags: u32,
        stats: &CoreStats,
    ) -> Option<SendUpdate> {
        let send = self.sends.get_mut(index as usize).or_bug()?;
        let mut update = SendUpdate { conn: send.conn, result: None, pauses: false, is_released: false };

        if cqueue::notif(flags) {
            let was_copied = result & USAGE_COPIED != 0;
            send.awaits_notification = false;
            stats.zero_copy_copied.add(u64::from(was_copied));
            update.pauses = was_copied && !self.settings.is_forced;
        } else {
            send.awaits_result = false;
            send.awaits_notification &= cqueue::more(flags);
            update.pauses = is_refusal(-result);
            update.result = Some(if update.pauses { 0 } else { result });
            stats.zero_copy_refusals.add(u64::from(update.pauses));
            stats.zero_copy_sends.add(u64::from(result > 0));
        }

        if !send.awaits_result && !send.awaits_notification {
            send.memory.heads.clear();
            send.memory.payloads.clear();
            self.bytes -= send.bytes;
            self.free.push(index);
            stats.zero_copy_pinned_bytes.set(self.bytes as u64);
            update.is_released = true;
        }
        Some(update)
    }
}

impl Drop for PinnedSends {
    /// The kernel continues sending after the core has stopped, and must not send whatever would be put there next.
    fn drop(&mut self) {
        for send in self.sends.drain(..).filter(|send| send.awaits_notification) {
            std::mem::forget(send.memory);
        }
    }
}
