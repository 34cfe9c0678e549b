//! When a ublk server lets go of its devices.
//!
//! The driver can lose requests if that happens while their I/O thread lives. The race is too rare to wait for, so these tests look at the order.

use super::Context;
use super::mapping::{Device, Host, UBLK};
use super::system::{text, tool, wait_until};
use crate::error::{GuestError, demand};
use crate::machine::{start, wait_for};
use attach_devices::ublk::{Control, State};
use std::process::Command;

/// `PF_EXITING`, among the flags of a thread.
const EXITING: u64 = 4;
/// The place of those flags among the fields of `stat` that follow the name.
const FLAGS_FIELD: usize = 6;

fn is_live(device: &Device) -> Result<bool, GuestError> {
    let number = device.name.trim_start_matches("ublkb").parse();
    let number = number.map_err(|_| GuestError::Missing("the device's number".into()))?;
    let found = Control::open().and_then(|mut driver| driver.find(number));
    let found = found.map_err(|error| GuestError::Demand(error.to_string()))?;
    Ok(found.is_some_and(|found| found.state == State::Live))
}

/// The I/O threads of a process that have not begun to exit.
fn count_io_threads(pid: u32) -> usize {
    let is_running = |stat: &String| {
        let Some((name, fields)) = stat.rsplit_once(") ") else { return false };
        let flags = fields.split(' ').nth(FLAGS_FIELD).and_then(|flags| flags.parse::<u64>().ok());
        let is_io_thread = name.trim_end_matches(|c: char| c.is_ascii_digit()).ends_with("(map-");
        is_io_thread && flags.is_some_and(|flags| flags & EXITING == 0)
    };

    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| text(thread.path().join("stat")).ok()).filter(is_running).count()
}

pub fn a_ublk_server_that_stops_keeps_its_devices_until_its_threads_end(
    context: &Context,
) -> Result<(), GuestError> {
    let host = Host::new(context)?;
    let [mut server, _other] = host.services(UBLK)?;
    let device = host.map(UBLK)?;
    let pid = server.child.id();

    // A discard that has to wait for minutes keeps the server from ending at once.
    host.nodes.command(&["image", "create", "slow", "--size", "64M"])?;
    let slow = host.nodes.command(&["map", "slow", "--driver", UBLK])?.trim().to_owned();
    host.nodes.command(&["image", "set", "slow", "--iops", "1"])?;
    tool("dd", &[&format!("if={slow}"), "of=/dev/null", "iflag=direct", "bs=4k", "count=4"])?;
    let mut discard = start(Command::new("blkdiscard").args(["--force", &slow]))?;
    let read = [&format!("if={}", device.path), "of=/dev/null", "iflag=direct", "bs=4k", "count=16"];
    tool("dd", &read)?;

    demand(count_io_threads(pid) > 0, || "the I/O threads are not found".to_owned())?;
    demand(matches!(discard.0.try_wait(), Ok(None)), || "the discard has not waited".to_owned())?;
    tool("kill", &[&pid.to_string()])?;
    wait_until("the device to lose its server", || Ok(!is_live(&device)?))?;
    let threads = count_io_threads(pid);

    host.nodes.command(&["image", "set", "slow", "--iops", "none"])?;
    server.restart()?;
    tool("dd", &read)?;
    wait_for("the discard to end", || discard.0.try_wait().ok().flatten())?;
    host.nodes.command(&["unmap", "slow"])?;
    demand(threads == 0, || format!("the device was let go while {threads} I/O threads ran"))?;

    host.unmap(device)?;
    host.nodes.end(&[])
}

pub fn a_ublk_server_lets_go_of_the_devices_of_threads_that_have_ended(
    context: &Context,
) -> Result<(), GuestError> {
    let mut host = Host::new(context)?;
    let [mut server, _other] = host.services(UBLK)?;
    let device = host.map(UBLK)?;

    // Other metadata at the same addresses rejects the threads' clients.
    (0..3).try_for_each(|node| host.nodes.kill(node))?;
    let successor = Host::new(context)?;

    let log = host.files.path().join("log");
    let was_orphaned = || Ok(!is_live(&device)? || text(&log)?.contains("orphaned=true"));
    wait_until("the device to be let go", was_orphaned).map_err(|error| host.explained(error))?;
    demand(matches!(server.child.try_wait(), Ok(None)), || "the server has ended".to_owned())?;

    successor.unmap(device)?;
    successor.nodes.end(&[])
}
