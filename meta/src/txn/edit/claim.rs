//! The target of a stream in the metadata. While a command has its claim the image is `importing`, so nobody else can open it,
//! and that survives a kill. Each step is one transaction, after which `Receiving` says how to continue or undo.
//!
//! The command writes under the number of the image's free hold. Taking its claim over raises that number, so primaries refuse what
//! it still has queued.

use crate::backup::txn::copies;
use crate::backup::txn::standby::{self, Upstream};
use crate::backup::{PROMOTION, replica_key};
use crate::txn::clones::NewClone;
use crate::txn::snapshots::{self, NewSnapshot};
use crate::txn::{
    AdminError, InitialState, Keys, TxnBuilder, clones, generations, image_of, images, import, names_pools,
    put, reads_create_image, resize_image, unconditional,
};
use placement::files::is_volume;
use placement::layers::{self, CopyOf, ImageOptions, Receiving, Snapshot, Stage};
use placement::{Hold, Image, ImageState, Program, key};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::control::{Compare, MetaRequest, Write};
use wire::{HoldNumber, ImageId, Layer, SessionId};

/// What is not found when another command has taken the claim.
pub(in crate::txn) const NOUN: &str = "claim of this import on image";

/// The image and its record, as a step leaves them.
pub type ClaimedImage = (Image, Receiving);

/// What `image send` says of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SendInfo {
    /// See `Snapshot::sent_from`.
    pub source: String,
    /// See `Snapshot::undated`.
    pub undated: bool,
    /// See `CopyOf::losses`.
    pub losses: [u64; 2],
    /// See `CopyOf::scopes`.
    pub scopes: [u32; 2],
    /// The copy's earlier snapshots may differ from their originals: see `CopyOf::trusted_from`.
    pub follows_loss: bool,
    /// See `CopyOf::source_name`.
    pub source_name: Option<String>,
    /// See `CopyOf::is_original`.
    pub is_original: bool,
    /// Set if a backup job pulls the stream into a standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream: Option<Box<Upstream>>,
}

/// The snapshot that a stream brings.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IncomingSnapshot {
    /// See `Receiving::stream`.
    pub stream: String,
    pub name: String,
    /// The snapshot that has this name now.
    pub namesake: Option<Layer>,
    /// See `Snapshot::origin`.
    pub origin: String,
    /// Its length as a disk.
    pub disk_bytes: u64,
    /// When it was taken, milliseconds since 1970.
    pub created_ms: u64,
    /// Set if the stream comes from `image send`.
    pub sent: Option<SendInfo>,
}

impl IncomingSnapshot {
    pub(super) fn upstream(&self) -> Option<&Upstream> {
        self.sent.as_ref()?.upstream.as_deref()
    }

    fn record(&self, owner: u64, reached_bytes: u64, stage: Stage) -> Receiving {
        Receiving {
            owner,
            stream: self.stream.clone(),
            snapshot: Some(self.name.clone()),
            reached_bytes,
            stage,
            sender: self.sent.as_ref().map(|sent| sent.source.clone()),
        }
    }
}

/// What the owner of a claim does next.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ImportStep {
    /// Keeps the way back, and brings in what is parked of this stream. What is parked of another one goes.
    Begin {
        arrival: IncomingSnapshot,
        /// How much of the stream an earlier run has received.
        reached_bytes: u64,
        /// The image is rolled back to the stream's base.
        back_to: Option<Layer>,
        /// A snapshot of this name keeps its contents.
        keep_as: Option<String>,
    },
    /// The stream is durable up to this byte.
    Checkpoint(u64),
    /// The whole stream is durable: the image gets its size and its snapshot.
    Complete(IncomingSnapshot),
    /// Parks what has come of an increment, and makes the image what it was.
    Rewind,
    /// Somebody has removed what was parked.
    ForgetParked,
    /// Removes what is parked.
    Discard,
    /// Lets others open the image.
    Release,
}

