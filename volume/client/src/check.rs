//! The check of a volume's snapshot: its database, and data that is written but has no owner.

use crate::event_loop::CANCEL_CHECK_INTERVAL;
use crate::{ClientConfig, Error, EventLoop, ImageDevice};
use client::{AdminError, ImageHandle, ImageScan, OpenMode, Question, ScanResult};
use std::cell::RefCell;
use std::rc::Rc;
use volume::{Findings, Range};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, OBJECT_BYTES};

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

    if !findings.unowned.is_empty()
        && let Some(written) = scan_written_blocks(&mut event_loop, image, &should_continue)?
    {
        for range in leaked_ranges(&written, &findings.unowned) {
            findings.leaked.push((range.start, range.end - range.start));
        }
    }
    Ok(findings)
}

/// Returns `None` if the scan has no result, as when it exceeds its bound. Nothing counts as leaked then.
pub(crate) fn scan_written_blocks(
    event_loop: &mut EventLoop,
    image: ImageHandle,
    should_continue: &dyn Fn() -> bool,
) -> Result<Option<ScanResult>, Error> {
    let info = event_loop.client().info(image).ok_or(AdminError::NotFound)?;
    let question = Question::Blocks { snapshot: event_loop.client().snapshot_of(image), since: None };
    let scan = ImageScan { pool: info.pool, image: info.id, question };
    event_loop.with(|client, env| client.survey(env, image, scan, 0)).map_err(|_| AdminError::NotFound)?;

    while should_continue() {
        match event_loop.next_io() {
            Some(done) => return Ok(event_loop.with(|client, _| client.findings(&done)).ok()),
            None => event_loop.poll(CANCEL_CHECK_INTERVAL)?,
        }
    }
    Err(Error::Cancelled)
}

fn leaked_ranges(written: &ScanResult, unowned: &[Range]) -> Vec<Range> {
    let mut leaked = Vec::new();
    for (object, _, data_mask) in written.blocks() {
        for block in 0..OBJECT_BLOCKS as u64 {
            let has_data = data_mask & (1 << block) != 0;
            let address = object * OBJECT_BYTES as u64 + block * BLOCK_BYTES as u64;
            if has_data && contains(unowned, address) {
                leaked.push(address..address + BLOCK_BYTES as u64);
            }
        }
    }
    volume::merged(leaked)
}

fn contains(sorted_ranges: &[Range], address: u64) -> bool {
    let index = sorted_ranges.partition_point(|range| range.end <= address);
    sorted_ranges.get(index).is_some_and(|range| range.contains(&address))
}
