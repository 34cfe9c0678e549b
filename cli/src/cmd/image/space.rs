//! An image's space, counted by its primaries when it is asked for.

use crate::cluster::Cluster;
use crate::deadline::Deadline;
use crate::error::CliError;
use crate::units::{ByteSize, Seconds};
use client::{IoError, Survey};
use placement::layers::Snapshot;
use placement::{Image, Node, PgRecord, key};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::layers::{Question, blocks};
use wire::{BLOCK_BYTES, Layer, OBJECT_BYTES, PoolId};

/// Copies are not counted.
#[derive(Serialize)]
pub(super) struct ImageSpace {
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
    #[serde(skip)]
    pub by_snapshot: BTreeMap<Layer, u64>,
}

fn unknown(why: String) -> CliError {
    CliError::Refused { what: "count the space".into(), why }
}

/// Refuses where the map shows that waiting for an answer is in vain.
fn check_answers(cluster: &mut Cluster, pools: BTreeSet<PoolId>) -> Result<(), CliError> {
    if let Some(old) = cluster.list::<Node>(key::NODES)?.iter().find(|node| !node.knows_layers()) {
        return Err(unknown(format!("node {} has version {}", old.id, old.version)));
    }
    for pool in pools {
        if cluster.list::<PgRecord>(&key::pgs_of(pool))?.iter().any(|record| record.primary_session.is_none())
        {
            return Err(unknown("not all placement groups serve: see `drystone explain pg`".into()));
        }
    }
    Ok(())
}

impl ImageSpace {
    /// With a snapshot, the provisioned and inherited bytes are the snapshot's.
    pub(super) fn count(
        cluster: &mut Cluster,
        image: &Image,
        snapshot: Option<&Snapshot>,
        limit: Seconds,
    ) -> Result<Self, CliError> {
        let ancestors = cluster.ancestors(image.id)?;
        check_answers(cluster, ancestors.iter().map(|parent| parent.pool).chain([image.pool]).collect())?;
        let (open, deadline) = (
            cluster.open_exactly(image, client::OpenMode::Maintenance)?,
            Deadline::after(Duration::from_secs(limit.0)),
        );
        let mut ask =
            |pool, image, question| match cluster
                .survey(open, Survey { pool, image, question }, || deadline.passed())
            {
                Err(CliError::Survey(IoError::TimedOut)) => {
                    Err(unknown(format!("no answer within {limit}: see --timeout")))
                }
                answer => answer,
            };
        let space = ask(image.pool, image.id, Question::Space)?.space();
        let provisioned_bytes = snapshot.map_or(image.disk_bytes(), |snapshot| snapshot.disk_bytes);
        let mut inherited: BTreeMap<u64, u32> = BTreeMap::new();
        for parent in ancestors.iter().rev() {
            let question = Question::Blocks { snapshot: Some(parent.layer), since: None };
            for (index, present, data) in ask(parent.pool, parent.image, question)?.blocks() {
                let mask = inherited.entry(index).or_default();
                *mask = *mask & !present | data;
            }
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
            provisioned_bytes,
            used_bytes: space.used_bytes(),
            head_bytes: space.head_bytes,
            snapshot_bytes: space.snapshot_bytes.values().sum(),
            shared_bytes: space.shared_bytes,
            freeing_bytes: space.garbage_bytes,
            inherited_bytes: (offsets.filter(|offset| *offset < provisioned_bytes).count() * BLOCK_BYTES)
                as u64,
            by_snapshot: space.snapshot_bytes,
        })
    }

    /// For a person.
    pub(super) fn lines(&self) -> String {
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
