//! The first state of a stopped node's metadata region.

use crate::config::{NodeConfig, Voter};
use crate::ownership::inherit_owner;
use crate::run::meta_file;
use crate::{Error, disks, own_secret};
use consensus::region::{Bootstrap, identity_offsets};
use consensus::{GROUP_KEY, Group};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use wire::control::VoterAddress;
use wire::{GroupId, Revision};

/// A new, random identity of a metadata group.
pub(crate) fn new_group() -> Result<GroupId, Error> {
    Ok(GroupId(support_os::random_u128()?))
}

/// The node's part in a group that begins with these keys: it serves at once, and takes the other voters in when they are up.
pub(crate) fn beginning(config: &NodeConfig, revision: Revision, keys: Vec<(String, String)>) -> Bootstrap {
    let voter = |voter: &Voter| VoterAddress { node: voter.node, address: voter.address.to_string() };
    Bootstrap {
        cluster: config.cluster,
        node: config.id,
        voters: config.voters.iter().map(voter).collect(),
        revision,
        keys,
        serves_alone: true,
    }
}

/// Whether a region has no copy of its superblock, not even a damaged one.
pub(crate) fn is_region_blank(region: &File) -> std::io::Result<bool> {
    let mut block = [0; wire::BLOCK_BYTES];
    for offset in identity_offsets(region.metadata()?.len()) {
        region.read_exact_at(&mut block, offset)?;
        if block.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes a first state into the region of a node that is stopped. A region that holds a state is refused, unless it is to be
/// `replaced`.
pub(crate) fn write_region(config: &NodeConfig, beginning: &Bootstrap, replaced: bool) -> Result<(), Error> {
    // Held until the end: a running node holds the same lock.
    let file = meta_file(config)?;
    inherit_owner(config, file.path())?;

    let refused = |why: String| Error::refused(format!("write {}", file.path().display()), why);
    let log_id = support_os::random_u128()? as u64;
    let writes =
        beginning.writes(file.info().size_bytes, log_id).map_err(|error| refused(error.to_string()))?;
    let io = |source| Error::io(format!("write {}", file.path().display()), source);
    let region = OpenOptions::new().read(true).write(true).open(file.path()).map_err(io)?;
    if !replaced && !is_region_blank(&region).map_err(io)? {
        return Err(refused("it holds metadata already: start the node, it continues from there".into()));
    }
    for (offset, bytes) in writes {
        region.write_all_at(&bytes, offset).and_then(|()| region.sync_data()).map_err(io)?;
    }
    Ok(())
}

/// Refuses a node that would found a cluster without keys at an address that other hosts can reach.
pub fn check_not_exposed(config: &NodeConfig) -> Result<(), Error> {
    let is_voter = config.voters.iter().any(|voter| voter.node == config.id);
    let is_local = [config.control, config.data].iter().all(|address| address.ip().is_loopback());
    let has_run = config.data_dir.join("meta").exists();
    if !is_voter || is_local || has_run || own_secret::read(config)?.is_some() {
        return Ok(());
    }

    // A disk that knows a cluster keeps its node from founding another.
    if config.disks.iter().any(|path| matches!(disks::in_use(path), Ok(Some(_)))) {
        return Ok(());
    }

    let why = "whoever reaches it could read and remove everything. `drystone cluster create` founds a closed one, and --open accepts that";
    Err(Error::refused(format!("found an open cluster at {}", config.control.ip()), why))
}

/// Says what it means that this node founds a cluster without the other voters, or refuses that.
pub fn plan(config: &NodeConfig) -> Result<String, Error> {
    let what = || format!("found a cluster with node {}", config.id);
    let refused = |why: String| Error::refused(what(), why);
    if !config.voters.iter().any(|voter| voter.node == config.id) {
        return Err(refused("it is none of cluster.voters".into()));
    }
    for path in &config.disks {
        if let Some(why) = disks::in_use(path)? {
            return Err(refused(format!(
                "{} {why}. To give its data up, prepare it again (`drystone disk prepare --overwrite`); to get its metadata back, \
                 see `drystone meta restore` and `drystone meta rebuild`",
                path.display()
            )));
        }
    }
    let others: Vec<String> =
        config.voters.iter().filter(|v| v.node != config.id).map(|v| v.node.to_string()).collect();
    let others = match others.is_empty() {
        true => String::new(),
        false => format!(
            " Voters {} are taken in when they are up; until then its metadata is on this node alone.",
            others.join(", ")
        ),
    };
    let access = match own_secret::read(config)? {
        Some(_) => "It has this node's secret, which the others need, too.",
        None => "It is open until `drystone cluster secure`.",
    };
    Ok(format!(
        "Node {} founds a new, empty cluster {} by itself, in {}.{others} {access}",
        config.id,
        config.cluster,
        config.data_dir.display()
    ))
}

/// Founds the cluster of [`plan`]. It lets in whom the node's file of secrets does.
pub fn by_hand(config: &NodeConfig) -> Result<(), Error> {
    let policy = own_secret::read(config)?.map(|own| serde_json::json!(own.policy).to_string());
    apply(config, Vec::from_iter(policy.map(|policy| (placement::access::ACCESS.to_owned(), policy))), false)
}

/// Founds a cluster that begins with these keys. A region that holds a state is refused, unless it is to be `replaced`.
pub fn apply(config: &NodeConfig, mut keys: Vec<(String, String)>, replaced: bool) -> Result<(), Error> {
    keys.push((GROUP_KEY.to_owned(), Group::new(new_group()?).json()));
    keys.sort();
    write_region(config, &beginning(config, Revision(1), keys), replaced)
}
