//! Tests of a cluster whose disks are NVMe drives: partitions and a whole namespace.

use super::Context;
use super::cluster::{IMAGE, Nodes, POOL, prepare_pair};
use super::drive::Drive;
use super::load::Load;
use super::pattern;
use super::system::{LIMIT, Mount, utf8};
use crate::error::{GuestError, demand};
use demo::fio::{FioJob, Target};
use placement::PG_STRIPE_OBJECTS;
use std::path::Path;
use support_os::deadline::Deadline;

/// Size of the image that fio verifies.
const FIO_BYTES: &str = "4MiB";
/// Blocks of the image that is written while a drive is pulled.
///
/// An image lies in no more placement groups than it has stripes. With two of them, every fourth time nothing at all is
/// on the drive that is pulled; with sixteen, once in 65,000 times.
const BLOCKS: u64 = 16 * PG_STRIPE_OBJECTS * wire::OBJECT_BYTES as u64 / pattern::BLOCK as u64;
/// Placement groups there.
const PULLED_PGS: &str = "32";

/// The file that takes the copies of disks whose SSD is pulled.
const SPARE_BYTES: u64 = 256 << 20;

/// Where nodes keep their own files in a boot.
fn files(at: &Path) -> Result<Mount, GuestError> {
    Mount::fresh(&Drive::with_serial("parts")?.partition(4)?, at)
}

pub fn three_nodes_serve_an_image_from_drives(context: &Context) -> Result<(), GuestError> {
    let files = files(Path::new("/run/serving"))?;
    let parts = Drive::with_serial("parts")?;
    // The third node has a namespace for itself, without a partition table.
    let whole = Drive::with_serial("blank")?.path();
    let disks = [vec![parts.partition(1)?], vec![parts.partition(2)?], vec![whole]];
    for disk in disks.iter().flatten() {
        wipe(disk)?;
    }
    let nodes = Nodes::start_with_long_leases(context, files.path(), &disks, &[])?;
    nodes.make_pool()?;
    nodes.round_trip(IMAGE, Path::new("/dev/shm"))?;
    verify_with_fio(context, &nodes)?;
    for index in 0..disks.len() {
        demand(nodes.polled(index)? > 0.0, || format!("node {} has polled for nothing", index + 1))?;
    }
    nodes.end(&[])
}

pub fn a_drives_critical_warning_is_a_problem(context: &Context) -> Result<(), GuestError> {
    const WARNINGS: &str = "its spare capacity is below the threshold, and its reliability is degraded";

    let files = files(Path::new("/run/worn"))?;
    let sound = Drive::with_serial("blank")?.path();
    let worn = Drive::with_serial("worn")?.partition(1)?;
    wipe(&sound)?;
    let nodes = Nodes::start_with(context, files.path(), &[vec![sound, worn.clone()]], 0, &[])?;

    let status = nodes.wait_for("both logs", |status| {
        status.disks.iter().filter(|disk| disk.nvme.is_some()).count() == 2
    })?;
    let problems =
        Vec::from_iter(status.problem_list.iter().filter(|problem| problem.kind.name() == "drive_warning"));
    let expected = format!("{}: {WARNINGS}", worn.display());
    demand(matches!(problems[..], [problem] if problem.sentence.ends_with(&expected)), || {
        format!("{problems:?}")
    })?;

    let table = nodes.command(&["disk", "ls"])?;
    demand(["WEAR", "SPARE", WARNINGS].iter().all(|words| table.contains(words)), || table.clone())?;

    let page = nodes.metrics()?.concat();
    for name in ["wear_ratio", "spare_ratio", "spare_threshold_ratio", "critical_warning"] {
        demand(page.contains(&format!("# TYPE drystone_nvme_{name} ")), || format!("no {name} in {page}"))?;
    }
    let bits = nodes.counter(0, "drystone_nvme_critical_warning")?;
    demand(bits == f64::from(0b101), || format!("the metrics have the warning {bits}"))?;

    nodes.end(&[])
}

/// Stock fio writes an image through the engine, reads it back and verifies it.
fn verify_with_fio(context: &Context, nodes: &Nodes) -> Result<(), GuestError> {
    const NAME: &str = "fio";
    nodes.command(&["image", "create", NAME, "--pool", POOL, "--size", FIO_BYTES])?;
    let job = FioJob {
        name: "verify".into(),
        rw: "randwrite",
        bs: "4k",
        depth: 8,
        extra: ["--size=100%", "--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0"]
            .map(str::to_owned)
            .to_vec(),
    };
    let (engine, image) = (context.manifest.engine.clone(), NAME.to_owned());
    let target = Target::Image { engine, cluster: nodes.cluster_flag(), image };
    let mut run = job.spawn(&target, Path::new("/dev/shm"))?;
    let late = || GuestError::TimedOut { what: "fio to end".into(), seconds: LIMIT.as_secs() };
    let result = run.wait_until(Deadline::after(LIMIT))?.ok_or_else(late)?;
    demand(result.ios > 0, || "fio has done nothing".into())
}

