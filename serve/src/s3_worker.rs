//! A thread that serves S3 connections, with a gateway and a Tokio runtime of its own.
//!
//! The first worker also accepts all connections, and gives each to the worker that has the fewest.

use crate::client_error;
use crate::leader_thread::LocalGateway;
use crate::master_key::NeededMasterKey;
use admin::Error;
use admin::error::doing;
use futures_util::future::{Either, select};
use s3_gateway::{Gateway, StoreProtocol};
use s3_http::{Endpoint, EndpointConfig, EndpointCounters, SourceIpBuckets};
use std::net::{TcpListener, TcpStream};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use support_http::{ConnectionGroup, ConnectionSlot, ConnectionTable};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use volume_client::{ClientConfig, Hub, VolumeRef};
use wire::ImageId;

/// How long requests in flight may take when the service stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a worker then tries to give back its reservations.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(300);
/// How often the policies that `status` warns of are read again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// What the connections to one store's port share. A change of the store's domains replaces it.
pub(crate) struct PortContext {
    pub image: ImageId,
    pub domains: Vec<String>,
    pub config: EndpointConfig,
    pub needed_master_key: NeededMasterKey,
    pub source_ip_buckets: SourceIpBuckets,
    pub counts: Arc<EndpointCounters>,
    /// Nothing is ever sent on this channel. Its sender is dropped when the port is closed.
    pub shutdown: watch::Receiver<()>,
}

impl PortContext {
    fn is_open(&self) -> bool {
        self.shutdown.has_changed().is_ok()
    }

    fn closed(&self) -> impl Future<Output = ()> + use<> {
        let mut shutdown = self.shutdown.clone();
        async move {
            // The error is the signal.
            let _ = shutdown.changed().await;
        }
    }
}

pub(crate) struct AcceptedConnection {
    port: Arc<PortContext>,
    stream: TcpStream,
    slot: ConnectionSlot,
}

/// The bound on connections also bounds the commands that wait for a worker.
pub(crate) enum WorkerCommand {
    Accept {
        port: Arc<PortContext>,
        listener: TcpListener,
        table: ConnectionTable,
        workers: Vec<WorkerHandle>,
    },
    Serve(AcceptedConnection),
    Stop,
}

#[derive(Clone)]
pub(crate) struct WorkerHandle {
    commands: UnboundedSender<WorkerCommand>,
    connections: Arc<AtomicUsize>,
}

impl WorkerHandle {
    pub(crate) fn send(&self, command: WorkerCommand) {
        // This fails only if the worker has ended. The supervisor notices that, and restarts all of them.
        let _ = self.commands.send(command);
    }

    fn connections(&self) -> usize {
        self.connections.load(Relaxed)
    }
}

pub(crate) fn total_connections(workers: &[WorkerHandle]) -> usize {
    workers.iter().map(WorkerHandle::connections).sum()
}

