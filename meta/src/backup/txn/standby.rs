//! What a job does to its copies, which are *standbys*.
//!
//! A standby is `importing` for as long as it is one, so no program of any release opens or leads it, while its snapshots can be read
//! and cloned. Between streams it has the hold of nobody, under which primaries refuse every write.
//!
//! # Invariants
//!
//! - All that a standby must not lose is in its snapshots. Its head may be rolled back at any time.
//! - A snapshot is a *point* only once the snapshots of its whole group have arrived. One transaction marks them all.
//! - The last point is never removed, and no point is added or removed during a promotion.
//! - Only a standby receives, from the image of its own identity, and never from a lower term.

use super::copies::identity;
use super::send_history::printable;
use super::{BackupRefusal, Batch};
use crate::backup::{PROMOTION, REPLICAS, Replica, SourceImage, replica_key};
use crate::key::{LOSSES, SEND_HISTORY};
use crate::selection::{ALL_TABLES, NUMBERS_MAX, of_numbers};
use crate::txn::images::options_of;
use crate::txn::snapshots::{self, LayerError, NewSnapshot};
use crate::txn::{AdminError, Keys, TxnBuilder, generations, image_of, images, layers_of, put, settings};
use placement::files::FsOptions;
use placement::layers::{self, BackupMark, ImageOptions, ImageSettings, Snapshot, Stage, Trashed, key_of};
use placement::restored::RESTORED;
use placement::skips::SKIPS;
use placement::{Hold, Image, Limits, Program, key};
use serde::{Deserialize, Serialize};
use wire::control::MetaRequest;
use wire::{HoldNumber, ImageId, Layer, SessionId};

/// The program in the hold of a standby.
const HOLDER: &str = "drystone backup";
/// What the transactions on any standby read.
const SHARED_READS: [&str; 8] =
    [key::CLUSTER, key::NODES, key::LIVE, layers::SEEN, RESTORED, SKIPS, LOSSES, PROMOTION];
/// The tables with the keys of one image.
const TABLES: [&str; 8] = [
    key::IMAGES,
    key::HOLDS,
    layers::LAYERS,
    layers::SNAPSHOTS,
    layers::OPTIONS,
    layers::FLATTENING,
    REPLICAS,
    SEND_HISTORY,
];

/// The image from which a job pulls a standby.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Upstream {
    pub job: String,
    /// See `Replica::identity`.
    pub identity: String,
    /// Its term.
    pub term: u64,
    pub source: SourceImage,
}

/// The records of a standby's original.
pub struct Original<'a> {
    pub image: &'a Image,
    pub options: &'a ImageOptions,
    pub replica: &'a Replica,
    /// The name of its pool.
    pub pool: Option<&'a str>,
    /// The name of its names pool.
    pub names_pool: Option<&'a str>,
}

impl Original<'_> {
    /// The settings that its standby keeps. An address that a takeover had to leave out is still the one that this site's clients know.
    fn settings(&self) -> ImageSettings {
        let mut settings = settings::of(self.image, self.options);
        let displaced = &self.replica.displaced;

        settings.fs.port = displaced.port.or(settings.fs.port);
        for domain in &displaced.domains {
            if !settings.fs.domains.contains(domain) {
                settings.fs.domains.push(domain.clone());
            }
        }
        settings
    }
}

/// The prefixes that the transactions on these images read.
pub fn reads(images: &[ImageId]) -> Vec<String> {
    let own = images.chunks(NUMBERS_MAX).map(|chunk| of_numbers(chunk, ALL_TABLES));
    own.chain(SHARED_READS.map(str::to_owned)).collect()
}

/// An image's visible snapshots, the oldest first. What a stream has set aside is not among them.
pub fn snapshots_of(keys: &Keys, image: ImageId) -> Result<Vec<Snapshot>, AdminError> {
    let mut all: Vec<Snapshot> = keys.all(&key_of(layers::SNAPSHOTS, image))?;
    all.retain(|snapshot| !snapshot.hidden && !snapshot.name.contains('/'));
    Ok(all)
}

