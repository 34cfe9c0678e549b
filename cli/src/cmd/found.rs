//! `drystone meta found`: founds a cluster without the voters that are missing, because a person says so. Its parts also serve
//! whoever else gives a node's region a first state while the node is stopped.

use super::Global;
use crate::config::{ClusterSection, ConfigFile, NodeConfig, NodeSection, Voter};
use crate::error::CliError;
use crate::node::meta_file;
use crate::units::ByteSize;
use crate::{disks, output};
use clap::Args;
use consensus::region::Beginning;
use consensus::{GROUP_KEY, Group};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use wire::control::VoterAddress;
use wire::{ClusterId, GroupId, NodeId, Revision};

/// Which node of this machine, as `drystone node` is told.
#[derive(Args, Debug)]
pub struct LocalNode {
    /// The node's configuration file (docs/config.md explains every key)
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The cluster's identity: 32 hexadecimal digits [cluster.id]
    #[arg(long, value_name = "HEX")]
    pub cluster_id: Option<ClusterId>,
    /// A member of the metadata group; once for each [cluster.voters]
    #[arg(long = "voter", value_name = "NODE@IP:PORT")]
    pub voters: Vec<Voter>,
    /// The node's number [node.id]
    #[arg(long, value_name = "NUMBER")]
    pub id: Option<NodeId>,
    /// Directory of the node's own files [node.data_dir]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// A prepared disk; once for each [node.disks]
    #[arg(long = "disk", value_name = "PATH")]
    pub disks: Vec<PathBuf>,
    /// Size of the metadata region, where there is none yet [node.meta_bytes]
    #[arg(long, value_name = "SIZE")]
    pub meta_bytes: Option<ByteSize>,
}

impl LocalNode {
    /// The flags in the form of a file.
    pub fn as_file(&self) -> ConfigFile {
        ConfigFile {
            cluster: ClusterSection {
                id: self.cluster_id,
                voters: (!self.voters.is_empty()).then(|| self.voters.clone()),
            },
            node: NodeSection {
                id: self.id,
                data_dir: self.data_dir.clone(),
                disks: (!self.disks.is_empty()).then(|| self.disks.clone()),
                meta_bytes: self.meta_bytes,
                ..NodeSection::default()
            },
        }
    }

    /// The node's configuration: the file's, with `flags` in the place of what they name.
    pub fn resolve_with(&self, flags: ConfigFile) -> Result<NodeConfig, CliError> {
        Ok(match &self.config {
            Some(path) => ConfigFile::load(path, flags),
            None => flags.resolve(),
        }?)
    }

    /// The same with these flags alone.
    pub fn resolve(&self) -> Result<NodeConfig, CliError> {
        self.resolve_with(self.as_file())
    }
}

/// What to do.
#[derive(Args, Debug)]
pub struct FoundArgs {
    #[command(flatten)]
    node: LocalNode,
    /// Do it; without this flag the command only says what it would do
    #[arg(long)]
    yes: bool,
    /// The same as leaving --yes out
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

/// A new, random identity of a metadata group.
pub fn new_group() -> Result<GroupId, CliError> {
    disks::random_u128().map(GroupId)
}

/// The node's part in a group that begins with these keys: it serves at once, and takes the other voters in when they are up.
pub fn beginning(config: &NodeConfig, revision: Revision, keys: Vec<(String, String)>) -> Beginning {
    let voter = |voter: &Voter| VoterAddress { node: voter.node, address: voter.address.to_string() };
    Beginning {
        cluster: config.cluster,
        node: config.id,
        voters: config.voters.iter().map(voter).collect(),
        revision,
        keys,
        serves_alone: true,
    }
}

/// Writes a first state into the region of a node that is stopped. A region that holds a state is refused, unless it is to be
/// `replaced`.
pub fn write_region(config: &NodeConfig, beginning: &Beginning, replaced: bool) -> Result<(), CliError> {
    // Held until the end: a running node holds the same lock.
    let file = meta_file(config)?;
    let refused = |why: String| CliError::Refused { what: format!("write {}", file.path().display()), why };
    let log_id = disks::random_u128()? as u64;
    let writes =
        beginning.writes(file.info().size_bytes, log_id).map_err(|error| refused(error.to_string()))?;
    let io = |source| CliError::Io { what: format!("write {}", file.path().display()), source };
    let region = OpenOptions::new().read(true).write(true).open(file.path()).map_err(io)?;
    let mut first = vec![0; 2 * wire::BLOCK_BYTES];
    region.read_exact_at(&mut first, 0).map_err(io)?;
    if !replaced && first.iter().any(|byte| *byte != 0) {
        return Err(refused("it holds metadata already: start the node, it goes on from there".into()));
    }
    for (offset, bytes) in writes {
        region.write_all_at(&bytes, offset).and_then(|()| region.sync_data()).map_err(io)?;
    }
    Ok(())
}

/// Runs `meta found`.
pub fn run(global: &Global, args: &FoundArgs) -> Result<(), CliError> {
    let config = args.node.resolve()?;
    let what = || format!("found a cluster with node {}", config.id);
    let refused = |why: String| CliError::Refused { what: what(), why };
    if !config.voters.iter().any(|voter| voter.node == config.id) {
        return Err(refused("it is none of cluster.voters".into()));
    }
    for path in &config.disks {
        if let Some(why) = disks::in_use(path)? {
            return Err(refused(format!(
                "{} {why}. To give its data up, prepare it anew (`drystone disk prepare --force`); to get its metadata back, \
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
    let would = format!(
        "Node {} founds a new, empty cluster {} by itself, in {}.{others}",
        config.id,
        config.cluster,
        config.data_dir.display()
    );
    if !args.yes {
        output::line(&would)?;
        return Err(refused(
            "nothing was changed. Make sure that no other node has founded it, and repeat with --yes".into(),
        ));
    }
    let group = Group::new(new_group()?);
    let keys = vec![(GROUP_KEY.to_owned(), group.json())];
    write_region(&config, &beginning(&config, Revision(1), keys), false)?;
    output::done(global, &format!("{would} Start it now."))
}
