//! `drystone meta found`: founds a cluster without the voters that are missing, because a person says so.

use super::Global;
use crate::output;
use admin::units::ByteSize;
use clap::Args;
use node::config::{ClusterSection, ConfigFile, NodeConfig, NodeSection, Voter};
use node::{Error, found};
use std::path::PathBuf;
use wire::{ClusterId, NodeId};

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
    pub fn resolve_with(&self, flags: ConfigFile) -> Result<NodeConfig, Error> {
        Ok(match &self.config {
            Some(path) => ConfigFile::load(path, flags),
            None => flags.resolve(),
        }?)
    }

    /// The same with these flags alone.
    pub fn resolve(&self) -> Result<NodeConfig, Error> {
        self.resolve_with(self.as_file())
    }
}

/// The node, and whether to do it.
#[derive(Args, Debug)]
pub struct Here {
    #[command(flatten)]
    pub(super) node: LocalNode,
    /// Do it; without this flag the command only says what it would do
    #[arg(long)]
    pub(super) yes: bool,
    /// The same as leaving --yes out
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

/// Runs `meta found`.
pub fn run(global: &Global, args: &Here) -> Result<(), Error> {
    let config = args.node.resolve()?;

    let would = found::plan(&config)?;
    if !args.yes {
        output::line(&would)?;
        let why = "nothing was changed. Make sure that no other node has founded it, and repeat with --yes";
        return Err(Error::refused(format!("found a cluster with node {}", config.id), why));
    }
    found::by_hand(&config)?;
    Ok(global.done(&format!("{would} Start it now."))?)
}
