//! The audit log for people: reading it, choosing entries, and their sentences. `meta::audit` has how it is written.

use crate::Error;
use crate::cluster::Cluster;
use crate::retirement::LATER_DISK;
use crate::units::{ByteSize, End, Seconds, TimeOfDay};
use meta::audit::{Deed, Entry, LOG, stands_for};
use meta::date::date;
use placement::access::ASK_CALLERS;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::str::FromStr;

/// A point in the past.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Since {
    /// This number of seconds ago.
    Ago(u64),
    /// Milliseconds since 1970.
    At(u64),
}

impl FromStr for Since {
    type Err = String;

    /// A length or a date. A day without a time counts from its beginning, in UTC.
    fn from_str(text: &str) -> Result<Self, String> {
        let day = End::of_permission(&format!("{}T00:00Z", text.trim()));
        match day.or_else(|_| End::of_permission(text))? {
            End::At(ms) => Ok(Self::At(ms)),
            End::After(seconds) => Ok(Self::Ago(seconds)),
            End::Never => Err(format!("'{text}' is no time: write 2h, 7d or 2031-04-05")),
        }
    }
}

/// Which entries are wanted: those that fit all of it.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// How many of the latest.
    pub last: Option<usize>,
    /// From then on.
    pub since: Option<Since>,
    /// Of this key.
    pub key: Option<String>,
    /// About what has this name, or had it, or lies in it.
    pub name: Option<String>,
}

impl Filter {
    fn takes(&self, entry: &Entry, now_ms: u64) -> bool {
        let since_ms = match self.since {
            Some(Since::Ago(seconds)) => now_ms.saturating_sub(seconds.saturating_mul(1000)),
            Some(Since::At(ms)) => ms,
            None => 0,
        };
        entry.at_ms >= since_ms
            && self.key.as_ref().is_none_or(|key| stands_for(&entry.key, key))
            && self.name.as_ref().is_none_or(|name| entry.deeds().any(|deed| is_about(deed, name)))
    }
}

fn is_about(deed: &Deed, name: &str) -> bool {
    let detail = |which: &str| deed.details.get(which)?.as_str();
    // Of a snapshot's new name, or of the one that an image goes back to, only the part after the `@` is recorded.
    let to = detail("to").map(|to| match deed.name.split_once('@') {
        Some((image, _)) => format!("{image}@{to}"),
        None if deed.action == "rolled_back" => format!("{}@{to}", deed.name),
        None => to.to_owned(),
    });
    let names = [Some(deed.name.as_str()), deed.pool.as_deref(), detail("from"), to.as_deref()];
    names.into_iter().flatten().any(|own| stands_for(own, name) || own.split('@').next() == Some(name))
}

/// An entry with its sentence.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "LogEntry")]
pub struct Line {
    /// As it is stored.
    #[serde(flatten)]
    pub entry: Entry,
    /// What was done, in words.
    pub text: String,
    /// The metadata's revision that stored it. This gives the order, whatever the clocks have said.
    pub revision: wire::Revision,
}

impl Line {
    /// The key, safe for a terminal.
    pub fn who(&self) -> String {
        escape_controls(&self.entry.key)
    }

    /// The address, and what the client has said of itself, safe for a terminal.
    pub fn from(&self) -> Option<String> {
        let said = self.entry.program.as_ref().map(|said| format!(" ({} on {})", said.program, said.host));
        Some(escape_controls(&format!("{}{}", self.entry.address?.ip(), said.unwrap_or_default())))
    }
}

