//! Reads and filters the audit log. `describe` puts its entries into words, and `meta::audit` writes them.

mod describe;

pub use describe::escape_controls;

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::units::Expiry;
use describe::describe_entry;
use meta::audit::{AuditEvent, Entry, LOG, matches_recorded};
use schemars::JsonSchema;
use serde::Serialize;
use std::str::FromStr;
use wire::control::KeyValue;
use wire::query::Query;

/// A point in the past.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Since {
    /// This number of seconds ago.
    Ago(u64),
    /// Milliseconds since 1970.
    At(u64),
}

impl Since {
    /// Milliseconds since 1970.
    pub fn at_ms(self, now_ms: u64) -> u64 {
        match self {
            Self::Ago(seconds) => now_ms.saturating_sub(seconds.saturating_mul(1000)),
            Self::At(ms) => ms,
        }
    }
}

impl FromStr for Since {
    type Err = String;

    /// Parses a duration or a date. A day without a time counts from its beginning, in UTC.
    fn from_str(text: &str) -> Result<Self, String> {
        let start_of_day = Expiry::of_permission(&format!("{}T00:00Z", text.trim()));
        let parsed = start_of_day.or_else(|_| Expiry::of_permission(text))?;

        match parsed {
            Expiry::At(ms) => Ok(Self::At(ms)),
            Expiry::After(seconds) => Ok(Self::Ago(seconds)),
            Expiry::Never => Err(format!("'{text}' is not a time: write 2h, 7d or 2031-04-05")),
        }
    }
}

/// Selects the entries that meet all the conditions which are set.
#[derive(Clone, Debug, Default)]
pub struct LogFilter {
    /// Keeps only this many of the latest matches.
    pub last: Option<usize>,
    pub since: Option<Since>,
    /// The name of the key that made the change.
    pub key: Option<String>,
    /// The present or former name of what was changed, or of the pool or image that contains it.
    pub name: Option<String>,
}

impl LogFilter {
    fn matches(&self, entry: &Entry, now_ms: u64) -> bool {
        let since_ms = self.since.map_or(0, |since| since.at_ms(now_ms));

        entry.at_ms >= since_ms
            && self.key.as_ref().is_none_or(|key| matches_recorded(&entry.key, key))
            && self.name.as_ref().is_none_or(|name| entry.events().any(|event| mentions(event, name)))
    }
}

fn mentions(event: &AuditEvent, name: &str) -> bool {
    let source = event.details.get("from").and_then(|value| value.as_str());
    let target = target_name(event);
    let recorded_names = [Some(event.name.as_str()), event.pool.as_deref(), source, target.as_deref()];

    recorded_names.into_iter().flatten().any(|recorded| {
        let without_snapshot = recorded.split('@').next();
        matches_recorded(recorded, name) || without_snapshot == Some(name)
    })
}

/// The full name in the detail `to`. For a renamed snapshot and for a rollback, only the part after the `@` is recorded.
fn target_name(event: &AuditEvent) -> Option<String> {
    let target = event.details.get("to")?.as_str()?;

    match event.name.split_once('@') {
        Some((image, _)) => Some(format!("{image}@{target}")),
        None if event.action == "rolled_back" => Some(format!("{}@{target}", event.name)),
        None => Some(target.to_owned()),
    }
}

/// An entry of the audit log.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "LogEntry")]
pub struct LogEntry {
    #[serde(flatten)]
    pub entry: Entry,
    /// What was done, as a sentence.
    pub text: String,
    /// The revision of the metadata that stored the entry. It orders the entries, even if clocks were wrong.
    pub revision: wire::Revision,
}

impl LogEntry {
    /// The name of the caller's key, escaped for a terminal.
    pub fn key_name(&self) -> String {
        escape_controls(&self.entry.key)
    }

    /// The caller's address, with the program and host that it claimed, escaped for a terminal.
    pub fn origin(&self) -> Option<String> {
        let mut origin = self.entry.address?.ip().to_string();
        if let Some(client) = &self.entry.program {
            origin += &format!(" ({} on {})", client.program, client.host);
        }
        if let Some(caller) = self.entry.caller {
            origin = format!("{caller} via {origin}");
        }
        Some(escape_controls(&origin))
    }
}

/// Reads the entries that match the filter, the oldest first.
pub fn read(cluster: &mut Cluster, filter: &LogFilter) -> Result<Vec<LogEntry>, Error> {
    let items = cluster.range(LOG)?;
    if items.is_empty() {
        check_may_read_log(cluster)?;
    }

    // Only a relative time needs the clock, which costs a request.
    let now_ms = if matches!(filter.since, Some(Since::Ago(_))) { cluster.clock()?.date_ms } else { 0 };

    let mut lines = Vec::new();
    for item in items.iter().rev() {
        if filter.last == Some(lines.len()) {
            break;
        }

        let entry = parse_entry(item);
        if filter.matches(&entry, now_ms) {
            lines.push(LogEntry { text: describe_entry(&entry), entry, revision: item.mod_revision });
        }
    }
    lines.reverse();
    Ok(lines)
}

/// To a user's key the log looks empty. Such a key is told apart by a query that the nodes refuse to no other.
fn check_may_read_log(cluster: &mut Cluster) -> Result<(), Error> {
    match cluster.first_page(Query::Callers.key()) {
        Ok(_) => Ok(()),
        Err(Error::Admin { source, .. }) => {
            let what = "read the log, which needs a monitor's or an administrator's key".into();
            Err(Error::Admin { what, source })
        }
        Err(error) => Err(error),
    }
}

/// A stored log may have entries that clients wrote. So a malformed entry becomes a placeholder: an error would hide all the others.
fn parse_entry(item: &KeyValue) -> Entry {
    if let Ok(entry) = serde_json::from_str(&item.value) {
        return entry;
    }

    let event = AuditEvent {
        action: "unreadable".into(),
        kind: "entry".into(),
        name: item.key.clone(),
        ..AuditEvent::default()
    };
    Entry { key: "?".into(), event, ..Entry::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn entry(action: &str, kind: &str, name: &str, details: Value) -> Entry {
        let entry = json!({
            "at_ms": 5000, "key": "k", "action": action, "kind": kind, "name": name, "pool": "ssd",
            "details": details,
        });
        serde_json::from_value(entry).unwrap()
    }

    #[test]
    fn entries_make_sentences_and_text_stays_text() {
        let says = |action, kind, name, details| describe_entry(&entry(action, kind, name, details));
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
            LogFilter { name: Some(name.into()), ..LogFilter::default() }.matches(entry, 0)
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

        let filter = LogFilter { since: Some(Since::Ago(2)), ..LogFilter::default() };
        let logged = entry("a", "b", "c", json!({}));
        assert!(filter.matches(&logged, 7_000) && !filter.matches(&logged, 7_001));
    }
}
