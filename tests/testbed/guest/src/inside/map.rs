//! Images as block devices of the kernel: mapped, mounted, written while the service is killed, and given back.

use super::Context;
use super::cluster::{IMAGE, POOL};
use super::mapping::{Device, Host, IMAGE_BYTES, NBD, UBLK, fio_verifies, under};
use super::system::{LIMIT, Mount, text, tool, utf8, wait_until};
use crate::error::{GuestError, demand};
use crate::program;
use attach_devices::ublk::{Control, State};
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use support_os::deadline::Deadline;
use testbed_rig::Service;

/// How often the service is killed.
const KILLS: u32 = 4;
const EARLY_KILLS: u32 = 20;
const EARLY_STEP: Duration = Duration::from_millis(50);
const RECORDS: &str = "/run/drystone/maps";
/// What the server of one ublk device may keep in memory under small requests: half of its buffers.
const RESIDENT_BYTES_MAX: u64 = 64 << 20;

/// What a command says that must be refused.
pub fn refused(outcome: Result<String, GuestError>) -> Result<String, GuestError> {
    match outcome {
        Err(GuestError::Program { said, .. }) => Ok(said),
        Err(error) => Err(error),
        Ok(said) => Err(GuestError::Demand(format!("this was not refused: {said}"))),
    }
}

pub fn has(text: &str, parts: &[&str]) -> Result<(), GuestError> {
    demand(parts.iter().all(|part| text.contains(part)), || format!("not all of {parts:?} in: {text}"))
}

pub fn a_mounted_image_outlives_its_service(context: &Context) -> Result<(), GuestError> {
    outlives(context, NBD, &["drystone attach", "systemctl start drystone-attach"])
}

pub fn a_mounted_image_outlives_who_serves_it_by_ublk(context: &Context) -> Result<(), GuestError> {
    outlives(context, UBLK, &["drystone map watch", "systemctl start drystone-map"])
}

fn outlives(context: &Context, driver: &str, without_service: &[&str]) -> Result<(), GuestError> {
    let host = Host::new(context)?;
    let nodes = &host.nodes;
    has(&refused(nodes.command(&["map", IMAGE, "--driver", driver]))?, without_service)?;
    has(&refused(nodes.command(&["unmap", IMAGE]))?, &["is not mapped"])?;
    let [mut server, _other] = host.services(driver)?;
    let device = host.map(driver)?;
    has(&refused(nodes.command(&["map", "nobody"]))?, &["nobody"])?;
    demand(device.path == format!("/dev/drystone/{POOL}/{IMAGE}"), || device.path.clone())?;
    has(&nodes.command(&["map", "ls"])?, &[&device.path, &device.name, "160MiB"])?;
    if driver == UBLK {
        has(&text(format!("/sys/block/{}/mq/1/cpu_list", device.name))?, &["1"])?;
    }

    let mount = Mount::fresh(Path::new(&device.path), Path::new("/run/mapped"))?;
    has(&refused(nodes.command(&["unmap", IMAGE]))?, &["mounted at /run/mapped", "umount /run/mapped"])?;
    let disturb = || {
        (0..KILLS).try_for_each(|_| device.goes_on().and_then(|()| Ok(server.restart()?)))?;
        // And at ever later moments of its own start.
        for step in 1..=EARLY_KILLS {
            server.restart()?;
            std::thread::park_timeout(EARLY_STEP * step);
        }
        device.goes_on()?;
        top_shows(&host, "/0/writes/bytes", 1.0)?;
        resize(&host, &device, IMAGE_BYTES + (8 << 20))
    };
    under(|run| fio_verifies(mount.path(), run), disturb).map_err(|error| host.explained(error))?;
    tool("umount", &[utf8(mount.path())?])?;
    tool("e2fsck", &["-f", "-n", &device.path])?;
    resize(&host, &device, IMAGE_BYTES + (16 << 20))?;
    under(
        |_| read(&device, 0).map(drop),
        || {
            (0..3).try_for_each(|node| nodes.pause(node))?;
            let seen = top_shows(&host, "/0/oldest_ms", 2000.0);
            (0..3).try_for_each(|node| nodes.resume(node)).and(seen)
        },
    )?;
    host.unmap(device)?;
    abandoned(&host, driver, &mut server)?;
    host.nodes.end(&[])
}