/// The hold that follows `last`. Unless it is free, primaries refuse every write until a stream's receiver opens the image.
pub(super) fn next_hold(last: Option<Hold>, free: bool) -> Hold {
    let number = HoldNumber(last.map_or(0, |hold| hold.number.0) + 1);
    let program = Program { host: String::new(), pid: 0, program: HOLDER.to_owned() };
    Hold { number, free, since_ms: 0, session: SessionId(0), program }
}

/// The record of a standby that a first stream creates.
pub(crate) fn new_replica(image: ImageId, upstream: &Upstream) -> Replica {
    Replica {
        image,
        identity: upstream.identity.clone(),
        term: upstream.term,
        job: Some(upstream.job.clone()),
        source: Some(upstream.source),
        ..Replica::default()
    }
}

/// Refuses a stream from `upstream` unless the image is its standby, and any other stream if the image is a standby. Reads the
/// image, its replica and the promotion. Returns the comparisons that keep this true.
pub(crate) fn admit_stream(
    keys: &Keys,
    id: ImageId,
    upstream: Option<&Upstream>,
) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    let image = image_of(keys, id)?;
    match upstream {
        Some(upstream) => {
            Standby::following(keys, id, upstream)?;
            for key in [key::image(id), replica_key(id), PROMOTION.to_owned()] {
                txn.require_unchanged(key);
            }
        }
        None if image.standby => return Err(LayerError::Standby(image.name).into()),
        None => {}
    }
    Ok(txn.finish())
}

/// The records of a standby, as they were read.
pub struct Standby<'a> {
    pub(super) keys: &'a Keys,
    pub image: Image,
    pub replica: Replica,
}

impl<'a> Standby<'a> {
    pub fn read(keys: &'a Keys, id: ImageId) -> Result<Self, AdminError> {
        let image = image_of(keys, id)?;
        if !image.standby {
            return Err(BackupRefusal::NotStandby(image.name).into());
        }

        let replica = keys.get(&replica_key(id))?.ok_or_else(|| AdminError::Damaged(replica_key(id)))?;
        Ok(Self { keys, image, replica })
    }

    /// A standby that its job may change now.
    pub fn of_job(keys: &'a Keys, id: ImageId) -> Result<Self, AdminError> {
        if keys.contains(PROMOTION) {
            return Err(BackupRefusal::Promoting.into());
        }
        Self::read(keys, id)
    }

    /// A standby that may receive from `upstream` now.
    pub fn following(keys: &'a Keys, id: ImageId, upstream: &Upstream) -> Result<Self, AdminError> {
        let standby = Self::of_job(keys, id)?;
        let name = standby.image.name.clone();

        if standby.replica.identity != upstream.identity {
            return Err(BackupRefusal::OtherIdentity(name).into());
        }
        if standby.replica.term > upstream.term {
            return Err(BackupRefusal::LowerTerm {
                name,
                term: standby.replica.term,
                source_term: upstream.term,
            }
            .into());
        }
        Ok(standby)
    }

    pub fn snapshots(&self) -> Result<Vec<Snapshot>, AdminError> {
        snapshots_of(self.keys, self.image.id)
    }

    /// The snapshot that the head is equal to, if the records prove that. A stream ends with a snapshot or a rollback, and nothing
    /// else writes without changing the hold.
    pub fn settled_at(&self) -> Result<Option<Snapshot>, AdminError> {
        let id = self.image.id;
        let hold = self.keys.get::<Hold>(&key::hold(id))?;
        let is_fenced = hold
            .is_some_and(|hold| !hold.free && hold.session == SessionId(0) && hold.program.program == HOLDER);
        let Some(record) = layers_of(self.keys, id)? else { return Ok(None) };
        if !is_fenced || options_of(self.keys, id)?.receiving.is_some() {
            return Ok(None);
        }

        let below = record.head.at_most(Layer(record.head.layer.0.saturating_sub(1)));
        let snapshot = self.keys.get::<Snapshot>(&layers::snapshot_key(id, below))?;
        Ok(snapshot.filter(|snapshot| !snapshot.hidden && snapshot.disk_bytes == self.image.disk_bytes()))
    }

