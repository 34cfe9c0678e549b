//! What the leader ends when its time is over: images in the trash, join tokens, and admissions for a migration.
//!
//! Their records have a date and a length. When the leader first sees one, it starts a countdown of that length in running time
//! (`clock`), so the clock of whoever wrote the record cannot shorten it. Countdowns have keys of their own, `/countdowns` and the
//! record's key: older programs drop fields that they do not know, and an admission must keep its revision.

use crate::clock::{CLOCK, ClusterTime, OFF_MAX_MS};
use crate::date::date;
use crate::decide::reconciler::CleanupTxn;
use crate::observe::mirror::Mirror;
use crate::records::put;
use crate::txn::Keys;
use crate::txn::join::Grant;
use crate::units::MS_PER_S;
use crate::view::View;
use meta::audit;
use meta::txn::edit::SENDING;
use meta::txn::store_addresses;
use placement::layers::{OPTIONS, TRASH, key_of};
use placement::{Successor, key};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{ImageId, NodeId};

/// The target of the log lines that say what has expired, and what a scheduled snapshot may lack. Nodes print them by default.
pub const LOG: &str = "expiry";
const COUNTDOWNS: &str = "/countdowns";
/// Transactions in one pass.
const REQUESTS_MAX: usize = 32;

#[derive(Serialize, Deserialize)]
struct Countdown {
    /// The record's date: one with another date is counted down again.
    expires_ms: u64,
    /// The running time at which it ends.
    ends_ms: u64,
}

impl Countdown {
    fn is_over(&self, time: ClusterTime) -> bool {
        self.expires_ms <= time.date_ms && self.ends_ms <= time.running_ms
    }
}

/// Whether a removal gets an entry in the audit log. A full store has no room for one.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum AuditMode {
    #[default]
    Record,
    Skip,
}

enum ExpirySubject<'a> {
    Trashed(ImageId, &'a str),
    Token(Grant),
    Admission(ImageId, String),
}

struct Expiring<'a> {
    what: ExpirySubject<'a>,
    record: &'a KeyValue,
    expires_ms: u64,
    lasts_ms: u64,
}

/// Everything that will expire.
fn all_expiring<'a>(view: &'a View, mirror: &'a Mirror) -> impl Iterator<Item = Expiring<'a>> {
    let trashed = view.irregular_images().iter().filter_map(|image| {
        let options = view.layers().options.get(image)?;
        let trashed = options.trashed.as_ref()?;
        let expires_ms = trashed.expires_ms?;
        let record = mirror.get(&key_of(OPTIONS, options.image))?;
        let lasts_ms = expires_ms.saturating_sub(trashed.since_ms);
        Some(Expiring {
            what: ExpirySubject::Trashed(options.image, &trashed.name),
            record,
            expires_ms,
            lasts_ms,
        })
    });

    let tokens = mirror.range(key::JOIN_TOKENS).filter_map(|record| {
        let grant: Grant = serde_json::from_str(&record.value).ok()?;
        Some(Expiring {
            what: ExpirySubject::Token(grant),
            record,
            expires_ms: grant.expires_ms,
            lasts_ms: grant.lasts_ms?,
        })
    });

    let admissions = view.admitted_images().iter().filter_map(|&image| {
        let record = mirror.get(&key::successor(image))?;
        let Successor { host, until_ms, lasts_ms } = serde_json::from_str(&record.value).ok()?;
        Some(Expiring {
            what: ExpirySubject::Admission(image, host),
            record,
            expires_ms: until_ms,
            lasts_ms: lasts_ms?,
        })
    });
    trashed.chain(tokens).chain(admissions)
}