impl ImportStep {
    /// What `step` needs to know, if the claim is at this stage.
    pub(super) fn reads(&self, id: ImageId, stage: Stage) -> Vec<String> {
        let aside =
            if let Stage::Changing(layer) | Stage::Parked(layer) = stage { layer } else { Layer::BASE };
        let mut reads = [images::reads_options(id), snapshots::reads(id, aside)].concat();

        if let Self::Begin { arrival, .. } | Self::Complete(arrival) = self {
            reads.extend(arrival.namesake.map(|layer| layers::snapshot_key(id, layer)));
            reads.push(layers::snapshot_name_key(id, &arrival.name));
            reads.extend([replica_key(id), PROMOTION.to_owned()]);
        }
        if let Self::Begin { back_to, keep_as, .. } = self {
            reads.extend(back_to.map(|base| layers::snapshot_key(id, base)));
            reads.extend(keep_as.iter().map(|name| layers::snapshot_name_key(id, name)));
        }
        reads
    }
}

/// Several transactions on one image as one: each is planned from what those before it would leave.
#[derive(Clone)]
struct TxnChain {
    id: ImageId,
    now_ms: u64,
    keys: Keys,
    compares: Vec<Compare>,
    writes: BTreeMap<String, Write>,
}

impl TxnChain {
    fn new(keys: &Keys, id: ImageId, now_ms: u64) -> Self {
        Self { id, now_ms, keys: keys.clone(), compares: Vec::new(), writes: BTreeMap::new() }
    }

    /// Adds a transaction. A key that an earlier one writes is not compared again, and only its last write stays.
    fn push(&mut self, request: MetaRequest) {
        self.keys = self.keys.after(&request);
        let MetaRequest::Txn { mut compares, writes } = request else { return };

        compares.retain(
            |compare| !matches!(compare, Compare::ModRevision { key, .. } if self.writes.contains_key(key)),
        );
        self.compares.extend(compares);

        for write in writes {
            let (Write::Put { key, .. } | Write::Delete { key } | Write::DeletePrefix { prefix: key }) =
                &write;
            self.writes.insert(key.clone(), write);
        }
    }

    /// Amends a record that an earlier step has written.
    fn amend(&mut self, key: String, value: &impl Serialize) -> Result<(), AdminError> {
        self.push(unconditional(vec![put(key, value)?]));
        Ok(())
    }

    fn image(&self) -> Result<Image, AdminError> {
        image_of(&self.keys, self.id)
    }

    /// Makes the image ready, with this length or the one that it has.
    fn open(&mut self, disk_bytes: Option<u64>) -> Result<(), AdminError> {
        let image = self.image()?;
        let disk_bytes = disk_bytes.unwrap_or(image.disk_bytes());
        let (_, request) = import::finish_import(&self.keys, &image, disk_bytes)?;
        self.push(request);
        Ok(())
    }

    /// Marks the image as `importing`, so that nobody else can open it.
    fn close(&mut self) -> Result<(), AdminError> {
        self.amend(key::image(self.id), &Image { removing: true, importing: true, ..self.image()? })
    }

    fn take_snapshot(&mut self, name: &str, created_ms: u64) -> Result<Snapshot, AdminError> {
        let new = NewSnapshot { image: self.id, name: name.to_owned(), period_s: None };
        let (snapshot, request) = snapshots::create_one(&self.keys, &new, created_ms)?;
        self.push(request);
        Ok(snapshot)
    }

    /// Takes a snapshot that is listed under this name, and that nobody can open or clone.
    fn set_aside(&mut self, name: &str, owner: u64) -> Result<Layer, AdminError> {
        let snapshot = self.take_snapshot(&owner.to_string(), self.now_ms)?;
        let layer = snapshot.lineage.layer;

        let name_key = layers::snapshot_name_key(self.id, &snapshot.name);
        self.push(unconditional(vec![Write::Delete { key: name_key }]));
        self.amend(snapshot.key(), &Snapshot { name: name.to_owned(), ..snapshot })?;
        Ok(layer)
    }

