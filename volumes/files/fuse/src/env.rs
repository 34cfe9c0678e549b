//! The surroundings of a real mount.

use crate::callers;
use crate::convert::NodeIds;
use crate::notify::Notifications;
use files_gateway::mount::{self, MountEnv, Notification, NotificationGuard, ProcessGroup, RunnableThread};
use files_gateway::{ChangeLog, FilesProtocol, Gateway, TaskId, WriteKind};
use files_protocol::{Answer, Attr, Credentials, Error, Files, Handle, Op};
use reactor::{IoBuf, Mono};

pub type MountClient = mount::MountClient<FuseEnv>;
pub type RequestContext = mount::RequestContext<FuseEnv>;

pub struct FuseEnv {
    pub gateway: Gateway,
    pub nodes: NodeIds,
    pub notifications: Notifications,
}

impl FuseEnv {
    pub fn new(gateway: Gateway, nodes: NodeIds) -> Self {
        Self { gateway, nodes, notifications: Notifications::default() }
    }
}

impl MountEnv for FuseEnv {
    fn now(&self) -> Mono {
        self.gateway.now()
    }

    async fn sleep(&self, ms: u64) {
        self.gateway.sleep(ms).await;
    }

    fn random(&self) -> u64 {
        self.gateway.with_env(|env| env.random())
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) -> TaskId {
        self.gateway.spawn(task)
    }

    async fn call(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        self.gateway.call(credentials, handle, op).await
    }

    async fn read(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), Error> {
        self.gateway.read(credentials, file, offset, len).await
    }

    async fn write(
        &self,
        credentials: &Credentials,
        file: Handle,
        offset: Option<u64>,
        bytes: &[u8],
        kind: WriteKind,
    ) -> Answer {
        let buf = IoBuf::from_vec(bytes.to_vec()).map_err(|_| Error::Io)?;
        self.gateway.write_buffer(credentials, file, offset, buf, kind).await
    }

    fn with_change_log<T>(&self, inspect: impl FnOnce(&mut ChangeLog<FilesProtocol>) -> T) -> Option<T> {
        self.gateway.with_change_log(self.nodes.root.image, inspect)
    }

    fn invalidate_attr(&self, file: Handle) {
        self.notifications.invalidate_attr(self.nodes.node(file));
    }

    async fn notify(
        &self,
        file: Handle,
        notification: Notification,
        guard: NotificationGuard,
    ) -> std::io::Result<NotificationGuard> {
        self.notifications.send(&self.gateway, self.nodes.node(file), notification, guard).await
    }

    fn process_group(&self, thread: u32) -> ProcessGroup {
        callers::process_group(thread)
    }

    fn is_alive(&self, group: ProcessGroup) -> bool {
        callers::is_alive(group)
    }

    fn runnable_threads(&self, threads: &[u32]) -> Vec<RunnableThread> {
        callers::runnable_threads(threads)
    }

    fn is_read_ahead(&self, thread: u32, len: u32) -> bool {
        callers::is_read_ahead(thread, len)
    }

    fn is_dying(&self, thread: u32) -> Option<bool> {
        callers::is_dying(thread)
    }

    fn supplementary_groups(&self, thread: u32) -> Vec<u32> {
        callers::supplementary_groups(thread)
    }
}
