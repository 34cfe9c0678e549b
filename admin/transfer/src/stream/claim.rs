//! The claim of a command on the target of a stream. `meta::txn::edit::claim` has its transactions.

use super::exposure::scope_of;
use super::format::Header;
use super::receive::{Preparation, SendInfo, StreamTarget, Takeover};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::users::check_importable;
use meta::backup::txn::standby::Upstream;
use meta::txn::edit::Edit;
use meta::txn::edit::claim::{ClaimedImage, ImportStep, IncomingSnapshot};
use placement::layers::{self, Layers, Receiving, Stage, key_of};
use placement::{Image, ImageState};
use support_os::random_u128;
use wire::{ImageId, Layer};

fn arrival(header: &Header, sent: Option<SendInfo<'_>>) -> IncomingSnapshot {
    IncomingSnapshot {
        stream: header.key(),
        name: header.snapshot.name.clone(),
        origin: header.snapshot.id.clone(),
        disk_bytes: header.disk_bytes,
        created_ms: header.created_ms,
        namesake: None,
        sent: sent.map(|sent| sent.record.clone()),
    }
}

/// The exclusive right to change an image.
pub struct Claim {
    pub image: Image,
    pub record: Receiving,
}

impl Claim {
    fn commit(cluster: &mut Cluster, edit: Edit) -> Result<Self, Error> {
        let (image, record): ClaimedImage = cluster.edit(edit)?;
        Ok(Self { image, record })
    }

    /// The edit that creates the image of a first stream, as a clone of `parent` if that is given.
    pub fn creation(
        target: StreamTarget<'_>,
        pool: &str,
        parent: Option<(ImageId, Layer)>,
        header: &Header,
    ) -> Result<Edit, Error> {
        Ok(Edit::CreateClaimed {
            pool: pool.to_owned(),
            names_pool: target.names_pool.map(str::to_owned),
            name: target.name.to_owned(),
            owner: random_u128()? as u64,
            arrival: arrival(header, target.sent),
            parent,
        })
    }

    /// Creates the image of a first stream.
    pub fn create(
        cluster: &mut Cluster,
        target: StreamTarget<'_>,
        pool: &str,
        parent: Option<(ImageId, Layer)>,
        header: &Header,
    ) -> Result<Self, Error> {
        let claim = Self::commit(cluster, Self::creation(target, pool, parent, header)?)?;
        if parent.is_some() {
            claim.settle(cluster)?;
        }
        Ok(claim)
    }

    /// Claims an image that nobody has open, taking over from a killed command if need be. A half-applied incremental stream is
    /// rolled back, so only an image that is still new can be incomplete afterwards.
    pub fn take(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        Self::take_over(cluster, image, Takeover::IfIdle)
    }

    /// Like `take`, but may fence an import that is still connected.
    pub fn take_over(cluster: &mut Cluster, image: &Image, takeover: Takeover<'_>) -> Result<Self, Error> {
        Self::take_for(cluster, image, takeover, None)
    }

    /// Like `take_over`. With `upstream`, the image must be its standby.
    pub fn take_for(
        cluster: &mut Cluster,
        image: &Image,
        takeover: Takeover<'_>,
        upstream: Option<&Upstream>,
    ) -> Result<Self, Error> {
        // Only imports can have an importing image open, and a new claim fences those. A demotion has fenced a standby's users.
        let is_forced = image.state() == ImageState::Importing
            && (upstream.is_some() || takeover.fences(cluster, image)?);
        let check = |cluster: &mut Cluster| if is_forced { Ok(()) } else { check_importable(cluster, image) };

        let owner = random_u128()? as u64;
        let take = match upstream {
            Some(upstream) => Edit::ClaimStandby { image: image.id, owner, upstream: upstream.clone() },
            None => Edit::Claim { image: image.id, name: image.name.clone(), owner },
        };
        check(cluster)?;
        let mut claim: Self = {
            // The import may have ended meanwhile, and somebody may have opened the image.
            let is_still_importing = |cluster: &mut Cluster| {
                if is_forced && cluster.image_by_id(image.id)?.state() != ImageState::Importing {
                    return check_importable(cluster, image);
                }
                Ok(())
            };
            let (image, record): ClaimedImage = cluster.edit_if(take, is_still_importing)?;
            Self { image, record }
        };

        // Somebody may have opened the image between the check and the claim.
        if let Err(error) = check(cluster) {
            claim.release(cluster)?;
            return Err(error);
        }
        claim.settle(cluster)?;

        // `snap purge` also removes a parked snapshot.
        if let Stage::Parked(layer) = claim.record.stage
            && cluster.snapshot_at(image.id, layer)?.is_none_or(|parked| parked.hidden)
        {
            claim.step(cluster, ImportStep::ForgetParked)?;
        }

        claim.rewind(cluster)?;
        Ok(claim)
    }

