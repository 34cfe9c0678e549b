//! The way back when all voters of the metadata are lost. It works on the files of one stopped node and asks nobody.

use crate::config::NodeConfig;
use crate::disks::{self, peek};
use crate::metadata_backup::{self, Backup, FoundJournal};
use crate::{Error, found, own_secret};
use admin_cluster::access::new_secret;
use admin_cluster::context::Context;
use engine_control::restored::{OmittedRecords, RestoredState, restore, state_to_rebuild};
use engine_store::DiskLabel;
use meta::date::date;
use meta::txn::counted;
use placement::access::KEYS;
use placement::restored::{RESTORED, Restored};
use reactor::backend::DiskFile;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use support_os::deadline::wall_ms;
use support_os::paths::open_directory_of;
use wire::access::{Clients, NodeSecrets};
use wire::{GroupId, Revision};

/// Names shown of many.
const NAMES_MAX: usize = 12;

/// What the disks of this node say of themselves.
#[derive(Default)]
struct DiskSurvey {
    /// The newest state of the metadata on any of them.
    newest: Option<Backup>,
    /// The metadata groups that they belong to.
    belongs: BTreeSet<GroupId>,
    /// Disks that could not be read, and why.
    unread: Vec<String>,
}

/// Reads the disks. One that is broken does not keep the others from speaking; one of another cluster is a mistake.
fn look(config: &NodeConfig) -> Result<DiskSurvey, Error> {
    let mut found = DiskSurvey::default();
    let mut catalogues = Vec::new();
    let mut journals = Vec::new();
    for path in &config.disks {
        // Locked as by a running node, which must not be there.
        let read = DiskFile::open(path).map_err(Error::from).and_then(|_held| {
            let superblock = peek(path)?;
            Ok((superblock, metadata_backup::read_catalogue(path)?, FoundJournal::read(path)?))
        });
        match read {
            Ok((superblock, ..)) if superblock.cluster != config.cluster => {
                let (theirs, ours) = (superblock.cluster, config.cluster);
                let why = format!("{} belongs to cluster {theirs}, this is cluster {ours}", path.display());
                return Err(Error::refused("bring the metadata back", why));
            }
            Ok((superblock, catalogue, FoundJournal { journal, is_damaged })) => {
                found.belongs.extend(superblock.belongs.map(|belongs| belongs.group));
                catalogues.extend(catalogue);
                journals.extend(journal);
                if is_damaged {
                    found
                        .unread
                        .push(format!("the last changes on {}, whose journal is damaged", path.display()));
                }
            }
            Err(error @ Error::DiskOpen(reactor::backend::DiskOpenError::InUse(_))) => return Err(error),
            Err(error) => found.unread.push(error.to_string()),
        }
    }

    found.newest = state_to_rebuild(config.cluster, journals, catalogues);
    Ok(found)
}

/// Metadata that is ready to start over.
pub struct Restore {
    state: RestoredState,
    /// In place of one that is lost.
    new_secret: Option<NodeSecrets>,
    /// What it holds and what happens, for a person.
    pub plan: String,
}

/// From a backup's file, and from the disks. With `renew` the cluster gets a new secret.
pub fn from_file(config: &NodeConfig, file: &Path, renew: bool) -> Result<Restore, Error> {
    let base = metadata_backup::read_file(file)?;
    if base.cluster != config.cluster {
        let why = format!("it is of cluster {}, this is cluster {}", base.cluster, config.cluster);
        return Err(Error::refused(format!("restore {}", file.display()), why));
    }
    let from = format!("{} of {}", file.display(), date(base.at_ms));
    let found = look(config)?;
    plan(config, Some(&base), &found, from, renew)
}

/// From the disks alone.
pub fn from_disks(config: &NodeConfig, renew: bool) -> Result<Restore, Error> {
    let found = look(config)?;
    let made_ms = found.newest.as_ref().map_or(0, |newest| newest.at_ms);
    let from = format!("the disks of node {}, as of {}", config.id, date(made_ms));
    plan(config, None, &found, from, renew)
}

