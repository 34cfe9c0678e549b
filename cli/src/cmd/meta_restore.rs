//! `drystone meta restore`, `rebuild` and `set-aside`: the way back when all voters of the metadata are lost.

use super::Global;
use super::found::Here;
use crate::output;
use clap::Args;
use node::{Error, restore};
use std::path::{Path, PathBuf};

/// What a restore works on.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// What `drystone meta backup` wrote, or a node kept
    pub file: PathBuf,
    #[command(flatten)]
    pub on: RebuildArgs,
}

/// Where the metadata begins again.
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
