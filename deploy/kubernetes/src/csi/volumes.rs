//! Creating, publishing and deleting volumes.

use super::clusters::Cluster;
use super::ids::{SnapshotId, VolumeId};
use super::proto::volume_content_source::{SnapshotSource, Type as SourceType, VolumeSource};
use super::proto::{
    CapacityRange, CreateVolumeRequest, Topology, Volume, VolumeCondition, VolumeContentSource,
};
use super::request::{Access, FileSystem, POOL, claim_labels, is_encrypted, limit_flags, required};
use super::{deleted, names, shares};
use crate::drystone::{Health, Image, Kind, PoolHealth, except};
use tonic::{Result, Status};

/// Label: the identifier of the volume or snapshot that a volume was made from.
const SOURCE: &str = "csi.source";
/// Label of an encrypted volume, from which lists make its identifier. Nothing else relies on it.
const ENCRYPTION: &str = "csi.encryption";
const LUKS: &str = "luks";
/// Followed by a node's identifier, the label that says how the volume is published there.
const PUBLISHED: &str = "csi.on.";
/// A clone with this many ancestors is flattened in the background: each costs a read one round trip.
const FLATTEN_DEPTH: usize = 8;

impl Image {
    /// Nodes, each with its `Access::word`.
    fn publications(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.iter().filter_map(|(key, word)| Some((key.strip_prefix(PUBLISHED)?, word.as_str())))
    }

    pub(super) fn nodes(&self) -> Vec<String> {
        self.publications().map(|(node, _)| node.to_owned()).collect()
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.labels.contains_key(ENCRYPTION)
    }

    pub(super) fn volume(&self, id: &VolumeId) -> Volume {
        let source = self.labels.get(SOURCE).cloned().map(|id| match id.contains('@') {
            true => SourceType::Snapshot(SnapshotSource { snapshot_id: id }),
            false => SourceType::Volume(VolumeSource { volume_id: id }),
        });
        Volume {
            volume_id: id.to_string(),
            capacity_bytes: id.capacity_bytes(self.disk_bytes),
            content_source: source.map(|source| VolumeContentSource { r#type: Some(source) }),
            accessible_topology: vec![Topology { segments: [super::segment()].into() }],
            ..Default::default()
        }
    }
}

pub fn condition(image: &Image, health: &Health) -> VolumeCondition {
    super::condition(health.pool(&image.pool_name).ok().and_then(PoolHealth::problem))
}

/// Ends a refusal that names a node: Kubernetes ends only the publications that it knows of.
fn if_gone(id: &VolumeId, node: &str) -> String {
    let image = &id.image;
    let place = id.cluster.as_ref().map_or(String::new(), |name| format!(" in the cluster {name}"));
    format!(
        "; if no VolumeAttachment says so, run `drystone image label {image} --remove {PUBLISHED}{node}`{place}"
    )
}

/// What a new volume is filled from.
enum Source {
    Snapshot(SnapshotId),
    Volume(VolumeId),
}

impl Source {
    /// A clone shares its source's blocks, so it must be of the same kind and in the same cluster.
    fn of(request: &CreateVolumeRequest, clone: &VolumeId) -> Result<Option<Self>> {
        let Some(source) = &request.volume_content_source else { return Ok(None) };
        let source = match &source.r#type {
            Some(SourceType::Snapshot(source)) => Self::Snapshot(SnapshotId::parse(&source.snapshot_id)?),
            Some(SourceType::Volume(source)) => Self::Volume(VolumeId::parse(&source.volume_id)?),
            None => return Err(Status::invalid_argument("the content source is empty")),
        };

        let (Self::Snapshot(SnapshotId { volume, .. }) | Self::Volume(volume)) = &source;
        let difference = if volume.cluster != clone.cluster {
            "are in different clusters"
        } else if volume.share().is_some() != clone.share().is_some() {
            "must both be shared file systems, or neither"
        } else if volume.encrypted != clone.encrypted {
            "must both be encrypted, or neither"
        } else {
            return Ok(Some(source));
        };
        Err(Status::invalid_argument(format!("the source {volume} and the new volume {difference}")))
    }
}

/// What a class makes.
enum Class {
    Disk { limit_flags: Vec<String>, bytes_min: i64 },
    Share { networks: String },
}

impl Class {
    fn of(request: &CreateVolumeRequest) -> Result<Self> {
        if let Some(networks) = request.parameters.get(shares::NETWORKS) {
            shares::check(&request.volume_capabilities, &request.parameters, &request.mutable_parameters)?;
            return Ok(Self::Share { networks: shares::networks(networks)? });
        }

        let limit_flags = limit_flags(&request.parameters, &request.mutable_parameters)?;
        let kinds =
            Access::all(&request.volume_capabilities)?.into_iter().filter_map(|access| access.file_system);
        Ok(Self::Disk { limit_flags, bytes_min: kinds.map(FileSystem::bytes_min).max().unwrap_or(0) })
    }
}

/// A checked request for a volume.
struct Order<'a> {
    id: VolumeId,
    class: Class,
    pool: &'a str,
    range: CapacityRange,
    source: Option<Source>,
    /// The flags that give it its labels.
    labels: Vec<String>,
}

