//! `drystone disk add`: a further disk for a node that runs.

use super::Global;
use super::disk::FileArgs;
use crate::consent::Consent;
use admin::cluster::Cluster;
use admin::plan::Plan;
use admin::survey::Survey;
use admin::system::paths::absolute;
use clap::Args;
use consensus::{GROUP_KEY, Group};
use node::Error;
use node::config::{self, ConfigFile, edit};
use node::disks::{self, Existing, Prepared};
use node::error::DiskProblem;
use placement::{Disk, Live, Node, Slice, key};
use std::path::{Path, PathBuf};
use store::DiskSuper;
use wire::control::{MetaRequest, Write};
use wire::{ClusterId, DiskUuid, NodeId, Revision, SliceId};

/// Which disk, and whose it is to be.
#[derive(Args, Debug)]
pub struct AddArgs {
    /// A block device or file on this host
    pub disk: PathBuf,
    /// The node that is to take it; the one of the configuration when not given
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// Slices of a disk that is not prepared yet [default: 8, fewer below 2GiB]
    #[arg(long)]
    pub slices: Option<u32>,
    /// The file, if it is one and not there yet
    #[command(flatten)]
    pub file: FileArgs,
    /// Destroy whatever is on the disk
    #[arg(long)]
    pub overwrite: bool,
    /// The node's configuration file
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Whether to ask
    #[command(flatten)]
    pub consent: Consent,
}

impl AddArgs {
    fn slices(&self) -> usize {
        disks::slices_for(self.slices, self.file.bytes(&self.disk))
    }
}

/// `disk add`.
pub fn add(global: &Global, args: &AddArgs) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let path = absolute(&args.disk)?;
    let what = || format!("add {}", path.display());
    let node = node_of(args)?;
    if !is_up(&mut cluster, node)? {
        let why = format!("node {node} is not up: put the disk into its node.disks and start it");
        return Err(Error::refused(what(), why));
    }
    let survey = Survey::read(&mut cluster)?;
    let (mut plan, _) =
        Plan::of(what(), &survey, &pretend(&survey, node, &path, &args.file, args.slices())?)?;
    plan.effects.extend(args.overwrite.then(|| "whatever is on the disk is destroyed".to_owned()));
    if !args.consent.given(global, &plan)? {
        return Ok(());
    }
    let id = cluster.id()?;
    let superblock = ready_disk(&mut cluster, &path, args, id, node)?;
    cluster.take_up(node, superblock.disk, &path)?;
    Ok(global.done(&format!(
        "disk {} on {} serves on node {node} and is being filled. {}",
        superblock.disk,
        path.display(),
        record(args.config.as_deref(), id, node, None, Some(&path))
    ))?)
}

/// For a forecast only: the transaction that gives a node a disk like this one. Whether the disk can be used shows when it is prepared.
pub(super) fn pretend(
    survey: &Survey,
    node: NodeId,
    path: &Path,
    file: &FileArgs,
    slices: usize,
) -> Result<MetaRequest, Error> {
    const SLICES_MAX: usize = 256;
    let record = survey.view.nodes().get(&node).cloned();
    let mut record = record
        .ok_or_else(|| Error::Admin(admin::Error::NotFound { kind: "node", name: node.to_string() }))?;
    let (bytes, slices) = (file.bytes(path), slices.min(SLICES_MAX) as u64);
    let slices = (0..slices)
        .map(|at| Slice { id: SliceId(u64::MAX - at), core: 0, size_bytes: bytes / slices })
        .collect();
    record.disks.push(Disk { uuid: DiskUuid(0), path: String::new(), slices });
    let value = serde_json::to_string(&record)
        .map_err(|error| Error::Admin(admin::Error::Json(error.to_string())))?;
    Ok(MetaRequest::Txn {
        compares: Vec::new(),
        writes: vec![Write::Put { key: key::node(node), value, lease: None }],
    })
}

fn node_of(args: &AddArgs) -> Result<NodeId, Error> {
    let configured = || ConfigFile::read(&config::find(args.config.as_deref())?).ok()?.node.id;
    args.node.or_else(configured).ok_or_else(|| {
        Error::refused(format!("add {}", args.disk.display()), "to which node? Give --node or --config")
    })
}

/// Whether the node's process is there to be told.
pub(super) fn is_up(cluster: &mut Cluster, node: NodeId) -> Result<bool, Error> {
    Ok(cluster.get::<Live>(&key::live(node))?.is_some())
}

/// The disk's superblock, made if it is blank. What is sure to be refused is refused here, before anything is written.
fn ready_disk(
    cluster: &mut Cluster,
    path: &Path,
    args: &AddArgs,
    id: ClusterId,
    node: NodeId,
) -> Result<DiskSuper, Error> {
    let problem = |problem| Error::Disk { path: path.into(), problem };
    args.file.make(path)?;
    let existing = if args.overwrite { Existing::Overwrite } else { Existing::Keep };
    if existing == Existing::Keep
        && let Ok(found) = disks::peek(path)
    {
        disks::check_owner(path, &found, id, node)?;
        let group: Option<(Group, Revision)> = cluster.get(GROUP_KEY)?;
        if let (Some((group, _)), Some(belongs)) = (group, &found.belongs)
            && !group.owns(belongs.group)
        {
            return Err(problem(DiskProblem::OtherGroup { found: belongs.group, ours: group.identity }));
        }
        let nodes: Vec<Node> = cluster.list(key::NODES)?;
        let all = nodes.iter().flat_map(|node| node.disks.iter().map(move |disk| (node.id, disk)));
        let live = cluster.get::<Live>(&key::live(node))?.map(|(live, _)| live.failed).unwrap_or_default();
        // One that the node was started without may come back: the node sees whether it is the same.
        let missing = |owner: NodeId, disk: &Disk| {
            owner == node && disk.slices.iter().all(|slice| live.contains(&slice.id))
        };
        return match all.into_iter().find(|(_, disk)| disk.uuid == found.disk) {
            Some((owner, same)) if !missing(owner, same) => {
                let why = format!(
                    "node {owner} has disk {} already ({}): this is the same disk again, or a copy of it; \
                     --overwrite makes a new one of a copy",
                    found.disk, same.path
                );
                Err(Error::refused(format!("add {}", path.display()), why))
            }
            _ => Ok(found),
        };
    }
    let (Prepared::Fresh(made) | Prepared::Already(made)) =
        disks::prepare(path, id, Some(node), args.slices(), existing)?;
    Ok(made)
}

/// Enters a change of disks into the node's configuration, if that is on this host. Returns what was done, or is left to do.
pub(super) fn record(
    config: Option<&Path>,
    cluster: ClusterId,
    node: NodeId,
    old: Option<&Path>,
    new: Option<&Path>,
) -> String {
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
        Ok(())
    });
    match (changed, new) {
        (Ok(()), Some(_)) => format!("{} names it now.", file.display()),
        (Ok(()), None) => format!("{} no longer names it.", file.display()),
        (Err(error), _) => format!("WARNING: {error}. {by_hand}"),
    }
}