    pub(super) fn require_settled_at(&self, layer: Layer) -> Result<(), AdminError> {
        match self.settled_at()? {
            Some(snapshot) if snapshot.lineage.layer == layer => Ok(()),
            _ => Err(BackupRefusal::Unsettled(self.image.name.clone()).into()),
        }
    }

    /// Begins a transaction that holds only while no stream, promotion or other step changes the standby.
    pub(super) fn txn(&self) -> TxnBuilder<'a> {
        let id = self.image.id;
        let mut txn = TxnBuilder::new(self.keys);
        for key in [
            key::image(id),
            key_of(layers::OPTIONS, id),
            replica_key(id),
            key::hold(id),
            PROMOTION.to_owned(),
        ] {
            txn.require_unchanged(key);
        }
        txn
    }

    /// The standby's keys as if it were an ordinary image, from which the ordinary transactions can be planned.
    pub(super) fn opened(&self) -> Result<Keys, AdminError> {
        let own = TABLES.map(|table| key_of(table, self.image.id));
        let mut keys = Keys::default();
        for prefix in own.iter().map(String::as_str).chain(SHARED_READS) {
            keys.extend(
                self.keys.names(prefix).filter_map(|name| self.keys.items.get(name)).cloned().collect(),
            );
        }

        self.open_in(&mut keys)?;
        Ok(keys)
    }

    /// Changes the image's record in `keys`, and keeps its revision.
    pub(super) fn open_in(&self, keys: &mut Keys) -> Result<(), AdminError> {
        let key = key::image(self.image.id);
        let open = Image { standby: false, importing: false, removing: false, ..self.image.clone() };
        let value = serde_json::to_string(&open).map_err(|_| AdminError::Damaged(key.clone()))?;
        if let Some(item) = keys.items.get_mut(&key) {
            item.value = value;
        }
        Ok(())
    }

    /// The transaction that makes the head equal to a snapshot. It ends any stream, and fences its receiver without waiting for it.
    pub fn rewind(&self, layer: Layer) -> Result<MetaRequest, AdminError> {
        let id = self.image.id;
        let mut txn = self.txn();
        if self.require_settled_at(layer).is_ok() {
            return Ok(txn.finish());
        }

        let opened = self.opened()?;
        let rollback = generations::raise(&opened, id, snapshots::roll_back(&opened, id, layer)?)?;
        let image = image_of(&opened.after(&rollback), id)?;
        txn.include(rollback);

        let mut options = options_of(self.keys, id)?;
        if let Some(Stage::Changing(aside) | Stage::Parked(aside)) =
            options.receiving.take().map(|claim| claim.stage)
            && snapshots::find(self.keys, id, aside).is_ok()
        {
            txn.include(snapshots::remove(self.keys, id, aside)?);
        }

        txn.put(key_of(layers::OPTIONS, id), &options)?;
        close(&mut txn, image)?;
        Ok(Batch::of([txn.finish()]).finish())
    }

    /// Takes a snapshot of the head.
    fn snapshot(
        &self,
        name: &str,
        now_ms: u64,
        mark: impl FnOnce(&mut Snapshot),
    ) -> Result<MetaRequest, AdminError> {
        if self.snapshots()?.iter().any(|snapshot| snapshot.name == name) {
            return Err(AdminError::Exists { kind: "snapshot", name: format!("{}@{name}", self.image.name) });
        }

        let new = NewSnapshot { image: self.image.id, name: name.to_owned(), period_s: None };
        let (_, request) = snapshots::create_marked(&self.opened()?, &new, now_ms, mark)?;
        let mut txn = self.txn();
        txn.include(request);
        Ok(txn.finish())
    }

    /// Adds the copy of a snapshot without a stream, because its original has the contents of the one at `base`. `origin` is its identity.
    pub fn add_unchanged(
        &self,
        base: Layer,
        name: &str,
        origin: &str,
        now_ms: u64,
    ) -> Result<MetaRequest, AdminError> {
        self.require_settled_at(base)?;
        self.snapshot(name, now_ms, |snapshot| {
            snapshot.origin = Some(origin.to_owned());
            snapshot.sent_from = Some(self.replica.identity.clone());
        })
    }

    /// Keeps what was written to the head, as it may have been while restored metadata had forgotten a promotion.
    pub fn keep_head(&self, name: &str, now_ms: u64) -> Result<MetaRequest, AdminError> {
        self.snapshot(name, now_ms, |snapshot| {
            snapshot.protected = true;
            snapshot.backup = Some(BackupMark::Unsent);
        })
    }

    /// Takes the source's name. It also reads the key of that name.
    pub fn rename(&self, name: &str) -> Result<MetaRequest, AdminError> {
        let mut keys = self.opened()?;
        keys.extend(self.keys.items.get(&key::image_name(name)).cloned().into_iter().collect());

        let mut txn = self.txn();
        txn.include(images::rename(&keys, self.image.id, name)?);
        txn.writes
            .push(put(key::image(self.image.id), &Image { name: name.to_owned(), ..self.image.clone() })?);
        Ok(Batch::of([txn.finish()]).finish())
    }

    /// Records who pulls the standby, and the pools and settings of its original. A demoted image gives up its own settings. Writes
    /// only what differs.
    pub fn follow(&self, upstream: &Upstream, original: &Original<'_>) -> Result<MetaRequest, AdminError> {
        let id = self.image.id;
        let wanted = original.settings();
        let present = options_of(self.keys, id)?;
        let mut options = present.clone();
        let mut txn = self.txn();

        options.dormant = (wanted != ImageSettings::default()).then(|| Box::new(wanted.clone()));
        if options.dormant != present.dormant {
            settings::check(&self.opened()?, &self.image, &wanted)?;
        }
        if self.replica.handover.is_some() {
            options.labels.clear();
            options.schedule.clear();
            options.at_s = None;
            options.fs = FsOptions { stopped: options.fs.stopped, ..FsOptions::default() };
            if !self.image.limits.is_none() {
                txn.put(key::image(id), &Image { limits: Limits::default(), ..self.image.clone() })?;
            }
        }
        options.fs.policy_dialect = wanted.fs.policy_dialect;
        if options != present {
            txn.put(key_of(layers::OPTIONS, id), &options)?;
        }

        let mut replica = Replica {
            job: Some(upstream.job.clone()),
            source: Some(upstream.source),
            pool: original.pool.map(printable),
            names_pool: original.names_pool.map(printable),
            ..self.replica.clone()
        };
        // A demoted source is stopped for that reason alone, and the standby has heard before whether it was stopped anyway.
        if !original.image.standby {
            replica.stopped = original.options.fs.stopped;
            replica.stopped_by_user = original.options.fs.stopped_by_user;
        }
        if replica != self.replica {
            txn.put(replica_key(id), &replica)?;
        }
        Ok(txn.finish())
    }

    /// Records whether the job leaves the standby out, and the schedules whose rules keep its points.
    pub fn enrol(&self, is_excluded: bool, schedules: &[String]) -> Result<MetaRequest, AdminError> {
        let replica =
            Replica { excluded: is_excluded, schedules: schedules.to_vec(), ..self.replica.clone() };

        let mut txn = self.txn();
        txn.put(replica_key(self.image.id), &replica)?;
        Ok(txn.finish())
    }

    /// Frees what has arrived of an unfinished stream. If that is the first, the standby goes with it.
    pub fn discard_stream(&self) -> Result<MetaRequest, AdminError> {
        match self.snapshots()?.last() {
            Some(last) => self.rewind(last.lineage.layer),
            None => self.remove_if_unfinished(),
        }
    }

    /// Has a job take the standby over without pulling it.
    pub fn assign_to(&self, job: &str) -> Result<MetaRequest, AdminError> {
        let mut txn = self.txn();
        txn.put(replica_key(self.image.id), &Replica { job: Some(job.to_owned()), ..self.replica.clone() })?;
        Ok(txn.finish())
    }

    /// The standby's part of the transaction that completes a point. It is small, so that the largest group fits.
    pub fn complete(&self, point: &CompletePoint<'_>) -> Result<MetaRequest, AdminError> {
        let id = self.image.id;
        let cluster: placement::Cluster =
            self.keys.get(key::CLUSTER)?.ok_or_else(|| AdminError::Damaged(key::CLUSTER.to_owned()))?;
        let snapshots = self.snapshots()?;
        let arrived = snapshots.iter().rfind(|snapshot| identity(cluster.id, snapshot) == point.origin);
        let arrived = arrived.ok_or_else(|| AdminError::not_found("snapshot", point.origin))?;
        let layer = arrived.lineage.layer;

        // A source cannot make an old point the last, or the last one young.
        let last_point = snapshots.iter().rfind(|snapshot| snapshot.is_point());
        if last_point.is_some_and(|last| last.lineage.layer > layer) {
            return Err(BackupRefusal::Unsettled(self.image.name.clone()).into());
        }
        let time_ms = if arrived.is_point() { arrived.created_ms } else { point.time_ms };

        let mut txn = TxnBuilder::new(self.keys);
        txn.require_unchanged(key::image(id));
        txn.require_unchanged(PROMOTION.to_owned());

        // Retention goes by this time, so the source has no say in it.
        let marked = Snapshot {
            origin: Some(point.origin.to_owned()),
            backup: Some(BackupMark::Point),
            created_ms: time_ms,
            undated: false,
            exempt: point.is_exempt,
            ..arrived.clone()
        };
        txn.put(marked.key(), &marked)?;

        let handover =
            snapshots.iter().find(|snapshot| Some(snapshot.lineage.layer) == self.replica.handover);
        if let Some(handover) = handover {
            txn.put(handover.key(), &end_handover(handover, point.has_handover))?;
        }

        let mut replica = Replica {
            term: point.term,
            group: point.group.map(str::to_owned),
            point_ms: Some(time_ms),
            unchanged_from: self.replica.unchanged_from.filter(|_| point.is_unchanged).or(Some(layer)),
            handover: None,
            promoting: None,
            ..self.replica.clone()
        };
        if let Some([source_losses, own_losses]) = point.losses {
            replica.source_losses = Some(source_losses);
            replica.own_losses = Some(own_losses);
        }
        txn.put(replica_key(id), &replica)?;
        Ok(txn.finish())
    }

    /// Removes a standby whose first stream has not ended. Any other stays.
    pub fn remove_if_unfinished(&self) -> Result<MetaRequest, AdminError> {
        let id = self.image.id;
        let mut txn = self.txn();
        if layers_of(self.keys, id)?.is_none_or(|record| record.snapshots == 0) {
            txn.include(images::remove(self.keys, id)?);
        }
        Ok(txn.finish())
    }

    /// Moves a standby that has been rewound to the trash, as an ordinary image. Writes that the other site has never got stay in their
    /// protected snapshot, and such an image does not expire.
    pub fn retire(&self, retirement: &Retirement<'_>) -> Result<MetaRequest, AdminError> {
        let id = self.image.id;
        if self.settled_at()?.is_none() {
            return Err(BackupRefusal::Unsettled(self.image.name.clone()).into());
        }

        let mut txn = self.txn();
        let mut opened = self.opened()?;
        let mut has_unsent = false;
        for mut snapshot in self.snapshots()? {
            if Some(snapshot.lineage.layer) == self.replica.handover {
                snapshot = end_handover(&snapshot, retirement.has_handover);
                txn.put(snapshot.key(), &snapshot)?;
            } else if snapshot.backup != Some(BackupMark::Unsent) {
                continue;
            }

            // Only a user's protection keeps an image out of the trash.
            has_unsent |= snapshot.protected;
            opened.items.remove(&snapshot.key());
        }

        let expires_ms = (!has_unsent).then_some(retirement.expires_ms);
        txn.include(images::trash(&opened, id, retirement.now_ms, expires_ms)?);
        txn.put(key::hold(id), &next_hold(self.keys.get(&key::hold(id))?, true))?;

        let job = Some(retirement.job.to_owned());
        let replica = Replica { job, retired_ms: Some(retirement.now_ms), ..self.replica.clone() };
        txn.put(replica_key(id), &replica)?;
        Ok(txn.finish())
    }
}

