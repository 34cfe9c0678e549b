//! Each host writes a log that it keeps open, and files that it closes, while snapshots are taken. Nothing is synced.

use super::admin::{Admin, SNAPSHOTS, split_at_root};
use super::{Workdir, access};
use crate::finding::{Anomaly, Checked};
use crate::history::{Event, Evidence, History};
use crate::kernel::close;
use crate::record::{Bytes, Record};
use crate::stage::Client;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

const SNAPSHOTS_PER_ROUND: u64 = 2;
/// The writes of a host before each snapshot, and those that race with it.
const WRITES_BEFORE: usize = 4;
const WRITES_DURING: usize = 2;
const RECORD_BYTES_MAX: u64 = 6_000;

#[derive(Debug)]
struct Written {
    name: String,
    offset: usize,
    record: Record,
    is_closed: bool,
}

#[derive(Debug)]
struct Snapshot {
    name: String,
    /// No failover has kept a mount from answering the recall.
    is_undisturbed: bool,
}

pub(super) fn run(dir: &Workdir<'_>, admin: &Admin) -> Checked<Evidence> {
    let (root, relative) = split_at_root(&dir.paths[0])?;

    let mut evidence = 0;
    dir.stage.client(0).repeat(SNAPSHOTS_PER_ROUND, |client| {
        let name = format!("checked-{}-{}", client.round().seed, client.round().next_id());
        let writes = History::new();
        let snapshots = History::new();
        write_and_snapshot(dir, admin, &name, &writes, &snapshots)?;

        let writes = writes.into_events();
        for snapshot in snapshots.into_events() {
            let frozen = root.join(SNAPSHOTS).join(&snapshot.what.name).join(&relative);
            for write in &writes {
                evidence += verify(dir, &frozen, &snapshot, write)?;
            }
        }
        admin.remove_snapshot(&name)
    })?;
    Ok(evidence)
}

/// The first client of each host writes, and one further client takes the snapshot.
fn write_and_snapshot(
    dir: &Workdir<'_>,
    admin: &Admin,
    name: &str,
    writes: &History<Written>,
    snapshots: &History<Snapshot>,
) -> Checked {
    let hosts = dir.paths.len();
    let start = dir.stage.round.now();
    let is_taken = AtomicBool::new(false);
    let ready: Vec<_> = dir.paths.iter().map(|_| AtomicBool::new(false)).collect();
    let are_all_ready = || ready.iter().all(|flag| flag.load(SeqCst));

    dir.stage.run_clients(hosts + 1, |client| {
        if client.index == hosts {
            client.wait_until(are_all_ready)?;
            let begin = client.now();
            admin.create_snapshot(name)?;

            let is_undisturbed = !client.round().had_failover_since(start);
            client.note(snapshots, begin, Snapshot { name: name.to_owned(), is_undisturbed });
            is_taken.store(true, SeqCst);
            return Ok(());
        }

        let mut writer = Writer::new(dir, client, format!("{name}-{}", client.host))?;
        writer.write(dir, client, WRITES_BEFORE, writes)?;
        ready[client.host].store(true, SeqCst);

        client.wait_until(are_all_ready)?;
        writer.write(dir, client, WRITES_DURING, writes)?;

        client.wait_until(|| is_taken.load(SeqCst))?;
        writer.write(dir, client, WRITES_DURING, writes)?;
        Ok(close(writer.log)?)
    })
}

struct Writer {
    home: String,
    log: File,
    log_len: usize,
}

impl Writer {
    fn new(dir: &Workdir<'_>, client: &Client<'_>, home: String) -> Checked<Self> {
        access::create_dir(&dir.path(client, &home))?;
        let log = access::create(&dir.path(client, &home).join("log"))?;
        Ok(Self { home, log, log_len: 0 })
    }

    /// Writes new files and the log in turn.
    fn write(
        &mut self,
        dir: &Workdir<'_>,
        client: &mut Client<'_>,
        count: usize,
        history: &History<Written>,
    ) -> Checked {
        for number in 0..count {
            let begin = client.now();
            let record = client.new_record_up_to(RECORD_BYTES_MAX);

            let written = if number.is_multiple_of(2) {
                let name = format!("{}/{}", self.home, record.id);
                std::fs::write(dir.path(client, &name), record.encode())?;
                Written { name, offset: 0, record, is_closed: true }
            } else {
                let offset = self.log_len;
                self.log.write_all(&record.encode())?;
                self.log_len += record.len;
                Written { name: format!("{}/log", self.home), offset, record, is_closed: false }
            };
            client.note(history, begin, written);
        }
        Ok(())
    }
}

fn verify(
    dir: &Workdir<'_>,
    frozen: &Path,
    snapshot: &Event<Snapshot>,
    write: &Event<Written>,
) -> Checked<Evidence> {
    let Written { name, offset, record, is_closed } = &write.what;
    let contents = access::if_found(std::fs::read(frozen.join(name)))?.unwrap_or_default();
    let found: Vec<u8> = contents.into_iter().skip(*offset).take(record.len).collect();

    let is_reachable = if dir.promises.managed_buffers { snapshot.what.is_undisturbed } else { *is_closed };
    let is_due = write.precedes(snapshot) && (dir.promises.write_through || is_reachable);
    let is_later = snapshot.precedes(write);

    let anomaly = if !record.encode().starts_with(&found) {
        Anomaly::Fabricated
    } else if is_due && found.len() < record.len {
        Anomaly::Lost
    } else if is_later && !found.is_empty() {
        Anomaly::Reordered
    } else {
        return Ok(usize::from(is_due || is_later));
    };
    anomaly.found(format!("{snapshot} has {:?} of {write}", Bytes(found)))
}
