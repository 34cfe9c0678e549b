//! `drystone disk ls`, `add`, `retire`, `replace`, `accept`: the disks of a running cluster.

use super::{FastArgs, FileArgs};
use crate::cmd::{Consent, Global, Table, or_dash};
use crate::consent::WithConsent;
use admin_cluster::units::{ByteSize, format_millis};
use admin_operations::disk::Retire;
use admin_reports::health::ClusterStatus;
use clap::Args;
use node::Error;
use node::drives::{self, NewDisk};
use std::path::PathBuf;
use wire::NodeId;

/// Which disk, and whose it is to be.
#[derive(Args, Debug)]
pub struct AddArgs {
    /// A block device or file on this host
    pub disk: PathBuf,
    /// The node that is to take it; the one of the configuration when not given
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// Slices of a disk that is not prepared yet [default: 8, or 2 on a host with six or more SSDs; fewer below 2GiB; 1 for a hard disk]
    #[arg(long)]
    pub slices: Option<u32>,
    /// The file, if it is one and not there yet
    #[command(flatten)]
    pub file: FileArgs,
    /// The SSD in front of it
    #[command(flatten)]
    pub fast: FastArgs,
    /// Destroy whatever is on the disk
    #[arg(long)]
    pub overwrite: bool,
    /// The node's configuration file
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub consent: Consent,
}

/// A disk that is retired, and the one that takes its place.
#[derive(Args, Debug)]
#[command(mut_arg("for_replacement", |implied| implied.hide(true)))]
pub struct ReplaceArgs {
    /// The disk that goes
    #[command(flatten)]
    pub old: WithConsent<Retire>,
    /// The disk that takes its place: a block device or file on this host
    pub new: PathBuf,
    /// Slices of a new disk that is not prepared yet; when not given, as many as the old one has, and 1 for a hard disk
    #[arg(long)]
    pub slices: Option<u32>,
    /// The file, if it is one and not there yet
    #[command(flatten)]
    pub file: FileArgs,
    /// The SSD in front of it
    #[command(flatten)]
    pub fast: FastArgs,
    /// Destroy whatever is on the new disk
    #[arg(long)]
    pub overwrite: bool,
    /// Put the new path in the old one's place in this configuration file [default: that of this host's node]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// `disk ls`.
pub fn list(global: &Global) -> Result<(), Error> {
    let disks = ClusterStatus::read(&mut global.connect()?)?.disks;
    let mut table = Table::of(&disks)
        .with("NODE", |disk| disk.node)
        .with("HOST", |disk| &disk.host)
        .with("DISK", |disk| disk.disk)
        .with("PATH", |disk| &disk.path)
        .with("CLASS", |disk| or_dash(disk.class.as_ref()))
        .with(">WEIGHT", |disk| disk.weight)
        .with(">SLICES", |disk| format!("{}/{}", disk.slices - disk.slices_failed, disk.slices))
        .with(">USED", |disk| ByteSize(disk.used_bytes))
        .with(">SIZE", |disk| ByteSize(disk.size_bytes))
        .with(">PER OP", |disk| or_dash((disk.service_us > 0).then(|| format_millis(disk.service_us))));

    if disks.iter().any(|disk| disk.nvme.is_some()) {
        table = table
            .with(">WEAR", |disk| or_dash(disk.nvme.as_ref().map(|nvme| format!("{}%", nvme.wear_percent))))
            .with(">SPARE", |disk| {
                or_dash(disk.nvme.as_ref().map(|nvme| format!("{}%", nvme.spare_percent)))
            });
    }

    let table = table.with("STATE", |disk| disk.state());
    global.either(&disks, &table.text())?;

    let mut serving = disks.iter().filter(|disk| disk.up && disk.slices_failed == 0);
    let unmonitored = serving.find(|disk| disk.class.as_deref() == Some("nvme") && disk.nvme.is_none());
    if let Some(disk) = unmonitored.filter(|_| !global.json) {
        cli_output::aside(&format!(
            "note: a node needs CAP_SYS_ADMIN to report the health of NVMe drives: see `drystone doctor` on {}",
            disk.host
        ));
    }
    Ok(())
}

fn finish(global: &Global, done: Option<String>) -> Result<(), Error> {
    Ok(done.map_or(Ok(()), |done| global.done(&done))?)
}

/// `disk add`.
pub fn add(global: &Global, args: AddArgs) -> Result<(), Error> {
    let AddArgs { disk, node, slices, file, fast, overwrite, config, consent } = args;
    let new = NewDisk { disk, slices, file: file.into(), fast: fast.options(), overwrite, config };
    finish(global, drives::add(&mut global.connect()?, &global.asking(consent), node, &new)?)
}

/// `disk retire`.
pub fn retire(global: &Global, old: WithConsent<Retire>) -> Result<(), Error> {
    finish(global, drives::retire(&mut global.connect()?, &global.asking(old.consent), &old.request)?)
}

/// `disk replace`.
pub fn replace(global: &Global, args: ReplaceArgs) -> Result<(), Error> {
    let ReplaceArgs { old, new: disk, slices, file, fast, overwrite, config } = args;
    let retire = Retire { for_replacement: true, ..old.request };
    let new = NewDisk { disk, slices, file: file.into(), fast: fast.options(), overwrite, config };

    finish(global, drives::replace(&mut global.connect()?, &global.asking(old.consent), &retire, &new)?)
}
