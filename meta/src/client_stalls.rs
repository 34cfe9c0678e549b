//! Sums up clients' reports of stalled requests within fixed bounds: on each node for its clients, and again for the whole cluster.
//!
//! Restricted keys have places of their own, so they displace no other report. Within either kind, each key or host gets one place
//! before any gets a second.

use placement::stalls::{Blocker, ClientStall, NodeStalls, Reporter, StalledRequests};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The places of clients with an administrator's rights.
pub const TRUSTED_MAX: usize = 32;
/// The places of all restricted keys together.
pub const RESTRICTED_MAX: usize = 16;
/// The most places of one key or host.
const PER_PARTY_MAX: usize = 8;
/// The longest name of a host or program that is kept.
const NAME_CHARS_MAX: usize = 64;

/// Who competes for places. A restricted client can claim any host, so only its key counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Party<'a> {
    Host(IpAddr, &'a str),
    Key(&'a str),
}

impl<'a> Party<'a> {
    fn of(reporter: &'a Reporter) -> Self {
        match &reporter.restricted_key {
            Some(key) => Self::Key(key),
            None => Self::Host(reporter.address, &reporter.host),
        }
    }
}

struct Candidate<'a> {
    /// How many of its party's come before it.
    rank: usize,
    reporter: &'a Reporter,
    requests: StalledRequests,
}

/// A name that a client has chosen, made safe for a terminal and for the middle of a sentence.
pub fn sanitize_name(name: &str) -> String {
    let safe = |char: char| if char.is_ascii_alphanumeric() || " -_./".contains(char) { char } else { '?' };
    name.chars().take(NAME_CHARS_MAX).map(safe).collect()
}

/// Merges the reports that have the same reporter and blocker, and keeps those that have a place.
pub fn summarize<'a>(reports: impl Iterator<Item = (&'a Reporter, &'a StalledRequests)>) -> NodeStalls {
    let mut summary = NodeStalls::default();

    let mut parties: BTreeMap<Party, BTreeMap<(Blocker, &Reporter), StalledRequests>> = BTreeMap::new();
    for (reporter, requests) in reports {
        let own = parties.entry(Party::of(reporter)).or_default();
        let merged = own.entry((requests.blocker, reporter));
        merged.and_modify(|merged| merged.merge(requests)).or_insert_with(|| requests.clone());

        if own.len() > PER_PARTY_MAX
            && let Some((_, surplus)) = own.pop_last()
        {
            summary.omitted_requests += u64::from(surplus.count);
        }
    }

    let mut candidates = Vec::new();
    for own in parties.into_values() {
        for (rank, ((blocker, reporter), requests)) in own.into_iter().enumerate() {
            // A queue is the consequence of whatever else its host waits for, which another thread may have reported.
            if blocker != Blocker::Queue || rank == 0 {
                candidates.push(Candidate { rank, reporter, requests });
            }
        }
    }
    candidates.sort_by_key(|candidate| (candidate.rank, candidate.requests.blocker));

    let mut trusted_places = TRUSTED_MAX;
    let mut restricted_places = RESTRICTED_MAX;
    for Candidate { reporter, requests, .. } in candidates {
        let is_restricted = reporter.restricted_key.is_some();
        let places = if is_restricted { &mut restricted_places } else { &mut trusted_places };
        if *places == 0 {
            summary.omitted_requests += u64::from(requests.count);
        } else {
            *places -= 1;
            summary.stalls.push(ClientStall { reporter: reporter.clone(), requests });
        }
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::{ImageId, NodeId, PoolId};

    fn stall(key: Option<&str>, host: u64, image: u64, blocker: Blocker) -> ClientStall {
        let reporter = Reporter {
            restricted_key: key.map(str::to_owned),
            address: [192, 0, 2, host as u8].into(),
            host: format!("host-{host}"),
            program: "drystone".into(),
        };
        ClientStall { reporter, requests: StalledRequests::new(ImageId(image), blocker, 1, 10_000) }
    }

    fn unreachable(node: u64) -> Blocker {
        Blocker::UnreachableNode { node: NodeId(node) }
    }

    fn summary(stalls: &[ClientStall]) -> NodeStalls {
        summarize(stalls.iter().map(|stall| (&stall.reporter, &stall.requests)))
    }

    #[test]
    fn ten_thousand_stalled_disks_fit_into_ten_kilobytes_and_are_all_counted() {
        let disks: Vec<_> =
            (0..10_000).map(|disk| stall(None, disk / 200, disk, unreachable(disk % 12))).collect();
        let summary = summary(&disks);

        let hosts: std::collections::BTreeSet<_> =
            summary.stalls.iter().map(|it| &it.reporter.host).collect();
        assert_eq!(hosts.len(), TRUSTED_MAX);
        let listed: u64 = summary.stalls.iter().map(|it| u64::from(it.requests.count)).sum();
        assert_eq!(listed + summary.omitted_requests, 10_000);
        assert!(summary.stalls.iter().all(|it| it.requests.has_more_images));
        assert!(serde_json::to_string(&summary).unwrap().len() < 10_000);
    }

    #[test]
    fn a_key_displaces_and_changes_no_report_of_others() {
        let space = Blocker::Space { pool: PoolId(1) };
        let mut honest: Vec<_> = (0..TRUSTED_MAX as u64).map(|host| stall(None, host, 1, space)).collect();
        honest.extend((1..RESTRICTED_MAX).map(|key| stall(Some(&format!("key-{key}")), 1, 1, space)));

        let mut all: Vec<_> =
            (0..1_000).map(|host| stall(Some("anna"), host, 2, unreachable(host))).collect();
        all.push(stall(Some("anna"), 1, 2, space));
        all.extend(honest.clone());

        let summary = summary(&all);
        assert!(honest.iter().all(|stall| summary.stalls.contains(stall)));
        assert_eq!(summary.stalls.len(), honest.len() + 1);
    }

    #[test]
    fn a_queue_is_listed_only_if_nothing_explains_it() {
        let all = [
            stall(None, 1, 1, Blocker::Queue),
            stall(None, 1, 1, unreachable(4)),
            stall(None, 2, 2, Blocker::Queue),
        ];
        assert_eq!(summary(&all).stalls, all[1..]);
    }

    #[test]
    fn a_blocker_of_a_later_release_is_still_a_stall() {
        let blocker: Blocker = serde_json::from_str(r#"{"kind":"mirror","site":3}"#).unwrap();
        assert_eq!(blocker, Blocker::Unknown);
    }

    #[test]
    fn names_are_short_and_have_no_control_characters() {
        assert_eq!(sanitize_name("h1\n\x1b[2J`rm`"), "h1???2J?rm?");
        assert_eq!(sanitize_name(&"é".repeat(1_000)).len(), NAME_CHARS_MAX);
    }
}
