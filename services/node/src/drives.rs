//! Disks are added to a running node, retired and replaced. That changes the cluster, and on the node's host its configuration.
//!
//! Each function says what it has done, or returns `None` if the context did not agree.

use crate::Error;
use crate::config::{self, ConfigFile, edit, is_same_path};
use crate::disks::pairs::{self, FastOptions, Pairing};
use crate::disks::slicing::Slicing;
use crate::disks::{self, Existing, Prepared, take_space};
use crate::error::DiskProblem;
use crate::layout::CoreSettings;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, Unattended};
use admin_cluster::disk_status::DiskStatus;
use admin_cluster::error::at;
use admin_cluster::operation::{Operation, require};
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use admin_cluster::units::ByteSize;
use admin_operations::disk::{Add, Retire};
use admin_operations::retirement::{self, ResolvedDisk, wait_for_salvage};
use admin_reports::layout::describe_backfill;
use consensus::{GROUP_KEY, Group};
use engine_store::DiskSuper;
use meta::txn::{counted, put};
use placement::{Disk, Live, Node, Slice, key, layout};
use rustix::fs::{Access, access};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use support_os::paths::{absolute, directory_of};
use wire::control::MetaRequest;
use wire::{ClusterId, DiskUuid, NodeId, Revision, SliceId};

/// A file that is to be a disk.
#[derive(Debug)]
pub struct NewFile {
    /// It is made this large and sparse, if it does not exist.
    pub create: Option<ByteSize>,
    /// All its space is taken then.
    pub allocate: bool,
}

impl NewFile {
    /// The size that the disk has, or will have.
    fn bytes(&self, path: &Path) -> u64 {
        disks::size_of(path).or(self.create.map(|size| size.0)).unwrap_or(0)
    }

    /// The size of the file, if that was asked for and is not there.
    fn missing(&self, path: &Path) -> Option<u64> {
        self.create.filter(|_| !path.exists()).map(|size| size.0)
    }

    /// Makes that file.
    fn make(&self, path: &Path) -> Result<(), Error> {
        let Some(bytes) = self.missing(path) else { return Ok(()) };
        let file = support_os::paths::create_private(path);
        let made = file.and_then(|file| {
            let sized = support_os::in_place::make_sparse(&file, bytes);
            let filled = sized.and_then(|()| if self.allocate { take_space(&file, bytes) } else { Ok(()) });
            // A file without its space would be taken for a finished one next time.
            filled.inspect_err(|_| drop(std::fs::remove_file(path)))
        });
        Ok(made.map_err(at("create", path))?)
    }
}

/// A disk of this host that is to serve.
#[derive(Debug)]
pub struct NewDisk {
    /// A block device or file.
    pub disk: PathBuf,
    /// Its slices, if it is not prepared yet.
    pub slices: Option<u32>,
    /// The file, if it is one and not there yet.
    pub file: NewFile,
    /// The SSD that it gets in front, if it is not prepared yet.
    pub fast: Option<FastOptions>,
    /// Destroy whatever is on it.
    pub overwrite: bool,
    /// The node's configuration file, unless it is this host's.
    pub config: Option<PathBuf>,
}

impl NewDisk {
    /// Prepares it for a cluster, as no node's yet. `batch` has all the disks that are prepared together.
    pub fn prepare(self, cluster: ClusterId, batch: &[PathBuf]) -> Result<Prepared, Error> {
        self.file.make(&self.disk)?;
        if let Some(note) = self.hard_disk_note() {
            tracing::warn!("{note}");
        }
        let slices = self.slices_in(cluster, batch);
        pairs::prepare(&self.disk, self.fast.as_ref(), cluster, slices, self.existing())
    }

    /// Says what `prepare` would do, and refuses what it would. Writes nothing.
    pub fn plan_prepare(self, cluster: ClusterId, batch: &[PathBuf]) -> Result<Vec<String>, Error> {
        let slices = self.slices_in(cluster, batch);
        self.foresee(&self.disk, (cluster, None), slices, |_| Vec::new())?;

        let path = self.disk.display();
        if self.kept().is_some() {
            return Ok(vec![format!("{path} is prepared already")]);
        }

        let mut effects = vec![format!("{path} gets {}", counted(slices, "slice", "slices"))];
        if self.overwrite {
            effects.push(format!("whatever is on {path} is destroyed"));
        }
        effects.extend(self.hard_disk_note());
        if let Some(fast) = &self.fast {
            effects.push(pairs::effect(fast, Some(cluster), self.overwrite));
        }
        Ok(effects)
    }

