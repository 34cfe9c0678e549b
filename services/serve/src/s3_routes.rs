//! The stores that a service answers for, and how its workers find the store of a request.

use crate::master_key::NeededMasterKey;
use meta::s3_endpoint::DomainOwners;
use s3_gateway::Gateway;
use s3_http::{DoubtfulPolicies, Endpoint, EndpointConfig, EndpointCounters, StoreDirectory, host_name};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::watch;
use wire::ImageId;

/// Tells tasks that what they work for has ended. Nothing is ever sent: dropping the sender is the signal.
#[derive(Clone)]
pub(crate) struct Shutdown(watch::Receiver<()>);

impl Shutdown {
    pub(crate) fn new() -> (watch::Sender<()>, Self) {
        let (sender, receiver) = watch::channel(());
        (sender, Self(receiver))
    }

    pub(crate) async fn wait(mut self) {
        let _ = self.0.changed().await;
    }
}

/// What the requests to one store share, on all ports and threads. A change of the store's domains or dialect replaces it.
pub(crate) struct StoreContext {
    pub image: ImageId,
    /// Those that it claims, and its name below the base domain.
    pub domains: Vec<String>,
    pub config: EndpointConfig,
    pub needed_master_key: NeededMasterKey,
    pub doubtful_policies: DoubtfulPolicies,
    pub counts: Arc<EndpointCounters>,
    pub shutdown: Shutdown,
}

/// All workers get a new table whenever a store comes, goes or changes its names.
#[derive(Default)]
pub(crate) struct RouteTable {
    pub stores: BTreeMap<ImageId, Arc<StoreContext>>,
    pub owners: DomainOwners,
}

/// Whom a port answers for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PortTarget {
    /// Every store, chosen by host name.
    Shared,
    /// One store, whatever the host name is.
    Store(ImageId),
}

/// One worker's table, with the endpoints of the stores that have had a request.
pub(crate) struct WorkerRoutes {
    gateway: Gateway,
    table: RefCell<Arc<RouteTable>>,
    endpoints: RefCell<BTreeMap<ImageId, Rc<Endpoint>>>,
    is_cut_off: Arc<AtomicBool>,
}

impl WorkerRoutes {
    pub(crate) fn new(gateway: Gateway, is_cut_off: Arc<AtomicBool>) -> Self {
        Self { gateway, table: RefCell::default(), endpoints: RefCell::default(), is_cut_off }
    }

    /// Requests in flight keep the endpoints that they have.
    pub(crate) fn replace_table(&self, new: &Arc<RouteTable>) {
        let old = self.table.replace(new.clone());
        let is_unchanged = |image: &ImageId| {
            old.stores.get(image).zip(new.stores.get(image)).is_some_and(|(old, new)| Arc::ptr_eq(old, new))
        };
        self.endpoints.borrow_mut().retain(|image, _| is_unchanged(image));
    }

    fn endpoint(&self, image: ImageId) -> Option<Rc<Endpoint>> {
        let mut endpoints = self.endpoints.borrow_mut();
        if let Some(endpoint) = endpoints.get(&image) {
            return Some(endpoint.clone());
        }

        let store = self.table.borrow().stores.get(&image)?.clone();
        let endpoint = Rc::new(Endpoint::new(
            self.gateway.store(image),
            store.domains.clone(),
            store.config.clone(),
            store.counts.clone(),
            store.doubtful_policies.clone(),
        ));
        endpoints.insert(image, endpoint.clone());
        Some(endpoint)
    }
}

/// The stores of one port, as a worker sees them.
pub(crate) struct PortDirectory {
    pub routes: Rc<WorkerRoutes>,
    pub target: PortTarget,
}

impl StoreDirectory for PortDirectory {
    fn find(&self, authority: &str) -> Option<Rc<Endpoint>> {
        let image = match self.target {
            PortTarget::Store(image) => image,
            PortTarget::Shared => self.routes.table.borrow().owners.owner_of(&host_name(authority))?,
        };
        self.routes.endpoint(image)
    }

    fn is_ready(&self) -> bool {
        // A store's own port lacks its store only while it is being closed.
        self.target == PortTarget::Shared && !self.routes.is_cut_off.load(Relaxed)
    }
}
