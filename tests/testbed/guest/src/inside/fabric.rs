//! Tests of a cluster whose nodes and clients reach each other by RDMA, over soft RoCE.

use super::cluster::{IMAGE, Nodes, POOL};
use super::load::Load;
use super::rdma::Rxe;
use super::system::{LIMIT, module, tool, wait_until};
use super::{Context, compare, offers, pattern, rdma};
use crate::error::{GuestError, demand};
use crate::program;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use support_os::deadline::Deadline;
use wire::Status;

/// Bytes of each node's disk, a sparse file in memory.
pub const DISK_BYTES: u64 = 384 << 20;
/// Blocks of the image that is written.
const BLOCKS: u64 = 1024;
/// Clients that a node greets in a second, at least: one or two when its core has stood still.
const SERVED_MIN: u64 = 5;
/// Packets of 4 KiB that an imported image of 12 MiB and its copies take between two devices, at least.
pub const PACKETS_MIN: u64 = 3_000;
/// The same of the conformance suite: a quarter of its longest stream.
const SUITE_PACKETS_MIN: u64 = 6_000;
/// The same without that stream: a third of what follows the paced frames of the next longest.
const SHORT_SUITE_PACKETS_MIN: u64 = 200;
/// Flags with which fio writes a whole image and verifies it.
pub const VERIFY: [&str; 4] = ["--size=100%", "--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0"];
/// Connections of a node that use RDMA.
pub const CONNECTIONS: &str = "drystone_rdma_connections";
/// Connections of a node that have switched to it.
pub const SWITCHES: &str = "drystone_rdma_switches_total";
/// What a link's row says after its port went down.
const PORT_DOWN: &str = "the port is down";
/// Those that broke while they used it.
pub const BREAKS: &str = "drystone_rdma_breaks_total";

/// Three nodes on files in memory, in a directory that is removed afterwards.
pub struct Fabric {
    pub nodes: Nodes,
    _files: tempfile::TempDir,
}

impl Fabric {
    pub fn start(context: &Context, transport: &str) -> Result<Self, GuestError> {
        Self::start_at(context, &["--transport", transport], &[Ipv4Addr::LOCALHOST])
    }

    /// The same with nodes at these addresses, in turn: each takes the device that has its own.
    pub fn start_at(context: &Context, flags: &[&str], addresses: &[Ipv4Addr]) -> Result<Self, GuestError> {
        let files = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;
        let disks = super::cluster::disk_files(files.path());
        let nodes = Nodes::start_at(context, files.path(), &disks, DISK_BYTES / 2, flags, addresses)?;
        Ok(Self { nodes, _files: files })
    }

    /// The same for a test without a failover, with this many nodes. With a single one, whatever goes over RDMA is a client's.
    pub fn start_with_long_leases(
        context: &Context,
        count: usize,
        flags: &[&str],
        addresses: &[Ipv4Addr],
    ) -> Result<Self, GuestError> {
        let files = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;
        let mut disks = super::cluster::disk_files(files.path());
        disks.truncate(count);
        let nodes = Nodes::start_with_long_leases_at(
            context,
            files.path(),
            &disks,
            DISK_BYTES / 2,
            flags,
            addresses,
        )?;
        Ok(Self { nodes, _files: files })
    }

    /// Three nodes with an image, a client, and its first writes.
    pub fn with_load(context: &Context, transport: &str) -> Result<(Self, Load), GuestError> {
        Self::start(context, transport)?.loaded()
    }

    /// Adds an image, a client, and its first writes.
    pub fn loaded(self) -> Result<(Self, Load), GuestError> {
        let fabric = self;
        fabric.nodes.make_image(BLOCKS * pattern::BLOCK as u64)?;
        let mut load = Load::open(&fabric.nodes, BLOCKS)?;
        load.more()?;
        Ok((fabric, load))
    }

    /// What `status --links` shows of connections that nodes' data cores have made to each other: the cells of each row.
    fn rows_between_nodes(&self) -> Result<Vec<Vec<String>>, GuestError> {
        let page = self.nodes.command(&["status", "--links"])?;
        let cells = |line: &str| -> Vec<String> {
            line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).map(str::to_owned).collect()
        };
        let wanted = |row: &Vec<String>| {
            row.iter().any(|cell| cell == "out") && row.get(1).is_some_and(|core| core != "control")
        };
        Ok(page.lines().map(cells).filter(wanted).collect())
    }

    /// The sum of a counter over all nodes.
    pub fn sum(&self, name: &str) -> Result<f64, GuestError> {
        (0..3).map(|index| self.nodes.counter(index, name)).sum()
    }

    /// Ends the nodes and checks their disks. On these devices no message may have come without a receive for it.
    pub fn end(self, devices: &[Rxe]) -> Result<(), GuestError> {
        self.nodes.end(&[])?;
        devices.iter().try_for_each(Rxe::was_always_ready)
    }
}

