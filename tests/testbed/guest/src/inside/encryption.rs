//! An encrypted cluster over soft RoCE, and what its network shows of the data.

use super::Context;
use super::cluster::{Nodes, POOL, disk_files};
use super::fabric::{BREAKS, DISK_BYTES, SWITCHES};
use super::rdma;
use super::system::{utf8, wait_until};
use crate::error::{GuestError, demand};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SocketFlags, SocketType};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

const MARK: &[u8; 16] = b"marked text, ok.";
/// Whole objects, which the receiver fetches, and one block, which travels in a message.
const MARKED_BYTES: usize = (1 << 20) + wire::BLOCK_BYTES;
/// Room for all packets of the import, so that nobody has to read them meanwhile.
const CAPTURE_BYTES: usize = 128 << 20;
const PACKET_BYTES_MAX: usize = 1 << 16;
/// A packet with data has more bytes than this. Its first ones are headers.
const SAMPLE_STRIDE_BYTES: usize = 768;
const PACKETS_MAX: usize = 200_000;
const IP_VERSION_4_WITHOUT_OPTIONS: u8 = 0x45;
const IP_PROTOCOL_AT: usize = 9;
const UDP: u8 = 17;
const UDP_DESTINATION_AT: usize = 22;
const ROCE_PORT: u16 = 4791;

/// The packets on all interfaces of the guest, from their IP header on.
struct Capture(OwnedFd);

/// What a capture has seen. A packet between two interfaces counts at both.
#[derive(Default, Debug)]
struct Seen {
    roce_bytes: usize,
    marked_roce_packets: usize,
    marked_other_packets: usize,
}

fn is_roce(packet: &[u8]) -> bool {
    packet.first() == Some(&IP_VERSION_4_WITHOUT_OPTIONS)
        && packet.get(IP_PROTOCOL_AT) == Some(&UDP)
        && packet.get(UDP_DESTINATION_AT..).is_some_and(|rest| rest.starts_with(&ROCE_PORT.to_be_bytes()))
}

/// The text is one mark after the other, so samples find it. Comparing at each byte would take minutes under emulation.
fn is_marked(packet: &[u8]) -> bool {
    let has_mark = |sample: &[u8]| sample.windows(MARK.len()).take(MARK.len()).any(|window| window == MARK);
    packet.chunks(SAMPLE_STRIDE_BYTES).skip(1).any(has_mark)
}

fn capture_error(errno: Errno) -> GuestError {
    GuestError::io("capture packets")(errno.into())
}

impl Capture {
    fn start() -> Result<Self, GuestError> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = net::socket_with(AddressFamily::PACKET, SocketType::DGRAM, flags, Some(net::eth::ALL))
            .map_err(capture_error)?;
        net::sockopt::set_socket_recv_buffer_size_force(&socket, CAPTURE_BYTES).map_err(capture_error)?;
        Ok(Self(socket))
    }

    /// Takes all packets before any is searched, since the nodes keep sending.
    fn take_packets(self) -> Result<Vec<Vec<u8>>, GuestError> {
        let mut packets = Vec::new();
        let mut buffer = vec![0u8; PACKET_BYTES_MAX];
        while packets.len() < PACKETS_MAX {
            match net::recv(&self.0, &mut buffer[..], RecvFlags::empty()) {
                Ok((len, _)) => packets.push(buffer[..len].to_vec()),
                Err(Errno::AGAIN) => return Ok(packets),
                Err(errno) => return Err(capture_error(errno)),
            }
        }
        Err(capture_error(Errno::OVERFLOW))
    }

    fn finish(self) -> Result<Seen, GuestError> {
        let mut seen = Seen::default();
        for packet in &self.take_packets()? {
            let is_marked = is_marked(packet);
            if is_roce(packet) {
                seen.roce_bytes += packet.len();
                seen.marked_roce_packets += usize::from(is_marked);
            } else {
                seen.marked_other_packets += usize::from(is_marked);
            }
        }
        Ok(seen)
    }
}

/// Starts a closed cluster, verifies I/O, and captures the import of marked text, whose copies cross the link.
fn import_marked_text(context: &Context, addresses: &[Ipv4Addr], encrypt: bool) -> Result<Seen, GuestError> {
    let files = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;
    let dir = files.path();
    // Handshakes are slow under emulation, and each further core makes more of them.
    let flags = ["--transport", "rdma", "--cores", "1"];
    let nodes = Nodes::prepare_at(context, dir, &disk_files(dir), DISK_BYTES / 2, &flags, addresses)?
        .closed(encrypt)?
        .with_long_leases()
        .start_all()?;
    let sum = |name: &str| (0..3).map(|index| nodes.counter(index, name)).sum::<Result<f64, GuestError>>();

    let source = dir.join("marked");
    let text = MARK.repeat(MARKED_BYTES / MARK.len());
    std::fs::write(&source, &text).map_err(GuestError::io("write the marked text"))?;
    let source = utf8(&source)?;

    nodes.make_pool()?;
    nodes.command(&["image", "import", source, "first", "--pool", POOL])?;
    wait_until("nodes to use RDMA", || Ok(sum(SWITCHES)? >= 6.0))?;

    let capture = Capture::start()?;
    nodes.command(&["image", "import", source, "marked", "--pool", POOL])?;
    let seen = capture.finish()?;

    let exported = nodes.command(&["image", "export", "marked", "-"])?;
    demand(exported.as_bytes() == text, || "the exported image differs from what was imported".into())?;

    let broken = sum(BREAKS)?;
    demand(broken == 0.0, || {
        format!("connections have broken:\n{}", nodes.said("an RDMA connection broke"))
    })?;
    demand(seen.roce_bytes >= MARKED_BYTES, || format!("the copies did not go by RDMA: {seen:?}"))?;
    nodes.end(&[])?;
    Ok(seen)
}

/// The same cluster without encryption shows that the text would be found.
pub fn an_encrypted_cluster_uses_rdma_and_shows_no_text(context: &Context) -> Result<(), GuestError> {
    let (devices, addresses) = rdma::make_both()?;

    let seen = import_marked_text(context, &addresses, false)?;
    demand(seen.marked_roce_packets > 0, || format!("the text is not found without encryption: {seen:?}"))?;

    let seen = import_marked_text(context, &addresses, true)?;
    let marked = seen.marked_roce_packets + seen.marked_other_packets;
    demand(marked == 0, || format!("the network shows the text: {seen:?}"))?;
    devices.iter().try_for_each(rdma::Rxe::was_always_ready)
}
