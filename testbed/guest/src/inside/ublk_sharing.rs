//! Several ublk devices on one thread.

use super::Context;
use super::mapping::{Host, UBLK};
use super::system::tool;
use crate::error::{GuestError, demand};
use crate::machine::{start, wait_for};
use std::process::Command;

const NEIGHBOURS: [&str; 3] = ["a", "b", "c"];

/// More devices make no more connections. One whose requests wait stops no other, and can be unmapped.
pub fn ublk_devices_share_their_connections(context: &Context) -> Result<(), GuestError> {
    let host = Host::new(context)?;
    let [server, _other] = host.services(UBLK)?;
    let shell = |line: String| tool("sh", &["-ec", &line]);
    let sockets = || {
        let count = shell(format!("ls -l /proc/{}/fd | grep -c socket:", server.process.0.id()));
        count.ok()?.trim().parse::<usize>().ok()
    };

    let first = host.map(UBLK)?;
    let before = wait_for("the server's sockets", sockets)?;
    let mut path = String::new();
    for name in NEIGHBOURS {
        host.nodes.command(&["image", "create", name, "--size", "64M"])?;
        path = host.nodes.command(&["map", name, "--driver", UBLK])?.trim().to_owned();
        shell(format!(
            "fio --name=v --filename={path} --direct=1 --rw=randwrite --io_size=256k --verify=crc32c --verify_state_save=0"
        ))?;
    }
    wait_for("as few sockets as with one device", || sockets().filter(|now| *now <= before))?;

    // The second half of this discard has to wait for minutes.
    shell("udevadm settle || true".to_owned())?;
    host.nodes.command(&["image", "set", "c", "--iops", "1"])?;
    shell(format!("dd if={path} of=/dev/null iflag=direct bs=4k count=4"))?;
    let mut discard = start(Command::new("blkdiscard").args(["--force", &path]))?;
    shell(format!("fio --name=v --filename={} --direct=1 --rw=randwrite --io_size=1M", first.path))?;
    demand(matches!(discard.0.try_wait(), Ok(None)), || "the discard has not waited".to_owned())?;

    for name in NEIGHBOURS {
        host.nodes.command(&["unmap", "--force", name])?;
    }
    wait_for("the discard to end", || discard.0.try_wait().ok().flatten())?;
    shell(format!("dd if={} of=/dev/null iflag=direct bs=4k count=4", first.path))?;
    host.unmap(first)?;
    host.nodes.end(&[])
}