/// The entries that fit, the oldest first.
pub fn read(cluster: &mut Cluster, filter: &Filter) -> Result<Vec<Line>, Error> {
    let items = cluster.range(LOG)?;
    if items.is_empty() {
        // A user's key sees no entries. It is also the only one to which nodes refuse this question.
        cluster.range_part(ASK_CALLERS).map_err(|error| match error {
            Error::Admin { source, .. } => Error::Admin {
                what: "read the log, which needs a monitor's or an administrator's key".into(),
                source,
            },
            other => other,
        })?;
    }
    let now_ms = if matches!(filter.since, Some(Since::Ago(_))) { cluster.clock()?.date_ms } else { 0 };
    // A node of an earlier release lets clients write here. That must not hide the other entries.
    let entries = items.iter().map(|item| {
        let entry = serde_json::from_str(&item.value).unwrap_or_else(|_| {
            let deed = Deed {
                action: "unreadable".into(),
                kind: "entry".into(),
                name: item.key.clone(),
                ..Deed::default()
            };
            Entry { key: "?".into(), deed, ..Entry::default() }
        });
        (entry, item.mod_revision)
    });
    let mut found: Vec<_> = entries.filter(|(entry, _)| filter.takes(entry, now_ms)).collect();
    found.drain(..filter.last.map_or(0, |last| found.len().saturating_sub(last)));
    Ok(found.into_iter().map(|(entry, revision)| Line { text: sentence(&entry), entry, revision }).collect())
}

