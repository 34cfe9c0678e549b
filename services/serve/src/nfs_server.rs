//! The thread that is the gateway for NFS.

use crate::leader_thread::LocalGateway;
use crate::nfs::LocalUsers;
use crate::nfs::{NfsListener, NfsStats};
use crate::parts::{PartThread, thread_error};
use crate::{client_error, locked};
use admin_cluster::Error;
use files_gateway::{FilesProtocol, Gateway};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use support_os::Stop;
use volume_client::ClientConfig;

/// The loop's longest sleep.
const POLL_TIMEOUT: Duration = Duration::from_millis(200);

/// The supervisor's handle of the thread.
pub(crate) struct NfsServer {
    pub gateway: LocalGateway<FilesProtocol>,
    pub address: SocketAddr,
    pub stats: Arc<Mutex<NfsStats>>,
    drain: Stop,
    stop: Stop,
    thread: PartThread,
}

impl NfsServer {
    /// Starts the thread, and waits until it listens.
    pub(crate) fn start(
        setup: ClientConfig,
        address: SocketAddr,
        portmap: Option<SocketAddr>,
        local_users: LocalUsers,
    ) -> Result<Self, Error> {
        let drain = Stop::never();
        let stop = Stop::never();
        let stats = Arc::new(Mutex::new(NfsStats::default()));
        let (ready_sender, ready) = mpsc::channel();

        let worker = NfsThread {
            setup,
            address,
            portmap,
            local_users,
            stats: stats.clone(),
            drain: drain.clone(),
            stop: stop.clone(),
        };
        let thread = support_os::process::spawn_thread("nfs", move || worker.run(&ready_sender))?;

        let Ok(NfsReady { gateway, address }) = ready.recv() else {
            support_os::supervised::join(thread).map_err(thread_error)?;
            return Err(client_error("NFS has not started"));
        };
        Ok(Self { gateway, address, stats, drain, stop, thread })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Asks the thread to write out unstable data and to take delegations back. Returns whether that is done.
    pub(crate) fn drain(&self) -> bool {
        self.drain.request();
        self.wake();
        !locked(&self.stats).needs_draining
    }

    /// Asks the thread to close all connections and end.
    pub(crate) fn stop(self) -> Vec<PartThread> {
        self.stop.request();
        self.wake();
        vec![self.thread]
    }

    fn wake(&self) {
        // No call has the id 0, so this answer only wakes the thread.
        self.gateway.answers.put(vec![(0, Err(files_protocol::Error::Io))]);
    }
}

struct NfsReady {
    gateway: LocalGateway<FilesProtocol>,
    address: SocketAddr,
}

struct NfsThread {
    setup: ClientConfig,
    address: SocketAddr,
    portmap: Option<SocketAddr>,
    local_users: LocalUsers,
    stats: Arc<Mutex<NfsStats>>,
    drain: Stop,
    stop: Stop,
}

impl NfsThread {
    fn run(self, ready: &mpsc::Sender<NfsReady>) -> Result<(), Error> {
        let gateway = Gateway::start(&self.setup).map_err(client_error)?;
        let mut listener = NfsListener::bind(&gateway, self.address, self.portmap, self.local_users)?;

        let local = LocalGateway::new(gateway.poster(), gateway.local_answers(), gateway.session());
        ready.send(NfsReady { gateway: local.clone(), address: listener.address() }).map_err(client_error)?;

        while !self.stop.is_requested() {
            for (image, leader) in local.leaders.take() {
                gateway.set_local_leader(image, leader);
            }

            if self.drain.is_requested() {
                listener.start_draining();
            }

            gateway.turn(POLL_TIMEOUT).map_err(client_error)?;
            while let Some(event) = gateway.next_event() {
                listener.on_event(event);
            }
            listener.flush();

            *locked(&self.stats) = listener.stats();
        }

        // The last turn carries out the closes.
        listener.stop();
        gateway.turn(Duration::ZERO).map_err(client_error)
    }
}