pub fn net_rdma_passes_the_conformance_suite(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let tests = context.manifest.test_program("net-rdma", "conformance")?;
    let flags = ["--ignored", "--test-threads=1", "--skip", "encrypted"];
    let said = program::run(Command::new(&tests.path).args(flags))?;
    demand(said.contains("test result: ok. 2 passed"), || said.clone())?;
    device.has_carried(SUITE_PACKETS_MIN)
}

/// The suite with encryption, but without its longest stream. It runs by itself, so that all packets that are counted are encrypted.
pub fn net_rdma_encrypts_short_streams(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let tests = context.manifest.test_program("net-rdma", "conformance")?;
    let said = program::run(Command::new(&tests.path).args(["--ignored", "encrypted_connections"]))?;
    demand(said.contains("test result: ok. 1 passed"), || said.clone())?;
    device.has_carried(SHORT_SUITE_PACKETS_MIN)
}

/// The same with that stream, and with these features of the device disabled.
pub fn net_rdma_passes_the_suite_encrypted(context: &Context, disabled: &str) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let tests = context.manifest.test_program("net-rdma", "conformance")?;
    let mut command = Command::new(&tests.path);
    command.args(["--ignored", "--test-threads=1", "encrypted"]).env("DRYSTONE_RDMA_DISABLE", disabled);
    let said = program::run(&mut command)?;
    demand(said.contains("test result: ok. 2 passed"), || said.clone())?;
    device.has_carried(SUITE_PACKETS_MIN)
}

/// As on Intel's E810. Each connection has receives of its own, so none may ever be missing.
pub fn net_rdma_works_without_windows_and_srq(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let tests = context.manifest.test_program("net-rdma", "conformance")?;
    let mut command = Command::new(&tests.path);
    command.args(["--ignored", "launched_cores"]).env("DRYSTONE_RDMA_DISABLE", "windows,srq");
    let said = program::run(&mut command)?;
    demand(said.contains("test result: ok. 1 passed"), || said.clone())?;
    device.has_carried(SUITE_PACKETS_MIN)?;
    device.was_always_ready()
}

/// A GID of IPv6 is not a mapped one, and packets look for their way by other tables.
pub fn net_rdma_works_where_there_is_only_ipv6(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make_v6()?;
    let tests = context.manifest.test_program("net-rdma", "conformance")?;
    let said = program::run(Command::new(&tests.path).args(["--ignored", "launched_cores"]))?;
    demand(said.contains("test result: ok. 1 passed"), || said.clone())?;
    device.has_carried(SUITE_PACKETS_MIN)?;
    device.was_always_ready()
}

/// Verified I/O, small and large, between devices on both ends of a link, and a node that is killed in the middle and comes
/// back.
pub fn three_nodes_serve_over_rdma_and_one_dies(context: &Context) -> Result<(), GuestError> {
    serve_and_die(context, None)
}

/// The same with the code 2+1.
pub fn a_coded_pool_is_served_over_rdma(context: &Context) -> Result<(), GuestError> {
    serve_and_die(context, Some("2+1"))
}

