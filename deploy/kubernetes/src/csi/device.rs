//! A volume's block device on this host.
//!
//! The driver is one of the device's owners, so it never unmaps it under another user of the host, and no other driver unmaps it
//! under a pod. A device on demand holds its image only while it is open. That is asked for wherever the staged volume keeps the device
//! open, by a mount or by dm-crypt: what a killed call has left then blocks nothing.

use super::clusters::{Cluster, Clusters};
use super::host::{self, Mount};
use super::ids::VolumeId;
use super::luks::Crypt;
use super::request::Sharing;
use crate::drystone::RELEASE_LIMIT;
use serde::Deserialize;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Result, Status};

/// A line of `drystone map ls`.
#[derive(Deserialize)]
struct Line {
    path: Option<String>,
    problem: Option<String>,
    #[serde(default)]
    owners: Vec<String>,
    #[serde(default)]
    on_demand: bool,
}

/// The mapped image of a volume.
pub struct Mapping {
    pub path: String,
    /// Why its device does not serve.
    pub problem: Option<String>,
    has_other_owners: bool,
}

/// When a device holds its image.
#[derive(Clone, Copy, PartialEq)]
pub enum Hold {
    WhileOpen,
    UntilUnmapped,
}

/// A device that is kept open, so that no other host takes its image between two steps. It cannot be unmapped meanwhile.
pub struct Held {
    pub path: String,
    _file: File,
}

/// A volume on this host. Its methods block.
pub struct Local {
    pub clusters: Arc<Clusters>,
    pub id: VolumeId,
}

pub fn wait<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(work)
}

impl Local {
    /// Unpublishing and unstaging do without it, so they work even for a cluster that the driver has forgotten.
    pub fn cluster(&self) -> Result<&Cluster> {
        self.clusters.get(&self.id.cluster)
    }

    /// Images of two clusters can have one name, but their volumes' identifiers differ.
    fn owner(&self) -> String {
        format!("csi:{}", self.id)
    }

    pub fn mapping(&self) -> Result<Option<Mapping>> {
        if self.id.share().is_some() {
            return Ok(None);
        }

        let list = ["map", "ls", "--no-users", "--", &self.id.image];
        let mut lines: Vec<Line> = wait(self.clusters.default().drystone.ask(&list))?;
        lines.retain(|line| line.path.is_some());

        // A device stays mapped through upgrades, so one may have no owner. That is a plain volume of the default cluster.
        let owner = self.owner();
        let may_lack_owner = self.id.cluster.is_none() && !self.id.encrypted;
        let lacks_owner = |line: &&Line| may_lack_owner && line.owners.is_empty() && !line.on_demand;
        let own =
            lines.iter().find(|line| line.owners.contains(&owner)).or_else(|| lines.iter().find(lacks_owner));
        Ok(own.and_then(|line| {
            let has_other_owners = line.owners.iter().any(|other| *other != owner);
            Some(Mapping { path: line.path.clone()?, problem: line.problem.clone(), has_other_owners })
        }))
    }

    /// The device that is mounted or given to pods.
    pub fn device(&self) -> Result<Option<String>> {
        if self.id.encrypted {
            return Ok(Crypt::find(&self.id)?.map(|crypt| crypt.path()));
        }
        Ok(self.mapping()?.map(|mapping| mapping.path))
    }

    /// Waits for a dead host or an idle device to release the image.
    pub fn map(&self, sharing: Sharing, hold: Hold) -> Result<Held> {
        self.map_within(RELEASE_LIMIT, sharing, hold)
    }

    pub fn map_within(&self, in_use_limit: Duration, sharing: Sharing, hold: Hold) -> Result<Held> {
        #[derive(Deserialize)]
        struct Mapped {
            path: String,
        }

        let owner = format!("--owner={}", self.owner());
        let socket = format!("--socket=/run/drystone/{}", sharing.socket());
        let mut args = vec!["map", &owner];
        match (&self.id.cluster, sharing) {
            (None, _) => args.push(&socket),
            (Some(_), Sharing::Exclusive) => args.push("--own-service"),
            (Some(_), Sharing::Shared) => args.extend(["--own-service", "--shared"]),
            (Some(_), Sharing::ReadOnly) => args.extend(["--own-service", "--read-only"]),
        }
        if hold == Hold::WhileOpen {
            args.push("--on-demand");
        }
        args.extend(["--", &self.id.image]);

        let Mapped { path } = wait(self.cluster()?.for_mapping()?.ask_when_free(&args, in_use_limit))?;
        Ok(Held { _file: File::open(&path)?, path })
    }

    /// Undoes whatever there is of the devices, from the top.
    pub fn unmap(&self) -> Result<()> {
        if let Some(crypt) = Crypt::find(&self.id)? {
            free(&crypt.path())?;
        }
        Crypt::close(&self.id)?;

        let Some(mapping) = self.mapping()? else { return Ok(()) };
        free(&mapping.path)?;

        // With `--owner` an open device would stay without a word, and Kubernetes would take the volume for free.
        let drystone = &self.clusters.default().drystone;
        if !mapping.has_other_owners {
            wait(drystone.run(&["unmap", "--dry-run", "--", &mapping.path]))?;
        }
        Ok(wait(drystone.run(&["unmap", &format!("--owner={}", self.owner()), "--", &mapping.path]))?)
    }

    /// Unmaps a volume that was staged at a path. Containers that started meanwhile may have copies of that mount, which keep the
    /// device in use. Only removing the mount point ends them.
    pub fn release(&self, path: &str) -> Result<()> {
        if let Ok(folder) = std::fs::metadata(path)
            && std::fs::remove_dir(path).is_ok()
        {
            std::fs::create_dir(path)?;
            std::fs::set_permissions(path, folder.permissions())?;
        }
        self.unmap()
    }
}

/// Removes a device's read-only view, unless it is still published.
fn free(device: &str) -> Result<()> {
    // The kernel does not count a bound device node as a user, and that would lead to the next volume with this number.
    if let Some(mount) = Mount::all()?.iter().find(|mount| mount.is_of(device)) {
        return Err(Status::failed_precondition(format!(
            "the volume is in use at {}",
            mount.target.display()
        )));
    }

    if let Some(view) = host::view_of(device)? {
        host::run("losetup", &["--detach", &view])?;
    }
    Ok(())
}