    /// Its superblock, if it has one and is not prepared again.
    fn kept(&self) -> Option<DiskSuper> {
        disks::size_of(&self.disk).filter(|_| !self.overwrite).and_then(|_| disks::peek(&self.disk).ok())
    }

    /// Unless a number is asked for, a prepared disk is right with the slices that it has.
    fn given_slices(&self) -> Option<u32> {
        self.slices.or_else(|| Some(self.kept()?.slices.len() as u32))
    }

    /// Its slices as one of a batch, on a host that also has the disks of its configuration.
    fn slices_in(&self, cluster: ClusterId, batch: &[PathBuf]) -> usize {
        let config = self.read_config().filter(|config| config.cluster.id == Some(cluster));
        let known = config.as_ref().and_then(|config| config.node.disks.as_deref()).unwrap_or_default();
        let slicing = Slicing::of(known, batch, config.as_ref().and_then(named_cores));
        slicing.slices(self.given_slices(), self.file.bytes(&self.disk), self.is_hard_disk())
    }

    /// Its slices as a further disk of a node. The map knows that node's disks also where its configuration is not at hand.
    fn slices_on(&self, current: &ClusterState, node: NodeId) -> usize {
        let config = self.read_config().filter(|config| config.node.id.is_none_or(|id| id == node));
        let disks = current.view.nodes().get(&node).into_iter().flat_map(|record| &record.disks);
        let known: Vec<PathBuf> = disks.map(|disk| PathBuf::from(&disk.path)).collect();
        let slicing =
            Slicing::of(&known, std::slice::from_ref(&self.disk), config.as_ref().and_then(named_cores));
        slicing.slices(self.slices, self.file.bytes(&self.disk), self.is_hard_disk())
    }

    fn is_hard_disk(&self) -> bool {
        disks::is_hard_disk(&self.disk, self.fast.is_some())
    }

    fn hard_disk_note(&self) -> Option<String> {
        let note =
            disks::hard_disk_note(disks::class::suggest(&self.disk), self.slices, self.fast.is_some())?;
        self.kept().is_none().then(|| format!("{}: {note}", self.disk.display()))
    }

    fn existing(&self) -> Existing {
        if self.overwrite { Existing::Overwrite } else { Existing::Keep }
    }

    /// The SSD behind which it was prepared, unless it is prepared again.
    fn own_ssd(&self) -> Option<DiskUuid> {
        Some(self.kept()?.fast?.ssd)
    }

    /// Refuses a drive that is not there, which a plan would take for one without space.
    fn check_exists(&self) -> Result<(), Error> {
        if self.file.create.is_some() || self.disk.exists() {
            return Ok(());
        }
        disks::lock(&self.disk).map(drop)
    }

    /// Refuses a drive of this host for a running node of another, which could not open it. Returns a warning where that may yet work:
    /// hosts can share a file, and a drive can be carried to a host that is down.
    fn check_host(
        &self,
        cluster: &mut Cluster,
        current: &ClusterState,
        node: NodeId,
    ) -> Result<Option<String>, Error> {
        let Some((own, other)) = self.differing_hosts(cluster.id()?, current, node) else { return Ok(None) };
        let path = self.disk.display();
        let fact = format!("node {node} runs on {other}, and this is {own}");

        let is_file = self.disk.is_file() || self.file.create.is_some();
        if is_file || !is_up(cluster, node)? {
            return Ok(Some(format!("{fact}: {other} has to find this very disk at {path}")));
        }
        Err(Error::refused(
            format!("give {path} to node {node}"),
            format!("{fact}: run this command on {other}"),
        ))
    }

