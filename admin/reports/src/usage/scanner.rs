//! Sends scans to the primaries, all under one deadline.

use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, OpenImage};
use admin_cluster::units::Seconds;
use client::{ImageScan, IoError, OpenMode, ScanResult};
use placement::{Image, PgRecord, key};
use std::collections::BTreeSet;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::layers::Question;
use wire::{ImageId, PoolId};

pub(super) struct SpaceScanner {
    /// A scan is submitted through an open image, which need not be the one that is scanned.
    via: OpenImage,
    deadline: Deadline,
    timeout: Seconds,
}

impl SpaceScanner {
    /// Fails at once if the map shows that no answer would come: a placement group has no primary.
    pub(super) fn start(
        cluster: &mut Cluster,
        via: &Image,
        pools: &BTreeSet<PoolId>,
        timeout: Seconds,
    ) -> Result<Self, Error> {
        for pool in pools {
            let records: Vec<PgRecord> = cluster.list(&key::pgs_of(*pool))?;
            if records.iter().any(|record| record.primary_session.is_none()) {
                return Err(cannot_count("not all placement groups serve: see `drystone explain pg`".into()));
            }
        }

        let via = cluster.open_exactly(via, OpenMode::Maintenance)?;
        Ok(Self { via, deadline: Deadline::after(Duration::from_secs(timeout.0)), timeout })
    }

    pub(super) fn scan(
        &self,
        cluster: &mut Cluster,
        pool: PoolId,
        image: ImageId,
        question: Question,
    ) -> Result<ScanResult, Error> {
        let scan = ImageScan { pool, image, question };
        match cluster.scan(self.via, scan, None, || self.deadline.passed()) {
            Err(Error::Scan(IoError::TimedOut)) => {
                Err(cannot_count(format!("no answer within {}", self.timeout)))
            }
            result => result,
        }
    }
}

pub(super) fn cannot_count(reason: String) -> Error {
    Error::refused("count the space", reason)
}
