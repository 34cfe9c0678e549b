//! `drystone trash`: removals that can be taken back.

use super::{Consent, Global, Table, or_dash, or_unknown};
use admin::Error;
use admin::cluster::Cluster;
use admin::operations::image::Remove;
use admin::operations::trash::{Move, Purge, Restore, entries, expires_ms, find, former_name};
use admin::units::End;
use engine_control::expiry;
use meta::date::date;

/// What to do with the trash.
#[derive(clap::Subcommand, Debug)]
pub enum TrashCommand {
    /// Move an image to the trash, with its snapshots: its name is free, its data stays
    #[command(visible_alias = "mv", after_help = "Example:\n  drystone trash move vm1 --expires 7d")]
    Move {
        /// The image
        name: String,
        /// Have the cluster remove it after a time, like 12h, 7d, 4w, 3mo or 1y, or after a day, like 2031-04-05
        #[arg(long, value_name = "TIME", default_value = "never", value_parser = End::of_data)]
        expires: End,
        /// Move it even while somebody has it open: whoever uses it gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask before a store goes there
        #[command(flatten)]
        consent: Consent,
    },
    /// List the images in the trash
    #[command(visible_alias = "list")]
    Ls,
    /// Take an image out of the trash
    #[command(visible_alias = "undelete")]
    Restore {
        /// Its former name, or trash/NUMBER
        entry: String,
        /// Its name from now on [default: the former one]
        name: Option<String>,
    },
    /// Remove an image from the trash for good
    #[command(visible_alias = "remove")]
    Rm {
        /// Its former name, or trash/NUMBER
        entry: String,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove the images in the trash for good, except those whose expiry is still to come
    Purge {
        /// Remove those, too
        #[arg(long)]
        all: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
}

/// Runs the command.
pub fn run(global: &Global, command: TrashCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        TrashCommand::Move { name, expires, force, consent } => {
            global.asking(consent).perform(cluster, Move { name, expires, force })
        }
        TrashCommand::Ls => list(global, cluster),
        TrashCommand::Restore { entry, name } => global.perform(cluster, Restore { entry, name }),
        TrashCommand::Rm { entry, consent } => {
            let name = find(cluster, &entry)?.image.name;
            global.asking(consent).perform(cluster, Remove { name, force: true })
        }
        TrashCommand::Purge { all, consent } => global.asking(consent).perform(cluster, Purge { all }),
    }
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let (entries, keys) = (entries(cluster)?, cluster.keys(&expiry::reads_trash())?);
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
