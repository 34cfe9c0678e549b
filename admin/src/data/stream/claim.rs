//! The target of a stream in the metadata. While a command has its claim the image is `importing`, so nobody else can open it,
//! and that survives a kill. Each step is one transaction, after which `Receiving` says how to continue or undo.

use super::format::Header;
use super::receive::{Sent, Start};
use super::source::hold_number;
use crate::Error;
use crate::cluster::Cluster;
use crate::deadline::wall_ms;
use crate::system::random_u128;
use crate::users::check_importable;
use meta::admin::snapshots::{self, NewSnapshot};
use meta::admin::{self, AdminError, Keys, backups, images, import};
use placement::layers::{self, CopyOf, Layers, Receiving, Snapshot, Stage, key_of};
use placement::{Image, ImageState, key};
use serde::Serialize;
use std::collections::BTreeMap;
use wire::control::{Compare, MetaRequest, Write};
use wire::{HoldNumber, ImageId, Layer};

/// Several transactions on one image as one: each is planned from what those before it would leave.
#[derive(Clone)]
struct Steps {
    id: ImageId,
    keys: Keys,
    compares: Vec<Compare>,
    writes: BTreeMap<String, Write>,
}

impl Steps {
    fn new(keys: &Keys, id: ImageId) -> Self {
        Self { id, keys: keys.clone(), compares: Vec::new(), writes: BTreeMap::new() }
    }

    fn then(&mut self, request: MetaRequest) {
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
        self.then(MetaRequest::Txn { compares: Vec::new(), writes: vec![admin::put(key, value)?] });
        Ok(())
    }

    fn image(&self) -> Result<Image, AdminError> {
        let missing = || AdminError::not_found("image", format!("number {}", self.id));
        self.keys.get(&key::image(self.id))?.ok_or_else(missing)
    }

    /// Makes the image ready, with this length or the one that it has.
    fn open(&mut self, disk_bytes: Option<u64>) -> Result<(), AdminError> {
        let image = self.image()?;
        self.then(import::finish_import(&self.keys, &image, disk_bytes.unwrap_or(image.disk_bytes()))?.1);
        Ok(())
    }

    fn close(&mut self) -> Result<(), AdminError> {
        self.amend(key::image(self.id), &Image { removing: true, importing: true, ..self.image()? })
    }

    fn snapshot(&mut self, name: &str, created_ms: u64) -> Result<Snapshot, AdminError> {
        let new = NewSnapshot { image: self.id, name: name.to_owned(), period_s: None };
        let (mut taken, request) = snapshots::create(&self.keys, &[new], created_ms)?;
        self.then(request);
        Ok(taken.pop().unwrap_or_default())
    }

    /// Takes a snapshot that is listed under this name, and that nobody can open or clone.
    fn set_aside(&mut self, name: &str, owner: u64) -> Result<Layer, AdminError> {
        let snapshot = self.snapshot(&owner.to_string(), wall_ms())?;
        let (key, layer) = (layers::snapshot_name_key(self.id, &snapshot.name), snapshot.lineage.layer);
        self.then(MetaRequest::Txn { compares: Vec::new(), writes: vec![Write::Delete { key }] });
        self.amend(snapshot.key(), &Snapshot { name: name.to_owned(), ..snapshot }).map(|()| layer)
    }

    /// Removes the snapshot of a stage, if it has one.
    fn discard(&mut self, record: &mut Receiving) -> Result<(), AdminError> {
        if let Stage::Changing(layer) | Stage::Parked(layer) = std::mem::take(&mut record.stage) {
            self.then(snapshots::remove(&self.keys, self.id, layer)?);
        }
        Ok(())
    }

    /// Returns the new snapshot's layer.
    fn complete(&mut self, header: &Header, sent: Option<Sent<'_>>) -> Result<Layer, AdminError> {
        self.open(Some(header.disk_bytes))?;
        self.then(backups::make_room(&self.keys, self.id, &header.snapshot.name)?);
        let snapshot = self.snapshot(&header.snapshot.name, header.created_ms)?;
        let (origin, layer) = (Some(header.snapshot.id.clone()), snapshot.lineage.layer);
        let (sent_from, undated) =
            (sent.map(|sent| sent.source.to_owned()), sent.is_some_and(|sent| sent.undated));
        self.amend(snapshot.key(), &Snapshot { origin, sent_from, undated, ..snapshot })?;
        self.close().map(|()| layer)
    }

    /// Records that `image send` has left the image equal to this snapshot.
    fn note_copy(
        &mut self,
        sent: Option<Sent<'_>>,
        layer: Layer,
        hold: HoldNumber,
    ) -> Result<(), AdminError> {
        if let Some(Sent { source, losses, .. }) = sent {
            let copy = Some(CopyOf { losses, source: source.to_owned(), layer, hold });
            self.then(
                images::change_options(&self.keys, self.id, |options| options.copy_of = copy.clone())?.1,
            );
        }
        Ok(())
    }