/// Takes a connection off its worker's count when it is dropped, also by a panic.
struct ConnectionGuard(Arc<AtomicUsize>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// One worker's endpoint for each open port.
#[derive(Default)]
struct EndpointCache(Vec<CachedEndpoint>);

struct CachedEndpoint {
    port: Arc<PortContext>,
    endpoint: Rc<Endpoint>,
}

impl EndpointCache {
    fn get_or_create(&mut self, port: &Arc<PortContext>, gateway: &Gateway) -> Rc<Endpoint> {
        self.0.retain(|cached| cached.port.is_open());
        if let Some(cached) = self.0.iter().find(|cached| Arc::ptr_eq(&cached.port, port)) {
            return cached.endpoint.clone();
        }

        let store = gateway.store(port.image);
        let endpoint = Rc::new(Endpoint::new(
            store,
            port.domains.clone(),
            port.config.clone(),
            port.counts.clone(),
            port.source_ip_buckets.clone(),
        ));
        self.0.push(CachedEndpoint { port: port.clone(), endpoint: endpoint.clone() });
        endpoint
    }
}

pub(crate) struct S3Worker {
    commands: UnboundedReceiver<WorkerCommand>,
    connections: Arc<AtomicUsize>,
}

impl S3Worker {
    pub(crate) fn new() -> (Self, WorkerHandle) {
        let (sender, receiver) = unbounded_channel();
        let connections = Arc::new(AtomicUsize::new(0));

        let handle = WorkerHandle { commands: sender, connections: connections.clone() };
        (Self { commands: receiver, connections }, handle)
    }

    /// Runs until the worker is stopped or its gateway fails. `ready` is told how local leaders reach that gateway.
    pub(crate) fn run(
        self,
        setup: &ClientConfig,
        buffer_bytes: usize,
        ready: &mpsc::Sender<LocalGateway<StoreProtocol>>,
    ) -> Result<(), Error> {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(client_error)?;
        let gateway = Gateway::start(setup, buffer_bytes).map_err(client_error)?;

        let local = gateway
            .with_hub(|hub| LocalGateway::new(hub.event_loop.poster(), hub.local_answers(), hub.session()));
        ready.send(local.clone()).map_err(client_error)?;

        let tasks = LocalSet::new();
        let driver = tasks.spawn_local(drive_gateway(gateway.clone(), local));
        let commands = tasks.spawn_local(self.handle_commands(gateway));
        match tasks.block_on(&runtime, select(driver, commands)) {
            Either::Left((joined, _)) => joined.map_err(client_error)?,
            Either::Right((joined, _)) => joined.map_err(client_error)?,
        }
    }

    async fn handle_commands(mut self, gateway: Gateway) -> Result<(), Error> {
        let mut endpoints = EndpointCache::default();

        while let Some(command) = self.commands.recv().await {
            match command {
                WorkerCommand::Accept { port, listener, table, workers } => {
                    // An error ends the worker, which the supervisor reports and restarts.
                    let listener = tokio::net::TcpListener::from_std(listener)
                        .map_err(doing("accept S3 connections"))?;
                    spawn_local(follow_master_key(port.clone(), gateway.store(port.image)));
                    spawn_local(follow_source_ip_buckets(port.clone(), gateway.store(port.image)));
                    spawn_local(async move {
                        let accepting = accept_loop(&port, listener, &table, &workers);
                        select(pin!(accepting), pin!(port.closed())).await;
                    });
                }
                WorkerCommand::Serve(connection) => {
                    let endpoint = endpoints.get_or_create(&connection.port, &gateway);
                    let guard = ConnectionGuard(self.connections.clone());
                    spawn_local(serve_connection(connection, endpoint, guard));
                }
                WorkerCommand::Stop => break,
            }
        }

        // The worker ends even if these time out: clients retry their requests, and reservations expire.
        let _ = timeout(DRAIN_TIMEOUT, self.wait_until_drained()).await;
        let _ = timeout(RELEASE_TIMEOUT, gateway.release()).await;
        Ok(())
    }

    async fn wait_until_drained(&self) {
        while self.connections.load(Relaxed) > 0 {
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn drive_gateway(gateway: Gateway, local: LocalGateway<StoreProtocol>) -> Result<(), Error> {
    let update_local_leaders = |hub: &mut Hub<StoreProtocol>| {
        for (image, leader) in local.leaders.take() {
            hub.set_local_leader(VolumeRef::live(image), leader);
        }
    };
    gateway.drive(update_local_leaders).await.map_err(client_error)
}

async fn follow_master_key(port: Arc<PortContext>, store: s3_gateway::Store) {
    select(pin!(port.needed_master_key.follow(store)), pin!(port.closed())).await;
}

async fn follow_source_ip_buckets(port: Arc<PortContext>, store: s3_gateway::Store) {
    while port.is_open() {
        // An idle store is not woken for this.
        if store.has_leader() {
            port.source_ip_buckets.recheck(&store).await;
        }
        sleep(RECHECK_INTERVAL).await;
    }
}

async fn accept_loop(
    port: &Arc<PortContext>,
    listener: tokio::net::TcpListener,
    table: &ConnectionTable,
    workers: &[WorkerHandle],
) {
    loop {
        let (stream, slot) = table.accept(&listener, ConnectionGroup(port.image.0)).await;

        // A connection that Tokio cannot hand over is closed, and its client tries again.
        if let Ok(stream) = stream.into_std()
            && let Some(worker) = workers.iter().min_by_key(|worker| worker.connections())
        {
            worker.connections.fetch_add(1, Relaxed);
            worker.send(WorkerCommand::Serve(AcceptedConnection { port: port.clone(), stream, slot }));
        }
    }
}

async fn serve_connection(connection: AcceptedConnection, endpoint: Rc<Endpoint>, _guard: ConnectionGuard) {
    let AcceptedConnection { port, stream, slot } = connection;

    // A connection that Tokio cannot register is closed, and its client tries again.
    if let Ok(stream) = tokio::net::TcpStream::from_std(stream) {
        support_http::serve_connection(stream, slot, endpoint, port.closed()).await;
    }
}
