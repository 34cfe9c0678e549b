//! Warnings that name a file by its path, which only the leader knows.

use super::client::MountClient;
use super::env::MountEnv;
use super::interrupt::abort_on;
use files_protocol::{Body, Inode, Op, Reply};
use std::rc::Rc;

/// After this time, in milliseconds, a warning goes without the path.
const PATH_WAIT_MS: u64 = 5_000;

impl<E: MountEnv> MountClient<E> {
    pub(super) fn warn_about(self: &Rc<Self>, inode: Inode, message: String) {
        let client = self.clone();
        self.env.spawn(async move {
            let answer =
                abort_on(client.env.sleep(PATH_WAIT_MS), client.call_as_holder(Op::PathOf(inode))).await;
            let path = match &answer {
                Some(Ok(Reply { body: Body::Bytes(path), .. })) => Some(String::from_utf8_lossy(path)),
                _ => None,
            };
            tracing::warn!(path = path.as_deref(), inode = inode.0, "{message}");
        });
    }
}
