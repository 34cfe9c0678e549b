//! The kernel's NFS client. The tests are functions of the script `nfs`.

use super::cluster::Nodes;
use super::{Context, system};
use crate::error::GuestError;
use crate::program;
use std::process::Command;

const SCRIPTS: [(&str, &str); 2] =
    [("nfs", include_str!("../../nfs")), ("suites", include_str!("../../suites"))];
/// Longest run of one test, in seconds.
const LIMIT_S: &str = "900";

/// Runs a test against the host's services.
pub fn run(context: &Context, test: &str) -> Result<(), GuestError> {
    run_with(context, test, "")
}

/// With a cluster of one node in the guest.
pub fn stock(context: &Context) -> Result<(), GuestError> {
    let dir = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;
    let mut nodes = Nodes::start_with(context, dir.path(), &[vec![dir.path().join("disk")]], 512 << 20, &[])?;
    nodes.kind = ["--copies", "1"];
    nodes.make_pool()?;
    run_with(context, "stock", &nodes.cluster_flag())
}

fn run_with(context: &Context, test: &str, cluster: &str) -> Result<(), GuestError> {
    ["virtio_net", "nfsv3", "nfsv4"].into_iter().try_for_each(|name| system::module(name, &[]))?;
    let dir = tempfile::tempdir().map_err(GuestError::io("make a directory"))?;
    for (name, text) in SCRIPTS {
        std::fs::write(dir.path().join(name), text).map_err(GuestError::io("write a script"))?;
    }
    let programs = support_os::paths::directory_of(&context.manifest.drystone).display();
    let mut command = Command::new("timeout");
    command.args([LIMIT_S, "bash"]).arg(dir.path().join("nfs")).arg(&context.share);
    command.args(context.manifest.nfs_ports.iter().map(u16::to_string)).args(test.split(' '));
    command.env("PATH", format!("{programs}:/usr/sbin:/usr/bin:/sbin:/bin")).env("DRYSTONE_CLUSTER", cluster);
    program::run(&mut command)?.lines().try_for_each(|line| super::say(&context.share, &format!("  {line}")))
}
