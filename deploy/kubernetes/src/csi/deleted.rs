//! The images of deleted volumes, which stay until the last of the driver's snapshots goes.
//!
//! Such an image is renamed with the number `LATEST`, so its volume's identifier leads to it. Two kinds bear their own number instead:
//! one whose volume's name was used and deleted again, and one that a release up to 0.13.0 has left. Finding those lists the deleted
//! volumes, so it is tried only for what is found nowhere else.

use super::clusters::Cluster;
use super::ids::VolumeId;
use super::names;
use crate::drystone::{Failure, Image, Kind, Snapshot, except};
use tonic::{Result, Status};

/// No image has this number.
const LATEST: u64 = 0;

/// The image of the last deleted volume with this identifier.
pub fn latest(id: &VolumeId) -> String {
    names::deleted(&id.image, LATEST)
}

impl Cluster {
    /// The images of the other deleted volumes with this identifier.
    pub async fn earlier(&self, id: &VolumeId) -> Result<Vec<String>> {
        if id.share().is_some() {
            return Ok(Vec::new());
        }

        let prefix = format!("--prefix={}", names::DELETED);
        let images: Vec<Image> = self.drystone.ask(&["image", "ls", "--no-users", &prefix]).await?;
        let latest = latest(id);
        let is_earlier = |name: &String| *name != latest && names::former(name).as_ref() == Some(&id.image);
        Ok(images.into_iter().map(|image| image.name).filter(is_earlier).collect())
    }

    /// Renames a volume's image, so that it gets no further snapshot while `sweep` looks.
    pub async fn mark_deleted(&self, id: &VolumeId) -> Result<()> {
        let latest = latest(id);
        if except(Kind::Exists, self.rename(&id.image, &latest).await)?.is_some() {
            return Ok(());
        }

        self.sweep(&latest).await?;
        if let Some(image) = except(Kind::NotFound, self.drystone.image(&latest).await)? {
            // No command lists only the deleted file systems.
            if id.share().is_some() {
                return Err(Status::failed_precondition(format!(
                    "an earlier volume {id} still has snapshots: delete those first"
                )));
            }
            self.rename(&latest, &names::deleted(&id.image, image.id)).await?;
        }
        Ok(self.rename(&id.image, &latest).await?)
    }

    async fn rename(&self, image: &str, new_name: &str) -> Result<(), Failure> {
        self.change(&["image", "rename", image, new_name], image).await
    }

    /// Removes the image of a deleted volume, unless it has snapshots of the driver's.
    pub async fn sweep(&self, image: &str) -> Result<()> {
        let snapshots = self.snapshots_of(image).await?;
        if snapshots.is_some_and(|snapshots| !snapshots.iter().any(Snapshot::is_own)) {
            self.change(&["image", "rm", image], image).await?;
        }
        Ok(())
    }

    /// The same for all deleted volumes with this identifier: an earlier call may have been cut off before it came to that.
    pub async fn sweep_all(&self, id: &VolumeId) -> Result<()> {
        self.sweep(&latest(id)).await?;
        for image in self.earlier(id).await? {
            self.sweep(&image).await?;
        }
        Ok(())
    }

    /// Runs a command after which the image has lost its name. A share is forced, so that no forgotten mount keeps it.
    async fn change(&self, command: &[&str], image: &str) -> Result<(), Failure> {
        let mut args = command.to_vec();
        if image.starts_with(names::SHARE) {
            args.push("--force");
        }
        except(Kind::NotFound, self.drystone.run_when_free(&args).await).map(drop)
    }
}
