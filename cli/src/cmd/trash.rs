//! `drystone trash`: removals that can be taken back.

use super::Global;
use super::image::{remove, report};
use crate::consent::Consent;
use crate::output::Table;
use admin::cluster::Cluster;
use admin::family::{Family, ShownImage};
use admin::plan::Plan;
use admin::units::{ByteSize, End};
use admin::{Error, users};
use control::admin::{images, some_of};
use control::date::date;
use control::expiry;
use placement::ImageState;
use placement::layers::TRASH;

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
        TrashCommand::Move { name, expires, force } => {
            let image = cluster.image(&name)?;
            if !force {
                users::check_unused(cluster, &image, &format!("move image {name} to the trash"))?;
            }
            let (id, (since_ms, expires_ms)) = (image.id, expires.span(cluster.clock()?)?);
            cluster.apply("the image", &images::reads_remove(id), |keys| {
                images::trash(keys, id, since_ms, expires_ms)
            })?;
            let until = expires_ms.map(|ms| format!(" until {}", date(ms))).unwrap_or_default();
            report(
                global,
                cluster,
                id,
                &format!(
                    "image {name} is in the trash{until}: `drystone trash restore {TRASH}{id}` brings it back"
                ),
            )
        }
        TrashCommand::Ls => list(global, cluster),
        TrashCommand::Restore { entry, name } => {
            let entry = find(cluster, &entry)?;
            let name =
                cluster.name_in_pool_of(&entry.image, name.as_deref().unwrap_or(former_name(&entry)))?;
            let id = entry.image.id;
            cluster.apply("the image", &images::reads_rename(id, name), |keys| {
                images::restore(keys, id, name)
            })?;
            report(global, cluster, id, &format!("image {name} restored"))
        }
        TrashCommand::Rm { entry, consent } => {
            let name = find(cluster, &entry)?.image.name;
            remove::remove(global, cluster, &name, true, consent)
        }
        TrashCommand::Purge { all, consent } => purge(global, cluster, all, consent),
    }
}

fn entries(cluster: &mut Cluster) -> Result<Vec<ShownImage>, Error> {
    Ok(ShownImage::all(cluster)?
        .into_iter()
        .filter(|shown| shown.image.state() == ImageState::Trashed)
        .collect())
}

fn former_name(entry: &ShownImage) -> &str {
    entry.trashed.as_ref().map_or(&entry.image.name, |trashed| &trashed.name)
}

fn expires_ms(entry: &ShownImage) -> Option<u64> {
    entry.trashed.as_ref()?.expires_ms
}

fn names(entries: &[ShownImage]) -> String {
    some_of(
        &entries
            .iter()
            .map(|entry| format!("{} ({})", entry.image.name, former_name(entry)))
            .collect::<Vec<_>>(),
    )
}

fn find(cluster: &mut Cluster, name: &str) -> Result<ShownImage, Error> {
    let mut found = entries(cluster)?;
    let in_pool = |entry: &ShownImage| format!("{}/{}", entry.pool_name, former_name(entry));
    found.retain(|entry| entry.image.name == name || former_name(entry) == name || in_pool(entry) == name);
    if found.len() > 1 {
        return Err(Error::refused(
            format!("tell which {name} is meant"),
            format!("name one of {}", names(&found)),
        ));
    }
    found.pop().ok_or_else(|| Error::NotFound { kind: "trash entry", name: name.to_owned() })
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let (entries, keys) = (entries(cluster)?, cluster.keys(&expiry::reads_trash())?);
    let mut table = Table::new(&["ENTRY", "WAS", "POOL", ">SIZE", ">SNAPSHOTS", "SINCE", "EXPIRES"]);
    for entry in &entries {
        table.row([
            entry.image.name.clone(),
            former_name(entry).to_owned(),
            entry.pool_name.clone(),
            ByteSize(entry.image.disk_bytes()).to_string(),
            entry.snapshot_count.to_string(),
            entry.trashed.as_ref().map_or("?".into(), |trashed| date(trashed.since_ms)),
            expires_ms(entry)
                .map_or("never".into(), |ms| date(expiry::trash_ends_ms(&keys, entry.image.id, ms))),
        ]);
    }
    global.either(&entries, &table.text())
}

fn purge(global: &Global, cluster: &mut Cluster, all: bool, consent: Consent) -> Result<(), Error> {
    // Only the leader knows when an entry has expired, and removes it then.
    let (going, kept): (Vec<_>, Vec<_>) =
        entries(cluster)?.into_iter().partition(|entry| all || expires_ms(entry).is_none());
    let effect =
        format!("these are destroyed with their snapshots; that cannot be undone: {}", names(&going));
    if !consent.given(global, &Plan::new("empty the trash".into(), effect))? {
        return Ok(());
    }
    let mut snapshots = Vec::new();
    for entry in &going {
        snapshots.extend(cluster.snapshots(entry.image.id)?);
        cluster.forget_image(&entry.image)?;
    }
    let mut done = format!("{} image(s) removed", going.len());
    if !kept.is_empty() {
        done += &format!("; {} not expired yet: --all removes those, too", kept.len());
    }
    remove::report_removal(global, &done, &Family::read(cluster)?.staying(&snapshots))
}
