//! What `drystone map ls` shows. It needs neither the service nor the cluster.

use crate::device::{self, Backend, Device};
use crate::record::{Owners, Record, Store};
use serde::Serialize;
use std::path::PathBuf;

/// An image that is mapped, or will be after a restart.
#[derive(Default, Serialize)]
pub struct Line {
    /// Its name.
    pub image: String,
    /// The link to its device.
    pub path: Option<PathBuf>,
    /// The device.
    pub device: Option<Device>,
    /// The device's size.
    pub size_bytes: u64,
    /// It is mapped again after a restart.
    pub persist: bool,
    /// Who uses the device; `None` if nobody has looked.
    pub used: Option<Vec<String>>,
    /// Why the device does not serve, as `drystone map watch` has last found.
    pub problem: Option<String>,
    /// The device holds its image only while somebody has it open.
    pub on_demand: bool,
    /// It does not hold it now.
    pub idle: bool,
    /// For whom it is mapped.
    pub owners: Owners,
    /// The device can grow while it is open.
    pub resizable: bool,
}

impl Line {
    fn of_record(store: &Store, record: &Record) -> Self {
        Self {
            image: record.image.clone(),
            persist: store.is_lasting(&record.image),
            on_demand: record.on_demand,
            owners: record.owners.living(),
            resizable: record.driver.can_resize(),
            ..Self::default()
        }
    }

    fn of_device(store: &Store, device: Device, backend: &Backend) -> Self {
        let recorded = match store.record(backend) {
            Some(record) => Self { path: store.link_path(&record).ok(), ..Self::of_record(store, &record) },
            // A device whose record is lost has its identity still.
            None => Self { image: backend.as_str().to_owned(), ..Self::default() },
        };
        Self {
            device: Some(device),
            size_bytes: device::size_bytes(device),
            problem: store.told(backend),
            idle: store.idleness(backend).is_some(),
            resizable: device.driver.can_resize(),
            ..recorded
        }
    }
}

/// Lists all images, or one. Finding their users reads the open files and mounts of every process.
pub fn list(only: Option<&str>, no_users: bool) -> Vec<Line> {
    let store = &Store::of_host();
    let devices = device::ours();
    let mut lines =
        Vec::from_iter(devices.iter().map(|(device, backend)| Line::of_device(store, *device, backend)));
    for record in store.all_lasting() {
        if !lines.iter().any(|line| line.image == record.image) {
            lines.push(Line::of_record(store, &record));
        }
    }
    lines.retain(|line| only.is_none_or(|only| line.image == only));

    if !no_users {
        let users = device::users_of(lines.iter().filter_map(|line| line.device));
        for line in &mut lines {
            let own = line.device.and_then(|device| users.get(&device));
            line.used = Some(own.into_iter().flatten().map(ToString::to_string).collect());
        }
    }
    lines
}