    /// The hosts of the configured node and of `node`, if the latter surely runs elsewhere.
    fn differing_hosts<'a>(
        &self,
        cluster: ClusterId,
        current: &'a ClusterState,
        node: NodeId,
    ) -> Option<(&'a str, &'a str)> {
        let config = self.read_config().filter(|config| config.cluster.id == Some(cluster))?;
        let own = current.view.nodes().get(&config.node.id?)?;
        let other = current.view.nodes().get(&node)?;

        // The nodes of a trial on one machine have different host names.
        let has_address = UdpSocket::bind((other.control.ip(), 0)).is_ok();
        (own.host != other.host && !has_address).then_some((&own.host, &other.host))
    }

    fn read_config(&self) -> Option<ConfigFile> {
        ConfigFile::read(&config::find(self.config.as_deref())?).ok()
    }

    /// Refuses what preparing it at `path` would refuse, and writes nothing. The shares of the disks `freed` count as free.
    /// Returns the identity that it has, or one like that which it gets.
    fn foresee(
        &self,
        path: &Path,
        (cluster, node): (ClusterId, Option<NodeId>),
        slices: usize,
        freed: impl FnOnce(&Path) -> Vec<DiskUuid>,
    ) -> Result<DiskUuid, Error> {
        let (owner, existing, missing) = ((cluster, node), self.existing(), self.file.missing(path));
        if missing.is_some() {
            access(directory_of(path), Access::WRITE_OK).map_err(|error| at("create", path)(error.into()))?;
        }
        let planned = |bytes| disks::plan(path, bytes, cluster, node, slices).map(|(plan, _)| plan.disk);
        let (mut pairing, fast) = match (&self.fast, missing) {
            (Some(fast), Some(bytes)) => {
                (Pairing::of_blank(path, bytes, fast, owner, slices, existing)?, fast)
            }
            (Some(fast), None) => (Pairing::new(path, fast, owner, slices, existing)?, fast),
            (None, Some(bytes)) => return planned(bytes),
            (None, None) => {
                let file = disks::lock(path)?;
                let found = disks::prepared_already(&file, cluster, slices, existing)?;
                return found.map_or_else(|| planned(file.info().size_bytes), |found| Ok(found.disk));
            }
        };
        pairing.reuse(freed(&fast.ssd));
        pairing.check(&mut None).map(|_| pairing.disk())
    }

    /// What the plan says of its SSD.
    fn ssd_effect(&self, cluster: wire::ClusterId) -> Result<Option<String>, Error> {
        if self.fast.as_ref().is_some_and(|fast| is_same_path(&self.disk, &fast.ssd)) {
            return Err(disks::problem(&self.disk, DiskProblem::OwnSsd));
        }
        Ok(self.fast.as_ref().map(|fast| pairs::effect(fast, Some(cluster), self.overwrite)))
    }
}

fn named_cores(config: &ConfigFile) -> Option<usize> {
    CoreSettings { cores: config.node.cores, cpus: config.node.cpus.as_deref() }.named_count()
}

/// The cluster that disks are prepared for: that of this configuration, or else of this host's.
pub fn cluster_of(config: Option<&Path>) -> Result<ClusterId, Error> {
    let path = config::find(config).ok_or_else(|| {
        let usual = config::default_path();
        let why = format!("for which cluster? Give --cluster-id or --config, or write {}", usual.display());
        Error::refused("prepare a disk", why)
    })?;
    let missing = || config::ConfigError::Missing {
        key: "cluster.id",
        meaning: format!("look into {}", path.display()),
    };
    Ok(ConfigFile::read(&path)?.cluster.id.ok_or_else(missing)?)
}

