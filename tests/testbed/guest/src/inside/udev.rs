//! A node beside udev, as on a real host. udev handles no event of a drive on which somebody holds `flock`.

use super::Context;
use super::cluster::{IMAGE, Nodes, check};
use super::drive::Drive;
use super::serving::wipe;
use super::system::{LIMIT, Mount, text, utf8, wait_until};
use crate::error::{GuestError, demand};
use crate::machine::{Running, start};
use crate::program;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// udev's socket, database and rules.
const STATE: &str = "/run/udev";
/// Debian's rules that probe disks, make their links, and watch them for writers.
const RULES: [&str; 2] = ["60-block.rules", "60-persistent-storage.rules"];
/// The node's drives.
const SERIALS: [&str; 2] = ["blank", "whole"];
/// How long an event of a locked drive is seen to stay in the queue, in seconds. udev drops it after three minutes.
const HELD_UP_S: u64 = 3;

/// A running udev. Its state hides that of another one, which the guest starts if the host has udev installed.
struct Udev {
    udevadm: PathBuf,
    _daemon: Running,
    _state: Mount,
}

impl Udev {
    /// `package` is the directory with its files.
    fn start(package: &Path) -> Result<Self, GuestError> {
        let state = Mount::in_memory(Path::new(STATE))?;
        let rules = state.path().join("rules.d");
        std::fs::create_dir(&rules).map_err(GuestError::io("make the directory of rules"))?;
        for name in RULES {
            let source = package.join("lib/udev/rules.d").join(name);
            std::fs::copy(source, rules.join(name)).map_err(GuestError::io(format!("copy {name}")))?;
        }

        let udevadm = package.join("bin/udevadm");
        let daemon = start(Command::new(&udevadm).arg0("systemd-udevd"))?;
        let udev = Self { udevadm, _daemon: daemon, _state: state };
        wait_until("udev to answer", || Ok(udev.run(&["control", "--ping"]).is_ok()))?;
        Ok(udev)
    }

    fn run(&self, args: &[&str]) -> Result<String, GuestError> {
        program::run(Command::new(&self.udevadm).args(args))
    }

    fn trigger(&self) -> Result<(), GuestError> {
        self.run(&["trigger", "--subsystem-match=block"]).map(drop)
    }

    fn settle(&self, seconds: u64) -> Result<(), GuestError> {
        self.run(&["settle", &format!("--timeout={seconds}")]).map(drop)
    }
}

pub fn udev_settles_beside_a_node_with_whole_drives(context: &Context) -> Result<(), GuestError> {
    let drives = SERIALS.map(Drive::with_serial).into_iter().collect::<Result<Vec<_>, _>>()?;
    let disks: Vec<PathBuf> = drives.iter().map(Drive::path).collect();
    disks.iter().try_for_each(|disk| wipe(disk))?;
    let udev = Udev::start(&context.manifest.unpacked)?;
    obeys_locks(&udev, &Drive::with_serial("blank")?.path())?;

    // udev now probes each drive that `disk prepare` has closed, while the node opens it.
    let files = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;
    let nodes = Nodes::start_with_long_leases(context, files.path(), std::slice::from_ref(&disks), &[])?;
    nodes.make_pool()?;

    // What udev knows of the drives afterwards, it has learned while the node had them.
    for drive in &drives {
        let number = text(format!("/sys/block/{}/dev", drive.name))?;
        let record = format!("{STATE}/data/b{number}");
        std::fs::remove_file(&record).map_err(GuestError::io(format!("remove {record}")))?;
    }
    udev.trigger()?;
    udev.settle(LIMIT.as_secs())?;

    for (disk, serial) in disks.iter().zip(SERIALS) {
        let known = udev.run(&["info", "--query=property", utf8(disk)?])?;
        demand(known.contains(&format!("ID_SERIAL_SHORT={serial}\n")), || {
            format!("udev knows only {known}")
        })?;

        let beside = check(&context.manifest.drystone, disk, false);
        let is_refused =
            matches!(&beside, Err(GuestError::Program { said, .. }) if said.contains("is in use"));
        demand(is_refused, || format!("another process is not refused the drive: {beside:?}"))?;
    }
    nodes.round_trip(IMAGE, files.path())?;
    nodes.end(&[])
}

/// The test means something only if a lock on a drive does hold this udev up.
fn obeys_locks(udev: &Udev, disk: &Path) -> Result<(), GuestError> {
    udev.trigger()?;
    udev.settle(LIMIT.as_secs())?;

    let locked = File::options().read(true).open(disk).map_err(GuestError::io("open a drive"))?;
    locked.lock().map_err(GuestError::io("lock a drive"))?;
    udev.run(&["trigger", utf8(disk)?])?;
    demand(udev.settle(HELD_UP_S).is_err(), || "udev settles although a drive is locked".into())?;

    drop(locked);
    udev.settle(LIMIT.as_secs())
}
