//! Who has sent a request that may have come through proxies, and which buckets' policies depend on that.

use crate::policy::Policy;
use crate::request::Request;
use placement::files::Network;
use s3_gateway::Store;
use s3_protocol::{BeginReply, BeginRequest, Op, POLICY};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How many buckets of a store are remembered. One is enough for a warning.
const BUCKETS_NOTED_MAX: usize = 8;
const FORWARDING_HEADERS: [&str; 4] = ["x-forwarded-for", "x-forwarded-proto", "x-real-ip", "forwarded"];

/// The proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` are believed. Anybody else can write anything there.
#[derive(Clone, Debug, Default)]
pub struct TrustedProxies(pub Arc<[Network]>);

/// The values of a header that lists one for each hop, the nearest hop first.
fn hops<'a>(request: &'a Request, name: &str) -> impl Iterator<Item = &'a str> {
    // A client's bytes that are not text must not hide what a proxy has appended to the same line.
    let lines = request.headers.get_all(name).into_iter().rev();
    let values = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    values.map(|value| str::from_utf8(value).unwrap_or_default().trim())
}

/// Some proxies add the client's port.
fn parse_address(text: &str) -> Option<IpAddr> {
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    text.parse().ok().or_else(with_port).map(|address| address.to_canonical())
}

impl TrustedProxies {
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(address))
    }

    /// The nearest hop that is not a trusted proxy. It is `None` if a proxy names its client by something that is not an address.
    pub(crate) fn client(&self, peer: IpAddr, request: &Request) -> Option<IpAddr> {
        let mut client = peer;
        for hop in hops(request, "x-forwarded-for") {
            if !self.contains(client) {
                break;
            }
            client = parse_address(hop)?;
        }
        Some(client)
    }

    /// Whether all hops before the proxy had TLS, if the peer is a trusted proxy and tells.
    pub(crate) fn is_secure(&self, peer: IpAddr, request: &Request) -> Option<bool> {
        let mut protocols = hops(request, "x-forwarded-proto").peekable();
        if !self.contains(peer) || protocols.peek().is_none() {
            return None;
        }
        Some(protocols.all(|protocol| protocol.eq_ignore_ascii_case("https")))
    }
}

/// Whether a request says that a proxy has passed it on.
pub(crate) fn is_forwarded(request: &Request) -> bool {
    FORWARDING_HEADERS.iter().any(|name| request.headers.contains_key(*name))
}

/// The buckets of one store in which a gateway has met a policy that `status` should name. Clones refer to the same sets.
#[derive(Clone, Default)]
pub struct DoubtfulPolicies {
    /// They test `aws:SourceIp`, and the gateway was not told whether it has proxies. Not every proxy says that it is one.
    pub source_ip: NotedBuckets,
    /// They repeat a key of their JSON.
    pub repeated_key: NotedBuckets,
}

impl DoubtfulPolicies {
    /// Forgets the buckets that no longer have such a policy.
    pub async fn recheck(&self, store: &Store) {
        self.source_ip.recheck(store, Policy::tests_source_ip).await;
        self.repeated_key.recheck(store, |policy| policy.repeated_key.is_some()).await;
    }
}

#[derive(Clone, Default)]
pub struct NotedBuckets(Arc<Mutex<BTreeSet<String>>>);

impl NotedBuckets {
    fn names(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note(&self, bucket: &str) {
        let mut names = self.names();
        if names.len() < BUCKETS_NOTED_MAX && !names.contains(bucket) {
            names.insert(bucket.to_owned());
        }
    }

    pub fn first(&self) -> Option<String> {
        self.names().first().cloned()
    }

    /// Without an answer a bucket stays.
    async fn recheck(&self, store: &Store, is_doubtful: fn(&Policy) -> bool) {
        let names = self.names().clone();
        for name in names {
            let documents = vec![POLICY.to_owned()];
            let begin = BeginRequest { bucket: Some(name.clone()), documents, ..BeginRequest::default() };
            let Ok(reply) = store.call::<BeginReply>(Op::Begin(begin)).await else { return };

            let policy = reply.document(POLICY).and_then(|text| Policy::parse(text).ok());
            if !policy.is_some_and(|policy| is_doubtful(&policy)) {
                self.names().remove(&name);
            }
        }
    }
}