/// Gives a disk to a node, by default that of the configuration.
pub fn add(
    cluster: &mut Cluster,
    context: &dyn Context,
    node: Option<NodeId>,
    args: &NewDisk,
) -> Result<Option<String>, Error> {
    // The operation would refuse the key only after the disk has been written.
    Add::ROLE.check(cluster)?;
    let path = absolute(&args.disk)?;
    let what = || format!("add {}", path.display());
    let node = node.map_or_else(|| node_of(args), Ok)?;
    if !is_up(cluster, node)? {
        let why = format!("node {node} is not up: put the disk into its node.disks and start it");
        return Err(Error::refused(what(), why));
    }
    let current = ClusterState::read(cluster)?;
    let host_warning = args.check_host(cluster, &current, node)?;
    args.check_exists()?;
    let slices = args.slices_on(&current, node);
    let (mut plan, after) = Plan::of(what(), &current, &pretend(&current, node, args, slices, None)?)?;
    if let Some(warning) = host_warning {
        plan.warn(warning);
    }
    let known = admin_reports::layout::placement_notes(&current);
    plan.effects.extend(
        admin_reports::layout::placement_notes(&after).into_iter().filter(|note| !known.contains(note)),
    );
    plan.effects.extend(args.overwrite.then(|| "whatever is on the disk is destroyed".to_owned()));
    let id = cluster.id()?;
    plan.effects.extend(args.hard_disk_note());
    plan.effects.extend(args.ssd_effect(id)?);
    if context.is_dry_run()
        && known_disk(cluster, &path, args, id, node).map_err(Error::of_new_disk)?.is_none()
    {
        let freed = |ssd: &Path| pairs::retired(&current, ssd);
        args.foresee(&path, (id, Some(node)), slices, freed).map_err(Error::of_new_disk)?;
    }
    if !context.agrees(&plan)? {
        return Ok(None);
    }
    let superblock = ready_disk(cluster, &path, args, slices, id, node).map_err(Error::of_new_disk)?;
    take_up(cluster, node, superblock.disk, &path)?;
    Ok(Some(format!(
        "disk {} on {} serves on node {node} and {}. {}",
        superblock.disk,
        path.display(),
        describe_backfill(cluster, superblock.disk)?,
        record(args.config.as_deref(), id, node, None, Some(&path))
    )))
}

/// Takes a disk out of the cluster for good.
pub fn retire(cluster: &mut Cluster, context: &dyn Context, args: &Retire) -> Result<Option<String>, Error> {
    let current = ClusterState::read(cluster)?;
    let old = retirement::resolve_disk(&current, &args.disk, args.node)?;
    let Some(outcome) = exactly(args, &old, None).run(cluster, context)? else { return Ok(None) };
    let loss = wait_for_salvage(cluster, &outcome.reply.lost)?;
    let edit = record(None, cluster.id()?, old.node, RetiredDisk::of(&old, &current), None);
    Ok(Some(format!("{}. {edit}{loss}", outcome.text)))
}