fn plan(
    config: &NodeConfig,
    file: Option<&Backup>,
    found: &DiskSurvey,
    from: String,
    renew: bool,
) -> Result<Restore, Error> {
    if !config.voters.iter().any(|voter| voter.node == config.id) {
        let voters: Vec<String> = config.voters.iter().map(|voter| voter.node.to_string()).collect();
        let why =
            format!("node {} does not vote: run this on one of the nodes {}", config.id, voters.join(", "));
        return Err(Error::refused("bring the metadata back", why));
    }
    let identity = found::new_group()?;
    let Some(mut state) =
        restore(identity, file, found.newest.as_ref(), &found.belongs, from.clone(), wall_ms())
    else {
        let why = match found.unread.is_empty() {
            true => "no disk of this node has a copy of it: run this on a host whose disks have one, or use \
                     `drystone meta restore` with a file"
                .to_owned(),
            false => found.unread.join("; "),
        };
        return Err(Error::refused("rebuild the metadata", why));
    };
    let (new_secret, mut access) = keep_closed(config, &mut state, renew)?;
    let is_newest =
        |file: &&Backup| found.newest.as_ref().is_none_or(|disks| file.age().is_newer_than(&disks.age()));
    access.extend(file.filter(is_newest).filter(|file| file.below(KEYS).next().is_some()).map(|_| {
        "WARNING: the keys are the file's, as no disk here knows a later state. Those that were removed or changed since \
         may hold again: look at `drystone key ls` before you confirm"
            .to_owned()
    }));

    let left_out = found.newest.as_ref().map_or(0, |disks| disks.left_out);
    access.extend((left_out > 0).then(|| describe_left_out(left_out, file.is_some())));
    Ok(Restore { plan: in_words(config, &state, found, &from, &access), state, new_secret })
}

fn describe_left_out(images: u64, has_file: bool) -> String {
    let outcome = if has_file {
        "They come back only as far as the file has them"
    } else {
        "They do not come back by name: try another voter's host, or use `drystone meta restore` with a file from `backups` in \
         any node's directory"
    };
    format!(
        "WARNING: the disks had no room for the {} that were created last. {outcome}",
        counted(images as usize, "image", "images")
    )
}

/// Has the state let in no more than this node did. Returns the secret that is to be written, and lines for the plan.
fn keep_closed(
    config: &NodeConfig,
    state: &mut RestoredState,
    renew: bool,
) -> Result<(Option<NodeSecrets>, Vec<String>), Error> {
    let path = own_secret::path(config).display().to_string();
    let own = own_secret::read(config).or_else(|error| if renew { Ok(None) } else { Err(error) })?;
    let refused = |why: String| Error::refused("bring the metadata back", why);
    let policy = match state.tighten(own.as_ref().map(|own| own.policy)) {
        None if renew => {
            return Err(refused("this state is of an open cluster: leave --new-secret out".into()));
        }
        None => return Ok((None, vec!["the cluster is open".to_owned()])),
        Some(_) if own.is_none() && !renew => {
            return Err(refused(format!(
                "the cluster has a secret, and {path} is missing. Copy that file from any other node, with its owner and \
                 mode. If no host has it, --new-secret makes a new one, which every other host then needs"
            )));
        }
        Some(policy) => policy,
    };
    let keys = Vec::from_iter(state.keys.iter().filter_map(|(key, _)| key.strip_prefix(KEYS)));
    let mut lines = vec![format!("{}: {}", counted(keys.len(), "key", "keys"), names(keys.iter().copied()))];
    lines.push(match policy.clients {
        Clients::Keys => "the cluster stays closed".to_owned(),
        Clients::Both => "clients with and without a key are let in".to_owned(),
    });
    if renew {
        lines.push(format!(
            "WARNING: {path} gets a new secret. Clients' keys hold, and other hosts need that file"
        ));
        return Ok((
            Some(NodeSecrets { policy, ..NodeSecrets::closed(config.cluster, new_secret()?) }),
            lines,
        ));
    }
    let note =
        "a change of the secret was cut off: the cluster begins it again, and ends it when all nodes are up";
    lines.extend(own.filter(NodeSecrets::is_amid_a_change).map(|_| note.to_owned()));
    Ok((None, lines))
}

/// Founds the group, and says what is to be done next.
pub fn apply(
    config: &NodeConfig,
    Restore { state, new_secret, .. }: Restore,
    context: &dyn Context,
) -> Result<String, Error> {
    let aside = set_region_aside(config)?;
    new_secret.as_ref().map(|secret| own_secret::write(config, secret)).transpose()?;
    let secret = new_secret.map_or(String::new(), |_| {
        format!("copy {} from this host, with its owner and mode; ", own_secret::path(config).display())
    });
    let RestoredState { revision, keys, .. } = state;
    let aside = aside.map_or(String::new(), |path| format!(" The old region is now {}.", path.display()));
    found::write_region(config, &found::beginning(config, revision, keys), false).inspect_err(|_| {
        context.note(&format!("The node has no metadata until this command succeeds.{aside}"))
    })?;
    Ok(format!(
        "The metadata starts over on node {}.{aside} Next:\n\
             1. start this node\n\
             2. on every other host: {secret}`drystone meta set-aside --yes`, then start its node\n\
             3. `drystone status` says what is still awaited; when all images are right: `drystone meta confirm`",
        config.id
    ))
}

