//! The survivor replaces files that the victim has cached, or has just opened. An open file stays readable, and no cache answers
//! for a name that has changed.

use super::outage::Phase;
use super::scene::{FILES, SURVIVOR, Scene};
use crate::files::access;
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History};
use crate::judge::linearizable;
use crate::judge::register::{Op, Register};
use crate::record::Record;
use crate::stage::Client;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The first files are cached. The others are opened, and read only after the partition.
const CACHED_FILES: usize = FILES / 2;

pub(super) fn run(scene: &Scene<'_>) -> Checked<Evidence> {
    let histories: Vec<_> = (0..FILES).map(|_| History::new()).collect();
    let old = replace_all(scene, &mut scene.dir.stage.client(SURVIVOR), &histories)?;
    let is_replaced = AtomicBool::new(false);

    let victim = |client: &mut Client<'_>| {
        load_all(scene, client, &histories[..CACHED_FILES])?;
        scene.wait_for(client, Phase::Imminent)?;
        let mut held = Vec::new();
        for number in (CACHED_FILES..FILES).filter(|_| scene.dir.promises.open_files_persist) {
            held.push((access::open(&scene.file(client, number))?, old[number]));
        }

        scene.allow(client, Phase::Cut);
        client.wait_until(|| is_replaced.load(SeqCst))?;
        if scene.dir.promises.fresh_names {
            load_all(scene, client, &histories)?;
        }

        for (file, record) in held {
            let Some(bytes) = scene.unless_evicted(access::read_all(client, &file))? else { continue };
            let found = Record::decode(bytes)?;
            if found != record {
                return Anomaly::Lost.found(format!("an open file has changed from {record:?} to {found:?}"));
            }
        }
        Ok(())
    };
    scene.run(victim, |client| {
        replace_all(scene, client, &histories)?;
        is_replaced.store(true, SeqCst);
        Ok(())
    })?;

    histories.into_iter().map(|it| linearizable::judge(Register::default(), &it.into_events())).sum()
}

fn replace_all(
    scene: &Scene<'_>,
    client: &mut Client<'_>,
    histories: &[History<Op>],
) -> Checked<Vec<Record>> {
    let draft = scene.dir.path(client, "draft");
    let mut records = Vec::new();
    for (number, history) in histories.iter().enumerate() {
        let record = client.new_record();
        access::write_file(client, &draft, record)?;

        let begin = client.now();
        access::rename(&draft, &scene.file(client, number))?;
        client.note(history, begin, Op::Saved(record));
        records.push(record);
    }

    // The survivor's mount is to have nothing at stake when its leader is cut off.
    access::open(&scene.dir.path(client, ""))?.sync_all()?;
    Ok(records)
}

fn load_all(scene: &Scene<'_>, client: &mut Client<'_>, histories: &[History<Op>]) -> Checked {
    for (number, history) in histories.iter().enumerate() {
        let begin = client.now();
        let file = access::open(&scene.file(client, number))?;
        let found = Record::decode(access::read_all(client, &file)?)?;
        client.note(history, begin, Op::Opened(Some(found)));
    }
    Ok(())
}
