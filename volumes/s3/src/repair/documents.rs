//! Policies, lifecycle rules and the other documents of buckets. A missing one is not harmless: it may have denied something.

use super::buckets::{Notice, Origin, RepairedBucket};
use super::{Repair, record};
use crate::state::clamp_to_sql;
use s3_protocol::{DEFAULT_ENCRYPTION, ENCRYPTION, POLICY, PUBLIC_ACCESS_BLOCK, Rule};
use serde_json::json;
use std::collections::BTreeSet;
use volume::repair::{Rebuild, Salvaged, Value};
use volume::{Result, params};

/// The index of `UNIQUE (bucket, name)`, which still names the documents whose rows are lost.
const INDEX: &str = "sqlite_autoindex_documents_1";

// These names and texts are in the form in which gateways store them.
const LIFECYCLE: &str = "lifecycle";
const BLOCK_ALL: &str = "<PublicAccessBlockConfiguration xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
    <BlockPublicAcls>true</BlockPublicAcls><IgnorePublicAcls>true</IgnorePublicAcls>\
    <BlockPublicPolicy>true</BlockPublicPolicy><RestrictPublicBuckets>true</RestrictPublicBuckets>\
    </PublicAccessBlockConfiguration>";

/// The id of a bucket, and the name of one of its documents.
type DocumentName = (u64, String);

fn name_of(row: &Salvaged) -> Option<DocumentName> {
    match row.values.get(1)? {
        Value::Text(name) if !row.is_doubtful => Some((row.uint(0)?, name.clone())),
        _ => None,
    }
}

fn read(rebuild: &Rebuild<'_>, bucket: u64, name: &str) -> Result<Option<String>> {
    let sql = "SELECT text FROM documents WHERE bucket = ? AND name = ?";
    rebuild.db().query_row(sql, params![bucket, name], |row| row.get(0))
}

fn write(rebuild: &Rebuild<'_>, bucket: u64, name: &str, text: &str) -> Result {
    rebuild.execute("REPLACE INTO documents VALUES (?, ?, ?)", params![bucket, name, text])?;
    Ok(())
}

/// Adds a statement that denies everything. The others stay for the owner to review, who may always replace a policy.
fn closed_policy(bucket: &str, policy: Option<&str>) -> String {
    let denial = json!({
        "Sid": "ClosedByRepair",
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:*",
        "Resource": [format!("arn:aws:s3:::{bucket}"), format!("arn:aws:s3:::{bucket}/*")],
    });

    let policy = policy.and_then(|text| serde_json::from_str::<serde_json::Value>(text).ok());
    let mut statements = match policy.as_ref().and_then(|policy| policy.get("Statement")) {
        Some(serde_json::Value::Array(statements)) => statements.clone(),
        single => single.into_iter().cloned().collect(),
    };
    statements.retain(|statement| *statement != denial);
    statements.insert(0, denial);
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

impl Repair<'_, '_> {
    pub(super) fn copy_documents(&mut self) -> Result {
        let rebuild = self.rebuild;
        let mut known = BTreeSet::new();
        rebuild.rows(INDEX, |row| {
            known.extend(name_of(&row));
            Ok(())
        })?;

        rebuild.rows("documents", |row| {
            let Some((bucket, name)) = name_of(&row) else { return Ok(()) };
            if self.buckets.contains_key(&bucket) && !row.is_partial() {
                rebuild.insert("documents", &row.values)?;
            }
            known.insert((bucket, name));
            Ok(())
        })?;

        rebuild.rows("rules", |row| {
            let has_bucket = row.uint(0).is_some_and(|bucket| self.buckets.contains_key(&bucket));
            if has_bucket && !row.is_doubtful && record::<Vec<Rule>>(&row, 1).is_some() {
                rebuild.insert("rules", &row.values)?;
            }
            Ok(())
        })?;

        for (id, repaired) in &mut self.buckets {
            if repaired.origin != Origin::Quarantine {
                let lost = lost_documents(rebuild, *id, &known, self.has_store_keys)?;
                restrict(rebuild, repaired, lost)?;
            }
        }
        rebuild.execute("INSERT INTO walks SELECT bucket, 0, NULL, NULL, 0 FROM rules", [])?;
        Ok(())
    }
}

/// The documents that a bucket had, or may have had, and now lacks.
fn lost_documents<'a>(
    rebuild: &Rebuild<'_>,
    bucket: u64,
    known: &'a BTreeSet<DocumentName>,
    may_encrypt: bool,
) -> Result<BTreeSet<&'a str>> {
    let of_bucket = known.range((bucket, String::new())..(bucket + 1, String::new()));
    let protective =
        [POLICY, PUBLIC_ACCESS_BLOCK, LIFECYCLE].into_iter().chain(may_encrypt.then_some(ENCRYPTION));
    let possible = protective.filter(|name| {
        let key = [Value::Int(clamp_to_sql(bucket)), Value::Text((*name).to_owned())];
        !rebuild.is_whole("documents") && rebuild.may_lack(INDEX, &key)
    });

    let mut lost = BTreeSet::new();
    for name in of_bucket.map(|(_, name)| name.as_str()).chain(possible) {
        if read(rebuild, bucket, name)?.is_none() {
            lost.insert(name);
        }
    }
    Ok(lost)
}

fn restrict(rebuild: &Rebuild<'_>, repaired: &mut RepairedBucket, mut lost: BTreeSet<&str>) -> Result {
    let RepairedBucket { bucket, origin, notices, .. } = repaired;
    let id = bucket.id.0;
    let is_uncertain = rebuild.has_lost_commits() || *origin == Origin::Reconstructed;

    if lost.remove(POLICY) || is_uncertain {
        let policy = read(rebuild, id, POLICY)?;
        write(rebuild, id, POLICY, &closed_policy(&bucket.name, policy.as_deref()))?;
        notices.insert(Notice::Closed);
    }
    if lost.remove(PUBLIC_ACCESS_BLOCK) {
        write(rebuild, id, PUBLIC_ACCESS_BLOCK, BLOCK_ALL)?;
        notices.insert(Notice::PublicAccessBlocked);
    }
    if lost.remove(ENCRYPTION) {
        write(rebuild, id, ENCRYPTION, DEFAULT_ENCRYPTION)?;
        notices.insert(Notice::Encrypting);
    }

    // The document has to show the rules that run. And where the latest version is lost, a noncurrent one is the best copy left.
    let lacks_rules = rebuild.db().query_u64("SELECT 1 FROM rules WHERE bucket = ?", [id])?.is_none();
    let must_disable =
        lost.remove(LIFECYCLE) || lacks_rules || is_uncertain || notices.contains(&Notice::LatestLost);
    if must_disable && disable_lifecycle(rebuild, id)? {
        notices.insert(Notice::LifecycleDisabled);
    }

    if !lost.is_empty() {
        notices.insert(Notice::DocumentLost);
    }
    Ok(())
}

/// Returns whether the bucket had a lifecycle.
fn disable_lifecycle(rebuild: &Rebuild<'_>, bucket: u64) -> Result<bool> {
    let sql = "UPDATE documents SET text = replace(text, '<Status>Enabled<', '<Status>Disabled<')
        WHERE bucket = ? AND name = ?";
    let documents = rebuild.execute(sql, params![bucket, LIFECYCLE])?;
    let rules = rebuild.execute("DELETE FROM rules WHERE bucket = ?", [bucket])?;
    Ok(documents + rules > 0)
}
