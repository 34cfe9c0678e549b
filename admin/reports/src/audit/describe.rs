//! Puts entries of the audit log into words.

use admin_cluster::units::{ByteSize, Seconds, TimeOfDay};
use meta::audit::{AuditEvent, Entry};
use meta::date::date;
use meta::txn::disks::PENDING_REPLACEMENT;
use serde_json::Value;

/// Escapes the characters that move a terminal's cursor or change the direction of text.
pub fn escape_controls(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_control() || is_bidi_control(character) || is_line_or_paragraph_separator(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Unicode's property `Bidi_Control`.
fn is_bidi_control(character: char) -> bool {
    matches!(
        character,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    )
}

fn is_line_or_paragraph_separator(character: char) -> bool {
    matches!(character, '\u{2028}' | '\u{2029}')
}

/// An entry as one sentence that is safe for a terminal.
pub(super) fn describe_entry(entry: &Entry) -> String {
    let mut parts: Vec<String> = entry.events().map(describe_event).collect();
    if entry.more > 0 {
        parts.push(format!("and {} more", entry.more));
    }
    escape_controls(&parts.join(", "))
}

fn describe_event(event: &AuditEvent) -> String {
    let object = describe_object(&event.kind, &event.name);
    let mut text = describe_action(&event.action, &object);

    // "From" and "to" continue the sentence. All other details follow it in parentheses.
    let mut remarks = Vec::new();
    for (name, value) in &event.details {
        if name == "replaced_by" && *value == PENDING_REPLACEMENT.to_string() {
            remarks.push("to be replaced".to_owned());
        } else if name == "keep"
            && let Some(rules) = describe_schedule(value)
        {
            remarks.push(rules);
        } else if name.starts_with("from") || name == "to" || name == "to_bytes" {
            text += &format!(" {}", describe_detail(name, value));
        } else {
            remarks.push(describe_detail(name, value));
        }
    }

    if remarks.is_empty() { text } else { format!("{text} ({})", remarks.join(", ")) }
}

fn describe_object(kind: &str, name: &str) -> String {
    match kind {
        "cluster" | "metadata" => name.to_owned(),
        "settings" => "the settings".into(),
        "access" => "the rules of access".into(),
        "restore" => "the restored metadata".into(),
        "service_address" => "the service address".into(),
        "image" => admin_cluster::files::display_name(name),
        "backup_job" => format!("backup job {name}"),
        "token" => "a join token".into(),
        "pg" => format!("placement group {name}"),
        _ => format!("{kind} {name}"),
    }
}

/// An action that is not listed here, such as one of a later release, is its own verb.
fn describe_action(action: &str, object: &str) -> String {
    match action {
        "trashed" => format!("moved {object} to the trash"),
        "restored" => format!("took {object} out of the trash"),
        "purged" => format!("removed {object} from the trash"),
        "changed_quota" => format!("changed the quotas of {object}"),
        "began_removal" => format!("began to remove {object}"),
        "began_import" => format!("began an import into {object}"),
        "undid_import" => format!("undid an import into {object}"),
        "forgot_sends" => format!("forgot the failed backups of {object}"),
        "began_flatten" => format!("began to flatten {object}"),
        "cancelled_flatten" => format!("stopped flattening {object}"),
        "scheduled" => format!("scheduled snapshots of {object}"),
        "unscheduled" => format!("ended the schedule of {object}"),
        "admitted" => format!("admitted a migration of {object}"),
        "joined" => format!("joined as {object}"),
        "asked_split" => format!("asked for a split of {object}"),
        "cancelled_split" => format!("called off the split of {object}"),
        "asked_scrub" => format!("asked for scrubs in {object}"),
        "asked_secret" => "asked for a new secret of the cluster".into(),
        "gave_up_missing" => format!("gave up what is missing from {object}"),
        "set_quota" => format!("set the quota of {object}"),
        "set_port" => format!("set the port of {object}"),
        "set_domains" => format!("set the domains of {object}"),
        "set_inner_quota" => format!("set a quota in {object}"),
        "broke_locks" => format!("broke locks in {object}"),
        "freed_space" => format!("freed space in {object}"),
        "created_access_key" => format!("created an access key in {object}"),
        "removed_access_key" => format!("removed an access key of {object}"),
        "created_bucket" => format!("created a bucket in {object}"),
        "changed_bucket" => format!("changed a bucket of {object}"),
        "removed_bucket" => format!("removed a bucket of {object}"),
        "allowed" => format!("allowed access in {object}"),
        "disallowed" => format!("ended access in {object}"),
        "rotated_master_key" => format!("rotated the master key of {object}"),
        "set_rights" => format!("set the rights of {object}"),
        "finished_change" => format!("dropped the older secrets of {object}"),
        "deleted_below" => format!("deleted all keys that begin with {object}"),
        _ => format!("{} {object}", action.replace('_', " ")),
    }
}

fn describe_detail(name: &str, value: &Value) -> String {
    if let Some(quantity) = describe_quantity(name, value) {
        return quantity;
    }

    let label = name.replace('_', " ");
    match value {
        Value::Bool(true) => label,
        Value::Bool(false) => format!("{label} off"),
        Value::String(text) if name.ends_with("rights") => format!("{label}: \"{text}\""),
        Value::String(text) => format!("{label} {text}"),
        other => format!("{label} {other}"),
    }
}

/// Describes the rules of a schedule, which are recorded as `3600s=24,86400s=7`.
fn describe_schedule(value: &Value) -> Option<String> {
    let mut rules = Vec::new();
    for rule in value.as_str()?.split(',') {
        let (period_s, count) = rule.trim().split_once("s=")?;
        rules.push(format!("every {}, keeping {count}", Seconds(period_s.parse().ok()?)));
    }
    Some(rules.join("; "))
}

/// Describes a number whose name ends with its unit, such as `to_bytes`.
fn describe_quantity(name: &str, value: &Value) -> Option<String> {
    let (label, unit) = name.rsplit_once('_')?;
    let number = value.as_u64()?;

    let formatted = match unit {
        "bytes" => ByteSize(number).to_string(),
        "ms" => date(number),
        "s" if label == "at" => TimeOfDay(number as u32).to_string(),
        "s" => Seconds(number).to_string(),
        _ => return None,
    };
    Some(format!("{} {formatted}", label.replace('_', " ")))
}
