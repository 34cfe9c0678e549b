//! Cores with hundreds and thousands of RDMA connections.

use super::cluster::{IMAGE, Nodes};
use super::crowd::Crowd;
use super::drive::Drive;
use super::fabric::{CONNECTIONS, DISK_BYTES, VERIFY};
use super::load::Load;
use super::rdma::{self, Held};
use super::serving::wipe;
use super::system::{LIMIT, text, wait_until};
use super::{Context, say};
use crate::error::{GuestError, demand};
use demo::fio::{FioJob, Target};
use net_rdma::sizing::IDLE_CONNECTION_BYTES;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::BLOCK_BYTES;

/// Connections of the core whose memory is counted, and those that are there before the count begins.
const MANY: usize = 2_000;
const BASELINE: usize = 200;
/// Connections of a core beside fio's, and how many of them send at once.
const CROWD: usize = 300;
const WIDTH: usize = 20;
/// Blocks of the image.
const BLOCKS: u64 = 4096;
/// fio has written this much when a node is killed.
const BYTES_BEFORE_KILL: f64 = (2 << 20) as f64;
/// These tests count what one core holds. A guest has fewer processors than its nodes have cores.
const FLAGS: [&str; 6] = ["--cores", "1", "--transport", "rdma", "--spin-us", "0"];

fn directory() -> Result<tempfile::TempDir, GuestError> {
    tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))
}

/// A node of one core with these further flags, and an image.
fn single_node(context: &Context, dir: &tempfile::TempDir, flags: &[&str]) -> Result<Nodes, GuestError> {
    let disks = [vec![dir.path().join("disk")]];
    let mut nodes = Nodes::start_with(context, dir.path(), &disks, DISK_BYTES, &[&FLAGS, flags].concat())?;
    nodes.kind = ["--copies", "1"];
    nodes.make_image(BLOCKS * BLOCK_BYTES as u64)?;
    Ok(nodes)
}

/// The first node's private memory, touched or not, and its buffers in use. The driver's queues are shared mappings.
fn memory_bytes(nodes: &Nodes) -> Result<f64, GuestError> {
    let buffers = nodes.counter(0, "drystone_buffer_used_bytes")?;
    let status = text(format!("/proc/{}/status", nodes.pid(0)?))?;
    let field = status.lines().find_map(|line| line.strip_prefix("VmData:")?.strip_suffix("kB"));
    let kib = field.and_then(|kib| kib.trim().parse::<f64>().ok());
    Ok(buffers + 1024.0 * kib.ok_or_else(|| GuestError::Missing("VmData".into()))?)
}

/// With default buffers. Each connection has carried a block before its memory is counted, and does so again between the writes.
pub fn a_core_writes_beside_2000_rdma_connections(context: &Context) -> Result<(), GuestError> {
    let _device = rdma::make()?;
    let mut crowd = Crowd::new()?;
    let dir = directory()?;
    let nodes = single_node(context, &dir, &[])?;
    let core = nodes.data_address(0)?;

    let mut memory_with = |count| {
        crowd.grow(core, count)?;
        crowd.ping(WIDTH, 1, BLOCK_BYTES)?;
        memory_bytes(&nodes)
    };
    let before = memory_with(BASELINE)?;
    let each = (memory_with(MANY)? - before) as usize / (MANY - BASELINE);
    say(&context.share, &format!("figure bytes of memory for an idle RDMA connection: {each}"))?;

    let mut load = Load::open(&nodes, BLOCKS)?;
    load.more()?;
    crowd.ping(WIDTH, 1, BLOCK_BYTES)?;
    load.more()?;
    load.verify()?;
    let served = nodes.counter(0, CONNECTIONS)?;
    say(&context.share, &format!("figure RDMA connections of a core that writes: {served}"))?;
    demand(served >= MANY as f64, || format!("only {served} connections use RDMA"))?;
    demand(each <= IDLE_CONNECTION_BYTES, || format!("an idle connection takes {each} bytes"))?;

    drop(crowd);
    drop(load);
    wait_until("all queue pairs to be destroyed", || Ok(Held::by(nodes.pid(0)?)?.pairs == 0))?;
    nodes.end(&[])
}

