//! The mount as a holder of cache leases: it renews them, lets the kernel rely on them, and gives them back.

use super::client::MountClient;
use super::env::MountEnv;
use super::interrupt::abort_on;
use super::planted::Bug;
use files_protocol::{Answer, Attr, Body, Credentials, Error, FLUSH_RECALL, Handle, Inode, LeaseMode, Op};
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, future};
use reactor::Mono;
use std::rc::Rc;
use std::time::Duration;
use volume_client::TaskId;

/// The pause after the leader has refused a subscription, in milliseconds.
const RETRY_MS: u64 = 1_000;
/// How long a recall waits for the kernel to drop pages. Reads do not depend on that.
const PAGES_WAIT_MS: u64 = 500;
/// A sleep of this length that takes twice as long counts as a suspension of the host.
const SUSPENSION_CHECK_MS: u64 = 1_000;

/// A change whose answer the cache has not seen. If its caller is killed first, the mount gives up its leases.
struct PendingChange<'a, E: MountEnv>(Option<&'a MountClient<E>>);

impl<E: MountEnv> Drop for PendingChange<'_, E> {
    fn drop(&mut self) {
        if let Some(client) = self.0 {
            client.give_up_leases();
        }
    }
}

impl<E: MountEnv> MountClient<E> {
    /// Stops relying on the leases at once, and has `hold_leases` subscribe again.
    pub(super) fn give_up_leases(&self) {
        self.cache.borrow_mut().reset(None);
        self.out_of_step.notify_one();
    }

    /// Awaits the leader's answer to an operation, and lets the cache learn from it.
    pub async fn learn_from(&self, handle: Handle, op: &Op, call: impl Future<Output = Answer>) -> Answer {
        let miss = self.cache.borrow().miss(handle);
        let mut pending = PendingChange(op.changes_files().then_some(self));

        let mut answer = call.await;
        if self.cache.borrow_mut().learn(miss, op, &mut answer).is_ok() {
            pending.0.take();
        }
        answer
    }

    /// The attributes of a file that has a lease.
    pub fn leased_attr(&self, handle: Handle) -> Option<Attr> {
        self.cache.borrow().lease(handle, self.env.now()).map(|(attr, _)| attr)
    }

    /// Whether the kernel may use attributes without asking. It would lag behind this host's own writes, and skip the check of pages.
    pub fn may_keep_attr(&self, attr: &Attr) -> bool {
        let handle = Handle { generation: 0, ..attr.handle };
        let opens = self.opens_of(handle);
        let has_old_pages = opens.is_cached
            && self.inodes.get(handle).is_some_and(|inode| inode.pages_ctime.get() < attr.ctime);

        self.leased_attr(handle) == Some(*attr)
            && !opens.is_writable
            && !has_old_pages
            && self.timeouts.borrow().has_shown_acl(attr)
    }

    /// The timeout for the reply to a `GETATTR`. Nothing may be awaited between this and the reply.
    pub fn attr_timeout(&self, attr: &Attr) -> Duration {
        if attr.handle.snapshot.is_some() {
            return Duration::ZERO;
        }

        let valid_until = self.may_keep_attr(attr).then(|| self.cache.borrow().valid_until());
        self.timeouts.borrow_mut().for_attr(attr, valid_until, self.env.now())
    }

    /// The same for a name that leads to a file, or to none.
    pub fn name_timeout(&self, directory: Handle, name: &[u8], file: Option<Handle>) -> Duration {
        let now = self.env.now();
        let cache = self.cache.borrow();
        let inode = file.map(|file| file.inode);

        // The file's own lease still covers the name after this host has moved it into another directory.
        let is_leased = cache.find(directory, name, now) == Some(inode)
            && file.is_none_or(|file| cache.lease(file, now).is_some());
        self.timeouts.borrow_mut().for_name(
            directory.inode,
            inode,
            is_leased.then(|| cache.valid_until()),
            now,
        )
    }

    /// Makes the kernel ask for a file's attributes again.
    pub fn invalidate_attr(&self, inode: Inode) {
        if self.timeouts.borrow_mut().take_attr(inode, self.env.now()) {
            self.env.invalidate_attr(self.live(inode));
        }
    }

    /// Returns the task that holds the leases, unless the mount caches nothing.
    pub fn start_caching(self: &Rc<Self>) -> Option<TaskId> {
        let holder = self.env.spawn(self.clone().hold_leases(self.lease_mode?));
        self.env.spawn(self.clone().register_opens_periodically());
        self.env.spawn(self.clone().watch_for_suspension());
        if self.is_write_back() {
            self.env.spawn(self.clone().sync_periodically());
        }
        Some(holder)
    }