/// Waits until `drystone attach top` shows at least this much.
fn top_shows(host: &Host, what: &str, least: f64) -> Result<(), GuestError> {
    wait_until(&format!("attach top to show {what}"), || {
        let top = host.nodes.command(&["--json", "attach", "top", "--rounds", "1"])?;
        let top: serde_json::Value = serde_json::from_str(&top).unwrap_or_default();
        Ok(top.pointer(what).and_then(serde_json::Value::as_f64) >= Some(least))
    })
}

/// Changes the image's size. A device of the NBD client follows by itself; this kernel's ublk driver cannot.
fn resize(host: &Host, device: &Device, bytes: u64) -> Result<(), GuestError> {
    host.nodes.command(&["image", "resize", IMAGE, "--size", &bytes.to_string(), "--shrink", "--force"])?;
    let sectors = format!("/sys/block/{}/size", device.name);
    wait_until("the new size", || {
        Ok(device.name.starts_with(UBLK) || text(&sectors)? == (bytes / 512).to_string())
    })
}

/// A write, a discard and write-zeroes each reach their program as an error.
fn demand_that_changes_fail(device: &Device) -> Result<(), GuestError> {
    let target = format!("of={}", device.path);
    let results = [
        tool("dd", &["if=/dev/urandom", &target, "bs=4k", "count=1", "oflag=direct"]),
        tool("blkdiscard", &["--force", "--length=4096", &device.path]),
        tool("blkdiscard", &["--force", "--zeroout", "--length=4096", &device.path]),
    ];
    results.into_iter().try_for_each(|result| has(&refused(result)?, &["Input/output error"]))
}

/// Reads a block, past the page cache.
fn read(device: &Device, offset: u64) -> Result<String, GuestError> {
    tool(
        "dd",
        &[
            &format!("if={}", device.path),
            &format!("skip={}", offset / 4096),
            "bs=4k",
            "count=1",
            "iflag=direct",
        ],
    )
}

pub fn a_mapped_image_is_shrunk_and_removed(context: &Context) -> Result<(), GuestError> {
    let host = Host::new(context)?;
    let (nodes, _services) = (&host.nodes, host.services(NBD)?);
    for driver in [NBD, UBLK] {
        let device = host.map(driver)?;
        resize(&host, &device, 8 << 20)?;
        wait_until("the old end to be gone", || Ok(read(&device, 9 << 20).unwrap_or_default().is_empty()))?;
        demand(read(&device, 0)?.len() == 4096, || "the rest is gone, too".into())?;
        has(&refused(nodes.command(&["image", "rm", IMAGE]))?, &["it is open", "drystone"])?;
        nodes.command(&["image", "rm", IMAGE, "--force"])?;
        // Another image of the same name is nothing to the device.
        nodes.command(&["image", "create", IMAGE, "--pool", POOL, "--size", "16MiB"])?;
        wait_until("reads to fail", || Ok(read(&device, 0).is_err()))?;
        demand_that_changes_fail(&device)?;
        nodes.command(&["unmap", IMAGE])?;
        has(&nodes.command(&["--json", "map", "ls"])?, &["[]"])?;
    }
    host.nodes.end(&[])
}

pub fn an_image_mapped_by_ublk_takes_little_memory_and_is_given_back(
    context: &Context,
) -> Result<(), GuestError> {
    let host = Host::new(context)?;
    let [server, _other] = host.services(UBLK)?;
    let device = host.map(UBLK)?;
    let pid = server.child.id();
    let shell = |line: String| tool("sh", &["-ec", &line]);
    let load = "--name=full --ioengine=io_uring --direct=1 --rw=randread --iodepth=128 --io_size=4M";
    shell(format!("fio {load} --filename={}", device.path))?;
    let bytes = support_os::procfs::resident_bytes(pid).map_err(GuestError::io("see the server's memory"))?;
    demand(bytes <= RESIDENT_BYTES_MAX, || format!("the server keeps {bytes} bytes"))?;
    // The first step of `unmap`, which the server may see before the device goes.
    shell(format!("udevadm settle || true; rm {RECORDS}/drystone:*"))?;
    let threads = || shell(format!("cat /proc/{pid}/task/*/comm"));
    wait_until("the server to end", || Ok(threads().is_ok_and(|names| !names.contains("image"))))?;
    host.nodes.command(&["unmap", "--force", &device.path])?;
    host.nodes.command(&["map", IMAGE, "--driver", NBD])?;
    host.unmap(host.map(NBD)?)?;
    host.nodes.end(&[])
}

