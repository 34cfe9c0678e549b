//! `drystone snap`: images as they were.

mod diff;
mod rollback;
mod schedule;
mod tree;

use super::Global;
use super::image::remove::report_removal;
use crate::consent::Consent;
use admin::cluster::{Cluster, layers};
use admin::family::{Family, ShownSnapshot};
use admin::plan::Plan;
use admin::{Error, users};
use clap::Subcommand;
use control::admin::snapshots::{self, LayerError};
use control::admin::some_of;
use placement::layers::Snapshot;

/// What to do with snapshots.
#[derive(Subcommand, Debug)]
pub enum SnapCommand {
    /// Take a snapshot of an image, or of several at one instant
    #[command(
        visible_alias = "add",
        after_help = "Examples:
  drystone snap create vm1@monday
  drystone snap create db-data@nightly db-log@nightly

The images may be in use. A snapshot is what a power cut would have left at that instant."
    )]
    Create {
        /// The images, and the names of their snapshots
        #[arg(required = true, value_name = "IMAGE@SNAPSHOT")]
        snapshots: Vec<String>,
    },
    /// List the ranges that have changed since a snapshot
    Diff(diff::DiffArgs),
    /// Show snapshots and their clones as a tree, hidden ones too
    #[command(visible_aliases = ["list", "tree"])]
    Ls {
        /// The image [default: all, with removed ones that clones still need]
        image: Option<String>,
    },
    /// Remove snapshots; one that has clones stays hidden until they are flattened or removed
    #[command(visible_alias = "remove")]
    Rm {
        /// The snapshots
        #[arg(required = true, value_name = "IMAGE@SNAPSHOT")]
        snapshots: Vec<String>,
        /// Remove them even while somebody reads them: the reader gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove all snapshots of an image
    Purge {
        /// The image
        image: String,
        /// Remove them even while somebody reads them: the reader gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Give a snapshot another name; a schedule that took it leaves it alone from then on
    #[command(
        visible_alias = "mv",
        after_help = "Example:\n  drystone snap rename vm1@monday before-upgrade"
    )]
    Rename {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
        /// Its new name
        #[arg(value_name = "[IMAGE@]NAME")]
        new_name: String,
        /// Rename it even while it is read: its readers go on, but one that reconnects asks for the old name
        #[arg(long)]
        force: bool,
    },
    /// Keep a snapshot, and its image, from being removed
    Protect {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
    },
    /// Allow a snapshot to be removed again
    Unprotect {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
    },
    /// Give an image the contents and size of its snapshot; all snapshots stay. Refused while it is open
    #[command(visible_alias = "revert")]
    Rollback {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
        /// Also while it is open: whoever uses it is fenced, and gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Have the cluster take and remove snapshots regularly
    Schedule(schedule::ScheduleArgs),
}

/// Runs the command.
pub fn run(global: &Global, command: SnapCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        SnapCommand::Diff(args) => diff::run(global, cluster, &args),
        SnapCommand::Create { snapshots } => create(global, cluster, &snapshots),
        SnapCommand::Ls { image } => tree::run(global, cluster, image.as_deref()),
        SnapCommand::Rm { mut snapshots, force, consent } => {
            snapshots.sort();
            snapshots.dedup();
            let found = snapshots
                .iter()
                .map(|spec| Ok(cluster.snapshot(spec)?.1))
                .collect::<Result<Vec<_>, Error>>()?;
            remove(global, cluster, &format!("snapshot {}", some_of(&snapshots)), &found, force, consent)
        }
        SnapCommand::Purge { image, force, consent } => {
            let mut found = cluster.image(&image).and_then(|image| cluster.snapshots(image.id))?;
            found.retain(|snapshot| !snapshot.hidden);
            remove(
                global,
                cluster,
                &format!("{} snapshot(s) of {image}", found.len()),
                &found,
                force,
                consent,
            )
        }
        SnapCommand::Rename { snapshot, new_name, force } => {
            rename(global, cluster, &snapshot, &new_name, force)
        }
        SnapCommand::Protect { snapshot } => protect(global, cluster, &snapshot, true),
        SnapCommand::Unprotect { snapshot } => protect(global, cluster, &snapshot, false),
        SnapCommand::Rollback { snapshot, force, consent } => {
            rollback::run(global, cluster, &snapshot, force, consent)
        }
        SnapCommand::Schedule(args) => schedule::run(global, cluster, &args),
    }
}

