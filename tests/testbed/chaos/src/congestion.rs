//! A link whose packets arrive late but are not lost. Not every kernel has netem, so the delay is that of a standing queue.
//!
//! A token bucket narrows the link, and a thread sends datagrams into it. Its blocking socket limits how many are queued.

use crate::error::ChaosError;
use crate::net::{Net, tc};
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::mpsc::{Sender, TryRecvError, channel};
use testbed_rig::lan::SWITCH_ADDRESS;

/// With `SEND_BUFFER_BYTES`, this delays each packet by 40 to 80 ms.
const BUCKET: &str = "tbf rate 16mbit burst 16kb limit 16mb";
const SEND_BUFFER_BYTES: usize = 128 << 10;
const DATAGRAM: [u8; 1400] = [0; 1400];

/// The datagrams stop when this is dropped.
pub struct Congestion {
    node: usize,
    _stop: Sender<()>,
    _sink: UdpSocket,
}

impl Congestion {
    /// Delays all that a node sends.
    pub fn start(net: &Net, node: usize) -> Result<Self, ChaosError> {
        let sink =
            UdpSocket::bind((SWITCH_ADDRESS, 0)).map_err(ChaosError::io("bind a socket at the bridge"))?;
        let source = net.inside(node, || {
            tc(&format!("qdisc add dev eth0 root {BUCKET}"))?;
            connect_to(&sink).map_err(ChaosError::io("connect a socket to the bridge"))
        })?;

        let (stop, stopped) = channel();
        let fill = move || {
            while stopped.try_recv() == Err(TryRecvError::Empty) && source.send(&DATAGRAM).is_ok() {}
        };
        let thread = std::thread::Builder::new().name("congestion".into());
        thread.spawn(fill).map_err(ChaosError::io("start a thread"))?;

        Ok(Self { node, _stop: stop, _sink: sink })
    }

    pub fn end(self, net: &Net) -> Result<(), ChaosError> {
        let node = self.node;
        drop(self);
        net.inside(node, || tc("qdisc del dev eth0 root"))
    }
}

fn connect_to(sink: &UdpSocket) -> std::io::Result<UdpSocket> {
    let source = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    rustix::net::sockopt::set_socket_send_buffer_size(&source, SEND_BUFFER_BYTES)?;
    source.connect(sink.local_addr()?)?;
    Ok(source)
}