fn serve_and_die(context: &Context, code: Option<&'static str>) -> Result<(), GuestError> {
    let (devices, addresses) = rdma::make_both()?;
    let mut fabric = Fabric::start_at(context, &["--transport", "rdma"], &addresses)?;
    fabric.nodes.kind = code.map_or(fabric.nodes.kind, |code| ["--ec", code]);
    let (mut fabric, mut load) = fabric.loaded()?;
    fabric.nodes.round_trip("large", Path::new("/dev/shm"))?;
    verify_with_fio(context, &fabric.nodes)?;
    demand(fabric.sum(SWITCHES)? >= 6.0, || "no node has used RDMA".into())?;
    let links = fabric.nodes.command(&["status", "--links"])?;
    let measured = |line: &&str| line.contains("rdma") && line.contains(" us");
    demand(links.lines().filter(measured).count() >= 3, || format!("links are not shown as RDMA:\n{links}"))?;
    let broken = fabric.sum(BREAKS)?;
    let why = || fabric.nodes.said("an RDMA connection broke");
    demand(broken == 0.0, || format!("{broken} connections have broken without cause:\n{}", why()))?;
    let packets = rdma::packets_sent()?;
    demand(packets >= PACKETS_MIN, || format!("{packets} packets between the devices"))?;
    load.through(|| fabric.nodes.kill(2))?;
    fabric.nodes.start(2)?;
    load.through(|| fabric.nodes.wait_ready(2))?;
    fabric.nodes.wait_clean()?;
    demand(fabric.nodes.counter(2, SWITCHES)? >= 1.0, || "the returned node does not use RDMA".into())?;
    load.verify()?;
    fabric.end(&devices)
}

/// A node stands still, is replaced, and wakes with messages of before in its queues.
pub fn a_paused_node_is_replaced_and_wakes_over_rdma(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let (fabric, mut load) = Fabric::with_load(context, "rdma")?;
    load.through(|| fabric.nodes.pause(0))?;
    load.through(|| fabric.nodes.resume(0))?;
    fabric.nodes.wait_clean()?;
    load.verify()?;
    fabric.end(std::slice::from_ref(&device))
}

/// The path of RDMA fails under I/O, and later works again; TCP, on another path, always does.
pub fn a_link_goes_down_and_tcp_takes_over_until_it_is_back(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let (fabric, mut load) = Fabric::with_load(context, "auto")?;
    wait_until("nodes to use RDMA", || Ok(fabric.sum(SWITCHES)? >= 6.0))?;
    load.through(|| {
        device.set("down")?;
        wait_until("all RDMA connections to end", || Ok(fabric.sum(CONNECTIONS)? == 0.0))
    })?;
    demand(fabric.sum(BREAKS)? > 0.0, || "no connection has broken".into())?;
    load.more()?;
    let shown = fabric.rows_between_nodes()?;
    let why = |row: &Vec<String>| row.last().is_some_and(|why| why == PORT_DOWN);
    demand(shown.iter().any(why), || format!("no link says why it is on TCP: {shown:?}"))?;
    demand(shown.iter().all(|row| row.iter().any(|cell| cell == "tcp")), || {
        format!("not all on TCP: {shown:?}")
    })?;
    let before = fabric.sum(SWITCHES)?;
    load.through(|| {
        device.set("up")?;
        wait_until("nodes to use RDMA again", || Ok(fabric.sum(SWITCHES)? >= before + 6.0))
    })?;
    let both = |row: &Vec<String>| why(row) && row.iter().filter(|cell| *cell == "rdma").count() == 2;
    wait_until("links to be shown as RDMA, with what had happened", || {
        Ok(fabric.rows_between_nodes()?.iter().any(both))
    })?;
    fabric.nodes.wait_clean()?;
    load.verify()?;
    fabric.end(std::slice::from_ref(&device))
}

/// TCP between the guest's own addresses goes by loopback, so only RDMA needs the interfaces.
pub fn only_rdma_loses_its_packets(context: &Context) -> Result<(), GuestError> {
    let (_devices, addresses) = rdma::make_both()?;
    let (fabric, mut load) = Fabric::start_at(context, &["--transport", "auto"], &addresses)?.loaded()?;
    wait_until("nodes to use RDMA", || Ok(fabric.sum(SWITCHES)? >= 6.0))?;

    let [interface, _] = rdma::INTERFACES;
    module("sch_netem", &[])?;
    load.through(|| tool("tc", &["qdisc", "add", "dev", interface, "root", "netem", "loss", "100%"]))?;
    fabric.nodes.wait_clean()?;
    load.verify()?;

    let switches = fabric.sum(SWITCHES)?;
    load.through(|| {
        tool("tc", &["qdisc", "delete", "dev", interface, "root"])?;
        wait_until("nodes to use RDMA again", || Ok(fabric.sum(SWITCHES)? > switches))
    })?;
    fabric.nodes.wait_clean()?;
    load.verify()?;
    fabric.end(&[])
}

