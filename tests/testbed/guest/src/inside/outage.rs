//! A mapped device whose attach service is restarted while the cluster is away.

use super::Context;
use super::mapping::{ATTACH, Device, Host, NBD};
use super::system::{LIMIT, tool, utf8, wait_until};
use crate::error::{GuestError, demand};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;

/// It leaves a slow guest the time to start the service, and to find that the cluster does not answer.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(40);
const OUTAGE: Duration = Duration::from_secs(60);
const BLOCK: [u8; 4096] = [0x5a; 4096];

/// What the watch logs.
const CONNECTED: &str = "connected image=";
const ON_STANDBY: &str = "it waits for the cluster";
const DISCONNECTED: &str = "the connection has ended";

/// The reconnect timeout counts while the service is away, and not while it waits for the cluster.
pub fn an_nbd_device_waits_for_the_cluster(context: &Context) -> Result<(), GuestError> {
    let mut host = Host::with_one_node(context)?;
    let mut attach = host.start(ATTACH)?;
    let _watch = host.start_watch_with_timeout(RECONNECT_TIMEOUT)?;
    let device = host.map(NBD)?;
    let block = host.files.path().join("block");
    std::fs::write(&block, BLOCK).map_err(GuestError::io("write a block"))?;

    // The watch gives its timeout to a device when it connects it, and the first open reads the partition table.
    wait_until(CONNECTED, || Ok(host.log()?.contains(CONNECTED)))?;
    read_block(&device)?;

    host.nodes.kill(0)?;
    until_logged(&host, DISCONNECTED, || Ok(attach.restart()?))?;
    let mut writer = start_write(&device, &block)?;
    let ended = end_of(&mut writer, OUTAGE)?;
    demand(ended.is_none(), || format!("in the outage, dd: {ended:?}"))?;

    host.nodes.start(0)?;
    host.nodes.wait_ready(0)?;
    let ended = end_of(&mut writer, LIMIT)?;
    demand(ended.is_some_and(|status| status.success()), || format!("after the outage, dd: {ended:?}"))?;
    demand(read_block(&device)?.as_bytes() == BLOCK, || "the block that has waited was not written".into())?;

    // The timeout counts again once the service is gone.
    host.nodes.kill(0)?;
    until_logged(&host, ON_STANDBY, || Ok(attach.restart()?))?;
    until_logged(&host, DISCONNECTED, || {
        attach.kill();
        Ok(())
    })?;
    let ended = end_of(&mut start_write(&device, &block)?, LIMIT)?;
    demand(ended.is_some_and(|status| !status.success()), || format!("without a service, dd: {ended:?}"))?;

    host.nodes.start(0)?;
    host.nodes.wait_ready(0)?;
    host.nodes.command(&["unmap", "--force", &device.path])?;
    host.nodes.end(&[])
}

/// Does something, and waits until the services have logged these words once more.
fn until_logged(
    host: &Host,
    words: &str,
    cause: impl FnOnce() -> Result<(), GuestError>,
) -> Result<(), GuestError> {
    let count = || host.log().map(|log| log.matches(words).count());
    let before = count()?;

    cause()?;
    wait_until(words, || Ok(count()? > before)).map_err(|error| host.explained(error))
}

fn read_block(device: &Device) -> Result<String, GuestError> {
    tool("dd", &[&format!("if={}", device.path), "bs=4k", "count=1", "iflag=direct"])
}

/// Nobody waits for the writer after a failure, since it cannot be killed while its request is in flight.
fn start_write(device: &Device, block: &Path) -> Result<Child, GuestError> {
    let mut command = Command::new("dd");
    command.arg(format!("if={}", utf8(block)?)).arg(format!("of={}", device.path));
    command.args(["bs=4k", "oflag=direct", "status=none"]).spawn().map_err(GuestError::io("start dd"))
}

fn end_of(writer: &mut Child, limit: Duration) -> Result<Option<ExitStatus>, GuestError> {
    wait_for_exit(writer, Deadline::after(limit)).map_err(GuestError::io("wait for dd"))
}
