//! Creating, publishing and deleting volumes.

use super::proto::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use super::proto::{CreateVolumeRequest, Topology, Volume, VolumeContentSource};
use super::request::{Access, FileSystem, claim_labels, limit_flags, required};
use super::{Driver, names, shares};
use crate::drystone::{Image, Kind, except};
use tonic::{Result, Status};

/// Label: the volume or snapshot that a volume was made from.
const SOURCE: &str = "csi.source";
/// Followed by a node's identifier, the label that says how the volume is published there.
const PUBLISHED: &str = "csi.on.";
/// A clone with this many ancestors is flattened in the background: each costs a read one round trip.
const FLATTEN_DEPTH: usize = 8;

impl Image {
    /// Nodes, each with its `Access::word`.
    pub(super) fn publications(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.iter().filter_map(|(key, word)| Some((key.strip_prefix(PUBLISHED)?, word.as_str())))
    }

    pub(super) fn nodes(&self) -> Vec<String> {
        self.publications().map(|(node, _)| node.to_owned()).collect()
    }

    pub(super) fn volume(&self) -> Volume {
        let source = self.labels.get(SOURCE).cloned().map(|id| match id.contains('@') {
            true => Source::Snapshot(SnapshotSource { snapshot_id: id }),
            false => Source::Volume(VolumeSource { volume_id: id }),
        });
        Volume {
            volume_id: self.name.clone(),
            capacity_bytes: self.disk_bytes,
            content_source: source.map(|source| VolumeContentSource { r#type: Some(source) }),
            accessible_topology: vec![Topology { segments: [super::segment()].into() }],
            ..Default::default()
        }
    }
}

/// Ends a refusal that names a node: Kubernetes ends only the publications that it knows of.
fn if_gone(id: &str, node: &str) -> String {
    format!("; if no VolumeAttachment says so, run `drystone image label {id} --remove {PUBLISHED}{node}`")
}

impl Driver {
    async fn find(&self, id: &str) -> Result<Option<Image>> {
        if let Some(name) = names::share(required("volume_id", id)?) {
            return self.find_share(name).await;
        }
        if !names::is_volume(id) {
            return Ok(None);
        }
        Ok(except(
            Kind::NotFound,
            self.drystone.ask(&["image", "info", id, "--no-users", "--no-space"]).await,
        )?)
    }

    pub async fn volume(&self, id: &str) -> Result<Image> {
        self.find(id).await?.ok_or_else(|| Status::not_found(format!("there is no volume {id:?}")))
    }

    pub async fn create(&self, request: &CreateVolumeRequest) -> Result<Volume> {
        let id = names::derive(names::OWN, required("name", &request.name)?);
        let pool = required("the parameter pool", request.parameters.get("pool").map_or("", String::as_str))?;
        let requisite =
            request.accessibility_requirements.as_ref().map_or(&[][..], |wanted| &wanted.requisite);
        if !requisite.is_empty() && !requisite.iter().any(super::reaches) {
            return Err(Status::resource_exhausted("no requisite topology reaches the cluster"));
        }
        if let Some(networks) = request.parameters.get(shares::NETWORKS) {
            return self.create_share(request, pool, networks).await;
        }
        let limits = limit_flags(&request.parameters, &request.mutable_parameters)?;
        Access::all(&request.volume_capabilities)?;
        let _turn = self.turns.wait(&id).await;
        let made = if self.find(&id).await?.is_none() { self.make(&id, pool, request).await } else { Ok(()) };
        if let Some(VolumeContentSource { r#type: Some(Source::Volume(source)) }) =
            &request.volume_content_source
        {
            self.end_cloning(&source.volume_id, &id).await?;
        }
        made?;
        let image = self.volume(&id).await?;
        let (volume, range) = (image.volume(), request.capacity_range.unwrap_or_default());
        if image.pool_name != pool
            || !range.admits(image.disk_bytes)
            || volume.content_source != request.volume_content_source
        {
            return Err(Status::already_exists(format!("volume {id} has another size, pool or source")));
        }
        self.limit(&id, &limits).await?;
        if image.ancestors >= FLATTEN_DEPTH {
            self.drystone.run(&["image", "flatten", &id]).await?;
        }
        Ok(volume)
    }

    pub async fn check_room(&self, pool: &str) -> Result<()> {
        let health = self.drystone.health().await?;
        match health.pool(pool).map_err(|missing| Status::invalid_argument(missing.message))?.is_full() {
            true => Err(Status::resource_exhausted(format!("pool {pool} is full"))),
            false => Ok(()),
        }
    }

    async fn make(&self, id: &str, pool: &str, request: &CreateVolumeRequest) -> Result<()> {
        self.check_room(pool).await?;
        let range = request.capacity_range.unwrap_or_default();
        let clone =
            |spec: String, source: &str| vec!["clone".into(), spec, format!("--label={SOURCE}={source}")];
        let (bytes, mut args) = match request.volume_content_source.as_ref().map(|source| &source.r#type) {
            None => {
                let kinds = Access::all(&request.volume_capabilities)?
                    .into_iter()
                    .filter_map(|access| access.file_system);
                (range.fit_blank(kinds.map(FileSystem::bytes_min).max().unwrap_or(0))?, vec!["create".into()])
            }
            Some(Some(Source::Snapshot(SnapshotSource { snapshot_id }))) => {
                let snapshot = self.snapshot(snapshot_id).await?;
                let snapshot = snapshot
                    .ok_or_else(|| Status::not_found(format!("there is no snapshot {snapshot_id:?}")))?;
                (range.fit(snapshot.disk_bytes)?, clone(snapshot.spec(), snapshot_id))
            }
            Some(Some(Source::Volume(source))) if names::share(&source.volume_id).is_some() => {
                return Err(shares::no_snapshots());
            }
            Some(Some(Source::Volume(VolumeSource { volume_id }))) => {
                let (bytes, spec) =
                    (range.fit(self.volume(volume_id).await?.disk_bytes)?, names::cloning(volume_id, id));
                except(Kind::Exists, self.drystone.run(&["snap", "create", &spec]).await)?;
                (bytes, clone(spec, volume_id))
            }
            Some(None) => return Err(Status::invalid_argument("the content source is empty")),
        };
        args.extend([id.into(), format!("--pool={pool}"), format!("--size={bytes}")]);
        args.extend(claim_labels(&request.parameters));
        except(Kind::Exists, self.drystone.run_with(&["image"], &args).await)?;
        Ok(())
    }

    async fn end_cloning(&self, source: &str, id: &str) -> Result<()> {
        if self.find(source).await?.is_some() {
            except(Kind::NotFound, self.drystone.run(&["snap", "rm", &names::cloning(source, id)]).await)?;
        }
        Ok(())
    }

    pub async fn limit(&self, id: &str, flags: &[String]) -> Result<()> {
        if !flags.is_empty() {
            self.drystone.run_with(&["image", "set", id], flags).await?;
        }
        Ok(())
    }

    /// Renames the image first, so that it gets no further snapshot while `sweep` looks.
    pub async fn delete(&self, id: &str) -> Result<()> {
        let _turn = self.turns.wait(id).await;
        if let Some(image) = self.find(id).await? {
            if let Some(node) = image.nodes().first() {
                return Err(Status::failed_precondition(format!(
                    "the volume is published on {node}{}",
                    if_gone(id, node)
                )));
            }
            if let Some(name) = names::share(id) {
                // It is still exported.
                except(Kind::NotFound, self.drystone.run(&["fs", "rm", name, "--force"]).await)?;
                return Ok(());
            }
            if let Some(source) = image.labels.get(SOURCE) {
                self.end_cloning(source, id).await?;
            }
            except(
                Kind::NotFound,
                self.drystone.run(&["image", "rename", id, &names::deleted(id, image.id)]).await,
            )?;
        }
        self.sweep(id).await
    }

    /// Only keeps the books. What keeps a second writer out is the hold that the node's attach service takes.
    pub async fn publish(&self, id: &str, node: &str, how: &str, one_node: bool) -> Result<()> {
        let _turn = self.turns.wait(id).await;
        let image = self.volume(id).await?;
        if !node.starts_with(names::NODE) || node.contains('=') {
            return Err(Status::not_found(format!("there is no node {node:?}")));
        }
        for (other, word) in image.publications() {
            let refusal = || format!("the volume is published on {other}, as {word}{}", if_gone(id, other));
            match (other == node, word == how) {
                (true, true) => return Ok(()),
                (true, false) => return Err(Status::already_exists(refusal())),
                (false, true) if !one_node => {}
                (false, _) => return Err(Status::failed_precondition(refusal())),
            }
        }
        Ok(self.drystone.label(id, &format!("{PUBLISHED}{node}"), how).await?)
    }

    /// Without a node, from all.
    pub async fn unpublish(&self, id: &str, node: &str) -> Result<()> {
        let _turn = self.turns.wait(id).await;
        for found in self.find(id).await?.map(|image| image.nodes()).unwrap_or_default() {
            if node.is_empty() || found == node {
                self.drystone.unlabel(id, &format!("{PUBLISHED}{found}")).await?;
            }
        }
        Ok(())
    }
}
