//! The images of one cluster, each with its identity and its role. Snapshots are too many to list, and are read for a few images at a time.

use super::points::is_at_or_before;
use crate::stream::replicate::source_identity;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::backup::txn::standby::{self, Original};
use meta::backup::{GROUP_LABEL, Job, REPLICAS, ROLE_CHANGES, Replica, fits, is_drill, is_excluded};
use meta::selection::{NUMBERS_MAX, of_numbers};
use meta::txn::disks::LOSSES;
use meta::txn::snapshots::LayerError;
use meta::txn::{AdminError, Keys, last_word};
use placement::files::Kind;
use placement::layers::{self, ImageOptions, Snapshot};
use placement::restored::RESTORED;
use placement::tenants::{TENANTS, tenant_in};
use placement::{Image, ImageState};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ClusterId, ImageId, PoolId};

/// An image with its records.
pub(crate) struct Entry {
    pub image: Image,
    pub options: ImageOptions,
    /// The stored record, or else the one that an image without a record stands for.
    pub replica: Replica,
}

impl Entry {
    pub fn id(&self) -> ImageId {
        self.image.id
    }

    pub fn identity(&self) -> &str {
        &self.replica.identity
    }

    /// Its name, or the one that it had before it went to the trash.
    pub fn name(&self) -> &str {
        self.options.trashed.as_ref().map_or(&self.image.name, |trashed| &trashed.name)
    }

    /// Whether it is neither in the trash nor being removed, nor the staging image of a move.
    pub fn is_live(&self) -> bool {
        !matches!(self.image.state(), ImageState::Trashed | ImageState::Removing)
            && self.options.staging.is_none()
    }

    /// Whether it is a standby that was demoted, and has received no point since.
    pub fn is_demoted(&self) -> bool {
        self.image.standby && self.replica.handover.is_some()
    }

    pub fn is_retired(&self) -> bool {
        standby::is_retired(&self.options, &self.replica)
    }

    /// Whether its job has moved it to the trash after this time. As for points, that counts in whole seconds, so the time of a run's
    /// points does not select what the same run has retired.
    pub fn was_retired_after(&self, at_ms: u64) -> bool {
        self.is_retired() && self.replica.retired_ms.is_some_and(|ms| !is_at_or_before(ms, at_ms))
    }

    pub fn is_drill(&self) -> bool {
        is_drill(self.name(), &self.options.labels)
    }

    /// Whether this image of a job's source is left out, by a label or by the job's patterns.
    pub fn is_excluded_from(&self, job: &Job) -> bool {
        is_excluded(&job.images, self.name(), &self.options.labels)
    }

    pub fn belongs_to(&self, job: &str) -> bool {
        self.replica.job.as_deref() == Some(job)
    }

    /// The command that frees its name, and destroys nothing. A file system with exports takes `--force`.
    pub fn trash_command(&self) -> String {
        let is_exported = Kind::of(self.name()) == Some(Kind::FileSystem) && self.options.fs.is_exported();
        let force = if is_exported { "--force " } else { "" };
        format!("`drystone trash move {force}{}`", last_word(self.name()))
    }

    /// Whether its name fits one of these patterns. No patterns mean all names.
    pub fn matches(&self, patterns: &[String]) -> bool {
        fits(patterns, self.name())
    }
}

/// A cluster's images.
pub(crate) struct Site {
    pub cluster: ClusterId,
    pub images: BTreeMap<ImageId, Entry>,
    pub pools: BTreeMap<PoolId, String>,
    /// How often the cluster has given data up.
    pub losses: u64,
    pub role_changes: u64,
    pub tenants: BTreeSet<String>,
    /// Each identity's image: the live one, or else the newest in the trash.
    by_identity: BTreeMap<String, ImageId>,
    /// The records of promoted images that were removed or are in the trash, by identity. See `Replica::is_of_promotion`.
    pub tombstones: BTreeMap<String, Replica>,
    is_restored: bool,
}

