//! Hosts work on a few names strictly in turn, as the stages of a pipeline do. The file system does not see how they agree on it.

use super::{Workdir, access};
use crate::finding::Checked;
use crate::history::{Evidence, History, lock};
use crate::judge::directory::{self, Answer, Call, Name, Op};
use crate::kernel::{close, retry};
use crate::record::Bytes;
use crate::stage::Client;
use std::fs::File;
use std::io::ErrorKind;
use std::sync::Mutex;

const STEPS: u64 = 50;
const NAMES: [Name; 3] = ["in", "out", "done"];
const OFFSET_MAX: u64 = 10_000;

pub(super) fn run(dir: &Workdir<'_>) -> Checked<Evidence> {
    let history = History::new();
    let turn = Mutex::new(());
    let take_turn = |client: &mut Client<'_>, call| {
        let _turn = lock(&turn);
        let begin = client.now();
        let answer = perform(dir, client, call)?;
        client.note(&history, begin, Op { call, answer });
        Ok(())
    };

    for name in NAMES {
        take_turn(&mut dir.stage.client(0), Call::CreateExclusive(name))?;
    }
    dir.run(1, |client| {
        client.repeat(STEPS, |client| {
            let call = draw(dir, client);
            take_turn(client, call)
        })?;
        NAMES.into_iter().try_for_each(|name| take_turn(client, Call::Read(name)))
    })?;

    directory::judge(&history.into_events())
}

fn draw(dir: &Workdir<'_>, client: &mut Client<'_>) -> Call {
    let name = client.pick(&NAMES);
    let other = client.pick(&NAMES);
    let record = client.new_record();
    let offset = client.rng.below(OFFSET_MAX) as usize;

    let mut weighted = vec![
        (3, Call::Replace(name, record)),
        (2, Call::Append(name, record)),
        (2, Call::Overwrite(name, offset, record)),
        (1, Call::Truncate(name, offset)),
    ];
    if dir.promises.fresh_names {
        weighted.extend([
            (3, Call::Rename(name, other)),
            (1, Call::Link(name, other)),
            (1, Call::Unlink(name)),
            (1, Call::CreateExclusive(name)),
            (1, Call::List),
        ]);
    }
    client.rng.weighted((8, Call::Read(name)), &weighted)
}

fn perform(dir: &Workdir<'_>, client: &mut Client<'_>, call: Call) -> Checked<Answer> {
    let root = dir.path(client, "");
    let mut answer = Answer::Done;
    let result = match call {
        Call::Replace(name, record) => access::write_file(client, &root.join(name), record),
        Call::Append(name, record) => {
            File::options().append(true).create(true).open(root.join(name)).and_then(|file| {
                access::append(client, &file, record)?;
                close(file)
            })
        }
        Call::Overwrite(name, offset, record) => access::open_to_write(&root.join(name)).and_then(|file| {
            access::write_at(client, &file, offset, record)?;
            close(file)
        }),
        Call::Truncate(name, len) => {
            access::open_to_write(&root.join(name)).and_then(|file| file.set_len(len as u64))
        }
        Call::Read(name) => access::open(&root.join(name)).and_then(|file| {
            answer = Answer::Contents(Bytes(access::read_all(client, &file)?));
            Ok(())
        }),
        Call::CreateExclusive(name) => File::create_new(root.join(name)).and_then(close),
        Call::Rename(from, to) => retry(|| std::fs::rename(root.join(from), root.join(to))),
        Call::Link(from, to) => retry(|| std::fs::hard_link(root.join(from), root.join(to))),
        Call::Unlink(name) => retry(|| std::fs::remove_file(root.join(name))),
        Call::List => return Ok(Answer::Names(access::sorted_names(&root)?)),
    };

    match result {
        Ok(()) => Ok(answer),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Answer::NotFound),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(Answer::Exists),
        Err(error) => {
            client.remark(call);
            Err(error.into())
        }
    }
}
