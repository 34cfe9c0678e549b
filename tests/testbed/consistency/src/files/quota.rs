//! Hosts save files as `PROGRAM >draft && mv draft file` does, under a quota that is mostly full. Each save is whole or refused.

use super::admin::{Admin, split_at_root};
use super::{Workdir, access};
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History};
use crate::kernel::close;
use crate::record::{Bytes, Record};
use crate::stage::Client;
use std::io::{ErrorKind, Write};

const STEPS: u64 = 24;
const QUOTA_BYTES: u64 = 64 << 10;
const FILE_BYTES_MAX: u64 = 20_000;

#[derive(PartialEq, Eq, Debug)]
enum Op {
    Saved(Record),
    Refused(Record),
    Removed(Record),
}

pub(super) fn run(dir: &Workdir<'_>, admin: &Admin) -> Checked<Evidence> {
    let preparation = dir.stage.round.hold();
    admin.set_quota(&split_at_root(&dir.paths[0])?.1, QUOTA_BYTES)?;
    drop(preparation);

    let history = History::new();
    dir.run(1, |client| {
        // A directory that no other host uses gets an exclusive lease.
        access::create_dir(&dir.path(client, client.index.to_string()))?;

        let mut saved = Vec::new();
        client.repeat(STEPS, |client| {
            let begin = client.now();
            let op = match saved.pop_if(|_| client.one_in(6)) {
                Some(record) => remove(dir, client, record)?,
                None => save(dir, client)?,
            };
            if let Op::Saved(record) = op {
                saved.push(record);
            }
            client.note(&history, begin, op);
            Ok(())
        })?;
        saved.into_iter().try_for_each(|record| verify(dir, client, record))
    })?;

    let mut stored = 0;
    let mut refusals = 0;
    for event in history.into_events() {
        match event.what {
            Op::Saved(record) => stored += record.len as u64,
            Op::Removed(record) => stored -= record.len as u64,
            Op::Refused(_) => refusals += 1,
        }
    }
    if stored > QUOTA_BYTES {
        return Anomaly::Error.found(format!("{stored} bytes are stored under a quota of {QUOTA_BYTES}"));
    }
    Ok(refusals)
}

fn name_of(client: &Client<'_>, record: Record) -> String {
    format!("{}/{}", client.index, record.id)
}

fn save(dir: &Workdir<'_>, client: &mut Client<'_>) -> Checked<Op> {
    let record = client.new_record_up_to(FILE_BYTES_MAX);
    let path = dir.path(client, name_of(client, record));
    let draft = path.with_extension("draft");

    let written = access::create(&draft).and_then(|mut file| {
        file.write_all(&record.encode())?;
        // A shell ignores the result of `close`.
        if dir.promises.managed_buffers { Ok(()) } else { close(file) }
    });
    match written {
        Ok(()) => {
            access::rename(&draft, &path)?;
            Ok(Op::Saved(record))
        }
        Err(error) if error.kind() == ErrorKind::QuotaExceeded => {
            access::if_found(access::unlink(&draft))?;
            Ok(Op::Refused(record))
        }
        Err(error) => Err(error.into()),
    }
}

fn remove(dir: &Workdir<'_>, client: &Client<'_>, record: Record) -> Checked<Op> {
    verify(dir, client, record)?;
    access::unlink(&dir.path(client, name_of(client, record)))?;
    Ok(Op::Removed(record))
}

fn verify(dir: &Workdir<'_>, client: &Client<'_>, record: Record) -> Checked {
    let found = std::fs::read(dir.path_on_next_host(client, name_of(client, record)))?;
    if found != record.encode() {
        return Anomaly::Lost
            .found(format!("{record:?} was saved without an error, and has {:?}", Bytes(found)));
    }
    Ok(())
}