fn create(global: &Global, cluster: &mut Cluster, specs: &[String]) -> Result<(), Error> {
    let (mut group, mut images) = (Vec::new(), Vec::new());
    for spec in specs {
        let (image, name) = layers::split(spec)?;
        group.push((cluster.image(image)?.id, name));
        images.push(image.to_owned());
    }
    let taken = cluster.take_snapshots(&group)?;
    let shown: Vec<_> =
        images.into_iter().zip(&taken).map(|(image, snapshot)| Family::show_alone(image, snapshot)).collect();
    global.either(&shown, &format!("snapshot {} created", specs.join(", ")))
}

fn remove(
    global: &Global,
    cluster: &mut Cluster,
    what: &str,
    going: &[Snapshot],
    force: bool,
    consent: Consent,
) -> Result<(), Error> {
    let family = Family::read(cluster)?;
    // An import that is under way needs them to go on, or to be undone.
    let mut images = going.iter().filter_map(|snapshot| family.images.get(&snapshot.image));
    if let Some(image) = images.find(|image| image.state() == placement::ImageState::Importing) {
        return Err(control::admin::AdminError::Importing { name: image.name.clone() }.into());
    }
    if let Some(protected) = going.iter().find(|snapshot| snapshot.protected) {
        return Err(Error::Plan(LayerError::Protected(family.show(protected).spec()).into()));
    }
    let mut plan = Plan::new(
        format!("remove {what}"),
        "data that nothing else has is destroyed; that cannot be undone".into(),
    );
    if !force {
        users::check_unread(cluster, going, &plan.what)?;
    }
    plan.effects.extend(family.staying(going).iter().map(ShownSnapshot::stays));
    if !consent.given(global, &plan)? {
        return Ok(());
    }
    for snapshot in going {
        match cluster.remove_snapshot(snapshot) {
            // The schedule was faster.
            Err(Error::Plan(control::admin::AdminError::NotFound { .. })) => {}
            result => result?,
        }
    }
    report_removal(global, &format!("{what} removed"), &Family::read(cluster)?.staying(going))
}

fn rename(global: &Global, cluster: &mut Cluster, spec: &str, new: &str, force: bool) -> Result<(), Error> {
    let (image, snapshot) = cluster.snapshot(spec)?;
    if !force {
        users::check_unread(cluster, std::slice::from_ref(&snapshot), &format!("rename snapshot {spec}"))?;
    }
    let (id, layer, name) = (image.id, snapshot.lineage.layer, cluster.snapshot_name_in(&image, new)?);
    let renamed = cluster.change("the snapshot", &snapshots::reads_rename(id, layer, name), |keys| {
        snapshots::rename(keys, id, layer, name)
    })?;
    let shown = Family::read(cluster)?.show(&renamed);
    let kept = if snapshot.period_s.is_some() { "; its schedule will not remove it" } else { "" };
    global.either(&shown, &format!("snapshot {spec} is now {}{kept}", shown.spec()))
}

fn protect(global: &Global, cluster: &mut Cluster, spec: &str, protected: bool) -> Result<(), Error> {
    let snapshot = Snapshot { protected, ..cluster.snapshot(spec)?.1 };
    let (image, layer) = (snapshot.image, snapshot.lineage.layer);
    cluster.apply("the snapshot", &snapshots::reads(image, layer), |keys| {
        snapshots::protect(keys, image, layer, protected)
    })?;
    let state = if protected { "protected" } else { "not protected" };
    global.either(&Family::read(cluster)?.show(&snapshot), &format!("snapshot {spec} is {state}"))
}
