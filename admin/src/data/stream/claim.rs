//! The claim of a command on the target of a stream. `meta::txn::edit::claim` has its transactions.

use super::format::Header;
use super::receive::{Sent, Start};
use crate::Error;
use crate::cluster::Cluster;
use crate::users::check_importable;
use meta::txn::edit::Edit;
use meta::txn::edit::claim::{self, Arrival, Claimed, Step};
use placement::Image;
use placement::layers::{self, Layers, Receiving, Stage, key_of};
use support_os::random_u128;

fn arrival(header: &Header) -> Arrival {
    Arrival {
        stream: header.key(),
        name: header.snapshot.name.clone(),
        origin: header.snapshot.id.clone(),
        disk_bytes: header.disk_bytes,
        created_ms: header.created_ms,
        ..Arrival::default()
    }
}

/// The sole right to change an image.
pub struct Claim {
    pub image: Image,
    pub record: Receiving,
}

impl Claim {
    fn by(cluster: &mut Cluster, edit: Edit) -> Result<Self, Error> {
        cluster.edit(edit).map(|(image, record): Claimed| Self { image, record })
    }

    /// Creates the image of a full stream.
    pub fn create(cluster: &mut Cluster, name: &str, pool: &str, header: &Header) -> Result<Self, Error> {
        let (pool, name, owner) = (pool.to_owned(), name.to_owned(), random_u128()? as u64);
        Self::by(cluster, Edit::CreateClaimed { pool, name, owner, arrival: arrival(header) })
    }

    /// Claims an image that nobody has open, also from a command that was killed. Unless it is new, it is whole afterwards.
    pub fn take(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        let take = Edit::Claim { image: image.id, name: image.name.clone(), owner: random_u128()? as u64 };
        check_importable(cluster, image)?;
        let mut claim = Self::by(cluster, take)?;
        // Somebody may have opened it in between.
        if let Err(error) = check_importable(cluster, image) {
            return claim.release(cluster).and(Err(error));
        }
        claim.settle(cluster)?;
        // `snap purge` removes what is parked, too.
        if let Stage::Parked(layer) = claim.record.stage
            && cluster.snapshot_at(image.id, layer)?.is_none_or(|parked| parked.hidden)
        {
            claim.step(cluster, Step::ForgetParked)?;
        }
        claim.rewind(cluster).map(|()| claim)
    }

    /// One transaction, unless another command has the claim by now.
    fn step(&mut self, cluster: &mut Cluster, step: Step) -> Result<(), Error> {
        let (image, name, Receiving { owner, stage, .. }) =
            (self.image.id, self.image.name.clone(), &self.record);
        *self = Self::by(cluster, Edit::Receive { image, name, owner: *owner, stage: *stage, step })?;
        Ok(())
    }

    /// What a stream brings to this image.
    fn arrival(
        &self,
        cluster: &mut Cluster,
        header: &Header,
        sent: Option<Sent<'_>>,
    ) -> Result<Arrival, Error> {
        let namesake = cluster.snapshot_named(self.image.id, &header.snapshot.name)?;
        let sent = sent.map(|Sent { source, undated, losses }| claim::Sent {
            source: source.to_owned(),
            undated,
            losses,
        });
        Ok(Arrival { namesake: namesake.map(|snapshot| snapshot.lineage.layer), sent, ..arrival(header) })
    }

    /// Waits until all nodes act on the image's last snapshot or rollback.
    pub fn settle(&self, cluster: &mut Cluster) -> Result<(), Error> {
        let changed = cluster.get::<Layers>(&key_of(layers::LAYERS, self.image.id))?;
        changed.map_or(Ok(()), |(_, revision)| cluster.settle(revision))
    }

    /// Up to which byte of the image this stream has been received.
    pub fn reached(&self, header: &Header) -> u64 {
        self.reached_of(&header.key())
    }

    /// The same of the stream with this key.
    pub fn reached_of(&self, key: &str) -> u64 {
        if self.record.stage != Stage::Whole && self.record.stream == key {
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
        let (arrival, reached_bytes) = (self.arrival(cluster, header, sent)?, self.reached(header));
        let (back_to, keep_as) = (start.back_to, start.keep_as.clone());
        self.step(cluster, Step::Begin { arrival, reached_bytes, back_to, keep_as })?;
        self.settle(cluster)
    }

    /// Records how far the stream is durable.
    pub fn checkpoint(&mut self, cluster: &mut Cluster, reached_bytes: u64) -> Result<(), Error> {
        self.step(cluster, Step::Checkpoint(reached_bytes))
    }

    /// All of the stream is durable: the image gets its size and its snapshot.
    pub fn complete(
        &mut self,
        cluster: &mut Cluster,
        header: &Header,
        sent: Option<Sent<'_>>,
    ) -> Result<(), Error> {
        let arrival = self.arrival(cluster, header, sent)?;
        self.step(cluster, Step::Complete(arrival))
    }

    /// Parks what has come of an increment, and makes the image what it was. No write may be in flight.
    pub fn rewind(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let Stage::Changing(_) = self.record.stage else { return Ok(()) };
        self.step(cluster, Step::Rewind)?;
        self.settle(cluster)
    }

    /// Gives up what was received: the parked snapshot, or the whole of a new image.
    pub fn abandon(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let (image, name, owner) = (self.image.id, self.image.name.clone(), self.record.owner);
        match self.record.stage {
            Stage::Filling => cluster.edit(Edit::RemoveClaimed { image, name, owner }),
            Stage::Parked(_) => self.step(cluster, Step::Discard),
            Stage::Whole | Stage::Changing(_) => Ok(()),
        }
    }

    /// Lets others open the image, if it is whole.
    pub fn release(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        if let Stage::Whole | Stage::Parked(_) = self.record.stage {
            self.settle(cluster)?;
            self.step(cluster, Step::Release)?;
        }
        Ok(())
    }
}
