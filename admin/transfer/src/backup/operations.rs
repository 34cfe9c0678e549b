//! The commands of `drystone backup` that change something.

pub mod demote;
pub mod drill;
pub mod job;
pub mod job_plan;
pub mod promote;
pub mod restore;
pub mod set;

use super::site::{Entry, grouped};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::operation::fields::SecretText;
use admin_cluster::operation::{Definition, Fields, Outcome};
use admin_cluster::units::Expiry;
use admin_reports::audit::Since;
use drystone::KeySource;
use meta::txn::{counted, some_of};
use placement::layers::Snapshot;
use schemars::{JsonSchema, Schema};
use serde::{Deserialize, Deserializer, Serialize};
use std::path::Path;
use wire::access::Key;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<job::CreateJob>("backup/create").connecting_out().substituting(from_key_flag),
    Definition::of::<set::SetJob>("backup/set").connecting_out().substituting(from_key_flag),
    Definition::of::<job::RunJob>("backup/run").connecting_out(),
    Definition::of::<job::RemoveJob>("backup/rm"),
    Definition::of::<restore::RestoreImages>("backup/restore").connecting_out().substituting(to_key_flag),
    Definition::of::<promote::Promote>("backup/promote"),
    Definition::of::<demote::Demote>("backup/demote"),
    Definition::of::<drill::Drill>("backup/drill"),
];

/// What a restore or a drill has made of the backups.
#[derive(Serialize, JsonSchema)]
#[schemars(inline, transform = extend_done)]
pub struct Recovered {
    /// What was done, in a sentence.
    pub done: String,
    /// The images that were made or overwritten.
    pub images: Vec<RecoveredImage>,
    /// What was left out, and what would not work.
    pub warnings: Vec<String>,
}

/// Declares a reply to be a `Done` with further fields. Generated clients know the replies of both routes by that type.
fn extend_done(schema: &mut Schema) {
    schema.remove("type");
    schema.insert("$ref".to_owned(), "#/components/schemas/Done".into());
}

/// An image that has the contents of a point.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "BackupRecoveredImage")]
pub struct RecoveredImage {
    /// The image's name.
    pub image: String,
    /// The name of its pool.
    pub pool: String,
    /// The name of the point's snapshot.
    pub point: String,
    /// The point's time, in milliseconds since 1970.
    pub point_ms: u64,
    /// The snapshots of users that the image has got with the point.
    pub snapshots: Vec<String>,
}

impl Recovered {
    fn outcome(done: String, images: Vec<RecoveredImage>, warnings: Vec<String>) -> Outcome<Self> {
        let notes = warning_notes(&warnings);
        Outcome { text: done.clone(), reply: Self { done, images, warnings }, notes }
    }
}

impl RecoveredImage {
    /// An image without snapshots.
    fn new(image: &str, pool: &str, point: &Snapshot) -> Self {
        Self {
            image: image.to_owned(),
            pool: pool.to_owned(),
            point: point.name.clone(),
            point_ms: point.created_ms,
            snapshots: Vec::new(),
        }
    }
}

fn from_key_flag(fields: &Fields) -> Option<(&str, &str)> {
    fields.get("from_key")?.is_string().then_some(("from-key-file", "FILE"))
}

fn to_key_flag(fields: &Fields) -> Option<(&str, &str)> {
    fields.get("to_key")?.is_string().then_some(("to-key-file", "FILE"))
}

/// The key of another site, from a command's file or a request's text.
fn key_of(file: Option<&Path>, text: Option<&SecretText>) -> Result<Option<Key>, Error> {
    let Some(file) = file else {
        return text.map(|text| super::source::parse_key(&text.0, "that key")).transpose();
    };

    let source = KeySource::file(file);
    source.check().map_err(|why| Error::refused("use that key", why.to_string()))?;
    let key =
        source.now(None).ok_or_else(|| Error::refused("use that key", "the file has no client's key"))?;
    Ok(Some(key))
}

fn contact_of(addresses: &str, key: Option<Key>) -> Result<Contact, Error> {
    admin_cluster::cluster::addresses(addresses)?;
    Ok(super::source::contact_of(addresses, key))
}

/// Parses the value of `--at`: a date, or how long ago. A day without a time means its end, so that its own points count.
pub(crate) fn parse_time(text: &str) -> Result<Since, String> {
    match Expiry::of_data(text)? {
        Expiry::At(ms) => Ok(Since::At(ms)),
        Expiry::After(seconds) => Ok(Since::Ago(seconds)),
        Expiry::Never => Err(format!("'{text}' is not a time: write 2h, 7d or 2031-04-05")),
    }
}

fn deserialize_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Since>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| parse_time(&text).map_err(serde::de::Error::custom)).transpose()
}

/// The time of `--at` by the cluster's clock, in milliseconds since 1970.
pub(crate) fn time_of(cluster: &mut Cluster, at: Option<Since>) -> Result<Option<u64>, Error> {
    let Some(at) = at else { return Ok(None) };
    Ok(Some(at.at_ms(cluster.clock()?.date_ms)))
}

/// Those of the entries that match the patterns. A pattern that matches none is a mistake.
fn matching<'a>(entries: &[&'a Entry], patterns: &[String], verb: &str) -> Result<Vec<&'a Entry>, Error> {
    meta::backup::txn::jobs::check_patterns(patterns).map_err(meta::txn::AdminError::from)?;
    for pattern in patterns {
        if !entries.iter().any(|entry| entry.matches(std::slice::from_ref(pattern))) {
            let why =
                "that fits none of the images in question; file systems are fs/NAME, and stores s3/NAME";
            return Err(Error::refused(format!("{verb} {pattern}"), why));
        }
    }
    Ok(entries.iter().copied().filter(|entry| entry.matches(patterns)).collect())
}

/// Refuses patterns that take some members of a group and leave others.
fn require_whole_groups(
    entries: &[&Entry],
    patterns: &[String],
    verb: &str,
    group_of: impl Fn(&Entry) -> Option<String>,
) -> Result<(), Error> {
    for group in grouped(entries.iter().copied(), |entry| group_of(entry)) {
        let left =
            Vec::from_iter(group.iter().filter(|entry| !entry.matches(patterns)).map(|entry| entry.name()));
        if !left.is_empty() && left.len() < group.len() {
            return Err(Error::refused(
                format!("{verb} a part of a group"),
                format!("name these too: {}", some_of(&left)),
            ));
        }
    }
    Ok(())
}

/// Fails if any image has failed. The others are done.
fn require_no_failures(verb: &str, failures: &[String]) -> Result<(), Error> {
    if failures.is_empty() {
        return Ok(());
    }
    let what = format!("{verb} {}", counted(failures.len(), "image", "images"));
    Err(Error::Incomplete { what, why: meta::backup::Excerpt::of(failures).joined("; ") })
}

fn warning_notes(warnings: &[String]) -> Vec<String> {
    warnings.iter().map(|warning| format!("warning: {warning}")).collect()
}