impl Site {
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        // The counts come first, so that a change during the listing is noticed by the next one.
        let id = cluster.id()?;
        let losses = cluster.value(LOSSES)?.unwrap_or(0);
        let role_changes = cluster.value(ROLE_CHANGES)?.unwrap_or(0);

        let records = cluster.images()?;
        let options = cluster.list::<ImageOptions>(layers::OPTIONS)?;
        let mut options = BTreeMap::from_iter(options.into_iter().map(|options| (options.image, options)));
        let replicas = cluster.list::<Replica>(REPLICAS)?;
        let mut replicas = BTreeMap::from_iter(replicas.into_iter().map(|replica| (replica.image, replica)));

        let mut site = Self {
            cluster: id,
            images: BTreeMap::new(),
            pools: cluster
                .pools()?
                .into_iter()
                .filter(|pool| !pool.removing)
                .map(|pool| (pool.id, pool.name))
                .collect(),
            losses,
            role_changes,
            tenants: cluster
                .range(TENANTS)?
                .iter()
                .filter_map(|item| item.key.strip_prefix(TENANTS))
                .map(str::to_owned)
                .collect(),
            by_identity: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            is_restored: cluster.range(RESTORED)?.iter().any(|item| item.key == RESTORED),
        };
        for image in records {
            let options = options
                .remove(&image.id)
                .unwrap_or(ImageOptions { image: image.id, ..ImageOptions::default() });
            let replica = replicas.remove(&image.id);
            site.add(image, options, replica);
        }

        let trashed = site.images.values().filter(|entry| entry.options.trashed.is_some());
        let gone = replicas.into_values().chain(trashed.map(|entry| entry.replica.clone()));
        let tombstones = gone.filter(Replica::is_of_promotion);
        site.tombstones = tombstones.map(|replica| (replica.identity.clone(), replica)).collect();
        Ok(site)
    }

    /// Images come in the order of their creation. If two live ones claim an identity, as when an original returns from the trash
    /// during its restore, the older one has it.
    fn add(&mut self, image: Image, options: ImageOptions, stored: Option<Replica>) {
        let is_taken = |replica: &Replica| self.find(&replica.identity).is_some_and(Entry::is_live);
        let replica =
            stored.filter(|replica| image.standby || !is_taken(replica)).unwrap_or_else(|| Replica {
                image: image.id,
                identity: source_identity(self.cluster, &image, &options),
                ..Replica::default()
            });

        let is_first = !is_taken(&replica);
        let entry = Entry { image, options, replica };
        if is_first && entry.options.staging.is_none() {
            self.by_identity.insert(entry.identity().to_owned(), entry.id());
        }
        self.images.insert(entry.id(), entry);
    }

    /// Refuses while restored metadata is unconfirmed: its roles and its list of images may be old.
    pub fn require_confirmed(&self) -> Result<(), Error> {
        if self.is_restored { Err(AdminError::from(LayerError::Restored).into()) } else { Ok(()) }
    }

    pub fn find(&self, identity: &str) -> Option<&Entry> {
        self.images.get(self.by_identity.get(identity)?)
    }

    pub fn find_live(&self, identity: &str) -> Option<&Entry> {
        self.find(identity).filter(|entry| entry.is_live())
    }

    /// The tombstone which says that the other site's image was promoted here later, and then removed.
    pub fn tombstone_of(&self, theirs: &Entry) -> Option<&Replica> {
        let tombstone = self.tombstones.get(theirs.identity())?;
        let is_superseded =
            tombstone.term > theirs.replica.term && self.find_live(theirs.identity()).is_none();
        is_superseded.then_some(tombstone)
    }

    pub fn live(&self) -> impl Iterator<Item = &Entry> {
        self.images.values().filter(|entry| entry.is_live())
    }

    pub fn standbys(&self) -> impl Iterator<Item = &Entry> {
        self.live().filter(|entry| entry.image.standby)
    }

    /// Names a job's standbys that came from another source, and that its present one lacks. Nothing says that their originals were
    /// removed, so they keep their points, and are late.
    pub fn describe_orphans(&self, job: &Job, remote: &Site) -> Option<String> {
        let is_orphan = |entry: &&Entry| {
            let is_of_other_source =
                entry.replica.source.is_some_and(|origin| origin.cluster != remote.cluster);
            let is_wanted = entry.belongs_to(&job.name) && !entry.replica.excluded && !entry.is_demoted();
            is_wanted && is_of_other_source && remote.find(entry.identity()).is_none()
        };

        let names = Vec::from_iter(self.standbys().filter(is_orphan).map(Entry::name));
        (!names.is_empty()).then(|| {
            format!(
                "the source lacks these, which count as late until you restore them there or remove their standbys here: {}",
                meta::txn::some_of(&names)
            )
        })
    }

    /// The images that a job backs up, if this is its source.
    pub fn pulled_by(&self, job: &Job) -> impl Iterator<Item = &Entry> {
        self.live().filter(|entry| !entry.image.standby && !entry.is_excluded_from(job))
    }

    pub fn pool_of(&self, entry: &Entry) -> &str {
        self.pools.get(&entry.image.pool).map_or("", String::as_str)
    }

    /// The pool of a copy's original. Until a run has recorded that, the copy's own is the best guess.
    pub fn source_pool_of<'a>(&'a self, copy: &'a Entry) -> &'a str {
        copy.replica.pool.as_deref().unwrap_or(self.pool_of(copy))
    }

    /// What the standby of one of this site's images follows.
    pub fn original<'a>(&'a self, entry: &'a Entry) -> Original<'a> {
        let name_of = |pool: PoolId| self.pools.get(&pool).map(String::as_str);
        Original {
            image: &entry.image,
            options: &entry.options,
            replica: &entry.replica,
            pool: name_of(entry.image.pool),
            names_pool: entry.image.names_pool.and_then(name_of),
        }
    }

    /// The group that an image's label names. Each tenant has groups of its own, so that none can hold up another's backups.
    pub fn group_of(&self, entry: &Entry) -> Option<String> {
        let label = entry.options.labels.get(GROUP_LABEL).filter(|label| !label.is_empty())?;
        let label = meta::backup::txn::send_history::printable(label);
        match tenant_in(entry.name()).filter(|tenant| self.tenants.contains(*tenant)) {
            Some(tenant) => Some(format!("{tenant}/{label}")),
            None => Some(format!("/{label}")),
        }
    }
}

