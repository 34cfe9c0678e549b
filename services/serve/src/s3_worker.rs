//! A thread that serves S3 connections, with a gateway and a Tokio runtime of its own.
//!
//! The first worker also accepts all connections, and gives each to the worker that has the fewest.

use crate::client_error;
use crate::leader_thread::LocalGateway;
use crate::s3_routes::{PortDirectory, PortTarget, RouteTable, Shutdown, StoreContext, WorkerRoutes};
use admin_cluster::Error;
use admin_cluster::error::doing;
use futures_util::future::{Either, join, select};
use s3_gateway::{Gateway, Store, StoreProtocol};
use s3_http::Router;
use std::net::{TcpListener, TcpStream};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use support_http::{ConnectionSlot, ConnectionTable, Tls};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use volume_client::{ClientConfig, Hub, VolumeRef};

/// How long requests in flight may take when the service stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a worker then tries to give back its reservations.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(300);
/// How often the policies that `status` warns of are read again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// What the connections to one port share.
#[derive(Clone)]
pub(crate) struct PortContext {
    pub target: PortTarget,
    pub shutdown: Shutdown,
}

pub(crate) struct AcceptedConnection {
    port: PortContext,
    stream: TcpStream,
    slot: ConnectionSlot,
}

/// The bound on connections also bounds the commands that wait for a worker.
pub(crate) enum WorkerCommand {
    Route(Arc<RouteTable>),
    /// Asks a store's leader for what the service reports of it, until the context is replaced.
    Follow(Arc<StoreContext>),
    Accept {
        port: PortContext,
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

pub(crate) struct S3Worker {
    commands: UnboundedReceiver<WorkerCommand>,
    tls: Option<Tls>,
    is_cut_off: Arc<AtomicBool>,
    connections: Arc<AtomicUsize>,
}

impl S3Worker {
    pub(crate) fn new(tls: Option<Tls>, is_cut_off: Arc<AtomicBool>) -> (Self, WorkerHandle) {
        let (sender, receiver) = unbounded_channel();
        let connections = Arc::new(AtomicUsize::new(0));

        let handle = WorkerHandle { commands: sender, connections: connections.clone() };
        (Self { commands: receiver, tls, is_cut_off, connections }, handle)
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
        gateway.outlast_outages();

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
        let routes = Rc::new(WorkerRoutes::new(gateway.clone(), self.is_cut_off.clone()));

        while let Some(command) = self.commands.recv().await {
            match command {
                WorkerCommand::Route(table) => routes.replace_table(&table),
                WorkerCommand::Follow(store) => {
                    spawn_local(follow_store(gateway.store(store.image), store));
                }
                WorkerCommand::Accept { port, listener, table, workers } => {
                    // An error ends the worker, which the supervisor reports and restarts.
                    let listener = tokio::net::TcpListener::from_std(listener)
                        .map_err(doing("accept S3 connections"))?;
                    spawn_local(async move {
                        let accepting = accept_loop(&port, listener, &table, &workers);
                        select(pin!(accepting), pin!(port.shutdown.clone().wait())).await;
                    });
                }
                WorkerCommand::Serve(connection) => {
                    let directory = PortDirectory { routes: routes.clone(), target: connection.port.target };
                    let router = Rc::new(Router::new(directory, self.tls.clone()));
                    let guard = ConnectionGuard(self.connections.clone());
                    spawn_local(serve_connection(connection, router, guard));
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

async fn follow_store(store: Store, context: Arc<StoreContext>) {
    let following =
        join(context.needed_master_key.follow(store.clone()), follow_doubtful_policies(&store, &context));
    select(pin!(following), pin!(context.shutdown.clone().wait())).await;
}

async fn follow_doubtful_policies(store: &Store, context: &StoreContext) {
    loop {
        // An idle store is not woken for this.
        if store.has_leader() && !store.is_closed() {
            context.doubtful_policies.recheck(store).await;
        }
        sleep(RECHECK_INTERVAL).await;
    }
}

async fn accept_loop(
    port: &PortContext,
    listener: tokio::net::TcpListener,
    table: &ConnectionTable,
    workers: &[WorkerHandle],
) {
    loop {
        let (stream, slot) = table.accept(&listener).await;

        // A connection that Tokio cannot hand over is closed, and its client tries again.
        if let Ok(stream) = stream.into_std()
            && let Some(worker) = workers.iter().min_by_key(|worker| worker.connections())
        {
            worker.connections.fetch_add(1, Relaxed);
            worker.send(WorkerCommand::Serve(AcceptedConnection { port: port.clone(), stream, slot }));
        }
    }
}

async fn serve_connection(
    connection: AcceptedConnection,
    router: Rc<Router<PortDirectory>>,
    _guard: ConnectionGuard,
) {
    let AcceptedConnection { port, stream, slot } = connection;
    net_tcp::pace_if_distant(&stream);

    // A connection that Tokio cannot register is closed, and its client tries again.
    if let Ok(stream) = tokio::net::TcpStream::from_std(stream) {
        support_http::serve_connection(stream, slot, router, port.shutdown.wait()).await;
    }
}
