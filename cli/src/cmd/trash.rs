//! `drystone trash`: removals that can be taken back.

use super::{Global, Table, or_dash, or_unknown};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_operations::tenant_trash::MoveTenant;
use admin_operations::trash::{Move, Purge, Remove, Restore, entries, expires_ms, former_name};
use engine_control::expiry;
use meta::date::date;

/// What to do with the trash.
#[derive(clap::Subcommand, Debug)]
pub enum TrashCommand {
    /// Move an image to the trash, with its snapshots: its name is free, its data stays
    #[command(
        alias = "mv",
        after_help = "Examples:
  drystone trash move vm1 --expires 7d
  drystone trash move fs/home
  drystone trash move s3/main"
    )]
    Move(WithConsent<Move>),
    /// Move all disks, file systems and stores of a removed tenant to the trash, in all pools
    #[command(after_help = "Examples:
  drystone trash move-tenant acme --dry-run
  drystone trash move-tenant acme --expires 30d

`drystone key rm acme --revoke-access` comes first.")]
    MoveTenant(WithConsent<MoveTenant>),
    /// List the images in the trash
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone trash ls")]
    Ls,
    /// Take an image out of the trash
    #[command(alias = "undelete")]
    #[command(after_help = "Examples:
  drystone trash restore vm1
  drystone trash restore trash/12 vm1-old")]
    Restore(WithConsent<Restore>),
    /// Remove an image from the trash for good
    #[command(alias = "remove")]
    #[command(after_help = "Example:
  drystone trash rm vm1")]
    Rm(WithConsent<Remove>),
    /// Remove the images in the trash for good, except those whose expiry is still to come
    #[command(after_help = "Example:
  drystone trash purge --dry-run")]
    Purge(WithConsent<Purge>),
}

/// Runs the command.
pub fn run(global: &Global, command: TrashCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        TrashCommand::Ls => list(global, cluster),
        TrashCommand::Move(change) => global.change(cluster, change),
        TrashCommand::MoveTenant(change) => global.change(cluster, change),
        TrashCommand::Restore(change) => global.change(cluster, change),
        TrashCommand::Rm(change) => global.change(cluster, change),
        TrashCommand::Purge(change) => global.change(cluster, change),
    }
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let entries = entries(cluster)?;
    let keys = cluster.keys(&expiry::reads_trash())?;
    let table = Table::of(&entries)
        .with("ENTRY", |entry| &entry.image.name)
        .with("WAS", former_name)
        .with("POOL", |entry| &entry.pool_name)
        .with(">SIZE", |entry| or_dash(entry.size()))
        .with(">SNAPSHOTS", |entry| entry.snapshot_count)
        .with("SINCE", |entry| or_unknown(entry.trashed.as_ref().map(|trashed| date(trashed.since_ms))))
        .with("EXPIRES", |entry| {
            expires_ms(entry)
                .map_or("never".into(), |ms| date(expiry::trash_ends_ms(&keys, entry.image.id, ms)))
        });
    global.either(&entries, &table.text())
}
