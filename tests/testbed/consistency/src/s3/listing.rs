//! Clients put and delete keys, and list them in short pages, each of which comes from either gateway.

use super::bucket::Bucket;
use super::{CLIENTS_PER_GATEWAY, GATEWAYS};
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History, NEVER};
use crate::judge::listing::{self, Op, parse_entry};
use crate::stage::{Client, Stage};
use testbed_system::s3::http_client::escape;

const STEPS: u64 = 24;
const KEYS_PER_PAGE: usize = 7;
/// Even with one key on each page, a listing ends within this many.
const PAGES_MAX: usize = GATEWAYS * CLIENTS_PER_GATEWAY * STEPS as usize + 1;

pub fn run(stage: &Stage, bucket: &Bucket) -> Checked<Evidence> {
    let history = History::new();
    stage.run(CLIENTS_PER_GATEWAY, |client| {
        // Only keys whose put was answered: another put could still take effect after the deletion.
        let mut own = Vec::new();
        client.repeat(STEPS, |client| {
            if client.one_in(4) {
                return list(bucket, client, &history);
            }

            let old = if client.one_in(3) { own.pop() } else { None };
            let entry = old.unwrap_or_else(|| client.round().next_id());
            let (method, op) =
                if old.is_some() { ("DELETE", Op::Removed(entry)) } else { ("PUT", Op::Added(entry)) };

            let begin = client.now();
            let is_answered =
                bucket.send_ok(client, &bucket.request(client, method, &format!("/{entry}")))?.is_some();
            let end = if is_answered { client.now() } else { NEVER };
            client.note_until(&history, begin, end, op);

            if is_answered && old.is_none() {
                own.push(entry);
            }
            Ok(())
        })?;
        list(bucket, client, &history)
    })?;

    listing::judge(&history.into_events())
}

fn list(bucket: &Bucket, client: &mut Client<'_>, history: &History<Op>) -> Checked {
    let begin = client.now();
    let mut keys = Vec::new();
    let mut continuation = String::new();

    for _ in 0..PAGES_MAX {
        client.host = client.rng.below(GATEWAYS as u64) as usize;
        let request =
            bucket.request(client, "GET", &format!("?list-type=2&max-keys={KEYS_PER_PAGE}{continuation}"));
        let Some(page) = bucket.send_ok(client, &request)? else { continue };
        keys.extend(page.all("Key"));

        if let Some(token) = page.all("NextContinuationToken").first() {
            continuation = format!("&continuation-token={}", escape(token, ""));
            continue;
        }

        if !keys.is_sorted() {
            return Anomaly::Reordered.found(format!("a listing is not sorted: {keys:?}"));
        }
        let entries = keys.iter().map(|key| parse_entry(key)).collect::<Checked<_>>()?;
        client.note(history, begin, Op::Listed(entries));
        return Ok(());
    }
    Anomaly::Duplicated.found(format!("a listing has not ended after {PAGES_MAX} pages"))
}