impl<'a> Order<'a> {
    fn new(cluster: &Cluster, request: &'a CreateVolumeRequest) -> Result<Self> {
        let name = names::derive(names::OWN, required("name", &request.name)?);
        let pool = required("the parameter pool", request.parameters.get(POOL).map_or("", String::as_str))?;
        let requisite =
            request.accessibility_requirements.as_ref().map_or(&[][..], |wanted| &wanted.requisite);
        if !requisite.is_empty() && !requisite.iter().any(super::reaches) {
            return Err(Status::resource_exhausted("no requisite topology reaches the cluster"));
        }

        let class = Class::of(request)?;
        let image = match class {
            Class::Disk { .. } => name,
            Class::Share { .. } => format!("{}{name}", names::SHARE),
        };
        let id =
            VolumeId { cluster: cluster.name.clone(), encrypted: is_encrypted(&request.parameters)?, image };
        let source = Source::of(request, &id)?;

        let mut labels: Vec<String> = claim_labels(&request.parameters).collect();
        match &source {
            Some(Source::Snapshot(source)) => labels.push(format!("--label={SOURCE}={source}")),
            Some(Source::Volume(source)) => labels.push(format!("--label={SOURCE}={source}")),
            None => {}
        }
        if id.encrypted {
            labels.push(format!("--label={ENCRYPTION}={LUKS}"));
        }
        Ok(Self { id, class, pool, range: request.capacity_range.unwrap_or_default(), source, labels })
    }
}

impl Cluster {
    async fn find(&self, id: &VolumeId) -> Result<Option<Image>> {
        match id.share() {
            Some(name) => self.find_share(name).await,
            None if id.can_exist() => Ok(except(Kind::NotFound, self.drystone.image(&id.image).await)?),
            None => Ok(None),
        }
    }

    pub async fn volume(&self, id: &VolumeId) -> Result<Image> {
        self.find(id).await?.ok_or_else(|| id.not_found())
    }

    pub async fn create(&self, request: &CreateVolumeRequest) -> Result<Volume> {
        let order = Order::new(self, request)?;
        let id = &order.id;
        let _turn = self.turns.wait(&id.image).await;
        let made = if self.find(id).await?.is_none() { self.make(&order).await } else { Ok(()) };
        if let Some(Source::Volume(source)) = &order.source {
            self.end_cloning(source, id).await?;
        }
        made?;

        let image = self.volume(id).await?;
        let mut volume = image.volume(id);
        let differs =
            || Status::already_exists(format!("volume {id} has another size, pool, source or encryption"));
        if image.pool_name != order.pool
            || image.is_encrypted() != id.encrypted
            || volume.content_source != request.volume_content_source
        {
            return Err(differs());
        }

        // The clone of a file system begins without a quota.
        if let Some(name) = id.share().filter(|_| order.source.is_some() && image.disk_bytes == 0) {
            volume.capacity_bytes = self.capacity_bytes(&order).await?;
            self.set_quota(name, volume.capacity_bytes).await?;
        }
        if !order.range.admits(volume.capacity_bytes) {
            return Err(differs());
        }

        match (&order.class, id.share()) {
            (Class::Disk { limit_flags, .. }, _) => self.limit(id, limit_flags).await?,
            (Class::Share { networks }, Some(name)) => self.export(name, networks).await?,
            (Class::Share { .. }, None) => return Err(id.not_found()),
        }
        if order.source.is_some() && self.drystone.image(&id.image).await?.ancestors >= FLATTEN_DEPTH {
            self.drystone.run(&["image", "flatten", &id.image]).await?;
        }
        Ok(volume)
    }

    async fn check_room(&self, pool: &str) -> Result<()> {
        let health = self.drystone.health().await?;
        match health.pool(pool).map_err(|missing| Status::invalid_argument(missing.message))?.is_full() {
            true => Err(Status::resource_exhausted(format!("pool {pool} is full"))),
            false => Ok(()),
        }
    }

    /// The capacity that a new volume gets.
    async fn capacity_bytes(&self, order: &Order<'_>) -> Result<i64> {
        let sector_bytes = order.id.sector_bytes();
        let source_bytes = match (&order.source, &order.class) {
            (None, Class::Disk { bytes_min, .. }) => return order.range.fit_blank(*bytes_min, sector_bytes),
            (None, Class::Share { .. }) => return order.range.fit_blank(shares::BYTES_MIN, sector_bytes),
            // A snapshot has no quota of its own, and that of its volume may have been raised since.
            (Some(Source::Snapshot(_)), Class::Share { .. }) if order.range.required_bytes > 0 => {
                shares::BYTES_MIN
            }
            (Some(Source::Snapshot(source)), _) => self.snapshot(source).await?.capacity_bytes,
            (Some(Source::Volume(source)), _) => source.capacity_bytes(self.volume(source).await?.disk_bytes),
        };

        // A file system that was made by hand may have no quota.
        if source_bytes == 0 {
            return order.range.fit_blank(shares::BYTES_MIN, sector_bytes);
        }
        order.range.fit(source_bytes, sector_bytes)
    }

