//! The gateway as a holder of a file system's leases. It is one only while it has delegations or unstable writes there, since a
//! takeover waits for holders.
//!
//! Each delegation is either covered by a lease of the current subscription, or recalled. Unstable writes end before the next one.

use super::recall::{RETURN_ALL_MS, RETURN_MS, TIMER_MS};
use crate::wakers::{Wakers, unless};
use crate::{Host, Server};
use files_protocol::{Answer, Body, Credentials, FLUSH_RECALL, Files, Handle, LEASE_TERM_MS, LeaseMode, Op};
use placement::files::{Export, ExportedDirectory};
use reactor::Mono;
use std::future::poll_fn;
use std::task::Poll;
use wire::ImageId;

/// How long a takeover is held up for clients to acknowledge their recalls.
const ACKNOWLEDGE_MS: u64 = 500;
/// How long a subscription without delegations lasts.
const IDLE_MS: u64 = 5_000;
/// How long the first open waits for the subscription.
const SUBSCRIBE_MS: u64 = 500;
/// How long a leader that has refused a subscription is not asked again.
const REFUSED_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum DelegationTask {
    Subscribe(ImageId),
    /// Flushes a file and returns its lease, unless it has a delegation.
    ReturnLease(Handle),
    /// Flushes all files ahead of a snapshot.
    FlushAll(ImageId),
    Timer,
}

#[derive(Default)]
pub(super) struct Subscription {
    /// Until when delegations may be granted. This is `None` before the leader's first answer.
    valid_until: Option<Mono>,
    last_wanted: Mono,
    pub(super) waiters: Wakers,
}

impl<H: Host> Server<H> {
    pub(crate) fn next_delegation_task(&self) -> Option<DelegationTask> {
        self.state.borrow_mut().delegations.tasks.pop_front()
    }

    pub(crate) async fn run_delegation_task(&self, task: DelegationTask) {
        match task {
            DelegationTask::Subscribe(image) => self.run_subscription(image).await,
            DelegationTask::Timer => self.run_recall_timer().await,
            DelegationTask::FlushAll(image) => {
                let files = self.buffers.borrow().files_in(image);
                self.flush_files(&files).await;
                // This fails only if the leader no longer waits.
                _ = self.call_as_holder(image, Op::Return(vec![FLUSH_RECALL])).await;
            }
            DelegationTask::ReturnLease(file) => {
                let buffered = self.buffers.borrow().find(file);
                self.stop_buffering(buffered.as_slice()).await;

                if self.state.borrow().delegations_of(file).next().is_none() {
                    // This fails only if the lease is gone already.
                    _ = self.call_as_holder(file.image, Op::Return(vec![file.inode])).await;
                }
            }
        }
    }

    pub(crate) fn queue_lease_return(&self, file: Handle) {
        self.state.borrow_mut().delegations.tasks.push_back(DelegationTask::ReturnLease(file));
    }

    /// Subscribes if necessary. Returns whether leases can be used now.
    pub(crate) async fn ensure_subscribed(&self, image: ImageId) -> bool {
        {
            let delegations = &mut self.state.borrow_mut().delegations;
            let subscription = delegations.subscriptions.entry(image).or_insert_with(|| {
                delegations.tasks.push_back(DelegationTask::Subscribe(image));
                Subscription::default()
            });
            subscription.last_wanted = self.now();
        }

        let answered = self.wait_for_subscription(image, |subscription| subscription.valid_until.is_some());
        unless(self.host.sleep(SUBSCRIBE_MS), answered).await;
        self.is_subscribed(image)
    }

    pub(crate) fn is_subscribed(&self, image: ImageId) -> bool {
        let valid_until = self.with_subscription(image, |subscription| subscription.valid_until);
        valid_until.flatten().is_some_and(|until| self.now() < until)
    }

    pub(crate) fn has_subscriptions(&self) -> bool {
        !self.state.borrow().delegations.subscriptions.is_empty()
    }

    pub(crate) fn wake_subscriptions(&self) {
        for subscription in self.state.borrow_mut().delegations.subscriptions.values_mut() {
            subscription.waiters.wake_all();
        }
    }

    fn with_subscription<T>(&self, image: ImageId, visit: impl FnOnce(&mut Subscription) -> T) -> Option<T> {
        self.state.borrow_mut().delegations.subscriptions.get_mut(&image).map(visit)
    }

    async fn wait_for_subscription(&self, image: ImageId, condition: impl Fn(&Subscription) -> bool) {
        poll_fn(|context| {
            let polled = self.with_subscription(image, |subscription| {
                let is_met = condition(subscription);
                subscription.waiters.ready_if(is_met, context)
            });
            polled.unwrap_or(Poll::Ready(()))
        })
        .await;
    }

    fn set_valid_until(&self, image: ImageId, until: Mono) {
        self.with_subscription(image, |subscription| {
            subscription.valid_until = Some(until);
            subscription.waiters.wake_all();
        });
    }

