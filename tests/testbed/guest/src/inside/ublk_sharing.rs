//! Several ublk devices on two threads.

use super::Context;
use super::mapping::{Host, UBLK};
use super::system::tool;
use crate::error::{GuestError, demand};
use crate::machine::{start, wait_for};
use std::process::Command;

const NEIGHBOURS: [&str; 3] = ["a", "b", "c"];

/// More devices make no more connections. One whose requests wait stops no other, and can be unmapped.
pub fn ublk_devices_share_their_connections(context: &Context) -> Result<(), GuestError> {
    let mut host = Host::new(context)?;
    let [server, _other] = host.services(UBLK)?;
    let shell = |line: String| tool("sh", &["-ec", &line]);
    let sockets = || {
        let count = shell(format!("ls -l /proc/{}/fd | grep -c socket:", server.child.id()));
        count.ok()?.trim().parse::<usize>().ok()
    };

    let first = host.map(UBLK)?;
    let mut with_two = None;
    let mut path = String::new();
    for name in NEIGHBOURS {
        host.nodes.command(&["image", "create", name, "--size", "64M"])?;
        path = host.nodes.command(&["map", name, "--driver", UBLK])?.trim().to_owned();
        shell(format!(
            "fio --name=v --filename={path} --direct=1 --rw=randwrite --io_size=256k --verify=crc32c --verify_state_save=0"
        ))?;

        // From the second device on, both threads are connected.
        with_two = with_two.or_else(sockets);
    }
    wait_for("as few sockets as with two devices", || sockets().filter(|now| Some(*now) <= with_two))?;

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
    host.expect_failed("DISCARD")?;
    shell(format!("dd if={} of=/dev/null iflag=direct bs=4k count=4", first.path))?;
    host.unmap(first)?;
    host.nodes.end(&[])
}
