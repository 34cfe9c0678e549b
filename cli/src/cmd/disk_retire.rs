//! `drystone disk ls`, `retire`, `replace`: the disks of a running cluster, and the end of one.

use super::disk::FileArgs;
use super::{Global, disk_add};
use crate::consent::Consent;
use crate::output::{self, Table};
use admin::cluster::Cluster;
use admin::deadline::{Deadline, wall_ms};
use admin::disk_status::{DiskStatus, millis};
use admin::health::ClusterStatus;
use admin::plan::Plan;
use admin::salvage;
use admin::survey::Survey;
use admin::units::ByteSize;
use clap::Args;
use control::admin::disks::{is_retired, retire_disk, unlist_retired};
use control::admin::{reads_map, some_of};
use control::claims::OLD_COPY;
use node::Error;
use node::config::{ConfigFile, is_same_path};
use node::disks::{self, Existing, Prepared};
use placement::{Disk, Retired, Slice};
use std::path::{Path, PathBuf};
use std::time::Duration;
use wire::{DiskUuid, NodeId, PgId};

/// How long placement groups may take to go on without a disk: a lease, and a transaction for each.
const LEAVE_LIMIT: Duration = Duration::from_secs(60);
/// How long those that have lost everything may take to go on with something else, before the command ends without: a
/// new leader settles within seconds, and where no disk is left to go on with, nothing comes of waiting.
const GO_ON_LIMIT: Duration = Duration::from_secs(10);

/// Which disk, and how much may be lost with it.
#[derive(Args, Debug)]
pub struct RetireArgs {
    /// The disk: its identity, or its path on its node, as `disk ls` shows them
    pub disk: String,
    /// The disk's node, when a path alone says too little
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// Although nothing is wrong with it: gives up one good copy of all that it holds
    #[arg(long)]
    pub force: bool,
    /// Although it holds the only copy of something, which is lost then
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Whether to ask
    #[command(flatten)]
    pub consent: Consent,
}

/// The same, and what takes its place.
#[derive(Args, Debug)]
pub struct ReplaceArgs {
    /// The disk that goes
    #[command(flatten)]
    pub old: RetireArgs,
    /// The disk that takes its place: a block device or file on this host
    pub new: PathBuf,
    /// Slices of the new disk; as many as the old one has when not given
    #[arg(long)]
    pub slices: Option<u32>,
    /// The file, if it is one and not there yet
    #[command(flatten)]
    pub file: FileArgs,
    /// Destroy whatever is on the new disk
    #[arg(long)]
    pub overwrite: bool,
    /// Put the new path in the old one's place in this configuration file [default: that of this host's node]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// `disk ls`.
pub fn list(global: &Global) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let status = ClusterStatus::read(&mut cluster)?;
    if global.json {
        return Ok(output::json(&status.disks)?);
    }
    let mut table =
        Table::new(&["NODE", "HOST", "DISK", "PATH", ">SLICES", ">USED", ">SIZE", ">PER OP", "STATE"]);
    for disk in &status.disks {
        table.row([
            disk.node.to_string(),
            disk.host.clone(),
            disk.disk.to_string(),
            disk.path.clone(),
            format!("{}/{}", disk.slices - disk.slices_failed, disk.slices),
            ByteSize(disk.used_bytes).to_string(),
            ByteSize(disk.size_bytes).to_string(),
            if disk.service_us == 0 { "-".to_owned() } else { millis(disk.service_us) },
            disk.state(),
        ]);
    }
    Ok(table.print()?)
}

/// `disk retire`.
pub fn retire(global: &Global, args: &RetireArgs) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let survey = Survey::read(&mut cluster)?;
    let old = find(&survey, &args.disk, args.node)?;
    if !args.consent.given(global, &plan(&survey, &old, args)?)? {
        return Ok(());
    }
    let lost = take_out(&mut cluster, &old, args, None)?;
    let loss = loss_of(&mut cluster, &lost)?;
    let edit = disk_add::record(None, cluster.id()?, old.node, old.own_path(&survey), None);
    Ok(global.done(&format!("{} is retired. {edit}{loss}", old.name()))?)
}

