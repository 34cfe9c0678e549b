//! The first step of mapping: the image is recorded, with its new owner. From then on no other owner unmaps its device, the device does
//! not release it, and `drystone map watch` starts what it needs.

use super::{SERVED_LIMIT, unmap};
use crate::Error;
use crate::device::{self, Backend, Device};
use crate::error::MapError;
use crate::record::{Record, Store};
use drystone::OpenMode;

/// What has been recorded, and what is needed to undo that.
pub struct Registration {
    pub record: Record,
    asked: Record,
    former: Option<Record>,
}

impl Registration {
    /// Adds what is asked for to the record that there may be. `key` is for the device's own service, if it is in no file.
    pub fn new(store: &Store, backend: &Backend, asked: Record, key: Option<&str>) -> Result<Self, Error> {
        let _lock = store.lock()?;
        free_path(store, backend, &asked)?;

        // A record without a device is that of a command which is still at work, or else stale.
        let device = device::find(backend);
        let former = store
            .record(backend)
            .filter(|_| device.is_some() || store.was_kept_within(backend, SERVED_LIMIT));
        let record = joined(asked.clone(), former.as_ref(), device)?;

        if let Some(key) = key.filter(|_| record.socket == asked.socket) {
            store.keep_key(&record.socket, key)?;
        }
        if device.is_none() && former.is_none() {
            store.forget(backend, None)?;
        }
        store.keep(backend, &record)?;
        Ok(Self { record, asked, former })
    }

    /// Takes it back, and leaves what others have recorded meanwhile.
    pub fn undo(self, store: &Store, backend: &Backend) -> Result<(), Error> {
        let _lock = store.lock()?;
        let Some(Record { mut owners, .. }) = store.record(backend) else { return Ok(()) };

        let was_owner = |owner| self.former.iter().any(|former| former.owners.iter().any(|had| had == owner));
        for owner in self.asked.owners.iter().filter(|owner| !was_owner(*owner)) {
            owners.remove(owner);
        }

        let has_device = device::find(backend).is_some();
        if !has_device && (owners.is_empty() || owners == self.asked.owners) {
            return store.forget(backend, Some(&self.record));
        }
        store.keep(backend, &Record { owners, ..self.former.unwrap_or(self.record) })
    }
}

fn mode_of(record: &Record) -> OpenMode {
    record.service.as_ref().map_or(OpenMode::Exclusive, |service| service.mode)
}

/// The record that serves both those who have mapped an image and who asks for it now.
fn joined(mut asked: Record, former: Option<&Record>, device: Option<Device>) -> Result<Record, MapError> {
    asked.driver = device.map_or(asked.driver, |device| device.driver);
    let Some(former) = former else { return Ok(asked) };

    if device.is_some() && (former.service.is_some() || asked.service.is_some()) {
        if mode_of(former) != mode_of(&asked) {
            return Err(MapError::MappedOtherwise {
                image: asked.image,
                how: "and differs in --shared or --read-only",
            });
        }
        asked.socket.clone_from(&former.socket);
        asked.service.clone_from(&former.service);
    }

    // Whoever has asked for a device that holds its image all the time keeps that.
    let owners = former.owners.living();
    asked.on_demand &= former.on_demand || owners.is_empty();
    for owner in owners.iter() {
        asked.owners.add(owner.clone());
    }
    Ok(asked)
}

/// Makes way for a record's link. It may still be that of a removed image of the same name, whose device is about to be unmapped.
fn free_path(store: &Store, backend: &Backend, asked: &Record) -> Result<(), Error> {
    let Some(device) = Device::at(&store.link_path(asked)?) else { return Ok(()) };
    let Some(other) = device::backend_of(device).filter(|other| other != backend) else { return Ok(()) };
    let Some(record) = store.record(&other).filter(|record| record.link().ok() == asked.link().ok()) else {
        return Ok(());
    };

    if !other.has_cluster_of(backend) && (record.service.is_some() || asked.service.is_some()) {
        return Err(
            MapError::MappedOtherwise { image: asked.image.clone(), how: "from another cluster" }.into()
        );
    }
    if record.on_demand && device::users(device).is_empty() {
        unmap::remove(store, &other, Some(&record))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::Driver;
    use crate::record::OwnService;
    use std::path::Path;

    fn record(owner: Option<&str>, on_demand: bool) -> Record {
        let mut record = Record { on_demand, ..Record::new("vm1", Path::new("/host"), Driver::Nbd) };
        if let Some(owner) = owner {
            record.owners.add(owner.parse().unwrap());
        }
        record
    }

    fn with_service(mode: OpenMode, socket: &str) -> Record {
        let service = Some(OwnService { cluster: None, key_file: None, mode });
        Record { service, socket: socket.into(), ..record(Some("a"), true) }
    }

    fn join(asked: Record, former: &Record) -> Result<Record, MapError> {
        joined(asked, Some(former), Some(Device::nbd(0)))
    }

    #[test]
    fn a_device_is_on_demand_only_if_all_its_owners_agree() {
        for (former, asked) in [(false, false), (false, true), (true, false), (true, true)] {
            let both = join(record(Some("b"), asked), &record(Some("a"), former)).unwrap();
            assert_eq!(both.on_demand, former && asked);
            assert_eq!(both.owners.to_string(), "a, b");
        }
        assert!(
            join(record(Some("b"), true), &record(None, false)).unwrap().on_demand,
            "a record without owners"
        );
    }

    #[test]
    fn a_device_keeps_its_service_and_is_not_both_shared_and_exclusive() {
        let shared = with_service(OpenMode::ReadWrite, "/first");
        assert_eq!(
            join(with_service(OpenMode::ReadWrite, "/second"), &shared).unwrap().socket,
            Path::new("/first")
        );
        assert!(join(record(Some("b"), true), &shared).is_err());
        assert!(join(shared.clone(), &record(Some("b"), true)).is_err());
        assert!(joined(shared, Some(&record(Some("b"), true)), None).is_ok(), "there is no device");
    }
}