/// Retires a disk, and puts another one in its place.
pub fn replace(
    cluster: &mut Cluster,
    context: &dyn Context,
    going: &Retire,
    args: &NewDisk,
) -> Result<Option<String>, Error> {
    Retire::ROLE.check(cluster)?;
    let current = ClusterState::read(cluster)?;
    let old = disk_to_replace(&current, going, args)?;
    check_for_namesake(&current, going, &old)?;
    let host_warning = args.check_host(cluster, &current, old.node)?;
    args.check_exists()?;
    let usual = if args.is_hard_disk() { 1 } else { old.disk.slices.len() };
    let slices = args.given_slices().map_or(usual, |slices| slices as usize);
    let with_new = pretend(&current, old.node, args, slices, Some(old.disk.uuid))?;
    let mut plan = going
        .plan_on(&ClusterState::from_keys(current.keys.after(&with_new), current.roster.clone())?, &old)?;
    plan.what = format!("replace {} by {}", old.name(), args.disk.display());
    if let Some(warning) = host_warning {
        plan.warn(warning);
    }
    plan.effects
        .extend(args.overwrite.then(|| format!("whatever is on {} is destroyed", args.disk.display())));
    let behind = current.view.layout.disks.get(&old.disk.uuid).and_then(|traits| traits.behind);
    let note =
        behind.map(|ssd| format!("the old disk lies behind SSD {ssd}; without --fast a blank one gets none"));
    let id = cluster.id()?;
    plan.effects.extend(args.hard_disk_note());
    plan.effects.extend(args.ssd_effect(id)?.or(note));
    let new_path = absolute(&args.disk)?;
    if let Some(config) = &args.config {
        // Found out before anything is changed.
        let (named, old) = (ConfigFile::read(config)?.node.disks.unwrap_or_default(), &old.disk.path);
        if !named.iter().any(|disk| is_same_path(disk, old.as_ref())) {
            let why = format!(
                "{} does not name {old}: leave --config out, and change it by hand",
                config.display()
            );
            return Err(Error::refused("change the configuration", why));
        }
    }
    let freed = |ssd: &Path| [pairs::retired(&current, ssd), vec![old.disk.uuid]].concat();
    let check_is_other =
        |disk| require(disk != old.disk.uuid, "replace a disk by itself", "--overwrite prepares it again");
    if context.is_dry_run() {
        check_is_other(
            args.foresee(&args.disk, (id, Some(old.node)), slices, freed).map_err(Error::of_new_disk)?,
        )?;
    }
    if !context.agrees(&plan)? {
        return Ok(None);
    }
    args.file.make(&args.disk)?;
    // A pair may need the old disk's share, so it is only checked until that disk is retired.
    let prepare = || match &args.fast {
        Some(fast) => {
            let mut pairing = Pairing::new(&args.disk, fast, (id, Some(old.node)), slices, args.existing())?;
            pairing.reuse(freed(&fast.ssd));
            pairing.check(&mut None).map(|_| (pairing.disk(), Some((pairing, fast))))
        }
        None => disks::prepare(&args.disk, id, Some(old.node), slices, args.existing())
            .map(|(Prepared::Fresh(new) | Prepared::Already(new))| (new.disk, None)),
    };
    let (disk, pairing) = prepare().map_err(Error::of_new_disk)?;
    check_is_other(disk)?;
    let retired = exactly(going, &old, Some(disk)).run(cluster, &Unattended)?;
    if let Some((mut pairing, fast)) = pairing {
        pairing.reuse(pairs::wait_for_retired(cluster, &fast.ssd)?);
        pairing.prepare()?;
    }
    let lost = retired.map(|outcome| outcome.reply.lost).unwrap_or_default();
    let (node, path) = (old.node, args.disk.display());
    let up = is_up(cluster, node)?;
    let taken = if up { take_up(cluster, node, disk, &new_path) } else { Ok(()) };
    let edit = record(args.config.as_deref(), id, node, RetiredDisk::of(&old, &current), Some(&new_path));
    let (name, loss) = (old.name(), wait_for_salvage(cluster, &lost)?);
    if let Err(error) = taken {
        let why =
            format!("{error}. {edit} It is taken with the next start of node {node}, or by `disk add`{loss}");
        return Err(Error::refused(
            format!("put disk {disk} at once into the place of {name}, which is retired"),
            why,
        ));
    }
    let when = match up {
        true => format!("and {}", describe_backfill(cluster, disk)?),
        false => "when its node starts".to_owned(),
    };
    Ok(Some(format!("{name} is retired, disk {disk} on {path} takes its place {when}. {edit}{loss}")))
}

/// Hosts that are alike have the same paths. The command runs where the new disk is, so a path means the disk of this host's node first.
fn disk_to_replace(current: &ClusterState, going: &Retire, args: &NewDisk) -> Result<ResolvedDisk, Error> {
    let resolve = |node| retirement::resolve_disk(current, &going.disk, node);
    let own_node = going.node.or_else(|| node_of(args).ok());
    Ok(resolve(own_node).or_else(|_| resolve(going.node))?)
}

/// A good disk is refused anyway. If another host has one under the same path that does not serve, `--force` alone would be bad advice.
fn check_for_namesake(current: &ClusterState, going: &Retire, old: &ResolvedDisk) -> Result<(), Error> {
    if !old.is_in_service || going.force {
        return Ok(());
    }

    let is_namesake = |disk: &DiskStatus| disk.path == going.disk && (!disk.up || disk.slices_failed > 0);
    let Some(DiskStatus { disk, host, .. }) = current.disks().into_iter().find(is_namesake) else {
        return Ok(());
    };
    let why = format!(
        "it serves; --force gives up its copies although they are good. If you mean disk {disk} on {host}, which has the \
         same path and does not serve, run this command there"
    );
    Err(Error::refused(format!("retire {}", old.name()), why))
}

/// The request for the very disk that was found: its path may lead to another one by then.
fn exactly(request: &Retire, old: &ResolvedDisk, replaced_by: Option<DiskUuid>) -> Retire {
    Retire { disk: old.disk.uuid.to_string(), replaced_by, ..*request }
}