/// The visible snapshots of some images, the oldest first.
pub(crate) struct Snapshots(BTreeMap<ImageId, Vec<Snapshot>>);

impl Snapshots {
    pub fn read(cluster: &mut Cluster, images: &[ImageId]) -> Result<Self, Error> {
        let mut by_image = BTreeMap::new();
        for chunk in images.chunks(NUMBERS_MAX) {
            let keys: Keys = cluster.keys(&[of_numbers(chunk, layers::SNAPSHOTS)])?;
            for image in chunk {
                by_image.insert(*image, standby::snapshots_of(&keys, *image)?);
            }
        }
        Ok(Self(by_image))
    }

    pub fn of(&self, image: ImageId) -> &[Snapshot] {
        self.get(image).unwrap_or_default()
    }

    /// `None` for an image that was not read.
    pub fn get(&self, image: ImageId) -> Option<&[Snapshot]> {
        self.0.get(&image).map(Vec::as_slice)
    }
}

/// Sorts things into their groups. One without a group is alone.
pub(crate) fn grouped<T>(
    items: impl IntoIterator<Item = T>,
    group_of: impl Fn(&T) -> Option<String>,
) -> Vec<Vec<T>> {
    let mut groups: BTreeMap<String, Vec<T>> = BTreeMap::new();
    let mut alone = Vec::new();
    for item in items {
        match group_of(&item) {
            Some(group) => groups.entry(group).or_default().push(item),
            None => alone.push(vec![item]),
        }
    }
    groups.into_values().chain(alone).collect()
}