    fn finish(mut self, record: Receiving) -> Result<(Claim, MetaRequest), AdminError> {
        let image = self.image()?;
        let kept = Some(&record).filter(|record| image.importing || record.stage != Stage::Whole);
        self.then(
            images::change_options(&self.keys, self.id, |options| options.receiving = kept.cloned())?.1,
        );
        Ok((
            Claim { image, record },
            MetaRequest::Txn { compares: self.compares, writes: self.writes.into_values().collect() },
        ))
    }
}

/// The sole right to change an image.
pub struct Claim {
    pub image: Image,
    pub record: Receiving,
}

impl Claim {
    /// Creates the image of a full stream.
    pub fn create(cluster: &mut Cluster, name: &str, pool: &str, header: &Header) -> Result<Self, Error> {
        let record = Receiving {
            owner: random_u128()? as u64,
            stream: header.key(),
            snapshot: Some(header.snapshot.name.clone()),
            reached_bytes: 0,
            stage: Stage::Filling,
        };
        let reads = [admin::reads_create_image(name), snapshots::reads_create(&[])].concat();
        cluster.change("the list of images", &reads, |keys| {
            let (image, request) = import::begin_import(keys, pool, name, header.disk_bytes, wall_ms())?;
            let mut steps = Steps::new(keys, image.id);
            steps.then(request);
            // What would be refused at the end is refused now.
            steps.clone().complete(header, None)?;
            steps.finish(record.clone())
        })
    }

    /// Claims an image that nobody has open, also from a command that was killed. Unless it is new, it is whole afterwards.
    pub fn take(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        let owner = random_u128()? as u64;
        check_importable(cluster, image)?;
        let reads = [images::reads_options(image.id), admin::reads_image_id(&image.name)].concat();
        let mut claim = cluster.change("the image", &reads, |keys| {
            let (mut steps, former) =
                (Steps::new(keys, image.id), images::options_of(keys, image.id)?.receiving);
            let now = steps.image()?;
            if former.is_none() || now.state() != ImageState::Importing {
                // Changes nothing, and holds only while the image is ready and as it was read.
                steps.then(admin::resize_image(keys, &now.name, now.disk_bytes(), false)?.1);
                steps.close()?;
            }
            steps.finish(Receiving { owner, ..former.unwrap_or_default() })
        })?;
        // Somebody may have opened it in between.
        if let Err(error) = check_importable(cluster, image) {
            return claim.release(cluster).and(Err(error));
        }
        claim.settle(cluster)?;
        // `snap purge` removes what is parked, too.
        if let Stage::Parked(layer) = claim.record.stage
            && cluster.snapshot_at(image.id, layer)?.is_none_or(|parked| parked.hidden)
        {
            claim.step(cluster, &[], |_, record| {
                record.stage = Stage::Whole;
                Ok(())
            })?;
        }
        claim.rewind(cluster).map(|()| claim)
    }

    /// One transaction, unless another command has the claim by now.
    fn step(
        &mut self,
        cluster: &mut Cluster,
        more_reads: &[String],
        plan: impl Fn(&mut Steps, &mut Receiving) -> Result<(), AdminError>,
    ) -> Result<(), Error> {
        let id = self.image.id;
        let aside = if let Stage::Changing(layer) | Stage::Parked(layer) = self.record.stage {
            layer
        } else {
            Layer::BASE
        };
        let reads = [&images::reads_options(id), &snapshots::reads(id, aside), more_reads].concat();
        *self = cluster.change("the image", &reads, |keys| {
            let (mut steps, mut record) = (Steps::new(keys, id), self.own(keys)?);
            plan(&mut steps, &mut record)?;
            steps.finish(record)
        })?;
        Ok(())
    }

    /// What `Steps::complete` needs to know beside the image: who has the snapshot's name.
    fn reads_complete(&self, cluster: &mut Cluster, header: &Header) -> Result<Vec<String>, Error> {
        let (id, name) = (self.image.id, &header.snapshot.name);
        let namesake = cluster.snapshot_named(id, name)?.map(|snapshot| snapshot.key());
        Ok(namesake.into_iter().chain([layers::snapshot_name_key(id, name)]).collect())
    }

    fn own(&self, keys: &Keys) -> Result<Receiving, AdminError> {
        let record = images::options_of(keys, self.image.id)?
            .receiving
            .filter(|record| record.owner == self.record.owner);
        record.ok_or_else(|| AdminError::not_found("claim of this import on image", self.image.name.clone()))
    }

