//! All hosts list one directory, and add, remove and replace names in the middle of their listings.

use super::{Workdir, access};
use crate::finding::Checked;
use crate::history::{Evidence, History};
use crate::judge::listing::{self, Entry, Op, parse_entry};
use crate::stage::Client;
use std::collections::BTreeSet;
use std::path::PathBuf;

const STEPS: u64 = 6;
const NAMES_PER_HOST: usize = 20;
/// With long names, a few of them fill several replies.
const NAME_BYTES: usize = 240;
const LISTED: &str = "listed";

struct Lister<'a> {
    dir: &'a Workdir<'a>,
    history: &'a History<Op>,
    /// Only this client changes these.
    own: BTreeSet<Entry>,
}

pub(super) fn run(dir: &Workdir<'_>) -> Checked<Evidence> {
    dir.create_dir(LISTED)?;

    let history = History::new();
    dir.run(1, |client| {
        let mut lister = Lister { dir, history: &history, own: BTreeSet::new() };
        for _ in 0..NAMES_PER_HOST {
            lister.add(client)?;
        }
        client.repeat(STEPS, |client| lister.list(client))
    })?;

    listing::judge(&history.into_events())
}

impl Lister<'_> {
    fn path(&self, client: &Client<'_>, entry: Entry) -> PathBuf {
        self.dir.path(client, format!("{LISTED}/{entry:0NAME_BYTES$}"))
    }

    fn list(&mut self, client: &mut Client<'_>) -> Checked {
        let begin = client.now();
        let mut entries = Vec::new();
        access::list(&self.dir.path(client, LISTED), |name| {
            let entry = parse_entry(name)?;
            entries.push(entry);
            if self.own.contains(&entry) && client.one_in(8) {
                self.change(client, entry)?;
            }
            Ok(())
        })?;

        client.note(self.history, begin, Op::Listed(entries));
        Ok(())
    }

    fn add(&mut self, client: &mut Client<'_>) -> Checked {
        let entry = client.round().next_id();
        let begin = client.now();
        access::create(&self.path(client, entry))?;
        client.note(self.history, begin, Op::Added(entry));
        self.own.insert(entry);
        Ok(())
    }

    fn change(&mut self, client: &mut Client<'_>, entry: Entry) -> Checked {
        let path = self.path(client, entry);
        if self.dir.promises.stable_cookies && client.rng.coin() {
            // The name exists all the while, so the judge needs no event.
            let draft = self.dir.path(client, format!("draft{}", client.index));
            access::create(&draft)?;
            return Ok(access::rename(&draft, &path)?);
        }

        let begin = client.now();
        access::unlink(&path)?;
        client.note(self.history, begin, Op::Removed(entry));
        self.own.remove(&entry);
        self.add(client)
    }
}