pub fn a_device_by_ublk_outlives_a_crash_during_recovery(context: &Context) -> Result<(), GuestError> {
    let host = Host::new(context)?;
    let [mut server, _other] = host.services(UBLK)?;
    let device = host.map(UBLK)?;
    let number = device.name.trim_start_matches("ublkb").parse();
    let number = number.map_err(|_| GuestError::Missing("the device's number".into()))?;
    let mut driver = Control::open().map_err(|error| GuestError::Demand(error.to_string()))?;
    server.kill();
    // The first step of a server that gets no further.
    wait_until("recovery to begin", || Ok(driver.begin_recovery(number).is_ok()))?;
    server.restart()?;
    wait_until("the device to be served", || {
        let why = tool("sh", &["-c", &format!("cat {RECORDS}/*.why")]).unwrap_or_default();
        demand(why.is_empty(), || why.clone())?;
        Ok(matches!(driver.find(number), Ok(Some(found)) if found.state == State::Live))
    })?;
    read(&device, 0)?;
    host.unmap(device)?;
    host.nodes.end(&[])
}

pub fn nothing_is_mapped_without_the_module_and_stale_records_do_no_harm(
    context: &Context,
) -> Result<(), GuestError> {
    const BAN: &str = "/etc/modprobe.d/no-nbd.conf";
    let host = Host::new(context)?;
    let shell = |line: &str| tool("sh", &["-ec", line]);
    shell(&format!("modprobe -r nbd; mkdir -p /etc/modprobe.d; echo install nbd false > {BAN}"))?;
    let said = refused(host.nodes.command(&["map", IMAGE]));
    tool("rm", &[BAN])?;
    has(&said?, &["this kernel has no NBD client", "modprobe nbd"])?;
    for driver in [NBD, UBLK] {
        let services = host.services(driver)?;
        let device = host.map(driver)?;
        let saved = host.files.path().join("saved.tar");
        shell(&format!("tar -cPf {} {RECORDS}/* /dev/drystone", saved.display()))?;
        host.unmap(device)?;
        drop(services);
        // Records and links of a device that is gone: they can be unmapped, or mapped over.
        let restore = || tool("tar", &["-xPf", utf8(&saved)?]);
        restore()?;
        has(&host.nodes.command(&["--json", "map", "ls"])?, &["[]"])?;
        has(&host.nodes.command(&["unmap", IMAGE])?, &["it was not mapped"])?;
        let left = tool("ls", &[RECORDS])?;
        demand(left.is_empty(), || format!("{driver} has left: {left}"))?;
        restore()?;
        let _services = host.services(driver)?;
        let device = host.map(driver)?;
        read(&device, 0)?;
        host.unmap(device)?;
    }
    host.nodes.end(&[])
}

/// Who stands behind the device is gone for good, and a program waits for it: it can be unmapped all the same, and the program
/// ends.
fn abandoned(host: &Host, driver: &str, behind: &mut Service) -> Result<(), GuestError> {
    let (nodes, path) = (&host.nodes, host.map(driver)?.path);
    // After the kill, udev's look at the new device would hold up every `open` and `lseek`.
    tool("sh", &["-c", "udevadm settle || true"])?;
    let device = File::options().read(true).open(&path).map_err(GuestError::io(format!("open {path}")))?;
    behind.kill();
    let read = host.files.path().join("read");
    let flags = [&format!("of={}", utf8(&read)?), "bs=4k", "count=1", "iflag=direct"];
    let mut reader = Command::new("dd")
        .args(flags)
        .stdin(device)
        .stderr(Stdio::null())
        .spawn()
        .map_err(GuestError::io("start dd"))?;
    let stat = format!("/proc/{}/stat", reader.id());
    wait_until("dd to wait for the device", || Ok(read.exists() && text(&stat)?.contains(") D ")))?;
    has(&refused(nodes.command(&["unmap", IMAGE]))?, &["open in dd", "--force"])?;
    nodes.command(&["unmap", "--force", IMAGE])?;
    let ended = support_os::process::wait_for_exit(&mut reader, Deadline::after(LIMIT))
        .map_err(GuestError::io("wait for dd"))?;
    // The NBD client gives an error, the ublk driver the end of the device.
    let bytes = std::fs::read(&read).map_err(GuestError::io("see what dd has read"))?.len();
    demand(ended.is_some() && bytes == 0, || format!("dd has read {bytes} bytes: {ended:?}"))?;
    has(&refused(program::run(Command::new("ls").arg(&path)))?, &["No such file"])
}