fn names<'a>(all: impl Iterator<Item = &'a str>) -> String {
    meta::txn::first_of(&Vec::from_iter(all), NAMES_MAX)
}

fn in_words(
    config: &NodeConfig,
    state: &RestoredState,
    found: &DiskSurvey,
    from: &str,
    access: &[String],
) -> String {
    let mut lines = vec![format!("From {from}:")];
    let (pools, images) = (&state.pools, &state.images);
    lines.push(format!(
        "  {}: {}",
        counted(pools.len(), "pool", "pools"),
        names(pools.iter().map(|pool| pool.name.as_str()))
    ));
    lines.push(format!(
        "  {}: {}",
        counted(images.len(), "image", "images"),
        names(images.iter().map(|image| image.name.as_str()))
    ));
    if let count @ 1.. =
        state.keys.iter().filter(|(key, _)| key.starts_with(placement::layers::SNAPSHOTS)).count()
    {
        lines.push(format!("  {}", counted(count, "snapshot", "snapshots")));
    }
    let mut damaged: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (image, why) in images.iter().filter_map(|image| Some((image, image.damaged?))) {
        damaged.entry(why.to_string()).or_default().push(&image.name);
    }
    for (why, all) in damaged {
        lines.push(format!("  WARNING: damaged, and cannot be read: {} ({why})", names(all.into_iter())));
    }
    if let Some(warning) = OmittedRecords::warning(&state.left_out) {
        lines.push(format!("  {warning}"));
    }
    lines.extend(access.iter().map(|line| format!("  {line}")));
    let nodes: Vec<String> = state.nodes.iter().map(|node| format!("{} ({})", node.id, node.host)).collect();
    lines.push(format!("  nodes that have to say what their disks hold: {}", nodes.join(", ")));
    for problem in &found.unread {
        lines.push(format!("  not read: {problem}"));
    }
    lines.push(format!(
        "A new metadata group begins on node {} alone, in {}; the other voters join it when they are up.\n\
         If the disks of another host know a later state, that one is taken when its node starts.",
        config.id,
        config.data_dir.display()
    ));
    lines.join("\n")
}

/// Renames a region that holds something; nothing when it is blank or missing.
fn set_region_aside(config: &NodeConfig) -> Result<Option<PathBuf>, Error> {
    let path = config.data_dir.join("meta");
    let io = |source| Error::io(format!("set {} aside", path.display()), source);
    if !path.exists() {
        return Ok(None);
    }
    // A running node holds the same lock.
    let _held = DiskFile::open(&path)?;
    let region = OpenOptions::new().read(true).open(&path).map_err(io)?;
    if found::is_region_blank(&region).map_err(io)? {
        return Ok(None);
    }
    let aside = (1..)
        .map(|count| config.data_dir.join(format!("meta.set-aside-{count}")))
        .find(|aside| !aside.exists())
        .unwrap_or_default();
    std::fs::rename(&path, &aside).and_then(|()| open_directory_of(&aside)?.sync_all()).map_err(io)?;
    Ok(Some(aside))
}

/// Gives the node's disks back to the group that they belonged to before this one, if this one has served nothing yet:
/// the metadata was restored on two hosts, and the other one's group takes them.
fn give_back(config: &NodeConfig) -> Result<(), Error> {
    for path in &config.disks {
        let (Some(belongs), Some(state)) = (peek(path)?.belongs, metadata_backup::read_catalogue(path)?)
        else {
            continue;
        };
        let Some(known) = &state.group else { continue };
        // A group replaces the catalogue of its predecessor when its placement groups begin, and not before.
        let before = match state.get::<Restored>(RESTORED) {
            _ if !known.owns(belongs.group) => Some(known.identity),
            Some(Restored { begin_above: None, .. }) if known.identity == belongs.group => {
                known.succeeds.first().copied()
            }
            _ => None,
        };
        if let Some(group) = before {
            // Revisions of the group that is given up say nothing about the other one's.
            disks::stamp(path, &DiskLabel { group, revision: Revision(0), ..belongs })?;
        }
    }
    Ok(())
}

/// Has a node forget its metadata, so that the other voters fill it; says what was done.
pub fn set_aside(config: &NodeConfig) -> Result<String, Error> {
    let path = config.data_dir.join("meta");

    let aside = set_region_aside(config)?;
    give_back(config)?;
    Ok(match aside {
        Some(aside) => format!("{} is now {}; start the node", path.display(), aside.display()),
        None => format!("there is no metadata in {}; start the node", config.data_dir.display()),
    })
}