    async fn call_as_holder(&self, image: ImageId, op: Op) -> Answer {
        self.host.files().call(&Credentials::default(), Handle::root(image), op).await
    }

    fn has_delegations(&self, image: ImageId) -> bool {
        self.state.borrow().delegations.in_file_system(image).next().is_some()
    }

    fn is_idle(&self, image: ImageId) -> bool {
        let last_wanted = self.with_subscription(image, |subscription| subscription.last_wanted);
        let is_wanted = last_wanted.is_some_and(|since| self.now() < since.plus_ms(IDLE_MS));
        let is_needed = self.has_delegations(image) || self.buffers.borrow().has_dirty_files(image);
        (self.is_draining.get() || !is_wanted) && !is_needed
    }

    async fn run_subscription(&self, image: ImageId) {
        loop {
            let sent_at = self.now();
            let answer = self.call_as_holder(image, Op::Subscribe(Some(LeaseMode::Delegations))).await;
            self.recall_all(image, Some(self.now()));

            if answer.is_ok() {
                self.poll_recalls(image, sent_at.plus_ms(LEASE_TERM_MS)).await;
            }
            self.set_valid_until(image, Mono(0));
            if answer.is_ok() {
                self.recall_all(image, None);
                self.wait_for_clients(image).await;
            } else {
                self.revoke_all(image).await;
            }

            let files = self.buffers.borrow().files_in(image);
            self.stop_buffering(&files).await;

            if answer.is_err() || self.is_idle(image) {
                // A subscription that cannot be ended expires.
                _ = self.call_as_holder(image, Op::Subscribe(None)).await;
                if !self.has_delegations(image) {
                    break;
                }
            }
        }
        self.state.borrow_mut().delegations.subscriptions.remove(&image);
    }

    /// Renews the leases and passes recalls on, until the leases are in doubt or no longer needed, or the exports change.
    async fn poll_recalls(&self, image: ImageId, mut valid_until: Mono) {
        let exports = self.exports(image);
        while !self.is_idle(image) && self.exports(image) == exports {
            self.set_valid_until(image, valid_until);

            let sent_at = self.now();
            let expiry = self
                .host
                .sleep(std::time::Duration::from_nanos(valid_until.since(sent_at)).as_millis() as u64);
            let drain = self.wait_for_subscription(image, |_| self.is_draining.get());
            let answer = unless(drain, unless(expiry, self.call_as_holder(image, Op::AwaitRecalls))).await;
            let Some(Ok(reply)) = answer.flatten() else { return };
            let Body::Recalls { valid_ms, inodes } = reply.body else { return };
            valid_until = sent_at.plus_ms(valid_ms);

            let mut state = self.state.borrow_mut();
            for inode in inodes {
                if inode == FLUSH_RECALL {
                    state.delegations.tasks.push_back(DelegationTask::FlushAll(image));
                } else {
                    state.recall_file(Handle { inode, ..Handle::root(image) }, self.now());
                }
            }
        }
    }

    fn exports(&self, image: ImageId) -> Option<(Vec<Export>, Vec<ExportedDirectory>)> {
        let file_systems = self.host.files().file_systems()?;
        let options = &file_systems.iter().find(|fs| fs.image == image)?.options;
        Some((options.exports.clone(), options.directories.clone()))
    }

    /// The clients' time runs from `start`, or stands still without one.
    fn recall_all(&self, image: ImageId, start: Option<Mono>) {
        let mut state = self.state.borrow_mut();
        for id in Vec::from_iter(state.delegations.in_file_system(image)) {
            let is_acknowledged =
                state.delegations.recalls.get(&id).is_some_and(|recall| recall.is_acknowledged);
            let allowed_ms = if is_acknowledged { RETURN_ALL_MS } else { RETURN_MS };
            state.recall(id, start.map(|start| start.plus_ms(allowed_ms)));
        }
    }

    /// Ends the delegations of a file system that is gone or grants no leases, once their recalls have had time to arrive.
    async fn revoke_all(&self, image: ImageId) {
        self.host.sleep(REFUSED_MS).await;

        let mut state = self.state.borrow_mut();
        for id in Vec::from_iter(state.delegations.in_file_system(image)) {
            state.revoke_delegation(id);
        }
    }

    /// Waits a moment for the acknowledgements of all recalls. A gateway that stops waits for the delegations themselves.
    async fn wait_for_clients(&self, image: ImageId) {
        let is_waiting = || {
            let delegations = &self.state.borrow().delegations;
            let mut recalls = delegations.in_file_system(image).filter_map(|id| delegations.recalls.get(&id));
            recalls.any(|recall| !recall.is_acknowledged || self.is_draining.get())
        };

        for _ in 0..ACKNOWLEDGE_MS / TIMER_MS {
            if is_waiting() {
                self.host.sleep(TIMER_MS).await;
            }
        }
    }
}
