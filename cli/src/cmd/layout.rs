//! `drystone node tree` and `drystone disk set|drain|undrain`: racks, classes and weights.

use super::{Global, Table, or_dash};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::state::ClusterState;
use admin_cluster::units::ByteSize;
use admin_operations::layout::{DrainDisks, SetDisks, UndrainDisks};
use admin_reports::tree::Branch;
use clap::Subcommand;

/// What to do with the disks of a running cluster.
#[derive(Subcommand, Debug)]
pub enum DiskLayout {
    /// Give disks a class or a weight
    #[command(after_help = "Examples:
  drystone disk set host1:/dev/sdb host2:/dev/sdb --class ssd
  drystone disk set /dev/sdc --node 3 --weight 0.5 --dry-run")]
    Set(WithConsent<SetDisks>),
    /// Move everything off a disk while it keeps working
    #[command(after_help = "Example:
  drystone disk drain host3:/dev/sdb --wait

It is refused where the other disks lack the space or the failure domains. A drain continues without this command.")]
    Drain(WithConsent<DrainDisks>),
    /// End a disk's drain: it gets the weight 1
    #[command(after_help = "Example:
  drystone disk undrain host3:/dev/sdb")]
    Undrain(WithConsent<UndrainDisks>),
}

/// Runs the command.
pub fn run(global: &Global, command: DiskLayout) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        DiskLayout::Set(change) => global.change(cluster, change),
        DiskLayout::Drain(change) => global.change(cluster, change),
        DiskLayout::Undrain(change) => global.change(cluster, change),
    }
}

/// `node tree`.
pub fn tree(global: &Global, current: &ClusterState) -> Result<(), Error> {
    fn add<'a>(rows: &mut Vec<(usize, &'a Branch)>, depth: usize, branches: &'a [Branch]) {
        for branch in branches {
            rows.push((depth, branch));
            add(rows, depth + 1, &branch.children);
        }
    }

    let roots = admin_reports::tree::tree(current);
    let mut rows = Vec::new();
    add(&mut rows, 0, &roots);

    let table = Table::of(&rows)
        .with("NAME", |(depth, one)| format!("{}{} {}", "  ".repeat(*depth), one.kind, one.name))
        .with("NODE", |(_, one)| or_dash(one.node))
        .with("CLASS", |(_, one)| or_dash(one.class.as_ref()))
        .with(">WEIGHT", |(_, one)| or_dash(one.weight))
        .with(">SIZE", |(_, one)| ByteSize(one.size_bytes))
        .with(">FULL", |(_, one)| {
            format!("{}%", u128::from(one.used_bytes) * 100 / u128::from(one.size_bytes.max(1)))
        })
        .with(">PGS", |(_, one)| one.pgs)
        .with("BEHIND SSD", |(_, one)| or_dash(one.behind))
        .with("STATE", |(_, one)| &one.state);
    global.either(&roots, &table.text())
}