/// The device is removed while nodes and a client have it open: they let go of it and continue over TCP.
pub fn a_device_is_removed_and_tcp_takes_over(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let (fabric, mut load) = Fabric::with_load(context, "auto")?;
    wait_until("nodes to use RDMA", || Ok(fabric.sum(SWITCHES)? >= 6.0))?;
    // Returns when nobody has the device open any more; the client is one of those, and has to be at work.
    let removing = std::thread::Builder::new().spawn(move || drop(device));
    let removing = removing.map_err(GuestError::io("start a thread"))?;
    let deadline = Deadline::after(LIMIT);
    load.until(|| removing.is_finished() || deadline.passed())?;
    if !removing.is_finished() {
        let (what, seconds) = ("the device to be removed".into(), LIMIT.as_secs());
        return Err(GuestError::TimedOut { what, seconds });
    }
    demand(fabric.sum(CONNECTIONS)? == 0.0, || "connections use a device that is gone".into())?;
    load.more()?;
    fabric.nodes.wait_clean()?;
    load.verify()?;
    fabric.nodes.end(&[])
}

/// Whatever unknown peers offer, others do not notice: each node of a cluster under load meets another kind of them.
pub fn offers_of_strangers_harm_nobody(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let (fabric, mut load) = Fabric::with_load(context, "rdma")?;
    forged_offers(fabric.nodes.data_address(0)?)?;
    let served = offers::served_beside_one_from_nowhere(fabric.nodes.data_address(1)?)?;
    super::say(&context.share, &format!("figure clients served beside an offer from nowhere: {served}"))?;
    demand(served >= SERVED_MIN, || format!("{served} clients were served in that time"))?;
    load.more()?;
    let broken = fabric.nodes.counter(1, BREAKS)? + fabric.nodes.counter(2, BREAKS)?;
    demand(broken == 0.0, || format!("{broken} connections of others have broken"))?;
    #[cfg(feature = "rdma")]
    super::hostile::open_offers(fabric.nodes.data_address(2)?, &mut load)?;
    load.verify()?;
    fabric.end(std::slice::from_ref(&device))
}

/// Offers that cannot be meant, a peer that is nowhere, steps out of order.
fn forged_offers(core: SocketAddr) -> Result<(), GuestError> {
    for (offer, what) in [(offers::with_mtu(9), "with an impossible MTU"), (vec![7; 32], "of noise")] {
        let answer = offers::answer_to(core, &offer)?;
        demand(answer == Some(Status::Invalid), || format!("an offer {what} was answered {answer:?}"))?;
    }
    let first = offers::answer_to(core, &offers::from_nowhere())?;
    demand(first == Some(Status::Invalid), || format!("an offer from nowhere was answered {first:?}"))?;
    // The kernel has looked for that peer for a second: not again at once.
    let second = offers::answer_to(core, &offers::from_nowhere())?;
    demand(second == Some(Status::Busy), || format!("another one from nowhere was answered {second:?}"))?;
    offers::switch_without_probe(core)?;
    demand(offers::switch_without_offer(core)?, || "a switch without an offer was taken".into())
}

/// Large payloads go straight between a client's own memory and the nodes' buffers, when it has registered that.
pub fn registered_memory_is_not_copied(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let fabric = Fabric::start(context, "rdma")?;
    fabric.nodes.make_image(BLOCKS * pattern::BLOCK as u64)?;
    let test = context.manifest.test_program("drystone", "registered")?;
    let mut command = Command::new(&test.path);
    command
        .arg("--ignored")
        .env("DRYSTONE_CLUSTER", fabric.nodes.cluster_flag())
        .env("DRYSTONE_IMAGE", IMAGE);
    let said = program::run(&mut command)?;
    demand(said.contains("test result: ok. 1 passed"), || said.clone())?;
    // fio's engine registers its buffers.
    fabric.nodes.command(&["image", "create", "fio", "--pool", POOL, "--size", "16MiB"])?;
    let extra = ["--bs=1m", "--size=100%", "--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0"];
    compare::fio(context, &fabric.nodes, "fio", "randwrite", 4, &extra.map(str::to_owned))?;
    fabric.end(std::slice::from_ref(&device))
}

/// Stock fio writes an image through the engine, reads it back and verifies it.
fn verify_with_fio(context: &Context, nodes: &Nodes) -> Result<(), GuestError> {
    nodes.command(&["image", "create", "fio", "--pool", POOL, "--size", "4MiB"])?;
    compare::fio(context, nodes, "fio", "randwrite", 8, &VERIFY.map(str::to_owned)).map(|_| ())
}
