//! The victim overwrites open files while it is cut off. The survivor overwrites some of them later, and reads others.

use super::outage::Phase;
use super::scene::{FILES, SURVIVOR, Scene, Stake, VICTIM};
use crate::files::access;
use crate::finding::Checked;
use crate::history::{Evidence, History};
use crate::judge::overwrites::{self, Op};
use crate::record::Record;
use crate::stage::Client;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Within a page, so that each write is atomic.
const RECORD_BYTES: usize = 1000;
/// The time that the victim gets to fill its buffers. Its writes cannot be waited for, since they may block.
const HEAD_START_MS: u64 = 500;

pub(super) fn run(scene: &Scene<'_>) -> Checked<Evidence> {
    let histories: Vec<_> = (0..FILES).map(|_| History::new()).collect();
    scene.run(|client| victim(scene, client, &histories), |client| survivor(scene, client, &histories))?;

    let mut returned = scene.dir.stage.client(VICTIM);
    let mut survivor = scene.dir.stage.client(SURVIVOR);
    let mut evidence = 0;
    for (number, history) in histories.into_iter().enumerate() {
        read(scene, &mut survivor, number, &history)?;
        read(scene, &mut returned, number, &history)?;

        // New opens work, also after an eviction.
        write_durably(scene, &mut returned, number, &history)?;
        read(scene, &mut survivor, number, &history)?;
        evidence += overwrites::judge(&history.into_events())?;
    }
    Ok(evidence)
}

fn victim(scene: &Scene<'_>, client: &mut Client<'_>, histories: &[History<Op>]) -> Checked {
    let mut files = Vec::new();
    for (number, history) in histories.iter().enumerate() {
        files.push(write_durably(scene, client, number, history)?);
    }

    scene.wait_for(client, Phase::Cut)?;
    let mut writes = Vec::new();
    for file in &files {
        let record = new_record(client);
        let begin = client.now();
        let is_written = scene.unless_evicted(file.write_all_at(&record.encode(), 0))?.is_some();
        writes.push((record, begin..client.now(), is_written));
    }

    scene.wait_for(client, Phase::Healed)?;
    for (number, (record, call, is_written)) in writes.into_iter().enumerate() {
        let begin = client.now();
        let is_synced = scene.unless_evicted(files[number].sync_all())?.is_some();

        let end = if scene.dir.promises.managed_buffers { call.end } else { client.now() };
        client.note_until(&histories[number], call.start, end, Op::Wrote(record));
        if is_written && is_synced {
            client.note(&histories[number], begin, Op::Synced(record));
        }
    }
    Ok(())
}

fn survivor(scene: &Scene<'_>, client: &mut Client<'_>, histories: &[History<Op>]) -> Checked {
    if scene.stake == Stake::OwnChanges {
        return Ok(());
    }

    client.wait(HEAD_START_MS)?;
    for (number, history) in histories.iter().enumerate() {
        match number % 3 {
            0 => drop(write_durably(scene, client, number, history)?),
            1 => read(scene, client, number, history)?,
            _ => {}
        }
    }
    Ok(())
}

fn new_record(client: &Client<'_>) -> Record {
    Record { id: client.round().next_id(), len: RECORD_BYTES }
}

fn write_durably(
    scene: &Scene<'_>,
    client: &mut Client<'_>,
    number: usize,
    history: &History<Op>,
) -> Checked<File> {
    let record = new_record(client);
    let file = File::options().write(true).create(true).truncate(false).open(scene.file(client, number))?;

    let begin = client.now();
    file.write_all_at(&record.encode(), 0)?;
    file.sync_all()?;
    client.note(history, begin, Op::Wrote(record));
    client.note(history, begin, Op::Synced(record));
    Ok(file)
}

fn read(scene: &Scene<'_>, client: &mut Client<'_>, number: usize, history: &History<Op>) -> Checked {
    let begin = client.now();
    let file = access::open(&scene.file(client, number))?;
    let found = Record::decode(access::read_all(client, &file)?)?;
    client.note(history, begin, Op::Read(found));
    Ok(())
}