/// How a standby goes to the trash.
pub struct Retirement<'a> {
    /// The job that has found its source removed.
    pub job: &'a str,
    pub now_ms: u64,
    pub expires_ms: u64,
    /// See `CompletePoint::has_handover`.
    pub has_handover: bool,
}

/// What one member brings to a point.
pub struct CompletePoint<'a> {
    /// The identity of its snapshot.
    pub origin: &'a str,
    /// The time of the point, by this cluster's clock.
    pub time_ms: u64,
    /// The source's term.
    pub term: u64,
    pub group: Option<&'a str>,
    /// The snapshot has the contents of the last point.
    pub is_unchanged: bool,
    /// The source has quotas, for which the point must not count after a promotion.
    pub is_exempt: bool,
    /// The source has all that this image held when it was demoted.
    pub has_handover: bool,
    /// How often the source's cluster and this one had given data up, if the snapshot has arrived since those counts were read.
    pub losses: Option<[u64; 2]>,
}

/// What the snapshot of a demotion becomes: an ordinary point if its contents live on, and otherwise a snapshot that no job prunes.
pub(super) fn end_handover(handover: &Snapshot, lives_on: bool) -> Snapshot {
    if lives_on {
        Snapshot { backup: Some(BackupMark::Point), protected: false, ..handover.clone() }
    } else {
        Snapshot { backup: Some(BackupMark::Unsent), protected: true, sent_from: None, ..handover.clone() }
    }
}

