//! All hosts deliver messages to one maildir, and race to take them out of `new`.

use super::{Workdir, access};
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History};
use crate::judge::listing::{self, Entry, Op, parse_entry};
use crate::record::Record;
use crate::stage::Client;

const STEPS: u64 = 24;

pub(super) fn run(dir: &Workdir<'_>) -> Checked<Evidence> {
    for name in ["tmp", "new", "cur"] {
        dir.create_dir(name)?;
    }

    let history = History::new();
    dir.run(1, |client| {
        client.repeat(STEPS, |client| {
            if client.rng.coin() { deliver(dir, client, &history) } else { fetch(dir, client, &history) }
        })
    })?;

    // These listings account for all messages that are left.
    dir.run(1, |client| fetch(dir, client, &history))?;
    listing::judge(&history.into_events())
}

fn deliver(dir: &Workdir<'_>, client: &mut Client<'_>, history: &History<Op>) -> Checked {
    let message = client.new_record();
    let draft = dir.path(client, format!("tmp/{}", message.id));
    let delivered = dir.path(client, format!("new/{}", message.id));
    access::write_file(client, &draft, message)?;

    let begin = client.now();
    if client.rng.coin() {
        access::link(&draft, &delivered)?;
        access::unlink(&draft)?;
    } else {
        access::rename(&draft, &delivered)?;
    }
    client.note(history, begin, Op::Added(message.id));
    Ok(())
}

fn fetch(dir: &Workdir<'_>, client: &mut Client<'_>, history: &History<Op>) -> Checked {
    let begin = client.now();
    let names = access::sorted_names(&dir.path(client, "new"))?;
    let entries = names.iter().map(|name| parse_entry(name)).collect::<Checked<Vec<_>>>()?;
    let first = entries.first().copied();
    client.note(history, begin, Op::Listed(entries));

    first.map_or(Ok(()), |entry| take(dir, client, history, entry))
}

fn take(dir: &Workdir<'_>, client: &mut Client<'_>, history: &History<Op>, entry: Entry) -> Checked {
    let delivered = dir.path(client, format!("new/{entry}"));
    let taken = dir.path(client, format!("cur/{entry}:{}", client.index));

    let begin = client.now();
    let is_taken = access::if_found(access::rename(&delivered, &taken))?.is_some();
    if !is_taken {
        client.note(history, begin, Op::Missed(entry));
        return Ok(());
    }
    client.note(history, begin, Op::Removed(entry));

    let message = Record::decode(access::read_all(client, &access::open(&taken)?)?)?;
    if message.id != entry {
        return Anomaly::Fabricated.found(format!("message {entry} contains {message:?}"));
    }
    Ok(())
}