    /// Waits until all nodes act on the image's last snapshot or rollback.
    fn settle(&self, cluster: &mut Cluster) -> Result<(), Error> {
        let changed = cluster.get::<Layers>(&key_of(layers::LAYERS, self.image.id))?;
        changed.map_or(Ok(()), |(_, revision)| cluster.settle(revision))
    }

    /// Up to which byte of the image this stream has been received.
    pub fn reached(&self, header: &Header) -> u64 {
        if self.record.stage != Stage::Whole && self.record.stream == header.key() {
            self.record.reached_bytes
        } else {
            0
        }
    }

    /// Keeps the way back, and brings in what is parked of this stream. What is parked of another one goes.
    pub fn begin(
        &mut self,
        cluster: &mut Cluster,
        header: &Header,
        start: &Start,
        sent: Option<Sent<'_>>,
    ) -> Result<(), Error> {
        let (id, reached_bytes) = (self.image.id, self.reached(header));
        let (hold, mut reads) = (hold_number(cluster, id)?, self.reads_complete(cluster, header)?);
        reads.extend(start.back_to.map(|base| layers::snapshot_key(id, base)));
        reads.extend(start.keep_as.iter().map(|name| layers::snapshot_name_key(id, name)));
        self.step(cluster, &reads, |steps, record| {
            steps.clone().complete(header, None)?;
            steps.open(None)?;
            if let Some(name) = &start.keep_as {
                let kept = steps.snapshot(name, wall_ms())?;
                steps.note_copy(sent, kept.lineage.layer, hold)?;
            }
            let undo = steps.set_aside("import/undo", record.owner)?;
            // Only tried: without a way back nothing is begun.
            snapshots::roll_back(&steps.keys, steps.id, undo)?;
            if let (Stage::Parked(layer), 1.., _) | (_, _, Some(layer)) =
                (record.stage, reached_bytes, start.back_to)
            {
                steps.then(snapshots::roll_back(&steps.keys, steps.id, layer)?);
            }
            steps.discard(record)?;
            let nothing = MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() };
            steps.then(admin::generations::raise(&steps.keys, steps.id, nothing)?);
            *record = Receiving {
                stream: header.key(),
                snapshot: Some(header.snapshot.name.clone()),
                reached_bytes,
                stage: Stage::Changing(undo),
                ..*record
            };
            steps.close()
        })?;
        self.settle(cluster)
    }

    /// Records how far the stream is durable.
    pub fn checkpoint(&mut self, cluster: &mut Cluster, reached_bytes: u64) -> Result<(), Error> {
        self.step(cluster, &[], |_, record| {
            record.reached_bytes = reached_bytes;
            Ok(())
        })
    }

    /// All of the stream is durable: the image gets its size and its snapshot.
    pub fn complete(
        &mut self,
        cluster: &mut Cluster,
        header: &Header,
        sent: Option<Sent<'_>>,
    ) -> Result<(), Error> {
        let (hold, reads) = (hold_number(cluster, self.image.id)?, self.reads_complete(cluster, header)?);
        self.step(cluster, &reads, |steps, record| {
            let layer = steps.complete(header, sent)?;
            steps.note_copy(sent, layer, hold).and_then(|()| steps.discard(record))
        })
    }

    /// Parks what has come of an increment, and makes the image what it was. No write may be in flight.
    pub fn rewind(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let Stage::Changing(undo) = self.record.stage else { return Ok(()) };
        self.step(cluster, &[], |steps, record| {
            steps.open(None)?;
            let parked = (record.reached_bytes > 0)
                .then(|| steps.set_aside("import/partial", record.owner))
                .transpose()?;
            steps.then(snapshots::roll_back(&steps.keys, steps.id, undo)?);
            steps.discard(record)?;
            record.stage = parked.map_or(Stage::Whole, Stage::Parked);
            steps.close()
        })?;
        self.settle(cluster)
    }

    /// Gives up what was received: the parked snapshot, or the whole of a new image.
    pub fn abandon(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let id = self.image.id;
        match self.record.stage {
            Stage::Filling => cluster.apply("the image", &images::reads_remove(id), |keys| {
                self.own(keys).and(images::remove(keys, id))
            }),
            Stage::Parked(_) => self.step(cluster, &[], Steps::discard),
            Stage::Whole | Stage::Changing(_) => Ok(()),
        }
    }

    /// Lets others open the image, if it is whole.
    pub fn release(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        if let Stage::Whole | Stage::Parked(_) = self.record.stage {
            self.settle(cluster)?;
            self.step(cluster, &[], |steps, _| steps.open(None))?;
        }
        Ok(())
    }
}