    /// Removes the snapshot of a stage, if it has one.
    fn discard(&mut self, record: &mut Receiving) -> Result<(), AdminError> {
        if let Stage::Changing(layer) | Stage::Parked(layer) = std::mem::take(&mut record.stage) {
            self.push(snapshots::remove(&self.keys, self.id, layer)?);
        }
        Ok(())
    }

    /// Gives the image the stream's size and snapshot. Returns the snapshot's layer.
    fn complete(&mut self, arrival: &IncomingSnapshot) -> Result<Layer, AdminError> {
        // A point that is pulled again, to repair it, stays one.
        let namesake = arrival.namesake.and_then(|layer| snapshots::find(&self.keys, self.id, layer).ok());
        let point =
            namesake.filter(|former| former.is_point() && former.origin.as_ref() == Some(&arrival.origin));
        let backup = point.as_ref().map(|_| layers::BackupMark::Point);
        let exempt = point.as_ref().is_some_and(|point| point.exempt);
        let created_ms = point.map_or(arrival.created_ms, |point| point.created_ms);

        self.open(Some(arrival.disk_bytes))?;
        self.push(copies::make_room(&self.keys, self.id, &arrival.name)?);

        let snapshot = self.take_snapshot(&arrival.name, created_ms)?;
        let layer = snapshot.lineage.layer;
        let origin = Some(arrival.origin.clone());
        let sent_from = arrival.sent.as_ref().map(|sent| sent.source.clone());
        let undated = arrival.sent.as_ref().is_some_and(|sent| sent.undated);
        self.amend(snapshot.key(), &Snapshot { origin, sent_from, undated, backup, exempt, ..snapshot })?;

        self.close()?;
        Ok(layer)
    }

    /// Refuses now what would be refused at the end of the stream.
    fn check_can_complete(&self, arrival: &IncomingSnapshot) -> Result<(), AdminError> {
        self.clone().complete(arrival)?;
        Ok(())
    }

    fn change_options(&mut self, change: impl Fn(&mut ImageOptions)) -> Result<(), AdminError> {
        let (_, request) = images::change_options(&self.keys, self.id, change)?;
        self.push(request);
        Ok(())
    }

    /// Records that `image send` has left the image equal to this snapshot.
    fn note_copy(
        &mut self,
        arrival: &IncomingSnapshot,
        layer: Layer,
        hold: HoldNumber,
    ) -> Result<(), AdminError> {
        let Some(sent) = &arrival.sent else { return Ok(()) };
        let former = images::options_of(&self.keys, self.id)?.copy_of.unwrap_or_default();

        let copy = CopyOf {
            source: sent.source.clone(),
            layer,
            hold,
            losses: sent.losses,
            scopes: Some(sent.scopes),
            trusted_from: if sent.follows_loss { Some(layer) } else { former.trusted_from },
            source_name: sent.source_name.clone(),
            is_original: sent.is_original,
        };
        self.change_options(|options| options.copy_of = Some(copy.clone()))
    }

    /// Gives the image's hold a number that no earlier import has. If it is not free, opening the image does that.
    fn raise_hold(&mut self) -> Result<(), AdminError> {
        let last = self.keys.get::<Hold>(&key::hold(self.id))?.unwrap_or_else(|| {
            let program =
                Program { host: String::new(), pid: 0, program: "drystone image import".to_owned() };
            Hold { number: HoldNumber(0), free: true, since_ms: 0, session: SessionId(0), program }
        });
        if !last.free {
            return Ok(());
        }

        let former = last.number;
        let number = HoldNumber(former.0 + 1);
        let mut txn = TxnBuilder::new(&self.keys);
        txn.put(key::hold(self.id), &Hold { number, ..last })?;
        self.push(txn.finish());

        // This does not count as attaching a backup for writing.
        self.change_options(|options| {
            if let Some(copy) = options.copy_of.as_mut().filter(|copy| copy.hold == former) {
                copy.hold = number;
            }
        })
    }