/// Has a running node take a prepared disk. It succeeds too if somebody else was faster: a node looks by itself under the paths that it
/// misses, so it may find a replacement as soon as that is prepared.
pub(crate) fn take_up(
    cluster: &mut Cluster,
    node: NodeId,
    disk: DiskUuid,
    path: &Path,
) -> Result<(), admin_cluster::Error> {
    let request = Add { node, disk, path: path.to_owned() };
    let Err(error) = request.run(cluster, &Unattended) else { return Ok(()) };

    let is_taken = matches!(error, admin_cluster::Error::Refused { .. }) && is_served(cluster, &request)?;
    if is_taken { Ok(()) } else { Err(error) }
}

/// Whether the node serves from this very drive, and not from another copy of the disk.
fn is_served(cluster: &mut Cluster, request: &Add) -> Result<bool, admin_cluster::Error> {
    let serves = |status: &DiskStatus| {
        let is_same = status.disk == request.disk && is_same_path(status.path.as_ref(), &request.path);
        is_same && status.node == request.node && status.up && status.slices_failed == 0
    };
    Ok(ClusterState::read(cluster)?.disks().iter().any(serves))
}

/// A disk that leaves its node's configuration.
#[derive(Clone, Copy)]
struct RetiredDisk<'a> {
    uuid: DiskUuid,
    path: &'a Path,
}

impl<'a> RetiredDisk<'a> {
    /// `None` if it has no path, or another disk of its node has that by now.
    fn of(old: &'a ResolvedDisk, current: &ClusterState) -> Option<Self> {
        let path = Path::new(&old.disk.path);
        let shares = |other: &DiskStatus| {
            other.node == old.node && other.disk != old.disk.uuid && is_same_path(other.path.as_ref(), path)
        };
        let has_own_path = !old.disk.path.is_empty() && !current.disks().iter().any(shares);
        has_own_path.then_some(Self { uuid: old.disk.uuid, path })
    }
}

/// For a forecast only: the transaction that gives a node a disk like this one. Whether the disk can be used shows when it is prepared.
fn pretend(
    current: &ClusterState,
    node: NodeId,
    args: &NewDisk,
    slices: usize,
    replaces: Option<DiskUuid>,
) -> Result<MetaRequest, Error> {
    const SLICES_MAX: usize = 256;
    let record = current.view.nodes().get(&node).cloned();
    let mut record = record.ok_or_else(|| Error::Admin(admin_cluster::Error::not_found("node", node)))?;
    let (bytes, slices) = (args.file.bytes(&args.disk), slices.min(SLICES_MAX) as u64);
    let slices = (0..slices)
        .map(|at| Slice { id: SliceId(u64::MAX - at), core: 0, size_bytes: bytes / slices })
        .collect();
    record.disks.push(Disk { uuid: DiskUuid(0), path: String::new(), slices });
    let ssd = match &args.fast {
        Some(fast) => {
            Some(pairs::usable_table(&fast.ssd, args.existing())?.map_or(DiskUuid(0), |table| table.ssd))
        }
        None => args.own_ssd(),
    };
    let found = disks::class::traits(&args.disk, ssd);
    let old = replaces.and_then(|old| current.view.layout.disks.get(&old));
    let traits = old.map_or(found.clone(), |old| old.passed_on(&found));
    let writes = vec![put(key::node(node), &record)?, put(layout::disk_key(DiskUuid(0)), &traits)?];
    Ok(MetaRequest::Txn { compares: Vec::new(), writes })
}

fn node_of(args: &NewDisk) -> Result<NodeId, Error> {
    args.read_config().and_then(|config| config.node.id).ok_or_else(|| {
        Error::refused(format!("add {}", args.disk.display()), "to which node? Give --node or --config")
    })
}

/// Whether the node's process is there to be told.
fn is_up(cluster: &mut Cluster, node: NodeId) -> Result<bool, Error> {
    Ok(cluster.get::<Live>(&key::live(node))?.is_some())
}