/// `disk replace`.
pub fn replace(global: &Global, args: &ReplaceArgs) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let survey = Survey::read(&mut cluster)?;
    let old = find(&survey, &args.old.disk, args.old.node)?;
    let slices = args.slices.map_or(old.disk.slices.len(), |slices| slices as usize);
    let with_new = disk_add::pretend(&survey, old.node, &args.new, &args.file, slices)?;
    let mut plan = plan(&Survey::of(survey.keys.after(&with_new), survey.roster.clone())?, &old, &args.old)?;
    plan.what = format!("replace {} by {}", old.name(), args.new.display());
    plan.effects
        .extend(args.overwrite.then(|| format!("whatever is on {} is destroyed", args.new.display())));
    let id = cluster.id()?;
    let new_path = admin::system::paths::absolute(&args.new)?;
    if let Some(config) = &args.config {
        // Found out before anything is changed.
        let (named, old) = (ConfigFile::read(config)?.node.disks.unwrap_or_default(), &old.disk.path);
        if !named.iter().any(|disk| is_same_path(disk, old.as_ref())) {
            let why = format!(
                "{} does not name {old}: leave --config out, and change it by hand",
                config.display()
            );
            return Err(refused("change the configuration", why));
        }
    }
    if !args.old.consent.given(global, &plan)? {
        return Ok(());
    }
    args.file.make(&args.new)?;
    let existing = if args.overwrite { Existing::Overwrite } else { Existing::Keep };
    let (Prepared::Fresh(new) | Prepared::Already(new)) =
        disks::prepare(&args.new, id, Some(old.node), slices, existing)?;
    if new.disk == old.disk.uuid {
        return Err(refused("replace a disk by itself", "--overwrite prepares it anew".into()));
    }
    let lost = take_out(&mut cluster, &old, &args.old, Some(new.disk))?;
    let (node, path) = (old.node, args.new.display());
    let up = disk_add::is_up(&mut cluster, node)?;
    let taken = if up { cluster.take_up(node, new.disk, &new_path) } else { Ok(()) };
    let edit = disk_add::record(args.config.as_deref(), id, node, old.own_path(&survey), Some(&new_path));
    let (name, disk, loss) = (old.name(), new.disk, loss_of(&mut cluster, &lost)?);
    if let Err(error) = taken {
        let why =
            format!("{error}. {edit} It is taken with the next start of node {node}, or by `disk add`{loss}");
        return Err(refused(
            &format!("put disk {disk} at once into the place of {name}, which is retired"),
            why,
        ));
    }
    let when = match up {
        true => "and is being filled",
        false => "when its node starts",
    };
    Ok(global
        .done(&format!("{name} is retired, disk {disk} on {path} takes its place {when}. {edit}{loss}"))?)
}

fn refused(what: &str, why: String) -> Error {
    Error::refused(what, why)
}

/// A disk of the cluster.
pub(super) struct Found {
    pub(super) disk: Disk,
    pub(super) node: NodeId,
    /// Nothing is wrong with it.
    pub(super) good: bool,
    /// Its node refuses it as an older copy of itself.
    is_put_back: bool,
}

impl Found {
    /// Its path, unless another disk of its node has that by now.
    fn own_path(&self, survey: &Survey) -> Option<&Path> {
        let path = Path::new(&self.disk.path);
        let shares = |other: &DiskStatus| {
            other.node == self.node && other.disk != self.disk.uuid && is_same_path(other.path.as_ref(), path)
        };
        (!self.disk.path.is_empty() && !survey.disks().iter().any(shares)).then_some(path)
    }

    pub(super) fn name(&self) -> String {
        let path = if self.disk.path.is_empty() { "off the map" } else { &self.disk.path };
        format!("disk {} ({path}) of node {}", self.disk.uuid, self.node)
    }
}

/// By identity or path. One that is off the map, retired or with a forgotten node, is found by its identity.
pub(super) fn find(survey: &Survey, name: &str, node: Option<NodeId>) -> Result<Found, admin::Error> {
    let uuid: Option<DiskUuid> = name.to_lowercase().parse().ok();
    let wanted = |disk: &DiskStatus| {
        (Some(disk.disk) == uuid || disk.path == name) && node.is_none_or(|node| node == disk.node)
    };
    let mut listed = survey.disks().into_iter().filter(wanted);
    let (status, None) = (listed.next(), listed.next()) else {
        let line = |disk: DiskStatus| format!("\n  {} on node {}: {}", disk.disk, disk.node, disk.state());
        let all: String = survey.disks().into_iter().filter(wanted).map(line).collect();
        return Err(admin::Error::refused(
            "choose a disk",
            format!("several disks have the path {name}: name one by its identity, or with --node{all}"),
        ));
    };
    let uuid = status.as_ref().map(|status| status.disk).or(uuid);
    let known = uuid.and_then(|uuid| Some((uuid, survey.view.disk(uuid)?.0)));
    let known = known.filter(|(_, record)| node.is_none_or(|node| node == record.node));
    let (uuid, record) =
        known.ok_or_else(|| admin::Error::NotFound { kind: "disk", name: name.to_owned() })?;
    let serves = status
        .as_ref()
        .is_some_and(|status| status.up && status.slices_failed == 0 && status.failing.is_none());
    let reason = status.as_ref().and_then(|status| status.reason.as_ref());
    let is_put_back = reason.is_some_and(|why| why.contains(OLD_COPY));
    let slices = record.slices.iter().map(|mark| Slice { id: mark.slice, core: 0, size_bytes: 0 }).collect();
    let disk = Disk { uuid, path: status.map(|status| status.path).unwrap_or_default(), slices };
    Ok(Found { disk, node: record.node, good: serves && !is_retired(&survey.view, uuid), is_put_back })
}