/// Makes an image a standby, and fences whoever holds it.
pub(crate) fn close(txn: &mut TxnBuilder<'_>, image: Image) -> Result<(), AdminError> {
    let id = image.id;
    txn.put(key::hold(id), &next_hold(txn.keys.get(&key::hold(id))?, false))?;
    txn.put(key::image(id), &Image { standby: true, importing: true, removing: true, ..image })
}

/// Whether an image is in the trash because its job has put it there, so that nobody has written it since.
pub fn is_retired(options: &ImageOptions, replica: &Replica) -> bool {
    options.trashed.as_ref().is_some_and(|trashed| Some(trashed.since_ms) == replica.retired_ms)
}

/// Keeps a retired image in the trash until this time, unless it stays longer anyway.
pub fn keep_retired_until(keys: &Keys, id: ImageId, expires_ms: u64) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    let mut options = options_of(keys, id)?;
    if let Some(Trashed { expires_ms: Some(ms), .. }) = &mut options.trashed {
        *ms = expires_ms.max(*ms);
        txn.put(key_of(layers::OPTIONS, id), &options)?;
    }
    Ok(txn.finish())
}

/// Makes a retired image a standby again, under this name, because its source is back. It also reads the key of that name.
pub fn revive(keys: &Keys, id: ImageId, name: &str) -> Result<MetaRequest, AdminError> {
    let image = image_of(keys, id)?;
    let replica: Replica = keys.get(&replica_key(id))?.unwrap_or_default();
    if !is_retired(&options_of(keys, id)?, &replica) {
        return Err(LayerError::NotTrashed(image.name).into());
    }

    let mut txn = TxnBuilder::new(keys);
    txn.include(images::restore(keys, id, name)?);
    txn.put(replica_key(id), &Replica { retired_ms: None, ..replica })?;
    close(&mut txn, Image { name: name.to_owned(), ..image })?;
    Ok(Batch::of([txn.finish()]).finish())
}
