//! The records of `placement::files`, parsed: a part of the `View`.

use super::{View, ViewChange, id_after, parse, set};
use crate::flushes::{FlushError, FlushProgress, FlushRequester, LeaderRecord};
use crate::mounts::{MOUNTS, NodeMounts};
use crate::s3_endpoint::{Claimant, DomainOwners, EndpointSettings, S3_ENDPOINT};
use crate::services::Record;
use placement::files::{self, FsOptions, Kind, Leader, Network, S3Service, Service, ServiceRecord};
use placement::losses::KnownLosses;
use placement::{Image, ImageState};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::KeyValue;
use wire::{ImageId, NodeId, Revision};

#[derive(Debug, Default)]
pub struct FileMap {
    /// The leaders of the file systems and stores that have one.
    pub leaders: BTreeMap<ImageId, Leader>,
    /// Those of them that flush ahead of a snapshot.
    pub flushes: BTreeMap<ImageId, FlushProgress>,
    /// The date of the next work that the leaders of stores have announced.
    pub work_due_ms: BTreeMap<ImageId, u64>,
    flush_requests: BTreeMap<(ImageId, FlushRequester), Revision>,
    /// The services that run, by their session as keys have it.
    pub services: BTreeMap<String, Service>,
    /// How the services answer S3, by their session.
    pub s3: BTreeMap<String, S3Service>,
    /// The whole records of the services, by their session.
    pub records: BTreeMap<String, Record>,
    /// The FUSE mounts among the clients of each node.
    pub mounts: BTreeMap<NodeId, NodeMounts>,
    /// The volumes for whose leaders the clients of each node wait.
    pub(crate) wanted: BTreeMap<NodeId, BTreeSet<ImageId>>,
    /// The service address.
    pub address: Option<Network>,
    /// The session of the service that has it.
    pub address_holder: Option<String>,
    pub s3_endpoint: EndpointSettings,
    pub losses: KnownLosses,
    /// The volumes that each node gives no more space.
    over_quota: BTreeMap<NodeId, BTreeSet<ImageId>>,
}

impl FileMap {
    /// Applies the change of a key; `None` if it belongs elsewhere.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Option<ViewChange> {
        if let Some(image) = files::parse_leader_key(name) {
            set(&mut self.leaders, image, item.and_then(parse));
            set(&mut self.flushes, image, item.and_then(FlushProgress::of));
            set(&mut self.work_due_ms, image, item.and_then(|item| parse::<LeaderRecord>(item)?.work_due_ms));
        } else if let Some(request) = FlushRequester::parse_key(name) {
            set(&mut self.flush_requests, request, item.map(|item| item.mod_revision));
        } else if let Some(session) = name.strip_prefix(files::SERVICES) {
            let record: Option<ServiceRecord> = item.and_then(parse);
            let (service, s3) = record.map(|record| (record.service, record.s3)).unzip();
            set(&mut self.services, session.to_owned(), service);
            set(&mut self.s3, session.to_owned(), s3.flatten());
            set(&mut self.records, session.to_owned(), item.and_then(parse));
        } else if let Some(node) = id_after(name, MOUNTS) {
            set(&mut self.mounts, node, item.and_then(parse));
        } else if let Some(node) = id_after(name, crate::wanted::WANTED) {
            set(&mut self.wanted, node, item.and_then(parse));
        } else if let Some(node) = id_after(name, placement::quotas::OVER_QUOTA) {
            set(&mut self.over_quota, node, item.and_then(parse));
        } else if name == S3_ENDPOINT {
            self.s3_endpoint = item.and_then(parse).unwrap_or_default();
            return Some(ViewChange::Settings);
        } else if name == files::ADDRESS {
            self.address = item.and_then(parse);
        } else if name == files::ADDRESS_HOLDER {
            self.address_holder = item.map(|item| item.value.trim_matches('"').to_owned());
        } else if self.losses.apply(name, item.map(|item| item.value.as_str())) {
            return Some(ViewChange::Settings);
        } else {
            return None;
        }
        Some(ViewChange::Other)
    }

    /// The newest request to flush a file system, or 0.
    pub fn flush_request(&self, image: ImageId) -> Revision {
        let requests =
            FlushRequester::ALL.iter().filter_map(|requester| self.flush_requests.get(&(image, *requester)));
        requests.max().copied().unwrap_or_default()
    }

    /// Whether a volume's pool, or a key that owns it, has reached its quota of bytes.
    pub fn is_over_quota(&self, volume: ImageId) -> bool {
        self.over_quota.values().any(|volumes| volumes.contains(&volume))
    }

    /// For each service that may lead, whether it takes further volumes only on demand.
    pub fn leads_on_demand(&self) -> impl Iterator<Item = bool> {
        let leading = self.records.values().filter(|record| record.service.may_lead);
        leading.map(|record| record.details.leads_on_demand)
    }

    /// The services that answer S3.
    pub fn gateways(&self) -> impl Iterator<Item = (&Service, &S3Service)> + Clone {
        let with_s3 = self.s3.iter().filter(|(_, s3)| s3.address.is_some());
        with_s3.filter_map(|(session, s3)| Some((self.services.get(session)?, s3)))
    }
}