/// The third node has two disks; the drive of one is pulled while a client writes.
pub fn a_drive_is_pulled_and_its_node_lives_on(context: &Context) -> Result<(), GuestError> {
    let files = files(Path::new("/run/pulled"))?;
    let (parts, pulled) = (Drive::with_serial("parts")?, Drive::with_serial("large")?);
    let lost = pulled.partition(1)?;
    let disks =
        vec![vec![parts.partition(1)?], vec![parts.partition(2)?], vec![parts.partition(3)?, lost.clone()]];
    for disk in disks.iter().flatten() {
        wipe(disk)?;
    }
    let nodes = Nodes::start_with(context, files.path(), &disks, 0, &[])?;
    nodes.make_image_of(BLOCKS * pattern::BLOCK as u64, PULLED_PGS)?;
    let mut load = Load::open(&nodes, BLOCKS)?;
    load.more()?;
    load.through(|| pulled.pull())?;
    let path = utf8(&lost)?;
    let status = nodes.wait_for("the pulled disk to be named", |status| {
        status
            .problems
            .iter()
            .any(|problem| problem.to_string().contains(path) && problem.to_string().contains("failed"))
    })?;
    demand(status.nodes_up() == 3, || format!("{} of 3 nodes are up", status.nodes_up()))?;
    nodes.wait_for("every copy to be made elsewhere", |status| status.pgs.clean == status.pgs.total)?;
    load.more()?;
    load.verify()?;
    nodes.end(&[lost])
}

/// The third node has two disks behind one SSD, and one without; the SSD is pulled while a client writes.
pub fn an_ssd_is_pulled_and_takes_its_disks_out(context: &Context) -> Result<(), GuestError> {
    let files = files(Path::new("/run/pair"))?;
    let (parts, ssd) = (Drive::with_serial("parts")?, Drive::with_serial("fast")?);
    let behind = vec![parts.partition(3)?, Drive::with_serial("blank")?.path()];
    let spare = Path::new("/dev/shm/spare").to_owned();
    let disks = [
        vec![parts.partition(1)?],
        vec![parts.partition(2)?],
        [vec![spare.clone()], behind.clone()].concat(),
    ];
    for disk in disks.iter().flatten().filter(|disk| **disk != spare) {
        wipe(disk)?;
    }
    for disk in &behind {
        prepare_pair(&context.manifest.drystone, disk, &ssd.partition(1)?)?;
    }
    let mut nodes = Nodes::start_with(context, files.path(), &disks, SPARE_BYTES, &[])?;
    nodes.mixes_classes = true;
    nodes.make_image_of(BLOCKS * pattern::BLOCK as u64, PULLED_PGS)?;
    let mut load = Load::open(&nodes, BLOCKS)?;
    load.more()?;
    load.through(|| ssd.pull())?;
    for disk in &behind {
        let path = utf8(disk)?;
        let names = |text: String| text.contains(path) && text.contains("the SSD in front of it");
        nodes.wait_for("the SSD to be named", |status| {
            status.problems.iter().map(ToString::to_string).any(names)
        })?;
    }
    let status =
        nodes.wait_for("every copy to be made elsewhere", |status| status.pgs.clean == status.pgs.total)?;
    demand(status.nodes_up() == 3, || format!("{} of 3 nodes are up", status.nodes_up()))?;
    load.more()?;
    load.verify()?;
    nodes.end(&behind)?;
    std::fs::remove_file(&spare).map_err(GuestError::io("remove the spare disk"))
}

/// No request and no probe goes to the SSD, and its partition keeps its size.
pub fn an_idle_ssd_is_pulled_and_named(context: &Context) -> Result<(), GuestError> {
    let files = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;
    let ssd = Drive::with_serial("idle")?;
    let behind = vec![Drive::with_serial("blank")?.path(), Drive::with_serial("whole")?.path()];
    for disk in &behind {
        wipe(disk)?;
        prepare_pair(&context.manifest.drystone, disk, &ssd.partition(1)?)?;
    }
    let disks = std::slice::from_ref(&behind);
    let nodes = Nodes::start_with_long_leases(context, files.path(), disks, &["--disk-probe", "none"])?;
    nodes.wait_for("both disks to serve", |status| {
        status.disks.iter().filter(|disk| disk.up && disk.opening_percent.is_none()).count() == behind.len()
    })?;

    ssd.pull()?;
    nodes.wait_for("both disks to blame the SSD", |status| {
        status.disks.iter().filter(|disk| disk.blamed_ssd.is_some()).count() == behind.len()
    })?;
    nodes.end(&behind)
}

/// Forgets what an earlier test has left on a disk.
pub fn wipe(disk: &Path) -> Result<(), GuestError> {
    super::system::tool("blkdiscard", &["--zeroout", utf8(disk)?]).map(|_| ())
}
