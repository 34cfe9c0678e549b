//! The seam between a mount and its surroundings: the cluster, the kernel, time and tasks.

use super::dependents::ProcessGroup;
use crate::{FilesProtocol, WriteKind};
use files_protocol::{Answer, Attr, Credentials, Error, Handle, Op};
use reactor::{IoBuf, Mono};
use volume_client::{ChangeLog, TaskId};

/// The number by which the kernel names an open file description.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FileHandle(pub u64);

/// A thread that runs or waits for a CPU.
pub struct RunnableThread {
    pub id: u32,
    /// The CPU time that it has had so far.
    pub cpu_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AccessMode {
    #[default]
    ReadOnly,
    WriteOnly,
    ReadWrite,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct OpenFlags {
    pub mode: AccessMode,
    /// The open is that of an `execve`.
    pub executes: bool,
    pub truncates: bool,
    pub is_exclusive: bool,
    pub is_direct: bool,
    /// Writes are exempt from write-back.
    pub is_sync: bool,
}

/// Each notification writes back the dirty pages that it drops, and makes the kernel discard the file's attributes that are in flight.
#[derive(Clone, Copy)]
pub enum Notification {
    InvalidateAll,
    InvalidateRange {
        offset: u64,
        len: u32,
    },
    /// Raises the size. FUSE can only do that by storing data at the new end.
    Extend {
        last_offset: u64,
        last_byte: u8,
    },
}

/// Keeps the notifications about one file in order.
pub type NotificationGuard = tokio::sync::OwnedMutexGuard<()>;

/// FUSE implements this with a gateway and the kernel, and the simulator with models of both.
#[allow(async_fn_in_trait, reason = "the futures never leave their thread")]
pub trait MountEnv: 'static {
    fn now(&self) -> Mono;

    async fn sleep(&self, ms: u64);

    fn random(&self) -> u64;

    /// Tasks are first polled in the order in which they were spawned.
    fn spawn(&self, task: impl Future<Output = ()> + 'static) -> TaskId;

    /// This and the next two work like their namesakes in [`files_protocol::Files`].
    async fn call(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer;

    async fn read(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), Error>;

    async fn write(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: Option<u64>,
        bytes: &[u8],
        kind: WriteKind,
    ) -> Answer;

    /// Lends the volatile changes since the last `Op::Sync`. `None` if the file system is gone.
    fn with_change_log<T>(&self, inspect: impl FnOnce(&mut ChangeLog<FilesProtocol>) -> T) -> Option<T>;

    /// Makes the kernel ask for a file's attributes, and discard those in flight. This waits for no request.
    fn invalidate_attr(&self, file: Handle);

    /// Waits for the reads and write-backs of the pages. The guard is held until the kernel is done, even if the caller is dropped.
    async fn notify(
        &self,
        file: Handle,
        notification: Notification,
        guard: NotificationGuard,
    ) -> std::io::Result<NotificationGuard>;

    /// Whether a thread has a fatal signal. `None` if it cannot be seen.
    fn is_dying(&self, thread: u32) -> Option<bool>;

    fn supplementary_groups(&self, thread: u32) -> Vec<u32>;

    fn process_group(&self, thread: u32) -> ProcessGroup;

    fn is_alive(&self, group: ProcessGroup) -> bool;

    /// The runnable ones among these threads and among those that carry their requests or a notification.
    fn runnable_threads(&self, threads: &[u32]) -> Vec<RunnableThread>;

    /// Whether an unanswered read of pages is known to be one whose error the kernel ignores.
    fn is_read_ahead(&self, thread: u32, len: u32) -> bool;
}
