//! The cut interrupts a job that sorts synced files: it makes a directory, copies the file there, and removes the original. The
//! survivor then makes the same directories. The job syncs nothing and stops at its first error, and no file may vanish.

use super::outage::Phase;
use super::scene::{SURVIVOR, Scene, VICTIM};
use crate::files::access;
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History};
use crate::kernel::close;
use crate::record::Record;
use crate::stage::Client;
use std::io::{ErrorKind, Write};
use std::path::Path;

/// Enough for the job to be at work when the cut comes.
const ORIGINALS: usize = 40;
const RECORD_BYTES_MAX: u64 = 300;
/// The job allows the cut after a number of files between these.
const LEAD_MIN: u64 = 2;
const LEAD_MAX: u64 = 8;
const PAUSE_MS: u64 = 5;

fn original(record: Record) -> String {
    format!("in/{}", record.id)
}

fn folder(record: Record) -> String {
    format!("archive/{}", record.id)
}

fn copy(record: Record) -> String {
    format!("{}/copy", folder(record))
}

pub(super) fn run(scene: &Scene<'_>) -> Checked<Evidence> {
    let mut client = scene.dir.stage.client(VICTIM);
    let records: Vec<_> = (0..ORIGINALS).map(|_| client.new_record_up_to(RECORD_BYTES_MAX)).collect();

    let survivor = |client: &mut Client<'_>| {
        for record in &records {
            ensure_dir(&scene.dir.path(client, folder(*record)))?;
        }
        Ok(())
    };
    scene.run(|client| victim(scene, client, &records), survivor)?;

    for record in &records {
        let seen = places(&scene.dir.paths[SURVIVOR], *record)?;
        if seen.is_empty() {
            return Anomaly::Lost.found(format!("{record:?} was synced, and has neither original nor copy"));
        }

        let seen_by_victim = places(&scene.dir.paths[VICTIM], *record)?;
        if scene.dir.promises.fresh_names && seen_by_victim != seen {
            return Anomaly::Stale.found(format!("the victim sees {seen_by_victim:?} in place of {seen:?}"));
        }
    }
    Ok(records.len())
}

fn victim(scene: &Scene<'_>, client: &mut Client<'_>, records: &[Record]) -> Checked {
    let top = scene.dir.path(client, "");
    ensure_dir(&top.join("in"))?;
    ensure_dir(&top.join("archive"))?;
    for record in records {
        let mut file = access::create(&top.join(original(*record)))?;
        file.write_all(&record.encode())?;
        file.sync_all()?;
    }

    scene.wait_for(client, Phase::Imminent)?;
    let history = History::new();
    let lead = client.rng.between(LEAD_MIN, LEAD_MAX) as usize;
    for (number, record) in records.iter().enumerate() {
        if number == lead {
            scene.allow(client, Phase::Cut);
        }

        let begin = client.now();
        if scene.unless_evicted(sort(&top, *record))?.is_none() {
            break;
        }
        client.note(&history, begin, *record);
        client.wait(PAUSE_MS)?;
    }

    // After this, the mount has nothing left to replay.
    scene.wait_for(client, Phase::Healed)?;
    scene.unless_evicted(access::open(&top).and_then(|dir| dir.sync_all()))?;
    Ok(())
}

fn sort(top: &Path, record: Record) -> std::io::Result<()> {
    ensure_dir(&top.join(folder(record)))?;

    let mut file = access::create(&top.join(copy(record)))?;
    file.write_all(&record.encode())?;
    close(file)?;

    access::unlink(&top.join(original(record)))
}

fn ensure_dir(path: &Path) -> std::io::Result<()> {
    match access::create_dir(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// The names under which a record is whole.
fn places(top: &Path, record: Record) -> Checked<Vec<String>> {
    let mut names = Vec::new();
    for name in [original(record), copy(record)] {
        if access::if_found(std::fs::read(top.join(&name)))? == Some(record.encode()) {
            names.push(name);
        }
    }
    Ok(names)
}
