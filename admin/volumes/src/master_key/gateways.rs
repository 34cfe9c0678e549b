//! Whether the gateways of a store have the master key that a change will make it need.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::plan::Plan;
use meta::txn::some_of;
use placement::files::SERVICES;
use s3_protocol::KeyId;
use std::time::Duration;
use wire::ImageId;

/// How long the gateways get to read a file that has just been copied, and to say so.
const RELOAD_LIMIT: Duration = Duration::from_secs(5);

/// The hosts of a store's gateways, by what they know of one master key.
#[derive(Default)]
pub(super) struct KeyCoverage {
    pub having: Vec<String>,
    /// Those that lack it, and serve the store's encrypted objects so far.
    pub losing: Vec<String>,
    /// Those that lack it, and the store's present key too.
    pub lacking: Vec<String>,
    /// Those that do not say which keys they have.
    pub unknown: Vec<String>,
}

impl KeyCoverage {
    /// Waits a moment while a gateway would lose the store. `present` is the store's key, if it has one.
    pub(super) fn read(
        cluster: &mut Cluster,
        store: ImageId,
        present: Option<KeyId>,
        next: KeyId,
    ) -> Result<Self, Error> {
        cluster.wait_until(RELOAD_LIMIT, |cluster, is_late| {
            let coverage = Self::read_once(cluster, store, present, next)?;
            Ok((is_late || coverage.losing.is_empty()).then_some(coverage))
        })
    }

    fn read_once(
        cluster: &mut Cluster,
        store: ImageId,
        present: Option<KeyId>,
        next: KeyId,
    ) -> Result<Self, Error> {
        let view = cluster.keys(&[SERVICES.to_owned()])?.view()?;
        let serves_now = |ids: &[String]| present.map_or(!ids.is_empty(), |id| ids.contains(&id.to_string()));

        let mut coverage = Self::default();
        for record in view.files.records.values().filter(|record| record.serves_store(store)) {
            let hosts = match record.master_keys() {
                Some(ids) if ids.contains(&next.to_string()) => &mut coverage.having,
                Some(ids) if serves_now(ids) => &mut coverage.losing,
                Some(_) => &mut coverage.lacking,
                None => &mut coverage.unknown,
            };
            hosts.push(record.service.host.clone());
        }
        Ok(coverage)
    }

    /// Warns of each gateway that is not known to have the key.
    pub(super) fn warn(&self, plan: &mut Plan, key: KeyId) {
        let without = [&self.losing[..], &self.lacking].concat();
        if !without.is_empty() {
            plan.warn(format!(
                "the gateways on {} lack master key {key}, and cannot serve encrypted objects until they get it",
                some_of(&without)
            ));
        }
        if !self.unknown.is_empty() {
            plan.warn(format!(
                "the gateways on {} do not say whether they have master key {key}",
                some_of(&self.unknown)
            ));
        }
    }
}