    async fn make(&self, order: &Order<'_>) -> Result<()> {
        let id = &order.id;
        self.check_room(order.pool).await?;
        if id.share().is_some() {
            self.check_address().await?;
        }
        let capacity_bytes = self.capacity_bytes(order).await?;

        let snapshot = match &order.source {
            None => None,
            Some(Source::Snapshot(source)) => Some(self.snapshot(source).await?.spec()),
            Some(Source::Volume(source)) => {
                let spec = names::cloning(&source.image, &id.image);
                except(Kind::Exists, self.drystone.run(&["snap", "create", &spec]).await)?;
                Some(spec)
            }
        };

        let size = format!("--size={}", id.disk_bytes(capacity_bytes));
        let quota = format!("--quota={capacity_bytes}");
        let pool = format!("--pool={}", order.pool);
        let command: &[&str] = match (&snapshot, id.share()) {
            (None, None) => &["image", "create", &id.image, &pool, &size],
            (None, Some(name)) => &["fs", "create", name, &pool, &quota],
            (Some(spec), None) => &["image", "clone", spec, &id.image, &pool, &size],
            (Some(spec), Some(_)) => &["image", "clone", spec, &id.image, &pool],
        };
        except(Kind::Exists, self.drystone.run_with(command, &order.labels).await)?;
        Ok(())
    }

    async fn end_cloning(&self, source: &VolumeId, id: &VolumeId) -> Result<()> {
        if source.can_exist() {
            let spec = names::cloning(&source.image, &id.image);
            except(Kind::NotFound, self.drystone.run(&["snap", "rm", &spec]).await)?;
        }
        Ok(())
    }

    pub async fn limit(&self, id: &VolumeId, flags: &[String]) -> Result<()> {
        if !flags.is_empty() {
            self.drystone.run_with(&["image", "set", &id.image], flags).await?;
        }
        Ok(())
    }

    /// Returns the capacity, which never shrinks.
    pub async fn expand(&self, id: &VolumeId, range: CapacityRange) -> Result<i64> {
        let old_bytes = id.capacity_bytes(self.volume(id).await?.disk_bytes);
        let capacity_bytes = range.fit(old_bytes, id.sector_bytes())?;
        if capacity_bytes == old_bytes {
            return Ok(capacity_bytes);
        }

        match id.share() {
            Some(name) => self.set_quota(name, capacity_bytes).await?,
            None => {
                let size = id.disk_bytes(capacity_bytes).to_string();
                self.drystone.run(&["image", "resize", &id.image, "--size", &size]).await?;
            }
        }
        Ok(capacity_bytes)
    }

    pub async fn delete(&self, id: &VolumeId) -> Result<()> {
        if !id.can_exist() {
            return Ok(());
        }

        let _turn = self.turns.wait(&id.image).await;
        let Some(image) = self.find(id).await? else { return self.sweep_all(id).await };
        if let Some(node) = image.nodes().first() {
            let hint = if_gone(id, node);
            return Err(Status::failed_precondition(format!("the volume is published on {node}{hint}")));
        }

        if let Some(source) = image.labels.get(SOURCE) {
            self.end_cloning(&VolumeId::parse(source)?, id).await?;
        }
        if let Some(name) = id.share() {
            except(Kind::NotFound, self.drystone.run(&["fs", "unexport", name, "--all"]).await)?;
        }
        self.mark_deleted(id).await?;
        self.sweep(&deleted::latest(id)).await
    }

    /// Only keeps the books. What keeps a second writer out is the hold that the node's attach service takes.
    pub async fn publish(&self, id: &VolumeId, node: &str, how: &str, one_node: bool) -> Result<()> {
        let _turn = self.turns.wait(&id.image).await;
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

        // An image that was made by hand is listed from here on.
        if id.encrypted && !image.is_encrypted() {
            self.drystone.label(&id.image, ENCRYPTION, LUKS).await?;
        }
        Ok(self.drystone.label(&id.image, &format!("{PUBLISHED}{node}"), how).await?)
    }

    /// Without a node, from all.
    pub async fn unpublish(&self, id: &VolumeId, node: &str) -> Result<()> {
        let _turn = self.turns.wait(&id.image).await;
        for found in self.find(id).await?.map(|image| image.nodes()).unwrap_or_default() {
            if node.is_empty() || found == node {
                self.drystone.unlabel(&id.image, &format!("{PUBLISHED}{found}")).await?;
            }
        }
        Ok(())
    }
}
