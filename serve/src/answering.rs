//! The threads that answer S3, and the port of each store. The first thread takes all connections, and gives each to the thread
//! that has fewest.

use crate::leading::Near;
use crate::{Settings, failed};
use admin::Error;
use admin::files::ReservedPorts;
use files_gateway::{Hub, Setup};
use futures_util::future::{Either, select};
use placement::files::{FsOptions, ListenFailure, S3Service};
use s3_gateway::{Gateway, Stores};
use s3_http::{Counts, Endpoint};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;
use support_http::Tls;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use wire::ImageId;

/// Connections of one service. As many again are told to slow down, and further ones are closed.
const CONNECTIONS_MAX: usize = 1024;
/// Memory for objects' data, of all threads together.
const BUFFER_BYTES: usize = 384 << 20;
/// The most threads by default, and at all.
const THREADS: (usize, usize) = (8, 64);
/// How long requests in flight may take when the service stops.
const DRAIN: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(20);

/// What the connections to one port share.
struct Door {
    image: ImageId,
    domains: Vec<String>,
    tls: Option<Tls>,
    counts: Arc<Counts>,
    /// Its sender is dropped when the door closes.
    open: watch::Receiver<()>,
}

impl Door {
    fn closing(&self) -> impl Future<Output = ()> + use<> {
        let mut open = self.open.clone();
        async move { drop(open.changed().await) }
    }
}

/// The connections bound what waits for a thread.
enum Order {
    Accept(Arc<Door>, TcpListener, Vec<Desk>),
    /// The flag says that it is one too many.
    Serve(Arc<Door>, TcpStream, bool),
    Stop,
}

/// How a thread is reached.
#[derive(Clone)]
struct Desk {
    orders: UnboundedSender<Order>,
    connections: Arc<AtomicUsize>,
}

struct Port {
    number: u16,
    listener: TcpListener,
    door: Arc<Door>,
    _keeps_open: watch::Sender<()>,
}

/// See the module.
pub(crate) struct Answering {
    pub ip: IpAddr,
    pub tls: Option<Tls>,
    pub nears: Vec<Near<Stores>>,
    /// Why a store's port is not open.
    failures: BTreeMap<ImageId, String>,
    ports: BTreeMap<ImageId, Port>,
    wanted_threads: usize,
    desks: Vec<Desk>,
    threads: Vec<JoinHandle<Result<(), Error>>>,
}

async fn accept(door: &Arc<Door>, listener: TcpListener, desks: &[Desk]) -> std::io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    loop {
        let Ok(stream) = listener.accept().await.and_then(|(stream, _)| stream.into_std()) else {
            // As when the process has too many files open.
            sleep(PAUSE).await;
            continue;
        };
        let all = connections(desks);
        let least = desks.iter().min_by_key(|desk| desk.connections.load(Relaxed));
        if let Some(desk) = least.filter(|_| all < 2 * CONNECTIONS_MAX) {
            desk.connections.fetch_add(1, Relaxed);
            let _ = desk.orders.send(Order::Serve(door.clone(), stream, all >= CONNECTIONS_MAX));
        }
    }
}

fn connections(desks: &[Desk]) -> usize {
    desks.iter().map(|desk| desk.connections.load(Relaxed)).sum()
}

