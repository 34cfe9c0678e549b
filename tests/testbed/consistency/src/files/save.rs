//! All hosts save one document by renaming a new file over it, and read it, without any lock.

use super::{Workdir, access};
use crate::finding::Checked;
use crate::history::{Evidence, History};
use crate::judge::linearizable;
use crate::judge::register::{Op, Register};
use crate::record::Record;
use crate::stage::Client;
use std::io::{Error, ErrorKind};

const STEPS: u64 = 40;
const DOCUMENT: &str = "document";

pub(super) fn run(dir: &Workdir<'_>) -> Checked<Evidence> {
    let history = History::new();
    dir.run(1, |client| {
        client.repeat(STEPS, |client| {
            if client.one_in(3) { save(dir, client, &history) } else { load(dir, client, &history) }
        })
    })?;

    linearizable::judge(Register::default(), &history.into_events())
}

fn save(dir: &Workdir<'_>, client: &mut Client<'_>, history: &History<Op>) -> Checked {
    let record = client.new_record();
    let draft = dir.path(client, format!("draft{}", client.index));
    access::write_file(client, &draft, record)?;

    let begin = client.now();
    access::rename(&draft, &dir.path(client, DOCUMENT))?;
    client.note(history, begin, Op::Saved(record));
    Ok(())
}

fn load(dir: &Workdir<'_>, client: &mut Client<'_>, history: &History<Op>) -> Checked {
    let is_excused = |error: &Error| {
        let is_gone =
            error.kind() == ErrorKind::StaleNetworkFileHandle || error.raw_os_error() == Some(libc::EFAULT);
        is_gone && !dir.promises.open_files_persist
    };

    let begin = client.now();
    let file = match access::if_found(access::open(&dir.path(client, DOCUMENT))) {
        Err(error) if is_excused(&error) => return Ok(()),
        result => result?,
    };
    let opened = client.now();

    // The file may lose its name before it is read.
    client.pause()?;
    let bytes = match file.map(|file| access::read_all(client, &file)).transpose() {
        Err(error) if is_excused(&error) => return Ok(()),
        result => result?,
    };

    let found = bytes.map(Record::decode).transpose()?;
    client.note_until(history, begin, opened, Op::Opened(found));
    Ok(())
}
