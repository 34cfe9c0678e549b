//! `drystone meta found`, `restore`, `rebuild` and `set-aside`: a person decides what metadata a stopped node begins with, because
//! some voters are missing, or all are lost.

use crate::cmd::{Global, output};
use admin_cluster::units::ByteSize;
use clap::Args;
use node::config::{ClusterSection, ConfigFile, NodeConfig, NodeSection, Voter};
use node::{Error, found, restore};
use std::path::{Path, PathBuf};
use wire::{ClusterId, NodeId};

/// Which node of this machine, as `drystone node` is told.
#[derive(Args, Debug)]
pub struct LocalNode {
    /// The node's configuration file (docs/reference/config.md explains every key)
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

    /// The node's configuration, with only these flags in the place of the file's keys. Without a file or a number, this
    /// host's node is meant.
    pub fn resolve(&self) -> Result<NodeConfig, Error> {
        if self.config.is_none() && self.id.is_none() {
            let path = node::config::default_path();
            if path.exists() {
                return Ok(ConfigFile::load(&path, self.as_file())?);
            }
        }
        self.resolve_with(self.as_file())
    }
}

/// The node, and whether to do it.
#[derive(Args, Debug)]
pub struct Here {
    #[command(flatten)]
    node: LocalNode,
    /// Do it; without this flag the command only says what it would do
    #[arg(long)]
    yes: bool,
    /// The same as leaving --yes out
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

/// Runs `meta found`.
pub fn found(global: &Global, args: &Here) -> Result<(), Error> {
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

/// What a restore works on.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// What `drystone meta backup` wrote, or a node kept
    pub file: PathBuf,
    #[command(flatten)]
    pub on: RebuildArgs,
}

/// Where the metadata starts over.
#[derive(Args, Debug)]
pub struct RebuildArgs {
    #[command(flatten)]
    here: Here,
    /// No host has the cluster's secret any more: make a new one, which every other host then needs
    #[arg(long)]
    new_secret: bool,
}

/// Runs `meta restore`, or without a file `meta rebuild`.
pub fn restore(global: &Global, file: Option<&Path>, args: &RebuildArgs) -> Result<(), Error> {
    let RebuildArgs { here: on, new_secret } = args;
    let config = on.node.resolve()?;
    let found = file.map_or_else(
        || restore::from_disks(&config, *new_secret),
        |file| restore::from_file(&config, file, *new_secret),
    )?;
    if !global.json {
        output::line(&found.plan)?;
    }

    if !on.yes {
        let why = "nothing was changed. If no other host has done it yet, repeat the command with --yes";
        return Err(Error::refused("bring the metadata back", why));
    }
    Ok(global.done(&restore::apply(&config, found, global)?)?)
}

/// Runs `meta set-aside`.
pub fn set_aside(global: &Global, on: &Here) -> Result<(), Error> {
    let config = on.node.resolve()?;
    if !on.yes {
        let what = format!("set {} aside", config.data_dir.join("meta").display());
        let why = "nothing was changed. The node then forgets the metadata that it has, and is filled by the voters that \
                   are up; repeat with --yes";
        return Err(Error::refused(what, why));
    }
    Ok(global.done(&restore::set_aside(&config)?)?)
}