fn retirement(args: &RetireArgs, replaced_by: Option<DiskUuid>) -> Retired {
    Retired { at_ms: wall_ms(), replaced_by, loss_accepted: args.accept_data_loss }
}

/// Refuses what would cost more than was said.
fn plan(survey: &Survey, old: &Found, args: &RetireArgs) -> Result<Plan, Error> {
    let what = format!("retire {}", old.name());
    if old.good && !args.force {
        return Err(refused(&what, "it serves; --force gives up its copies although they are good".into()));
    }
    let (lost, request) = retire_disk(&survey.keys, old.disk.uuid, &retirement(args, None))?;
    let (mut plan, after) = Plan::of(what, survey, &request)?;
    plan.effects.extend(planned_loss(&after, &lost)?);
    if old.is_put_back && !lost.is_empty() {
        let accept = format!("drystone disk accept {} --dry-run", old.disk.uuid);
        plan.effects
            .push(format!("WARNING: this older copy may still have more than the others: see `{accept}`"));
    }
    Ok(plan)
}

/// Retires the disk, and waits until it is off the map. Returns the placement groups of which nobody else has everything: their
/// loss has been accepted.
fn take_out(
    cluster: &mut Cluster,
    old: &Found,
    args: &RetireArgs,
    replaced_by: Option<DiskUuid>,
) -> Result<Vec<PgId>, Error> {
    let (disk, how) = (old.disk.uuid, retirement(args, replaced_by));
    let lost = cluster.change("the disk", &reads_map(), |keys| retire_disk(keys, disk, &how))?;
    let deadline = Deadline::after(LEAVE_LIMIT);
    loop {
        let view = cluster.keys(&reads_map())?.view()?;
        if !view.nodes().values().flat_map(|node| &node.disks).any(|listed| listed.uuid == disk) {
            return Ok(lost);
        }
        if deadline.passed() {
            let what = format!("placement groups to go on without {}", old.name());
            return Err(Error::Admin(admin::Error::TimedOut { what, seconds: LEAVE_LIMIT.as_secs() }));
        }
        match unlist_retired(&view) {
            Some(request) => cluster.attempt(request)?,
            None => cluster.wait_for_change()?,
        }
    }
}

/// Lines of a plan that loses these placement groups. `after` is the cluster as the plan leaves it.
pub(super) fn planned_loss(after: &Survey, lost: &[PgId]) -> Result<Vec<String>, admin::Error> {
    Ok(loss(after, lost)?.into_iter().chain(salvage::plan(after, lost, &Default::default())).collect())
}

/// What the loss of these placement groups means, if there are any.
fn loss(survey: &Survey, lost: &[PgId]) -> Result<Option<String>, admin::Error> {
    if lost.is_empty() {
        return Ok(None);
    }
    let images = survey.keys.images_in(&survey.view, lost)?;
    let images = if images.is_empty() { "no image".to_owned() } else { images.join(", ") };
    let pgs: Vec<String> = lost.iter().map(PgId::to_string).collect();
    let coded = match lost.iter().any(|pg| survey.view.scheme(pg.pool).code().is_some()) {
        true => {
            " In an erasure-coded pool, blocks that no data shard has left fail to read until they are written again."
        }
        false => "",
    };
    Ok(Some(format!(
        "LOST with it: what it alone held of placement group(s) {}. Images with parts there: {images}. They read as the newest \
         of the other copies has them, or as zeroes.{coded}",
        pgs.join(", ")
    )))
}

/// Waits until placement groups that have lost everything go on, and says what that means; nothing when none has.
pub(super) fn loss_of(cluster: &mut Cluster, lost: &[PgId]) -> Result<String, admin::Error> {
    let deadline = Deadline::after(GO_ON_LIMIT);
    while !lost.is_empty() {
        let survey = Survey::read(cluster)?;
        let waiting = survey.records().filter(|(pg, record)| lost.contains(pg) && record.primary.is_none());
        let waiting: Vec<PgId> = waiting.map(|(pg, _)| pg).collect();
        let text = loss(&survey, lost)?.unwrap_or_default();
        if waiting.is_empty() {
            return Ok(format!("\n{text}"));
        }
        if deadline.passed() {
            return Ok(format!(
                "\n{text}\nNot to be used yet: placement group(s) {}. A disk with another copy is not up (start it, or \
                 retire it, too), or too few disks are left: `drystone status` says which.",
                some_of(&waiting)
            ));
        }
        cluster.wait_for_change()?;
    }
    Ok(String::new())
}
