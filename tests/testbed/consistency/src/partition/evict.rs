//! The victim writes under a lock throughout. Once the survivor has that lock, no write of the victim succeeds or lands.

use super::outage::{LeaderFault, Phase};
use super::scene::{FILES, HOSTS, SURVIVOR, Scene, VICTIM};
use crate::files::access;
use crate::files::admin::split_at_root;
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History};
use crate::kernel::fcntl_lock;
use crate::record::{Bytes, Record};
use crate::stage::{Client, in_parallel};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

/// The first files are long enough for their writes to bypass the leader.
const LONG_FILES: usize = 2;
const LONG_BYTES: usize = 1 << 20;
const SHORT_BYTES: usize = 3000;
/// The longest time for which the victim writes before the cut.
const LEAD_MS_MAX: u64 = 300;
const LOCK_POLL_MS: u64 = 200;

/// A write that was synced without an error.
#[derive(Debug)]
struct Synced {
    file: usize,
    record: Record,
}

pub(super) fn run(scene: &Scene<'_>) -> Checked<Evidence> {
    let (_, relative) = split_at_root(&scene.dir.paths[VICTIM])?;
    let history = History::new();
    let taken_over = OnceLock::new();

    let survivor = |client: &mut Client<'_>| {
        if !scene.outage.plan.ends_locks() {
            scene.allow(client, Phase::Healed);
        }
        if scene.outage.plan.breaks_locks {
            // This waits for a leader.
            access::create(&scene.dir.path(client, "successor"))?;
            scene.admin.break_locks_on(&relative.join(lock_files(scene).start.to_string()))?;
        }

        let _locks = take_locks(scene, client)?;
        taken_over.get_or_init(|| client.now());
        for number in 0..FILES {
            write(scene, client, &open(scene, client, number)?, number, &history)?;
        }
        Ok(())
    };
    scene.run(|client| victim(scene, client, &history), survivor)?;

    let events = history.into_events();
    for event in events.iter().filter(|event| event.host == SURVIVOR) {
        for host in [SURVIVOR, VICTIM] {
            let found = std::fs::read(scene.dir.paths[host].join(event.what.file.to_string()))?;
            if found != event.what.record.encode() {
                return Anomaly::Lost.found(format!(
                    "host {host} reads {:?} in place of the lock's last holder's {event}",
                    Bytes(found)
                ));
            }
        }
    }

    let late =
        events.iter().find(|it| it.host == VICTIM && taken_over.get().is_some_and(|at| *at < it.begin));
    if let Some(event) = late {
        return Anomaly::LockConflict.found(format!("{event} has succeeded after its lock was taken over"));
    }
    Ok(events.iter().filter(|event| event.host == SURVIVOR).count())
}

fn victim(scene: &Scene<'_>, client: &mut Client<'_>, history: &History<Synced>) -> Checked {
    let _locks = take_locks(scene, client)?;
    let mut files = Vec::new();
    for number in 0..FILES {
        let file = open(scene, client, number)?;
        write(scene, client, &file, number, history)?;
        files.push(file);
    }

    // Each `fsync` makes the leader commit, and one that is cut off shall have changes of other workloads to lose.
    let start = if scene.outage.plan.leader == LeaderFault::None { Phase::Imminent } else { Phase::Cut };
    scene.wait_for(client, start)?;

    let lead_ms = client.rng.below(LEAD_MS_MAX);
    in_parallel(FILES + 1, |number| {
        let mut client = scene.dir.stage.client(HOSTS * (number + 1) + VICTIM);
        let Some(file) = files.get(number) else {
            client.wait(lead_ms)?;
            scene.allow(&client, Phase::Cut);
            return Ok(());
        };

        loop {
            let is_last = scene.outage.phase() == Phase::Healed;
            if scene.unless_evicted(write(scene, &mut client, file, number, history))?.is_none() {
                scene.wait_for(&client, Phase::Healed)?;
            }
            if is_last {
                return Ok(());
            }
            client.pause()?;
        }
    })?;
    Ok(())
}

/// One file beside the others, where that protects them.
fn lock_files(scene: &Scene<'_>) -> std::ops::Range<usize> {
    if scene.dir.promises.fences_all_files { FILES..FILES + 1 } else { 0..FILES }
}

fn open(scene: &Scene<'_>, client: &Client<'_>, number: usize) -> std::io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(scene.file(client, number))
}

/// Polls, since Linux's NFS client would do so only every 30 s.
fn take_locks(scene: &Scene<'_>, client: &Client<'_>) -> Checked<Vec<File>> {
    let mut locks = Vec::new();
    for number in lock_files(scene) {
        let file = open(scene, client, number)?;
        loop {
            match fcntl_lock(&file, libc::F_SETLK, libc::F_WRLCK) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => client.wait(LOCK_POLL_MS)?,
                result => break result?,
            }
        }
        locks.push(file);
    }
    Ok(locks)
}

fn write(
    scene: &Scene<'_>,
    client: &mut Client<'_>,
    file: &File,
    number: usize,
    history: &History<Synced>,
) -> std::io::Result<()> {
    let len = if number < LONG_FILES { LONG_BYTES } else { SHORT_BYTES };
    let record = Record { id: client.round().next_id(), len };

    let begin = client.now();
    if scene.dir.promises.fences_all_files {
        access::write_at(client, file, 0, record)?;
    } else {
        file.write_all_at(&record.encode(), 0)?;
    }
    file.sync_all()?;

    client.note(history, begin, Synced { file: number, record });
    Ok(())
}
