//! The log's bound. Entries go from whoever has the most, so a busy key pushes out its own entries and nobody else's.

use super::LOG;
use crate::txn::{Source, unconditional};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use wire::control::{MetaRequest, Write};

/// Entries that are kept. A small metadata region of 64 MiB holds 15.7 MiB of keys. This many entries take 4 % of that at
/// their usual size, and 9 % at the largest.
pub const LOG_ENTRIES_MAX: usize = 2_048;
/// Bytes of the region for each entry, so that the log takes the same share of a smaller region.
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
        let actor = key.rsplit_once('-').map_or("", |(_, actor)| actor);
        by_actor.entry(actor).or_default().push_back(key);
    }

    // Of two actors with as many entries, the one with the older entry comes first.
    let mut busiest: BinaryHeap<_> =
        by_actor.into_values().map(|entries| (entries.len(), Reverse(entries))).collect();
    let mut writes = Vec::new();
    while writes.len() < surplus
        && let Some((_, Reverse(mut entries))) = busiest.pop()
        && let Some(oldest) = entries.pop_front()
    {
        writes.push(Write::Delete { key: oldest.to_owned() });
        busiest.push((entries.len(), Reverse(entries)));
    }

    writes.chunks(DELETED_MAX).map(|batch| unconditional(batch.to_vec())).collect()
}
