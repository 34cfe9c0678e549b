//! A vhost-user disk whose service reaches the nodes by RDMA.

use super::cluster::IMAGE;
use super::fabric::Fabric;
use super::system::{text, wait_until};
use super::{Context, rdma};
use crate::error::{GuestError, demand};
use crate::machine::{Running, start, wait_for};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};
use testbed_vhost_front::{Connection, Front, LARGE_DEPTH, LARGE_PAGES, Layout, MEMORY_BYTES};

/// Twice the memory that the limited service may lock, in bytes. Its own buffers fit within that limit.
const TOO_LARGE_BYTES: usize = 2 << 30;
/// The slots that `write_and_read` uses, and the pages that it moves.
const SLOTS: u16 = LARGE_DEPTH / 4;
const PAGES_MOVED: u64 = 2 * SLOTS as u64 * LARGE_PAGES as u64;
const REFUSAL: &str = "cannot be locked for RDMA";

fn pinned_bytes(pid: u32) -> Result<usize, GuestError> {
    let status = text(format!("/proc/{pid}/status"))?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("VmPin:")?.split_whitespace().next()?.parse::<usize>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| GuestError::Demand(format!("no VmPin in {status}")))
}

/// Writes large requests in each layout, and reads them in the other.
fn write_and_read(front: &mut Front, connection: &Connection, first_stamp: u64) -> Result<(), GuestError> {
    let layouts = [Layout::Contiguous, Layout::Scattered];
    for slot in 0..SLOTS {
        let stamp = first_stamp + (u64::from(slot) << 16);
        for (step, written) in [Some(stamp), None].into_iter().enumerate() {
            let layout = layouts[(usize::from(slot) + step) % layouts.len()];
            front.submit_large(slot, u64::from(slot) << 20, layout, written);
            let is_done = succeeds(front, connection).map_err(GuestError::io("wait for the service"))?;
            demand(is_done && front.has_stamps(slot, layout, stamp), || {
                format!("slot {slot}, {layout:?}: wrong data")
            })?;
        }
    }
    Ok(())
}

fn succeeds(front: &mut Front, connection: &Connection) -> io::Result<bool> {
    loop {
        if let Some((_, result)) = front.answer() {
            return Ok(result.is_some());
        }
        if front.wait(connection)? == testbed_vhost_front::Signal::Closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
    }
}

/// Starts the service by this command line, with its sockets and its `log` in `dir`, and connects a machine to the image.
fn attach(
    mut command: Command,
    fabric: &Fabric,
    dir: &Path,
) -> Result<(Running, Front, Connection), GuestError> {
    command.arg("--socket").arg(dir.join("nbd.sock")).arg(format!("--vhost-user={}", dir.display()));
    command.env("DRYSTONE_CLUSTER", fabric.nodes.cluster_flag());
    command
        .stdout(Stdio::null())
        .stderr(File::create_new(dir.join("log")).map_err(GuestError::io("make a log"))?);
    let service = start(&mut command)?;

    let mut front = Front::new().map_err(GuestError::io("make a machine"))?;
    let connection =
        wait_for("the image's socket", || front.connect(&dir.join(format!("{IMAGE}.sock"))).ok())?;
    Ok((service, front, connection))
}

/// The service has its default settings, so the machine's memory is not registered.
pub fn a_machine_is_served_over_rdma(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let fabric = Fabric::start_with_long_leases(context, 1, &["--cores", "1"], &[Ipv4Addr::LOCALHOST])?;
    fabric.nodes.make_image(16 << 20)?;
    let dir = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;

    let mut command = Command::new(&context.manifest.drystone);
    command.arg("attach");
    let (service, mut front, connection) = attach(command, &fabric, dir.path())?;

    // Connections begin on TCP. A packet carries at most a page.
    let mut round = 0;
    wait_until("all data of a round to go over RDMA", || {
        round += 1;
        let before = device.received()?;
        write_and_read(&mut front, &connection, round << 32)?;
        Ok(device.received()? - before >= PAGES_MOVED)
    })?;

    drop(service);
    fabric.end(&[device])
}

/// A machine's memory is pinned by choice. Memory beyond the service's limit costs a warning, and no request.
pub fn a_machines_memory_is_registered_for_rdma(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let fabric = Fabric::start(context, "rdma")?;
    fabric.nodes.make_image(16 << 20)?;
    let dir = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;
    let log = dir.path().join("log");

    let mut command = Command::new("prlimit");
    command.arg(format!("--memlock={}", TOO_LARGE_BYTES / 2));
    command.args(["setpriv", "--bounding-set=-ipc_lock"]).arg(&context.manifest.drystone);
    command.args(["attach", "--register-memory"]).env("DRYSTONE_TRANSPORT", "rdma");
    let (service, mut front, connection) = attach(command, &fabric, dir.path())?;
    write_and_read(&mut front, &connection, 1)?;

    let before = pinned_bytes(service.0.id())?;
    connection.plug_memory(MEMORY_BYTES, MEMORY_BYTES).map_err(GuestError::io("add memory"))?;
    let added = pinned_bytes(service.0.id())?.saturating_sub(before);
    demand(added >= MEMORY_BYTES && !text(&log)?.contains(REFUSAL), || {
        format!("{added} more bytes are pinned")
    })?;

    connection.plug_memory(2 * MEMORY_BYTES, TOO_LARGE_BYTES).map_err(GuestError::io("add memory"))?;
    let said = text(&log)?;
    demand(said.contains(REFUSAL), || format!("no warning: {said}"))?;
    write_and_read(&mut front, &connection, 1 << 32)?;

    drop(service);
    fabric.end(&[device])
}