/// Counts a connection until it is dropped, also by a panic.
struct Counted(Arc<AtomicUsize>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

async fn obey(gateway: Gateway, mut orders: UnboundedReceiver<Order>, connections: Arc<AtomicUsize>) {
    let mut endpoints: Vec<(Arc<Door>, Rc<Endpoint>)> = Vec::new();
    loop {
        match orders.recv().await {
            Some(Order::Accept(door, listener, desks)) => drop(spawn_local(async move {
                select(pin!(accept(&door, listener, &desks)), pin!(door.closing())).await;
            })),
            Some(Order::Serve(door, stream, is_surplus)) => {
                endpoints.retain(|(known, _)| known.open.has_changed().is_ok());
                let known =
                    endpoints.iter().find(|(known, _)| Arc::ptr_eq(known, &door)).map(|(_, it)| it.clone());
                let endpoint = known.unwrap_or_else(|| {
                    let (store, tls) = (gateway.store(door.image), door.tls.clone());
                    let endpoint =
                        Rc::new(Endpoint::new(store, door.domains.clone(), tls, door.counts.clone()));
                    endpoints.push((door.clone(), endpoint.clone()));
                    endpoint
                });
                let counted = Counted(connections.clone());
                spawn_local(async move {
                    if let Ok(stream) = tokio::net::TcpStream::from_std(stream) {
                        support_http::serve_connection(stream, endpoint, is_surplus, door.closing()).await;
                    }
                    drop(counted);
                });
            }
            Some(Order::Stop) | None => break,
        }
    }
    let drained = async {
        while connections.load(Relaxed) > 0 {
            sleep(PAUSE).await;
        }
    };
    let _ = timeout(DRAIN, drained).await;
    let _ = timeout(DRAIN / 10, gateway.release()).await;
}

impl Answering {
    /// Its threads start with the first store.
    pub(crate) fn new(ip: IpAddr, settings: &Settings) -> Result<Self, Error> {
        let tls = match (&settings.s3_cert, &settings.s3_key) {
            (None, None) => Ok(None),
            (Some(cert), Some(key)) => Tls::load(cert, key).map(Some).map_err(|why| why.to_string()),
            _ => Err("it needs both a certificate and its key".to_owned()),
        };
        let tls = tls.map_err(|why| Error::refused("answer S3 with TLS", why))?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let wanted_threads = settings.s3_threads.unwrap_or(cores.min(THREADS.0)).clamp(1, THREADS.1);
        let (nears, failures, ports, desks, threads) = Default::default();
        Ok(Self { ip, tls, nears, failures, ports, wanted_threads, desks, threads })
    }

    fn start_thread(&mut self, setup: Setup) -> Result<(), Error> {
        let ((tell, told), (orders, received)) = (mpsc::channel(), unbounded_channel());
        let (connections, buffer_bytes) = (Arc::<AtomicUsize>::default(), BUFFER_BYTES / self.wanted_threads);
        self.desks.push(Desk { orders, connections: connections.clone() });
        self.threads.push(support_os::process::thread("s3", move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
            let gateway = Gateway::start(&setup, buffer_bytes).map_err(failed)?;
            let near = gateway.with_hub(|hub| Near::new(hub.station.poster(), hub.answers(), hub.session()));
            let _ = tell.send(near.clone());
            let (tasks, driven) = (LocalSet::new(), gateway.clone());
            let driver = tasks.spawn_local(async move {
                let take = |hub: &mut Hub<Stores>| {
                    near.leaders.take().into_iter().for_each(|(image, calls)| hub.set_local(image, calls));
                };
                driven.drive(take).await
            });
            let obeying = tasks.spawn_local(obey(gateway, received, connections));
            match tasks.block_on(&runtime, select(driver, obeying)) {
                Either::Left((ended, _)) => ended.map_err(failed)?.map_err(failed),
                Either::Right((ended, _)) => ended.map_err(failed),
            }
        })?);
        self.nears.push(told.recv().map_err(|_| failed("its thread has ended"))?);
        Ok(())
    }

    #[allow(clippy::disallowed_methods, reason = "these connections are Tokio's")]
    fn open(&mut self, image: ImageId, number: u16, domains: &[String]) -> std::io::Result<()> {
        let (listener, counts) = match self.ports.remove(&image) {
            Some(Port { listener, door, .. }) => (listener, door.counts.clone()),
            None => (TcpListener::bind((self.ip, number))?, Arc::default()),
        };
        rustix::net::listen(&listener, 4 * CONNECTIONS_MAX as i32)?;
        listener.set_nonblocking(true)?;
        let (_keeps_open, open) = watch::channel(());
        let door = Arc::new(Door { image, domains: domains.to_vec(), tls: self.tls.clone(), counts, open });
        if let Some(first) = self.desks.first() {
            let _ = first.orders.send(Order::Accept(door.clone(), listener.try_clone()?, self.desks.clone()));
        }
        self.ports.insert(image, Port { number, listener, door, _keeps_open });
        Ok(())
    }

    /// Opens and closes ports, so that these stores are answered. A stopped one keeps its port: its clients wait.
    pub(crate) fn follow(
        &mut self,
        stores: &BTreeMap<ImageId, FsOptions>,
        reserved: &ReservedPorts,
        setup: &Setup,
    ) -> Result<(), Error> {
        while !stores.is_empty() && self.threads.len() < self.wanted_threads {
            self.start_thread(setup.clone())?;
        }
        self.ports.retain(|image, port| stores.get(image).is_some_and(|it| it.port == Some(port.number)));
        let said = std::mem::take(&mut self.failures);
        for (image, options) in stores {
            let Some(number) = options.port else { continue };
            let is_open = self.ports.get(image).is_some_and(|port| port.door.domains == options.domains);
            let result = match reserved.objection(number) {
                Some(why) => {
                    self.ports.remove(image);
                    Err(why.to_owned())
                }
                None if is_open => Ok(()),
                None => self.open(*image, number, &options.domains).map_err(|error| error.to_string()),
            };

            if let Err(why) = result {
                let why = ListenFailure::new(SocketAddr::new(self.ip, number), &why).to_string();
                if said.get(image) != Some(&why) {
                    tracing::warn!("S3: {why}");
                }
                self.failures.insert(*image, why);
            }
        }
        Ok(())
    }

    /// What the service says of it. `address`: where clients reach it.
    pub(crate) fn record(&self, address: Option<IpAddr>) -> S3Service {
        let (stores, failures) = (self.ports.keys().copied().collect(), self.failures.clone());
        s3_protocol::make!(S3Service { address, is_tls: self.tls.is_some(), stores, failures })
    }

    pub(crate) fn connections(&self) -> usize {
        connections(&self.desks)
    }

    pub(crate) fn figures(&self) -> impl Iterator<Item = (ImageId, s3_http::Figures)> {
        self.ports.iter().map(|(image, port)| (*image, port.door.counts.read()))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Closes the ports. The threads end when the requests in flight have.
    pub(crate) fn stop(mut self) -> Vec<JoinHandle<Result<(), Error>>> {
        self.ports.clear();
        self.desks.iter().for_each(|desk| drop(desk.orders.send(Order::Stop)));
        self.threads
    }
}
