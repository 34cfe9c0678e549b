//! What the procedures of `open` and `hold` work on: the control connection, the map, and the data path. It also keeps the map
//! subscribed to what the data path needs.

use crate::control::{CallId, Control};
use crate::error::AdminError;
use crate::identity::ClientIdentity;
use crate::io::Io;
use crate::map::ClusterMap;
use crate::offload::{Job, JobTarget, OwnerId, ProxyLookup};
use crate::op::{AdminDone, AdminTicket, ImageHandle};
use crate::options::Options;
use crate::pin::Pin;
use crate::stored_hold::Machine;
use crate::subscriptions::{Subscriber, Subscription, Subscriptions, image_keys, pool_keys};
use placement::ImagePools;
use reactor::{Env, Mono};
use std::collections::VecDeque;
use std::net::SocketAddr;
use wire::control::MetaRequest;
use wire::{ImageId, Layer};

fn proxy_keys(target: JobTarget) -> Vec<String> {
    image_keys(ImagePools::new(target.pool, None), target.image, target.snapshot)
}

pub(crate) struct ClientContext {
    pub options: Options,
    pub identity: ClientIdentity,
    /// See `Machine::boot_id`.
    pub boot_id: Option<String>,
    pub control: Control,
    pub map: ClusterMap,
    pub io: Io,
    pub subscriptions: Subscriptions,
    admin_done: VecDeque<AdminDone>,
    last_ticket: AdminTicket,
}

impl ClientContext {
    pub(crate) fn new(addrs: Vec<SocketAddr>, options: Options) -> Self {
        Self {
            options,
            identity: ClientIdentity::new(),
            boot_id: None,
            control: Control::new(addrs),
            map: ClusterMap::default(),
            io: Io::new(options),
            subscriptions: Subscriptions::default(),
            admin_done: VecDeque::new(),
            last_ticket: AdminTicket(0),
        }
    }

    pub(crate) fn machine(&self) -> Machine {
        Machine { host: self.control.program().host, boot_id: self.boot_id.clone() }
    }

    pub(crate) fn next_ticket(&mut self) -> AdminTicket {
        self.last_ticket.0 += 1;
        self.last_ticket
    }

    pub(crate) fn report(&mut self, done: AdminDone) {
        self.admin_done.push_back(done);
    }

    pub(crate) fn poll_admin(&mut self) -> Option<AdminDone> {
        self.admin_done.pop_front()
    }

    /// Starts a metadata request with the caller's timeout.
    pub(crate) fn call(&mut self, env: &mut dyn Env, request: MetaRequest) -> Result<CallId, AdminError> {
        self.control.call(env, request, self.options.admin_timeout_ms)
    }

    pub(crate) fn pin(&self, id: ImageId, snapshot: Option<Layer>, generation: u64) -> Pin {
        Pin::new(self.identity.cluster().unwrap_or_default(), id, snapshot, generation)
    }

    pub(crate) fn close_image(&mut self, env: &mut dyn Env, handle: ImageHandle) {
        self.io.close(handle);
        self.follow_data_path(env);
    }

    /// Subscribes again if the data path needs other keys. An image that is closed is followed until its last operation has ended.
    #[inline]
    pub(crate) fn follow_data_path(&mut self, env: &mut dyn Env) {
        if self.io.take_needs_other_keys() {
            self.subscriptions.retain_images(|handle| self.io.images.index_of(handle).is_some());
            self.publish_subscriptions(env);
        }
    }

    /// Sends the node the keys that this client needs, and the images that it uses.
    pub(crate) fn publish_subscriptions(&mut self, env: &mut dyn Env) {
        let mut prefixes: Vec<String> = self.io.unopened_proxies().flat_map(proxy_keys).collect();
        if prefixes.is_empty() && !self.subscriptions.has_images() {
            self.io.clear_ancestor_pools();
        }
        prefixes.extend(self.io.ancestor_pools().flat_map(pool_keys));
        prefixes.extend(self.subscriptions.prefixes());

        self.control.set_images(self.subscriptions.used_images());
        self.control.set_prefixes(env, prefixes);
    }

    /// The proxy for a job. `None` while the map does not follow its image yet, or this client has enough work of its own.
    pub(crate) fn ensure_proxy(&mut self, now: Mono, owner: OwnerId, job: &Job) -> Option<ImageHandle> {
        match self.io.request_proxy(now, owner, job.target) {
            ProxyLookup::Open(handle) => Some(handle),
            ProxyLookup::Added | ProxyLookup::Unavailable => None,
            ProxyLookup::Unopened => {
                let keys = proxy_keys(job.target);
                if !self.control.covers(&keys) {
                    return None;
                }

                let handle = self.io.open_proxy(&self.map, owner, job)?;
                self.subscriptions.insert(Subscriber::Image(handle), Subscription::to_prefixes(keys));
                Some(handle)
            }
        }
    }
}
