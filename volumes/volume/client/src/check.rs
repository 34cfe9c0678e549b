//! The check of a volume's snapshot: its database, and data that is written but has no owner.

use crate::event_loop::CANCEL_CHECK_INTERVAL;
use crate::{ClientConfig, Error, EventLoop, ImageDevice};
use client::{AdminError, ImageHandle, ImageScan, OpenMode, Question, ScanResult, ScanWindow};
use std::cell::RefCell;
use std::rc::Rc;
use volume::{Findings, Range};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, OBJECT_BYTES};

/// The objects that one scan returns, which take about 128 MiB.
pub(crate) const WINDOW_OBJECTS: usize = 1 << 22;

/// Checks a snapshot in the calling thread. `snapshot` is `IMAGE@SNAPSHOT`, and `check_database` is the check of the volume's kind.
pub fn check_volume(
    setup: &ClientConfig,
    snapshot: &str,
    check_database: impl FnOnce(Box<dyn volume::Device>) -> volume::Result<Findings>,
    is_cancelled: impl Fn() -> bool + Clone + 'static,
) -> Result<Findings, Error> {
    let should_continue = move || !is_cancelled();
    let event_loop = Rc::new(RefCell::new(EventLoop::start(setup)?));
    let image = event_loop.borrow_mut().open(snapshot, OpenMode::ReadOnly, &should_continue)?;

    // A cancellation makes the device fail, which must not be reported as damage.
    let outcome = check_database(ImageDevice::boxed(&event_loop, image, should_continue.clone()));
    if !should_continue() {
        return Err(Error::Cancelled);
    }
    let mut findings = outcome?;

    let mut event_loop = event_loop.borrow_mut();
    findings.generation = event_loop.client().generation_of(image).unwrap_or(0);

    // Without a list of what is stored, nothing counts as leaked.
    if !findings.unowned.is_empty()
        && let Some(stored) = stored_ranges(&mut event_loop, image, WINDOW_OBJECTS, &should_continue)?
    {
        let leaked = findings.unowned.iter().flat_map(|unowned| volume::repair::overlaps(&stored, unowned));
        findings.leaked.extend(leaked.map(|range| (range.start, range.end - range.start)));
    }
    Ok(findings)
}

/// The addresses at which an image stores data, in order, or `None` if a scan fails. Each scan returns up to `window_objects`.
pub fn stored_ranges(
    event_loop: &mut EventLoop,
    image: ImageHandle,
    window_objects: usize,
    should_continue: &dyn Fn() -> bool,
) -> Result<Option<Vec<Range>>, Error> {
    let mut ranges = Vec::new();
    let mut next_object = Some(0);
    while let Some(first) = next_object {
        let window = ScanWindow::new(first, window_objects);
        let Some(written) = scan_window(event_loop, image, window, should_continue)? else { return Ok(None) };
        append_ranges(&mut ranges, &written);
        next_object = written.next_object();
    }
    Ok(Some(ranges))
}

fn scan_window(
    event_loop: &mut EventLoop,
    image: ImageHandle,
    window: ScanWindow,
    should_continue: &dyn Fn() -> bool,
) -> Result<Option<ScanResult>, Error> {
    let info = event_loop.client().info(image).ok_or(AdminError::NotFound)?;
    let question = Question::Blocks { snapshot: event_loop.client().snapshot_of(image), since: None };
    let scan = ImageScan { pool: info.pool, image: info.id, question };
    event_loop
        .with(|client, env| client.survey_window(env, image, scan, window, 0))
        .map_err(|_| AdminError::NotFound)?;

    while should_continue() {
        match event_loop.next_io() {
            Some(done) => return Ok(event_loop.with(|client, _| client.findings(&done)).ok()),
            None => event_loop.poll(CANCEL_CHECK_INTERVAL)?,
        }
    }
    Err(Error::Cancelled)
}

fn append_ranges(ranges: &mut Vec<Range>, written: &ScanResult) {
    for (object, _, data_mask) in written.blocks() {
        for block in (0..OBJECT_BLOCKS as u64).filter(|block| data_mask & (1 << block) != 0) {
            let start = object * OBJECT_BYTES as u64 + block * BLOCK_BYTES as u64;
            let end = start + BLOCK_BYTES as u64;
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
    }
}