    /// Commits one step. It fails if another command has taken the claim over.
    fn step(&mut self, cluster: &mut Cluster, step: ImportStep) -> Result<(), Error> {
        let edit = Edit::Receive {
            image: self.image.id,
            name: self.image.name.clone(),
            owner: self.record.owner,
            stage: self.record.stage,
            step,
        };
        *self = Self::commit(cluster, edit)?;
        Ok(())
    }

    /// Describes the snapshot that a stream adds to this image.
    fn arrival(
        &self,
        cluster: &mut Cluster,
        header: &Header,
        sent: Option<SendInfo<'_>>,
    ) -> Result<IncomingSnapshot, Error> {
        let namesake = cluster.snapshot_named(self.image.id, &header.snapshot.name)?;
        let mut arrival = arrival(header, sent);
        arrival.namesake = namesake.map(|snapshot| snapshot.lineage.layer);

        if let Some(sent) = &mut arrival.sent {
            let [source_scope, _] = sent.scopes;
            sent.scopes = [source_scope, scope_of(self.image.id, &cluster.ancestors(self.image.id)?)];
        }
        Ok(arrival)
    }

    /// Waits until all nodes act on the image's last snapshot or rollback.
    pub fn settle(&self, cluster: &mut Cluster) -> Result<(), Error> {
        if let Some((_, revision)) = cluster.get::<Layers>(&key_of(layers::LAYERS, self.image.id))? {
            cluster.settle(revision)?;
        }
        Ok(())
    }

    /// The offset in the image up to which this stream has been received.
    pub fn reached(&self, header: &Header) -> u64 {
        self.reached_by_key(&header.key())
    }

    /// Like `reached`, for the stream with this [`Header::key`].
    pub fn reached_by_key(&self, key: &str) -> u64 {
        if self.record.stage != Stage::Whole && self.record.stream == key {
            self.record.reached_bytes
        } else {
            0
        }
    }

    /// Saves the state to roll back to, and resumes from what is parked of this stream. Parked data of another stream is discarded.
    pub fn begin(
        &mut self,
        cluster: &mut Cluster,
        header: &Header,
        preparation: &Preparation,
        sent: Option<SendInfo<'_>>,
    ) -> Result<(), Error> {
        let begin = ImportStep::Begin {
            arrival: self.arrival(cluster, header, sent)?,
            reached_bytes: self.reached(header),
            back_to: preparation.back_to,
            keep_as: preparation.keep_as.clone(),
        };
        self.step(cluster, begin)?;
        self.settle(cluster)
    }

    /// Records how far the stream is durable.
    pub fn checkpoint(&mut self, cluster: &mut Cluster, reached_bytes: u64) -> Result<(), Error> {
        self.step(cluster, ImportStep::Checkpoint(reached_bytes))
    }

    /// Gives the image its final size and its snapshot. All of the stream must be durable.
    pub fn complete(
        &mut self,
        cluster: &mut Cluster,
        header: &Header,
        sent: Option<SendInfo<'_>>,
    ) -> Result<(), Error> {
        let arrival = self.arrival(cluster, header, sent)?;
        self.step(cluster, ImportStep::Complete(arrival))
    }

    /// Parks what has arrived of an incremental stream in a snapshot, and rolls the image back. No write may be in flight.
    pub fn rewind(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let Stage::Changing(_) = self.record.stage else { return Ok(()) };
        self.step(cluster, ImportStep::Rewind)?;
        self.settle(cluster)
    }

    /// Gives up what was received: the parked snapshot, or the whole of a new image.
    pub fn abandon(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        match self.record.stage {
            Stage::Filling => cluster.edit(Edit::RemoveClaimed {
                image: self.image.id,
                name: self.image.name.clone(),
                owner: self.record.owner,
            }),
            Stage::Parked(_) => self.step(cluster, ImportStep::Discard),
            Stage::Whole | Stage::Changing(_) => Ok(()),
        }
    }

    /// Lets others open the image, if it is whole.
    pub fn release(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        if let Stage::Whole | Stage::Parked(_) = self.record.stage {
            self.settle(cluster)?;
            self.step(cluster, ImportStep::Release)?;
        }
        Ok(())
    }
}