/// Escapes what moves a terminal's cursor, or turns text around.
pub fn escape_controls(text: &str) -> String {
    let is_active = |c: char| {
        c.is_control()
            || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    text.chars().map(|c| if is_active(c) { c.escape_default().to_string() } else { c.to_string() }).collect()
}

fn sentence(entry: &Entry) -> String {
    let mut parts: Vec<String> = entry.deeds().map(words).collect();
    parts.extend((entry.more > 0).then(|| format!("and {} more", entry.more)));
    escape_controls(&parts.join(", "))
}

fn words(deed: &Deed) -> String {
    let Deed { action, kind, name, details, .. } = deed;
    let what = match kind.as_str() {
        "cluster" | "metadata" => name.clone(),
        "settings" => "the settings".into(),
        "access" => "the rules of access".into(),
        "restore" => "the restored metadata".into(),
        "service_address" => "the service address".into(),
        "image" => crate::files::called(name),
        "token" => "a join token".into(),
        "pg" => format!("placement group {name}"),
        _ => format!("{kind} {name}"),
    };
    let mut text = match action.as_str() {
        "trashed" => format!("moved {what} to the trash"),
        "restored" => format!("took {what} out of the trash"),
        "purged" => format!("removed {what} from the trash"),
        "began_removal" => format!("began to remove {what}"),
        "began_import" => format!("began an import into {what}"),
        "undid_import" => format!("undid an import into {what}"),
        "forgot_sends" => format!("forgot the failed backups of {what}"),
        "began_flatten" => format!("began to flatten {what}"),
        "cancelled_flatten" => format!("stopped flattening {what}"),
        "scheduled" => format!("scheduled snapshots of {what}"),
        "unscheduled" => format!("ended the schedule of {what}"),
        "admitted" => format!("admitted a migration of {what}"),
        "joined" => format!("joined as {what}"),
        "asked_split" => format!("asked for a split of {what}"),
        "cancelled_split" => format!("called off the split of {what}"),
        "asked_scrub" => format!("asked for scrubs in {what}"),
        "asked_secret" => "asked for a new secret of the cluster".into(),
        "gave_up_missing" => format!("gave up what is missing from {what}"),
        "set_quota" => format!("set the quota of {what}"),
        "set_port" => format!("set the port of {what}"),
        "set_domains" => format!("set the domains of {what}"),
        "set_inner_quota" => format!("set a quota in {what}"),
        "broke_locks" => format!("broke locks in {what}"),
        "freed_space" => format!("freed space in {what}"),
        "created_access_key" => format!("created an access key in {what}"),
        "removed_access_key" => format!("removed an access key of {what}"),
        "created_bucket" => format!("created a bucket in {what}"),
        "changed_bucket" => format!("changed a bucket of {what}"),
        "removed_bucket" => format!("removed a bucket of {what}"),
        "allowed" => format!("allowed access in {what}"),
        "disallowed" => format!("ended access in {what}"),
        "set_rights" => format!("set the rights of {what}"),
        "finished_change" => format!("dropped the older secrets of {what}"),
        "deleted_below" => format!("deleted all keys that begin with {what}"),
        _ => format!("{} {what}", action.replace('_', " ")),
    };
    let mut others = Vec::new();
    for (name, value) in details {
        match detail(name, value) {
            _ if name == "replaced_by" && *value == LATER_DISK.to_string() => {
                others.push("to be replaced".into())
            }
            said if name.starts_with("from") || name == "to" || name == "to_bytes" => {
                text += &format!(" {said}")
            }
            said => others.push(said),
        }
    }
    if others.is_empty() { text } else { format!("{text} ({})", others.join(", ")) }
}

/// A name ends with its unit.
fn detail(name: &str, value: &Value) -> String {
    let (label, shown) = match (name.rsplit_once('_'), value.as_u64()) {
        (Some(("at", "s")), Some(seconds)) => ("at", TimeOfDay(seconds as u32).to_string()),
        (Some((label, "bytes")), Some(bytes)) => (label, ByteSize(bytes).to_string()),
        (Some((label, "ms")), Some(ms)) => (label, date(ms)),
        (Some((label, "s")), Some(seconds)) => (label, Seconds(seconds).to_string()),
        _ => match value {
            Value::Bool(true) => return name.replace('_', " "),
            Value::Bool(false) => (name, "off".into()),
            Value::String(text) => (name, text.clone()),
            other => (name, other.to_string()),
        },
    };
    format!("{} {shown}", label.replace('_', " "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn entry(action: &str, kind: &str, name: &str, details: Value) -> Entry {
        let entry = json!({"at_ms": 5000, "key": "k", "action": action, "kind": kind, "name": name, "pool": "ssd", "details": details});
        serde_json::from_value(entry).unwrap()
    }

    #[test]
    fn entries_make_sentences_and_text_stays_text() {
        let says = |action, kind, name, details| sentence(&entry(action, kind, name, details));
        let sizes = json!({"from_bytes": 1024, "to_bytes": 2048});
        assert_eq!(says("resized", "image", "a", sizes), "resized image a from 1KiB to 2KiB");
        let back = json!({"to": "monday", "in_use": true});
        assert_eq!(says("rolled_back", "image", "a", back), "rolled back image a to monday (in use)");
        let set = json!({"noout": false, "out_after_s": 90});
        assert_eq!(
            says("changed", "settings", "", set),
            "changed the settings (noout off, out after 1 min 30 s)"
        );
        assert_eq!(says("not_known", "yet", "x", json!({})), "not known yet x");
        assert_eq!(
            says("wrote", "metadata", "/\n\u{1b}[2J\u{202e}", json!({})),
            r"wrote /\n\u{1b}[2J\u{202e}"
        );
    }

    #[test]
    fn an_entry_is_found_by_any_name_in_it() {
        let finds = |entry: &Entry, name: &str| {
            Filter { name: Some(name.into()), ..Filter::default() }.takes(entry, 0)
        };
        let clone = entry("cloned", "image", "vm", json!({"from": "base@v1"}));
        assert!(["vm", "ssd", "base", "base@v1"].iter().all(|name| finds(&clone, name)));
        assert!(!["v", "v1", "base@v2", ""].iter().any(|name| finds(&clone, name)));
        let back = entry("rolled_back", "image", "vm", json!({"to": "s"}));
        assert!(finds(&back, "vm@s") && !finds(&back, "s"));
        assert!(finds(&entry("removed", "image", "long…", json!({})), "longer"));
    }

    #[test]
    fn a_day_counts_from_its_beginning() {
        assert_eq!("1970-01-02".parse(), Ok(Since::At(86_400_000)));
        assert_eq!("1970-01-01 00:01 UTC".parse(), Ok(Since::At(60_000)));
        assert_eq!("2h".parse(), Ok(Since::Ago(7_200)));
        assert!(["never", "", "1970-13-01"].iter().all(|bad| bad.parse::<Since>().is_err()));
        let (filter, at) =
            (Filter { since: Some(Since::Ago(2)), ..Filter::default() }, entry("a", "b", "c", json!({})));
        assert!(filter.takes(&at, 7_000) && !filter.takes(&at, 7_001));
    }
}