/// The transactions that are due.
pub(crate) fn plan(view: &View, mirror: &Mirror, time: ClusterTime, audit: AuditMode) -> Vec<CleanupTxn> {
    let mut unclaimed: BTreeMap<&str, &KeyValue> = mirror
        .range(COUNTDOWNS)
        .filter_map(|item| Some((item.key.strip_prefix(COUNTDOWNS)?, &**item)))
        .collect();
    let mut steps = Vec::new();
    for expiring in all_expiring(view, mirror) {
        let stored = unclaimed.remove(expiring.record.key.as_str());
        let countdown = stored.and_then(|item| serde_json::from_str::<Countdown>(&item.value).ok());

        match countdown.filter(|countdown| countdown.expires_ms == expiring.expires_ms) {
            None => steps.push(expiring.start(time)),
            Some(countdown) if countdown.is_over(time) => steps.extend(expiring.end(mirror, time, audit)),
            Some(_) => {}
        }
        if steps.len() == REQUESTS_MAX {
            return steps;
        }
    }

    // The remaining countdowns have lost their records.
    let delete = |item: &KeyValue| while_unchanged(item, Write::Delete { key: item.key.clone() }).into();
    steps.extend(unclaimed.into_values().take(REQUESTS_MAX - steps.len()).map(delete));
    steps
}

fn while_unchanged(item: &KeyValue, write: Write) -> MetaRequest {
    let compares = vec![Compare::ModRevision { key: item.key.clone(), revision: item.mod_revision }];
    MetaRequest::Txn { compares, writes: vec![write] }
}

impl Expiring<'_> {
    fn start(&self, time: ClusterTime) -> CleanupTxn {
        let countdown =
            Countdown { expires_ms: self.expires_ms, ends_ms: time.running_ms.saturating_add(self.lasts_ms) };
        let write = put(format!("{COUNTDOWNS}{}", self.record.key), &countdown);
        while_unchanged(self.record, write).into()
    }

    fn end(&self, mirror: &Mirror, time: ClusterTime, audit: AuditMode) -> Option<CleanupTxn> {
        let key = self.record.key.clone();
        let (request, what) = match &self.what {
            ExpirySubject::Trashed(image, name) => {
                // An export holds a lock on the image.
                if mirror.range(&key_of(SENDING, *image)).next().is_some() {
                    return None;
                }

                let keys = Keys::of(mirror, &store_addresses::reads_remove_image(*image));
                let mut request = store_addresses::remove_image(&keys, *image, time.date_ms).ok()?;
                if audit == AuditMode::Record
                    && let MetaRequest::Txn { writes, .. } = &mut request
                {
                    // No node has the number 0, and an image is removed once.
                    let place = (mirror.revision(), NodeId(0), image.0);
                    writes.extend(audit::entry_of_cluster(mirror, writes, time.date_ms, place));
                }
                (request, format!("removed image {name} ({TRASH}{image}) from the trash"))
            }
            // The record stays, so that whoever brings the token is told that it has expired.
            ExpirySubject::Token(grant) => {
                let expired = put(key, &Grant { expires_ms: 0, lasts_ms: None, ..*grant });
                (while_unchanged(self.record, expired), "ended a join token".to_owned())
            }
            ExpirySubject::Admission(image, host) => {
                let what = format!("ended the admission of host {host} to image number {image}");
                (while_unchanged(self.record, Write::Delete { key }), what)
            }
        };

        let until = date(self.expires_ms);
        let seconds = self.lasts_ms / MS_PER_S;
        Some(CleanupTxn {
            request,
            report: Some(format!("{what}: it was to last for {seconds} s, until {until}")),
        })
    }
}

/// What `trash_ends_ms` needs to know.
pub fn reads_trash() -> Vec<String> {
    vec![CLOCK.to_owned(), format!("{COUNTDOWNS}{OPTIONS}")]
}

/// When an image in the trash will be removed: at its date, or later by the time for which the cluster was down.
pub fn trash_ends_ms(keys: &Keys, image: ImageId, expires_ms: u64) -> u64 {
    let late = || {
        let time: ClusterTime = keys.get(CLOCK).ok()??;
        let countdown: Countdown = keys.get(&format!("{COUNTDOWNS}{}", key_of(OPTIONS, image))).ok()??;
        let ends_ms = time.date_ms.saturating_add(countdown.ends_ms.saturating_sub(time.running_ms));
        (countdown.expires_ms == expires_ms && ends_ms.saturating_sub(expires_ms) > OFF_MAX_MS)
            .then_some(ends_ms)
    };
    late().unwrap_or(expires_ms)
}