/// Peers send more than the shared queue holds while the node stands still. Each is served afterwards, on the connection that it had.
pub fn a_burst_beyond_the_shared_rdma_receives_is_served(context: &Context) -> Result<(), GuestError> {
    const PEERS: usize = 4;
    const DEPTH: usize = 100;
    let device = rdma::make()?;
    let mut crowd = Crowd::new()?;
    let dir = directory()?;
    let nodes = single_node(context, &dir, &["--buffer-bytes", "8MiB"])?;
    crowd.grow(nodes.data_address(0)?, PEERS)?;
    crowd.ping(PEERS, 1, BLOCK_BYTES)?;

    nodes.pause(0)?;
    std::thread::scope(|scope| {
        let resumed = scope.spawn(|| {
            wait_until("the receives to run out", || Ok(device.not_ready()? > 0))?;
            nodes.resume(0)
        });
        crowd.ping(PEERS, DEPTH, BLOCK_BYTES)?;
        resumed.join().map_err(|_| GuestError::Demand("a thread has panicked".into()))?
    })?;
    nodes.end(&[])
}

/// fio verifies an image on polled NVMe while a crowd keeps one core busy and another node dies. Nobody uses the `disabled` features.
pub fn fio_verifies_through_a_death(context: &Context, disabled: &str) -> Result<(), GuestError> {
    let _device = rdma::make()?;
    let mut crowd = Crowd::new()?;
    let drive = Drive::with_serial("parts")?;
    let disks = [vec![drive.partition(1)?], vec![drive.partition(2)?], vec![drive.partition(3)?]];
    disks.iter().flatten().try_for_each(|disk| wipe(disk))?;

    let dir = directory()?;
    let flags = [&FLAGS[..], &["--rdma-disable", disabled]].concat();
    let mut nodes = Nodes::start_with(context, dir.path(), &disks, 0, &flags)?;
    nodes.make_image(BLOCKS * BLOCK_BYTES as u64)?;
    crowd.grow(nodes.data_address(0)?, CROWD)?;

    let extra = [&VERIFY[..], &["--bsrange=4k-128k", "--transport=rdma"]].concat();
    let extra = extra.into_iter().map(str::to_owned).collect();
    let job = FioJob { name: "crowded".into(), rw: "randwrite", bs: "4k", depth: 4, extra };
    let engine = context.manifest.engine.clone();
    let target = Target::Image { engine, cluster: nodes.cluster_flag(), image: IMAGE.into() };
    let mut fio = job.spawn_with(&target, dir.path(), &[("DRYSTONE_RDMA_DISABLE", disabled)])?;

    let moved = |nodes: &Nodes| -> Result<f64, GuestError> {
        (0..disks.len()).map(|index| nodes.counter(index, "drystone_operation_bytes_total")).sum()
    };
    wait_until("fio to write", || Ok(moved(&nodes)? >= BYTES_BEFORE_KILL))?;
    nodes.kill(2)?;
    demand(Held::by(fio.pid())?.pairs > 0, || "fio does not use RDMA, or has ended before the kill".into())?;

    let deadline = Deadline::after(2 * LIMIT);
    let result = loop {
        crowd.ping(WIDTH, 1, 2 * BLOCK_BYTES)?;
        if let Some(result) = fio.wait_until(Deadline::after(Duration::from_secs(1)))? {
            break result;
        }
        demand(!deadline.passed(), || "fio does not end".into())?;
    };
    demand(result.bytes > BLOCKS * BLOCK_BYTES as u64, || "fio has read nothing back".into())?;
    demand(nodes.counter(0, CONNECTIONS)? >= CROWD as f64, || "the crowd has left RDMA".into())?;
    demand(nodes.polled(0)? > 0.0, || "the drive is not polled".into())?;

    let has_windows = !nodes.said("has_windows: true").trim().is_empty();
    demand(has_windows == disabled.is_empty(), || nodes.said("RDMA device in use"))?;
    let ran_out = nodes.said("run out of memory windows");
    demand(ran_out.trim().is_empty(), || "the device has too few windows for this test".into())?;

    nodes.start(2)?;
    nodes.wait_ready(2)?;
    nodes.wait_clean()?;
    nodes.end(&[])
}