impl View {
    /// The file systems outside the trash, with their options.
    pub fn file_systems(&self) -> impl Iterator<Item = (&Image, FsOptions)> {
        self.volumes(Kind::FileSystem)
    }

    /// The volumes of a kind outside the trash, with their options.
    pub fn volumes(&self, kind: Kind) -> impl Iterator<Item = (&Image, FsOptions)> {
        let records = self.index.volumes.iter().filter_map(|id| self.image_records.get(id));
        let volumes = records.filter(move |image| Kind::of(&image.name) == Some(kind));
        volumes.map(|image| (image, self.fs_options(image.id)))
    }

    /// Like [`Self::volumes`], as clients meet them: a store without a port of its own has the shared one, if it has a name there.
    pub fn offered_volumes(&self, kind: Kind) -> impl Iterator<Item = (&Image, FsOptions)> {
        self.volumes(kind).map(move |(image, mut options)| {
            if kind == Kind::Store {
                options.port = self.files.s3_endpoint.port_of(&options);
            }
            (image, options)
        })
    }

    /// The owners of the domains of all stores in this view.
    pub fn domain_owners(&self) -> DomainOwners {
        let stores = Vec::from_iter(self.volumes(Kind::Store));
        let claimants = stores.iter().filter_map(|(image, options)| {
            let name = image.name.strip_prefix(Kind::Store.prefix())?;
            Some(Claimant { store: image.id, name, domains: &options.domains })
        });
        DomainOwners::new(&self.files.s3_endpoint, claimants)
    }

    /// Whether an image is a file system without a leader that a service is about to take over.
    pub fn awaits_takeover(&self, image: ImageId) -> bool {
        let is_file_system = |record: &Image| {
            Kind::of(&record.name) == Some(Kind::FileSystem) && record.state() == ImageState::Ready
        };
        let can_lead = |service: &Service| service.may_lead && !service.failures.contains_key(&image);

        self.image_records.get(&image).is_some_and(is_file_system)
            && !self.files.leaders.contains_key(&image)
            && !self.fs_options(image).stopped
            && !self.is_idle(image)
            && self.files.services.values().any(can_lead)
    }

    /// Fails if an image that nobody can be asked to flush may have buffered writes.
    pub fn check_unbuffered(
        &self,
        image: ImageId,
        is_mounted: impl FnOnce() -> bool,
    ) -> Result<(), FlushError> {
        let kind = self.image_records.get(&image).and_then(|record| Kind::of(&record.name));
        let has_been_led = self.hold(image).is_some();

        if kind != Some(Kind::FileSystem) || !has_been_led {
            Ok(())
        } else if self.files.leaders.contains_key(&image) {
            Err(FlushError::Unsupported)
        } else if !self.fs_options(image).stopped {
            if self.is_idle(image) && !is_mounted() { Ok(()) } else { Err(FlushError::NoLeader) }
        } else if is_mounted() {
            Err(FlushError::Stopped)
        } else {
            Ok(())
        }
    }

    fn fs_options(&self, image: ImageId) -> FsOptions {
        self.layers.options.get(&image).map(|options| options.fs.clone()).unwrap_or_default()
    }

    /// What an image may come to take: a disk its size, and a volume its quota. One without a quota counts as what it takes.
    pub(super) fn promised_bytes(&self, image: &Image) -> u64 {
        let trashed = self.layers.options.get(&image.id).and_then(|options| options.trashed.as_ref());
        if !files::is_volume(trashed.map_or(&image.name, |trashed| &trashed.name)) {
            return image.size_bytes;
        }

        let used = self.files.leaders.get(&image.id).map_or(0, |leader| leader.used_bytes);
        self.fs_options(image.id).quota_bytes.unwrap_or(used)
    }
}
