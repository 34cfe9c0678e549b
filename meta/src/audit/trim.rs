//! The log's bound. Entries go from whoever has the most, so a busy key pushes out its own entries and nobody else's.

use super::LOG;
use crate::txn::Source;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use wire::control::{MetaRequest, Write};

/// Entries that are kept. The default metadata region of 64 MiB holds 15.7 MiB of keys. This many entries take 4 % of that at
/// their usual size, and 9 % at the largest.
pub const LOG_ENTRIES_MAX: usize = 2_048;
/// Bytes of a smaller region for each entry: the same share.
const REGION_BYTES_EACH: u64 = (64 << 20) / LOG_ENTRIES_MAX as u64;
/// The oldest entries that one step looks at. What is surplus among them is surplus in the whole log.
const LOOKED_AT_MAX: usize = 5 * LOG_ENTRIES_MAX;
/// Entries deleted in one transaction.
const DELETED_MAX: usize = 1_000;

/// The entries that are kept with a metadata region of this size.
pub fn entries_max(region_bytes: u64) -> usize {
    (region_bytes / REGION_BYTES_EACH).min(LOG_ENTRIES_MAX as u64) as usize
}

/// The transactions that bring the log down to `keep` entries, or a step nearer to that. No value is parsed.
pub fn trim(source: &impl Source, keep: usize) -> Vec<MetaRequest> {
    let keys = || source.below(LOG).take(LOOKED_AT_MAX).map(|item| item.key.as_str());
    let surplus = keys().count().saturating_sub(keep);
    if surplus == 0 {
        return Vec::new();
    }
    let mut by_actor: BTreeMap<&str, VecDeque<&str>> = BTreeMap::new();
    for key in keys() {
        by_actor.entry(key.rsplit_once('-').map_or("", |(_, actor)| actor)).or_default().push_back(key);
    }
    // Of two with as many entries, the one with the older entry comes first.
    let mut busiest: BinaryHeap<_> = by_actor.into_values().map(|own| (own.len(), Reverse(own))).collect();
    let next = || {
        let (count, Reverse(mut own)) = busiest.pop()?;
        let key = own.pop_front()?.to_owned();
        busiest.push((count - 1, Reverse(own)));
        Some(Write::Delete { key })
    };
    let writes: Vec<Write> = std::iter::from_fn(next).take(surplus).collect();
    writes
        .chunks(DELETED_MAX)
        .map(|part| MetaRequest::Txn { compares: Vec::new(), writes: part.to_vec() })
        .collect()
}
