//! The check of a snapshot: its database, and what is written without an owner.

use crate::{Error, EventLoop, Findings, ImageDevice, Setup};
use client::{AdminError, ImageHandle, ImageScan, OpenMode, Question, ScanResult};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use volume::Range;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, OBJECT_BYTES};

/// Checks `NAME@SNAPSHOT` in this thread.
pub fn check(
    setup: &Setup,
    snapshot: &str,
    is_cancelled: impl Fn() -> bool + Clone + 'static,
) -> Result<Findings, Error> {
    check_volume(setup, &placement::files::image_name(snapshot), files::check, is_cancelled)
}

/// The same for a snapshot of any volume, by the name of its image and with the check of its kind.
pub fn check_volume(
    setup: &Setup,
    snapshot: &str,
    check: impl FnOnce(Box<dyn volume::Device>) -> Result<Findings, volume::Error>,
    is_cancelled: impl Fn() -> bool + Clone + 'static,
) -> Result<Findings, Error> {
    let (station, goes_on) = (Rc::new(RefCell::new(EventLoop::start(setup)?)), move || !is_cancelled());
    let image = station.borrow_mut().open(snapshot, OpenMode::ReadOnly, &goes_on)?;
    let found = check(ImageDevice::boxed(&station, image, goes_on.clone()));
    let mut found = if goes_on() { found? } else { return Err(Error::Cancelled) };
    let mut station = station.borrow_mut();
    found.generation = station.client().generation_of(image).unwrap_or_default();
    if !found.unowned.is_empty() {
        // Beyond a scan's bound nothing is called leaked.
        let written = scan(&mut station, image, &goes_on)?.unwrap_or_default();
        found.leaked =
            leaked(&written, &found.unowned).into_iter().map(|it| (it.start, it.end - it.start)).collect();
    }
    Ok(found)
}

fn scan(
    station: &mut EventLoop,
    image: ImageHandle,
    goes_on: &dyn Fn() -> bool,
) -> Result<Option<ScanResult>, Error> {
    let info = station.client().info(image).ok_or(AdminError::NotFound)?;
    let question = Question::Blocks { snapshot: station.client().snapshot_of(image), since: None };
    let scan = ImageScan { pool: info.pool, image: info.id, question };
    station.with(|client, env| client.survey(env, image, scan, 0)).map_err(|_| AdminError::NotFound)?;
    while goes_on() {
        match station.next_io() {
            Some(done) => return Ok(station.with(|client, _| client.findings(&done)).ok()),
            None => station.poll(Duration::from_millis(100))?,
        }
    }
    Err(Error::Cancelled)
}

fn leaked(written: &ScanResult, unowned: &[Range]) -> Vec<Range> {
    let addresses = written.blocks().flat_map(|(index, _, with_data)| {
        let blocks = (0..OBJECT_BLOCKS as u64).filter(move |block| with_data >> block & 1 == 1);
        blocks.map(move |block| index * OBJECT_BYTES as u64 + block * BLOCK_BYTES as u64)
    });
    let is_unowned =
        |at: &u64| unowned.get(unowned.partition_point(|it| it.end <= *at)).is_some_and(|it| it.contains(at));
    volume::merged(addresses.filter(is_unowned).map(|at| at..at + BLOCK_BYTES as u64).collect())
}
