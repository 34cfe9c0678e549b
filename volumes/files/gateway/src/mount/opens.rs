//! Opens that the leader does not know of. A file is opened for reading under its lease alone, because no other host can remove it
//! without a recall. The open is *registered* before the lease ends, and soon in any case. If the mount is cut off before that,
//! the leader retains removed files until it has subscribed again.

use super::client::{MountClient, kernel_credentials};
use super::env::MountEnv;
use files_protocol::{Credentials, Handle, Op, Reply};
use futures_util::{StreamExt, stream};
use std::rc::Rc;

/// The interval at which opens are registered, in milliseconds.
const REGISTRATION_MS: u64 = 1_000;
const CONCURRENT_REGISTRATIONS_MAX: usize = 64;

impl<E: MountEnv> MountClient<E> {
    /// Tells the leader of those of these files that are open without its knowledge.
    pub async fn register_opens(self: &Rc<Self>, files: &[Handle]) {
        let register = async |file: &Handle| {
            let file = *file;
            if self.is_unregistered(file) {
                self.run_detached(async move |client| client.register_open(file).await).await;
            }
        };
        stream::iter(files).for_each_concurrent(CONCURRENT_REGISTRATIONS_MAX, register).await;
    }

    async fn register_open(self: &Rc<Self>, file: Handle) {
        if self.mark_registered(file) {
            let open = async |leased: &Credentials| {
                self.env.call(leased, file, Op::Open { read: false, write: false }).await
            };
            // This fails for a file that was removed after the mount's client had expired, which is stale from now on.
            let _ = self.with_lease(&kernel_credentials(), file, None, open).await;
        }
    }

    /// Never returns.
    pub async fn register_opens_periodically(self: Rc<Self>) {
        loop {
            // Most opens have ended before their turn comes.
            let files = self.unregistered_files();
            self.env.sleep(REGISTRATION_MS).await;
            self.register_opens(&files).await;
        }
    }

    /// The mount's own removals recall nothing, so this precedes them.
    pub async fn register_before_removal(self: &Rc<Self>, directory: Handle, op: &Op) {
        let (directory, name) = match op {
            Op::Remove { name, .. } => (directory, name),
            Op::Rename { to, to_name, .. } => (*to, to_name),
            _ => return,
        };

        let found = self.cache.borrow().find(directory, name, self.env.now());
        let candidates = match found {
            Some(inode) => inode.map(|inode| self.live(inode)).into_iter().collect(),
            None => self.unregistered_files(),
        };
        self.register_opens(&candidates).await;
    }

    /// A removed file loses its lease without a recall. If it was opened meanwhile, the leader still retains it.
    pub async fn register_after_removal(self: &Rc<Self>, reply: &Reply) {
        for inode in reply.removed_files() {
            self.register_opens(&[self.live(inode)]).await;
        }
    }
}