    fn apply(&mut self, step: &ImportStep, record: &mut Receiving) -> Result<(), AdminError> {
        let hold = self.keys.get::<Hold>(&key::hold(self.id))?.map_or(HoldNumber(0), |hold| hold.number);
        if let ImportStep::Begin { arrival, .. } | ImportStep::Complete(arrival) = step {
            self.push(standby::admit_stream(&self.keys, self.id, arrival.upstream())?);
        }

        match step {
            ImportStep::Begin { arrival, reached_bytes, back_to, keep_as } => {
                self.check_can_complete(arrival)?;
                self.open(None)?;
                if let Some(name) = keep_as {
                    let kept = self.take_snapshot(name, self.now_ms)?;
                    // The marks of losses stay until the stream is complete.
                    self.change_options(|options| {
                        if let Some(copy) = &mut options.copy_of {
                            copy.layer = kept.lineage.layer;
                            copy.hold = hold;
                        }
                    })?;
                }

                let start = match record.stage {
                    Stage::Parked(parked) if *reached_bytes > 0 => Some(parked),
                    _ => *back_to,
                };
                let undo = self.begin_increment(record, start)?;
                *record = arrival.record(record.owner, *reached_bytes, Stage::Changing(undo));
                self.close()?;
            }
            ImportStep::Checkpoint(reached_bytes) => record.reached_bytes = *reached_bytes,
            ImportStep::Complete(arrival) => {
                let layer = self.complete(arrival)?;
                self.note_copy(arrival, layer, hold)?;
                self.discard(record)?;
            }
            ImportStep::Rewind => self.rewind(record)?,
            ImportStep::ForgetParked => record.stage = Stage::Whole,
            ImportStep::Discard => self.discard(record)?,
            ImportStep::Release => self.open(None)?,
        }
        Ok(())
    }

    /// Rolls back to `start`, if given, and fences the image's users. Returns the snapshot that undoes the increment.
    fn begin_increment(&mut self, record: &mut Receiving, start: Option<Layer>) -> Result<Layer, AdminError> {
        let undo = self.set_aside("import/undo", record.owner)?;
        // This rollback is only a dry run: without a way back nothing is begun.
        snapshots::roll_back(&self.keys, self.id, undo)?;

        if let Some(layer) = start {
            self.push(snapshots::roll_back(&self.keys, self.id, layer)?);
        }
        self.discard(record)?;
        self.push(generations::raise(&self.keys, self.id, unconditional(Vec::new()))?);
        Ok(undo)
    }

    fn rewind(&mut self, record: &mut Receiving) -> Result<(), AdminError> {
        let Stage::Changing(undo) = record.stage else { return Ok(()) };
        self.open(None)?;

        let next_stage = if record.reached_bytes > 0 {
            Stage::Parked(self.set_aside("import/partial", record.owner)?)
        } else {
            Stage::Whole
        };

        self.push(snapshots::roll_back(&self.keys, self.id, undo)?);
        self.discard(record)?;
        record.stage = next_stage;
        self.close()
    }

    /// Stores the claim's record, or deletes it if the image is released and nothing is parked.
    fn finish(mut self, record: Receiving) -> Result<(ClaimedImage, MetaRequest), AdminError> {
        let image = self.image()?;
        let keeps_record = image.importing || record.stage != Stage::Whole;
        if image.standby && !image.importing {
            let mut txn = TxnBuilder::new(&self.keys);
            standby::close(&mut txn, image.clone())?;
            self.push(txn.finish());
        }

        // A leader writes as soon as it has a volume. Then the next stream would not fit.
        let stops_volume =
            is_volume(&image.name) && matches!(record.stage, Stage::Filling | Stage::Changing(_));

        self.change_options(|options| {
            options.receiving = if keeps_record { Some(record.clone()) } else { None };
            options.fs.stopped |= stops_volume;
        })?;

        let request =
            MetaRequest::Txn { compares: self.compares, writes: self.writes.into_values().collect() };
        Ok(((image_of(&self.keys, self.id)?, record), request))
    }
}

