//! Opens images, and runs operations and scans on them.

use super::{CATCH_UP_TIMEOUT, Cluster, POLL_INTERVAL};
use crate::Error;
use client::{
    AdminDone, AdminError, ImageHandle, ImageScan, IoDone, IoError, Op, OpenMode, ScanResult, ScanWindow,
    SubmitError,
};
use meta::txn::edit::Edit;
use meta::txn::snapshots::LayerError;
use placement::Image;
use support_os::deadline::Deadline;
use wire::{HoldNumber, ImageId};

#[derive(Clone, Copy, Debug)]
pub struct OpenImage {
    pub handle: ImageHandle,
    /// The image's size when it was opened.
    pub size_bytes: u64,
}

impl Cluster {
    /// Enlarges an image that is being imported, and waits until the open handle has the new size.
    pub fn grow_import(&mut self, image: &Image, open: &mut OpenImage, size_bytes: u64) -> Result<(), Error> {
        self.edit::<Image>(Edit::GrowImport { image: image.clone(), size_bytes })?;

        let deadline = Deadline::after(CATCH_UP_TIMEOUT);
        while let Some(info) = self.client.info(open.handle)
            && !info.removed
        {
            if info.size_bytes >= size_bytes {
                open.size_bytes = info.size_bytes;
                return Ok(());
            }
            if deadline.passed() {
                break;
            }
            self.poll(POLL_INTERVAL.min(deadline.remaining()))?;
        }
        Err(Error::Changed { what: format!("image {}", image.name) })
    }

    /// Asks all primaries about one image's own layers, through any open image. Nothing else may be in flight.
    ///
    /// The scan waits for PGs that are down until `should_abort` returns true. After such an abort the connection may be used only
    /// for metadata and further scans.
    pub fn scan(
        &mut self,
        via: OpenImage,
        scan: ImageScan,
        window: Option<ScanWindow>,
        should_abort: impl Fn() -> bool,
    ) -> Result<ScanResult, Error> {
        let submitted = match window {
            Some(window) => self.client.survey_window(via.handle, scan, window, 0),
            None => self.client.survey(via.handle, scan, 0),
        };
        let ticket = submitted.map_err(|error| match error {
            SubmitError::ImageRemoved => Error::Scan(IoError::ImageRemoved),
            error => Error::Client(error.to_string()),
        })?;
        self.scan_count += 1;

        while !should_abort() {
            if let Some(done) = self.next_io_until(Deadline::after(POLL_INTERVAL))? {
                let findings = self.client.findings(&done);
                if done.ticket == ticket {
                    return findings.map_err(Error::Scan);
                }
            }
        }
        Err(Error::Scan(IoError::TimedOut))
    }

    /// How many scans this client has begun.
    pub fn scan_count(&self) -> u64 {
        self.scan_count
    }

    /// Opens an image or snapshot. One in the trash can only be read.
    pub fn open(&mut self, name: &str, mode: OpenMode) -> Result<OpenImage, Error> {
        let name = &self.without_pool(name)?;
        let mode = match mode {
            OpenMode::Removal | OpenMode::Maintenance => mode,
            _ if !name.starts_with(placement::layers::TRASH) => mode,
            OpenMode::ReadOnly => OpenMode::Maintenance,
            _ => return Err(Error::Plan(LayerError::Trashed(name.clone()).into())),
        };

        let expected = self.client.open(name, mode);
        let result = loop {
            if let AdminDone::Opened { ticket, result } = self.wait_for_admin()?
                && ticket == expected
            {
                break result;
            }
        };

        let handle = result.map_err(|source| match source {
            AdminError::NotFound => Error::not_found("image", name),
            source => Error::Admin { what: format!("open image {name}"), source },
        })?;
        if self.ignores_limits {
            self.client.ignore_limits(handle);
        }

        let size_bytes = self.client.info(handle).map_or(0, |info| info.size_bytes);
        Ok(OpenImage { handle, size_bytes })
    }

    /// Opens an image, and fails if its name belongs to another image by now.
    pub fn open_exactly(&mut self, image: &Image, mode: OpenMode) -> Result<OpenImage, Error> {
        let open = self.open(&image.name, mode)?;
        if self.id_of(open) != Some(image.id) {
            return Err(Error::not_found("image", format!("{} with number {}", image.name, image.id)));
        }
        Ok(open)
    }

    /// Has an import write under this number, so that a higher one fences it.
    pub fn borrow_hold(&mut self, image: OpenImage, number: HoldNumber) {
        self.client.borrow_hold(image.handle, number);
    }

    pub fn close(&mut self, image: OpenImage) {
        self.client.close(image.handle);
    }

    /// The number of an open image, which, unlike its name, never passes to another image.
    pub fn id_of(&self, image: OpenImage) -> Option<ImageId> {
        self.client.info(image.handle).map(|info| info.id)
    }

    /// The length of an open image as a disk. If the image was resized meanwhile, this is its size when it was opened.
    pub fn disk_bytes(&self, image: OpenImage) -> u64 {
        match self.client.info(image.handle) {
            Some(info) if info.size_bytes == image.size_bytes => info.disk_bytes,
            _ => image.size_bytes,
        }
    }

    /// Whether operations are in flight.
    pub fn is_busy(&self) -> bool {
        self.client.is_busy()
    }

    /// Submits an operation. `user` comes back with its completion, and a refused operation comes back with the error.
    pub fn submit(&mut self, image: OpenImage, op: Op, user: u64) -> Result<(), (SubmitError, Op)> {
        self.client.submit(image.handle, op, user)?;
        Ok(())
    }

    /// Waits for the next completion, at most until the deadline.
    pub fn next_io_until(&mut self, deadline: Deadline) -> Result<Option<IoDone>, Error> {
        loop {
            match self.client.next_io() {
                Some(done) => return Ok(Some(done)),
                None if deadline.passed() => return Ok(None),
                None => self.poll(POLL_INTERVAL.min(deadline.remaining()))?,
            }
        }
    }

    /// Waits for the next completion.
    pub fn next_io(&mut self) -> Result<IoDone, Error> {
        loop {
            if let Some(done) = self.client.next_io() {
                return Ok(done);
            }
            self.poll(POLL_INTERVAL)?;
        }
    }
}