/// The superblock of a disk that is added as it is; `None` if it has to be prepared first.
fn known_disk(
    cluster: &mut Cluster,
    path: &Path,
    args: &NewDisk,
    id: ClusterId,
    node: NodeId,
) -> Result<Option<DiskSuper>, Error> {
    let is_known = |found: &DiskSuper| args.fast.is_none() || found.belongs.is_some() && found.fast.is_some();
    let Some(found) = args.kept().filter(is_known) else { return Ok(None) };
    disks::check_owner(path, &found, id, node)?;
    if let Some((asked, own)) = args.fast.as_ref().zip(found.fast.as_ref()) {
        pairs::check_named(path, own, &asked.ssd)?;
    }
    let group: Option<(Group, Revision)> = cluster.get(GROUP_KEY)?;
    if let (Some((group, _)), Some(belongs)) = (group, &found.belongs)
        && !group.owns(belongs.group)
    {
        return Err(disks::problem(
            path,
            DiskProblem::OtherGroup { found: belongs.group, ours: group.identity },
        ));
    }
    let nodes: Vec<Node> = cluster.list(key::NODES)?;
    let mut all = nodes.iter().flat_map(|node| node.disks.iter().map(move |disk| (node.id, disk)));
    let live = cluster.value::<Live>(&key::live(node))?.map(|live| live.failed).unwrap_or_default();
    // One that the node was started without may come back: the node sees whether it is the same.
    let missing = |owner: NodeId, disk: &Disk| {
        owner == node && disk.slices.iter().all(|slice| live.contains(&slice.id))
    };
    match all.find(|(_, disk)| disk.uuid == found.disk) {
        Some((owner, same)) if !missing(owner, same) => {
            let why = format!(
                "node {owner} has disk {} already ({}): this is the same disk again, or a copy of it; \
                 --overwrite makes a new one of a copy",
                found.disk, same.path
            );
            Err(Error::refused(format!("add {}", path.display()), why))
        }
        _ => Ok(Some(found)),
    }
}

/// The disk's superblock, made if it is blank. What is sure to be refused is refused here, before anything is written.
fn ready_disk(
    cluster: &mut Cluster,
    path: &Path,
    args: &NewDisk,
    slices: usize,
    id: ClusterId,
    node: NodeId,
) -> Result<DiskSuper, Error> {
    args.file.make(path)?;
    if let Some(found) = known_disk(cluster, path, args, id, node)? {
        return Ok(found);
    }
    let existing = args.existing();
    let (Prepared::Fresh(made) | Prepared::Already(made)) = match &args.fast {
        Some(fast) => {
            let mut pairing = Pairing::new(path, fast, (id, Some(node)), slices, existing)?;
            pairing.reuse(pairs::wait_for_retired(cluster, &fast.ssd)?);
            pairing.prepare()?
        }
        None => disks::prepare(path, id, Some(node), slices, existing)?,
    };
    Ok(made)
}

/// Enters a change of disks into the node's configuration, if that is on this host. Returns what was done, or is left to do.
fn record(
    config: Option<&Path>,
    cluster: ClusterId,
    node: NodeId,
    retired: Option<RetiredDisk<'_>>,
    new: Option<&Path>,
) -> String {
    let old = retired.map(|disk| disk.path);
    let by_hand = match (old.map(Path::display), new.map(Path::display)) {
        (Some(from), Some(to)) if old != new => {
            format!("Put {to} in the place of {from} in node.disks of node {node}.")
        }
        (None, Some(new)) => {
            format!("Add \"{new}\" to node.disks of node {node}, or it starts without it next time.")
        }
        (Some(old), None) => format!("Take {old} out of node.disks of node {node}."),
        _ => return "The configuration need not change.".to_owned(),
    };
    // A file that a flag names may leave the identities to the node's flags.
    let is_own = |file: &PathBuf| {
        ConfigFile::read(file).is_ok_and(|found| {
            found.node.id.map_or(config.is_some(), |id| id == node)
                && found.cluster.id.map_or(config.is_some(), |id| id == cluster)
        })
    };
    let Some(file) = config::find(config).filter(is_own) else { return by_hand };
    let changed = edit::change(&file, |document| {
        document.swap_disk(old, new);
        if let Some(disk) = retired.filter(|_| old != new) {
            document.note_retired(disk.path, disk.uuid);
        }
        Ok(())
    });
    match (changed, new) {
        (Ok(()), Some(_)) => format!("{} names it now.", file.display()),
        (Ok(()), None) => format!("{} no longer names it.", file.display()),
        (Err(error), _) => format!("WARNING: {error}. {by_hand}"),
    }
}