/// The image that a first stream creates.
pub(super) struct NewImage<'a> {
    pub pool: &'a str,
    pub names_pool: Option<&'a str>,
    pub name: &'a str,
    /// The snapshot that it is to be a clone of.
    pub parent: Option<(ImageId, Layer)>,
}

impl NewImage<'_> {
    fn as_clone(&self) -> Option<NewClone> {
        let (image, layer) = self.parent?;
        Some(NewClone {
            image,
            layer,
            name: self.name.to_owned(),
            pool: self.pool.to_owned(),
            // The names lie with the data unless a pool is given, wherever the parent has its own.
            names_pool: self.names_pool.or(is_volume(self.name).then_some(self.pool)).map(str::to_owned),
            size_bytes: None,
        })
    }

    /// The prefixes that `create` reads.
    pub fn reads(&self) -> Vec<String> {
        let own = match self.as_clone() {
            Some(clone) => clones::reads_create(&clone),
            None => reads_create_image(self.name),
        };
        [own, snapshots::reads_create(&[]), vec![PROMOTION.to_owned()]].concat()
    }
}

/// Creates the image of a first stream.
pub(super) fn create(
    keys: &Keys,
    new: &NewImage<'_>,
    owner: u64,
    arrival: &IncomingSnapshot,
    now_ms: u64,
) -> Result<(ClaimedImage, MetaRequest), AdminError> {
    let (image, request) = match new.as_clone() {
        Some(clone) => clones::create_in(keys, &clone, now_ms, InitialState::Importing)?,
        None => {
            let created = import::begin_import(keys, new.pool, new.name, arrival.disk_bytes, now_ms)?;
            names_pools::assign(keys, created, new.names_pool, None)?
        }
    };

    let mut chain = TxnChain::new(keys, image.id, now_ms);
    chain.push(request);
    if let Some(upstream) = arrival.upstream() {
        chain.amend(key::image(image.id), &Image { standby: true, ..chain.image()? })?;
        chain.amend(replica_key(image.id), &standby::new_replica(image.id, upstream))?;
        chain.push(standby::admit_stream(&chain.keys, image.id, Some(upstream))?);
    }

    chain.check_can_complete(arrival)?;
    chain.raise_hold()?;
    chain.finish(arrival.record(owner, 0, Stage::Filling))
}

/// Claims an image, also from a command that was killed.
pub(super) fn take(
    keys: &Keys,
    id: ImageId,
    owner: u64,
    now_ms: u64,
) -> Result<(ClaimedImage, MetaRequest), AdminError> {
    let former = images::options_of(keys, id)?.receiving;
    let mut chain = TxnChain::new(keys, id, now_ms);
    let image = chain.image()?;

    if image.standby {
        chain.compares.push(keys.unchanged(key::image(id)));
    } else if former.is_none() || image.state() != ImageState::Importing {
        // A resize to the same size changes nothing, and holds only while the image is ready and as it was read.
        let (_, guard) = resize_image(keys, &image.name, image.disk_bytes(), false)?;
        chain.push(guard);
        chain.close()?;
    }
    if image.state() == ImageState::Importing || !keys.contains(&key::hold(id)) {
        chain.raise_hold()?;
    }
    chain.finish(Receiving { owner, ..former.unwrap_or_default() })
}

/// The record of a claim, unless another command has it by now.
pub(super) fn require_owner(
    keys: &Keys,
    id: ImageId,
    name: &str,
    owner: u64,
) -> Result<Receiving, AdminError> {
    let record = images::options_of(keys, id)?.receiving.filter(|record| record.owner == owner);
    record.ok_or_else(|| AdminError::not_found(NOUN, name))
}

/// Plans one step of the import whose claim has this record.
pub(super) fn step(
    keys: &Keys,
    id: ImageId,
    mut record: Receiving,
    step: &ImportStep,
    now_ms: u64,
) -> Result<(ClaimedImage, MetaRequest), AdminError> {
    let mut chain = TxnChain::new(keys, id, now_ms);
    chain.apply(step, &mut record)?;
    chain.finish(record)
}
