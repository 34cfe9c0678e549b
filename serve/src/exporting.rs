//! The thread that is the gateway for NFS.

use crate::leading::Near;
use crate::nfs::{Counts, Nfs};
use crate::parts::{PartThread, join_all};
use crate::{failed, locked};
use admin::Error;
use files_gateway::{FileSystems, Gateway, Setup};
use reactor::Event;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use support_os::Stop;

/// The loop's longest sleep.
const TURN: Duration = Duration::from_millis(200);

/// See the module.
pub(crate) struct Exporting {
    pub near: Near<FileSystems>,
    pub address: SocketAddr,
    pub counts: Arc<Mutex<Counts>>,
    stop: Stop,
    thread: PartThread,
}

impl Exporting {
    pub(crate) fn start(setup: Setup, at: SocketAddr, portmap: Option<SocketAddr>) -> Result<Self, Error> {
        let (stop, counts, (tell, told)) = (Stop::never(), Arc::<Mutex<Counts>>::default(), mpsc::channel());
        let (stops, shown) = (stop.clone(), counts.clone());
        let thread = support_os::process::thread("nfs", move || {
            let gateway = Gateway::start(&setup).map_err(failed)?;
            let nfs = Nfs::listen(&gateway, at, portmap)?;
            let near = Near::new(gateway.poster(), gateway.answers(), gateway.session());
            let _ = tell.send((near.clone(), nfs.address()));
            while !stops.asked() {
                near.leaders.take().into_iter().for_each(|(image, calls)| gateway.set_local(image, calls));
                gateway.turn(TURN).map_err(failed)?;
                std::iter::from_fn(|| gateway.next_event())
                    .filter(|it| !matches!(it, Event::Mesh { .. }))
                    .for_each(|it| nfs.event(it));
                nfs.flush();
                *locked(&shown) = nfs.counts();
            }
            nfs.stop();
            gateway.turn(Duration::ZERO).map_err(failed)
        })?;
        match told.recv() {
            Ok((near, address)) => Ok(Self { near, address, counts, stop, thread }),
            Err(_) => Err(join_all([thread]).err().unwrap_or_else(|| failed("NFS has not started"))),
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Its thread closes all connections, and ends.
    pub(crate) fn stop(self) -> Vec<PartThread> {
        self.stop.ask();
        self.near.answers.put(vec![(0, Err(files_protocol::Error::Io))]);
        vec![self.thread]
    }
}