    /// Keeps the mount subscribed, and never returns.
    async fn hold_leases(self: Rc<Self>, mode: LeaseMode) {
        loop {
            // The leader may be unable to write, or have no room for another holder.
            let Ok((valid_until, _)) = self.call_for_term(Op::Subscribe(Some(mode))).await else {
                self.env.sleep(RETRY_MS).await;
                continue;
            };

            self.cache.borrow_mut().reset(Some(valid_until));
            abort_on(self.out_of_step.notified(), self.follow_recalls()).await;
            self.drop_caches().await;
        }
    }

    /// The kernel's timeouts stand still while the host is suspended, and leases do not. Never returns.
    async fn watch_for_suspension(self: Rc<Self>) {
        loop {
            let before = self.env.now();
            self.env.sleep(SUSPENSION_CHECK_MS).await;
            if self.env.now() < before.plus_ms(2 * SUSPENSION_CHECK_MS) {
                continue;
            }

            let inodes = self.timeouts.borrow().inodes();
            for inode in inodes {
                if self.timeouts.borrow_mut().take_attr(inode, before) {
                    self.env.invalidate_attr(self.live(inode));
                }
            }
        }
    }

    /// Ends the subscription, after `hold_leases` has been cancelled.
    pub async fn unsubscribe(self: &Rc<Self>, is_unmounted: bool) {
        if !is_unmounted {
            self.drop_caches().await;
        }
        // If this fails, the leases expire.
        let _ = self.call_as_holder(Op::Subscribe(None)).await;
    }

    pub async fn call_as_holder(&self, op: Op) -> Answer {
        self.env.call(&Credentials::default(), self.root, op).await
    }

    /// Returns the end of the new term, and the recalls.
    async fn call_for_term(&self, op: Op) -> Result<(Mono, Vec<Inode>), Error> {
        let sent_at = self.env.now();
        let Body::Recalls { valid_ms, inodes } = self.call_as_holder(op).await?.body else {
            return Err(Error::Io);
        };
        Ok((sent_at.plus_ms(valid_ms), inodes))
    }

    /// Renews the leases until they end. Unfinished returns end with them, or they could be taken for those of later recalls.
    async fn follow_recalls(self: &Rc<Self>) {
        let mut returns = FuturesUnordered::new();
        loop {
            let keep_returning = async {
                while returns.next().await.is_some() {}
                future::pending().await
            };
            let renewal = abort_on(keep_returning, self.call_for_term(Op::AwaitRecalls)).await;
            let Some(Ok((valid_until, mut recalled))) = renewal else { return };

            if recalled.contains(&FLUSH_RECALL) {
                recalled.retain(|inode| *inode != FLUSH_RECALL);
                returns.push(Either::Left(self.flush_for_snapshot()));
            }

            self.cache.borrow_mut().renew(valid_until, &recalled);
            if !recalled.is_empty() {
                returns.push(Either::Right(self.give_back(recalled)));
            }
        }
    }

    async fn flush_for_snapshot(self: &Rc<Self>) {
        self.flush_all().await;
        self.run_detached(async |client| client.write_back_mappings().await).await;

        // If this fails, so does the next renewal.
        let _ = self.call_as_holder(Op::Return(vec![FLUSH_RECALL])).await;
    }

    async fn give_back(self: &Rc<Self>, inodes: Vec<Inode>) {
        let files: Vec<Handle> =
            inodes.iter().map(|inode| self.live(*inode)).filter(|file| self.is_open(*file)).collect();
        let hand_over = files.iter().map(async |file| {
            self.flush(*file).await;
            abort_on(self.env.sleep(PAGES_WAIT_MS), self.drop_cached_pages(*file)).await;
        });
        future::join3(
            self.take_from_kernel(&inodes),
            self.register_opens(&files),
            future::join_all(hand_over),
        )
        .await;

        // If this fails, so does the next renewal.
        let _ = self.call_as_holder(Op::Return(inodes)).await;
    }

    /// Hands over all that only the leases have protected. Other hosts continue at the next `Op::Subscribe`.
    async fn drop_caches(self: &Rc<Self>) {
        self.cache.borrow_mut().reset(None);
        let inodes = self.timeouts.borrow().inodes();
        future::join(self.take_from_kernel(&inodes), self.flush_all()).await;
        self.report_failed_replays();

        // The cause may be that the mount was evicted, which this call deals with.
        let _ = self.call(&Credentials::default(), self.root, None, Op::Renew).await;
        self.register_opens(&self.unregistered_files()).await;
    }

    async fn take_from_kernel(&self, inodes: &[Inode]) {
        for inode in inodes {
            self.invalidate_attr(*inode);
        }

        let wait = self.timeouts.borrow_mut().recall_names(inodes, self.env.now());
        if self.planted.has(Bug::ReturnBeforeNamesExpire) {
            return;
        }
        if !wait.is_zero() {
            self.env.sleep(wait.as_millis() as u64).await;
        }
    }
}
