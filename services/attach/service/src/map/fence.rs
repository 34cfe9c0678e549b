//! A device whose image has passed to another host, or got other contents, stays fenced until it is unmapped: what the kernel has
//! cached of it is stale.
//!
//! Storage nodes fence a client, but a restarted service is a new client, and would get the image once it is free again. So each
//! device has a note of the first hold number that can be its own, and the cluster remembers which hosts have lost an image. A
//! second note has the generation of the image that the device shows.

use super::{Directory, export};
use crate::Error;
use crate::device::{self, Backend};
use crate::error::MapError;
use crate::own_image::{boot_id, has_ended, refused_use};
use crate::record::{Record, Store};
use attach_nbd::tokens::why_refused;
use client::{AdminError, HoldRecords, Machine, Pin};
use placement::{Hold, key};
use reactor::WallMs;
use rustix::net::sockopt::socket_peercred;
use support_os::deadline::wall_ms;
use support_os::host_name;
use wire::HoldNumber;

impl Directory {
    /// Who holds an image, or did so last.
    fn hold(&mut self, backend: &Backend) -> Result<Option<Hold>, Error> {
        let Some(image) = backend.image() else { return Ok(None) };
        Ok(self.cluster.value(&key::hold(image))?)
    }

    /// Whether the process at a record's socket holds its image, for another program of this host.
    pub(super) fn is_held_by_service(&mut self, record: &Record) -> Result<bool, Error> {
        let backend = self.backend(&record.image)?;
        let is_here = |hold: &Hold| !hold.free && hold.program.host == host_name();
        let Some(hold) = self.hold(&backend)?.filter(is_here) else { return Ok(false) };

        let service = socket_peercred(export::connect(&record.socket)?);
        Ok(service.is_ok_and(|service| service.pid.as_raw_pid().cast_unsigned() == hold.program.pid))
    }

    /// The error behind a service's refusal of an image, if it is about the image's hold.
    pub(super) fn parse_refusal(&mut self, backend: &Backend, text: &str) -> Option<AdminError> {
        let id = backend.image()?;
        let items = self.cluster.range(&key::hold(id)).ok()?;
        HoldRecords { id, items: &items }.parse_refusal(text)
    }

    /// Why a new device must not write to an image that is migrating from this host. The attach service cannot tell it from a device
    /// that reconnects. Ask before opening, which would replace the reservation.
    pub(super) fn refusal_of_new_device(&mut self, backend: &Backend) -> Result<Option<AdminError>, Error> {
        let Some(id) = backend.image() else { return Ok(None) };
        let items = self.cluster.range(&key::hold(id))?;
        let machine = Machine { host: host_name(), boot_id: boot_id() };
        Ok(HoldRecords { id, items: &items }.refusal_of_new_user(&machine, WallMs(wall_ms()), has_ended()))
    }

    /// Refuses a new device the admission that an earlier user has left behind. Ask before opening: the attach service would take the
    /// device for that user.
    pub(super) fn refuse_after_failed_migration(
        &mut self,
        backend: &Backend,
        name: &str,
    ) -> Result<(), Error> {
        let Some(id) = backend.image() else { return Ok(()) };
        let items = self.cluster.range(&key::hold(id))?;
        let machine = Machine { host: host_name(), boot_id: boot_id() };
        let refusal = HoldRecords { id, items: &items }.refusal_after_failed_migration(
            &machine,
            WallMs(wall_ms()),
            has_ended(),
        );
        refusal.map_or(Ok(()), |source| Err(refused_use(name, source)))
    }

    /// Refuses an image that another host has not given back, be that host silent or not.
    pub(super) fn refuse_takeover(&mut self, backend: &Backend, name: &str) -> Result<(), Error> {
        let Some(id) = backend.image() else { return Ok(()) };
        let items = self.cluster.range(&key::hold(id))?;
        let refusal =
            HoldRecords { id, items: &items }.refusal_without_takeover(&host_name(), WallMs(wall_ms()));
        refusal.map_or(Ok(()), |source| Err(refused_use(name, source)))
    }

    /// What to note for a device whose image has just been opened. The destination of a migration has yet to get its number.
    pub(super) fn first_hold(&mut self, backend: &Backend) -> Result<HoldNumber, Error> {
        Ok(match self.hold(backend)? {
            Some(hold) if !hold.free && hold.program.host == host_name() => hold.number,
            other => HoldNumber(other.map_or(0, |hold| hold.number.0) + 1),
        })
    }

    /// How often an image's contents were replaced. Those of a snapshot never are.
    pub(super) fn generation(&mut self, backend: &Backend) -> Result<u64, Error> {
        let Some(image) = backend.image() else { return Ok(0) };
        Ok(self.cluster.value(&key::generation(image))?.unwrap_or(0))
    }

    /// The generation to note for a device whose image has just been opened: the one that it has shown so far, if any.
    pub(super) fn shown_generation(&mut self, store: &Store, backend: &Backend) -> Result<u64, Error> {
        device::find(backend).and(store.generation(backend)).map_or_else(|| self.generation(backend), Ok)
    }

    /// Whether a device's image has got other contents since it was mapped.
    pub(super) fn is_replaced(&mut self, store: &Store, backend: &Backend) -> Result<bool, Error> {
        let Some(noted) = device::find(backend).and(store.generation(backend)) else { return Ok(false) };
        Ok(self.generation(backend)? != noted)
    }

    /// Refuses a name that has gone to another image or snapshot. Ask before opening, which would take that image, and after it.
    pub(super) fn check_name(&mut self, backend: &Backend, name: &str) -> Result<(), Error> {
        if self.backend(name)? == *backend {
            Ok(())
        } else {
            Err(MapError::NameTaken(name.to_owned()).into())
        }
    }

    /// Refuses a service that has another image under a record's name, or none, because it belongs to another cluster.
    pub(super) fn check_service(&mut self, backend: &Backend, record: &Record) -> Result<(), Error> {
        let Some((image, snapshot)) = backend.source() else { return Ok(()) };
        let pin = Pin::new(self.id, image, snapshot, self.generation(backend)?);

        // Opening reports every other failure.
        let answer = export::describe(&record.socket, &format!("{}/{pin}", record.image));
        let Err(MapError::Refused { why, .. }) = answer else { return Ok(()) };
        if !why_refused(&AdminError::NotFound).is_some_and(|mismatch| why.contains(&mismatch)) {
            return Ok(());
        }

        self.check_name(backend, &record.image)?;
        Err(MapError::OtherCluster(record.image.clone()).into())
    }

    /// Ask before opening the image, which would take it from a holder that is restarting, and again after it, when the answer
    /// is final.
    pub(super) fn is_fenced(&mut self, store: &Store, backend: &Backend) -> Result<bool, Error> {
        if self.is_replaced(store, backend)? {
            return Ok(true);
        }
        let noted = backend.image().zip(store.first_hold(backend));
        let Some((image, first)) = noted.filter(|_| device::find(backend).is_some()) else {
            return Ok(false);
        };
        let items = self.cluster.range(&key::hold(image))?;
        let machine = Machine { host: host_name(), boot_id: boot_id() };
        Ok(HoldRecords { id: image, items: &items }.is_fenced(&machine, first, WallMs(wall_ms())))
    }
}
