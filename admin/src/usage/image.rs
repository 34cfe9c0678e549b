//! An image's space, counted by its primaries when it is asked for.

use crate::Error;
use crate::cluster::Cluster;
use crate::data::footprint::{Masks, overlay};
use crate::units::{ByteSize, Seconds};
use crate::usage::{Counter, provisioned};
use client::ImageScan;
use placement::layers::{self, ImageOptions, Snapshot};
use placement::{Image, Node};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use wire::layers::{Question, blocks};
use wire::{BLOCK_BYTES, Layer, OBJECT_BYTES};

/// Copies are not counted.
#[derive(Serialize, JsonSchema)]
pub struct ImageSpace {
    provisioned_bytes: u64,
    /// What the image and its snapshots store: the next four together.
    used_bytes: u64,
    /// What no snapshot has.
    head_bytes: u64,
    /// What just one snapshot has.
    snapshot_bytes: u64,
    /// What a snapshot shares with the image or with another snapshot.
    shared_bytes: u64,
    freeing_bytes: u64,
    /// What is read from ancestors, and counted there.
    inherited_bytes: u64,
    /// What just this snapshot has.
    #[serde(skip)]
    pub by_snapshot: BTreeMap<Layer, u64>,
}

impl ImageSpace {
    /// With a snapshot, the provisioned and inherited bytes are the snapshot's.
    pub fn count(
        cluster: &mut Cluster,
        image: &Image,
        snapshot: Option<&Snapshot>,
        limit: Seconds,
    ) -> Result<Self, Error> {
        let ancestors = cluster.ancestors(image.id)?;
        for parent in &ancestors {
            if cluster.snapshot_at(parent.image, parent.layer)?.is_none() && !cluster.sees_all_images()? {
                return Err(super::unknown("this key may not read the clone's ancestors".into()));
            }
        }
        let pools = ancestors.iter().map(|parent| parent.pool).chain([image.pool]).collect();
        let options = cluster.value::<ImageOptions>(&layers::key_of(layers::OPTIONS, image.id))?;
        let counter = Counter::start(cluster, image, &pools, Node::knows_layers, limit)?;
        let mut ask = |pool, image, question| counter.ask(cluster, ImageScan { pool, image, question });
        let space = ask(image.pool, image.id, Question::Space)?.space();
        let disk_bytes = snapshot.map_or(image.disk_bytes(), |snapshot| snapshot.disk_bytes);
        let mut inherited = Masks::new();
        for parent in ancestors.iter().rev() {
            let question = Question::Blocks { snapshot: Some(parent.layer), since: None };
            overlay(&mut inherited, &ask(parent.pool, parent.image, question)?);
        }
        if !inherited.is_empty() {
            let question =
                Question::Blocks { snapshot: snapshot.map(|snapshot| snapshot.lineage.layer), since: None };
            for (index, present, _) in ask(image.pool, image.id, question)?.blocks() {
                inherited.entry(index).and_modify(|mask| *mask &= !present);
            }
        }
        let offsets = inherited.into_iter().flat_map(|(index, mask)| {
            blocks(mask).map(move |block| index * OBJECT_BYTES as u64 + (block * BLOCK_BYTES) as u64)
        });
        Ok(Self {
            provisioned_bytes: provisioned(disk_bytes, options.as_ref(), space.used_bytes()),
            used_bytes: space.used_bytes(),
            head_bytes: space.head_bytes,
            snapshot_bytes: space.snapshot_bytes.values().sum(),
            shared_bytes: space.shared_bytes,
            freeing_bytes: space.garbage_bytes,
            inherited_bytes: (offsets.filter(|offset| *offset < disk_bytes).count() * BLOCK_BYTES) as u64,
            by_snapshot: space.snapshot_bytes,
        })
    }

    /// For a person.
    pub fn lines(&self) -> String {
        let [provisioned, used, head, snapshots, shared, freeing, inherited] = [
            self.provisioned_bytes,
            self.used_bytes,
            self.head_bytes,
            self.snapshot_bytes,
            self.shared_bytes,
            self.freeing_bytes,
            self.inherited_bytes,
        ]
        .map(ByteSize);
        format!(
            "used     {used} of {provisioned} provisioned: {head} by the image alone, {snapshots} by single snapshots\n\
             shared   {shared} with snapshots; {inherited} more inherited from ancestors\n\
             freeing  {freeing}"
        )
    }
}
