//! Reads, watches and compare-and-swap transactions on the metadata store.

use super::{CATCH_UP_TIMEOUT, Cluster, POLL_INTERVAL};
use crate::Error;
use client::{AdminDone, AdminError};
use meta::problems::Assessment;
use meta::selection;
use meta::sums::{SUMS_POLL_MS, SumsAnswer, SumsReader};
use meta::txn::{self, Keys};
use placement::key;
use reactor::session::{LeaseHolder, Renewal};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::control::{Change, Compare, KeyValue, MetaReply, MetaRequest, VoterInfo, Write};
use wire::query::Query;
use wire::{NodeId, PgId, Revision};

/// The keys asked for in one request. A reply with this many small records fits a control frame.
const RANGE_ITEMS: u32 = 1000;
/// How often a compare-and-swap is tried. A platform may create hundreds of images at once.
const SWAP_TRIES: u32 = 50;
/// The pause before the next try is random, and its upper bound grows by this much each time.
const SWAP_BACKOFF: Duration = Duration::from_millis(20);
/// How often a watch also sends a read. When the caller's key is refused, only a request fails; a watch just falls silent.
const WATCH_READ_PAUSE: Duration = Duration::from_secs(5);
/// The longest wait for a change, so that callers also notice what changes without a key being written.
const CHANGE_WAIT: Duration = Duration::from_millis(100);
/// How old a voter's sums may be while no key changes, in milliseconds. Grace periods end meanwhile.
const SUMS_AGE_MS: u64 = 500;
/// How long a voter may take for them.
const SUMS_WAIT: Duration = Duration::from_secs(10);

/// The keys of a range that fit into one reply.
#[derive(Debug)]
pub struct KeyPage {
    /// The revision that was read, or 0 if no node was asked.
    pub revision: Revision,
    pub items: Vec<KeyValue>,
    pub has_more: bool,
}

/// The membership of the metadata group, as its leader sees it.
#[derive(Clone, Debug)]
pub struct Members {
    /// All members, by number.
    pub members: Vec<VoterInfo>,
    /// Who is to vote when the change in progress is complete; empty without one.
    pub target: Vec<NodeId>,
    /// No change is in progress, and every voter that can be heard knows so.
    pub settled: bool,
}

impl Cluster {
    /// Sends a request and waits for its reply. `MetaReply::Failed` becomes an error.
    pub(super) fn request(&mut self, what: &str, request: MetaRequest) -> Result<MetaReply, Error> {
        match self.round_trip(what, request)? {
            MetaReply::Failed { status } => {
                let source = AdminError::NoAnswer { last: wire::Status::from_u8(status) };
                Err(Error::Admin { what: what.to_string(), source })
            }
            reply => Ok(reply),
        }
    }

    /// Renews a lease, and waits for the reply.
    pub(crate) fn renew_lease(&mut self, holder: &mut LeaseHolder) -> Result<Renewal, Error> {
        let ticket = holder.start_renewal(self.client.now());
        let reply = self.request("change metadata", holder.request())?;
        Ok(holder.on_reply(self.client.now(), ticket, &reply))
    }

    fn round_trip(&mut self, what: &str, request: MetaRequest) -> Result<MetaReply, Error> {
        let expected = self.client.meta(request);
        loop {
            if let AdminDone::Meta { ticket, result } = self.wait_for_admin()?
                && ticket == expected
            {
                self.was_answered |= result.is_ok();
                return result.map_err(|source| Error::Admin { what: what.to_string(), source });
            }
        }
    }

    /// Reads all keys with a prefix. For a selection that may be more than its own.
    pub fn range(&mut self, prefix: &str) -> Result<Vec<KeyValue>, Error> {
        if !prefix.starts_with(Query::Select.key()) {
            return self.stored_range(prefix);
        }
        if let Some(items) = self.select(prefix)? {
            return Ok(items);
        }

        let mut items = Vec::new();
        for table in selection::tables_of(prefix) {
            items.extend(self.stored_range(table)?);
        }
        Ok(items)
    }

    /// Reads a selection, page by page. `None` if the node declines, as it does while it lags.
    fn select(&mut self, selection: &str) -> Result<Option<Vec<KeyValue>>, Error> {
        let mut items = Vec::new();
        let mut query = selection.to_owned();
        loop {
            let page = self.read_page(&query, u32::MAX)?;
            let mut found = page.items.into_iter();
            if found.next().is_none_or(|first| first.key != query) {
                return Ok(None);
            }

            items.extend(found);
            match items.last() {
                Some(KeyValue { key, .. }) if page.has_more => query = selection::continued(selection, key),
                _ => return Ok(Some(items)),
            }
        }
    }

    fn stored_range(&mut self, prefix: &str) -> Result<Vec<KeyValue>, Error> {
        let page = self.read_page(prefix, RANGE_ITEMS)?;
        if page.has_more {
            return self.long_range(prefix, page.revision);
        }
        Ok(page.items)
    }

    pub(super) fn read_page(&mut self, prefix: &str, limit: u32) -> Result<KeyPage, Error> {
        // No key is this long. An empty result lets the caller report what is wrong with such a name.
        if prefix.len() > consensus::bounds::KEY_BYTES_MAX {
            return Ok(KeyPage { revision: Revision(0), items: Vec::new(), has_more: false });
        }

        if let Some(source) = &self.mirror_source
            && source.mirror.holds(prefix)
        {
            // A mirror has no frame size to respect, so only the lookup of a single key is limited.
            let limit = if limit == 1 { 1 } else { usize::MAX };
            let items = source.mirror.below(prefix, limit);
            return Ok(KeyPage { revision: Revision(0), items, has_more: false });
        }

        let what = format!("read metadata below {prefix}");
        match self.request(&what, MetaRequest::Range { prefix: prefix.to_owned(), limit })? {
            MetaReply::Range { revision, items, more } => Ok(KeyPage { revision, items, has_more: more }),
            _ => Err(malformed(&what, prefix)),
        }
    }

    /// Reads all keys with a prefix as of one revision, from the connected node's own copy of the metadata.
    pub fn copy_of(&mut self, prefix: &str) -> Result<(Revision, Vec<KeyValue>), Error> {
        let mut copied_revision = Revision(0);
        let mut items = Vec::new();

        // A client has one watch, so this replaces that of `wait_for_change`.
        self.watching = false;
        self.watch(prefix, |revision, changes| {
            copied_revision = revision;
            for change in changes {
                if let Change::Put(item) = change {
                    items.push(item.clone());
                }
            }
            Ok(false)
        })?;
        self.client.watch(&[]);

        Ok((copied_revision, items))
    }

    /// Reads as many keys with a prefix as one reply holds.
    pub fn first_page(&mut self, prefix: &str) -> Result<KeyPage, Error> {
        self.read_page(prefix, u32::MAX)
    }

    /// Whether any key has this prefix.
    pub(crate) fn has_keys_below(&mut self, prefix: &str) -> Result<bool, Error> {
        Ok(!self.read_page(prefix, 1)?.items.is_empty())
    }

    /// Reads a range that exceeds one reply through a watch, whose initial snapshot comes in as many parts as it needs. The node's
    /// copy may lag, so this repeats until it has reached `wanted`.
    fn long_range(&mut self, prefix: &str, wanted: Revision) -> Result<Vec<KeyValue>, Error> {
        let deadline = Deadline::after(CATCH_UP_TIMEOUT);
        while !deadline.passed() {
            let (revision, items) = self.copy_of(prefix)?;
            if revision >= wanted {
                return Ok(items);
            }
            self.pause(SWAP_BACKOFF)?;
        }
        Err(Error::timed_out(format!("the metadata below {prefix}"), CATCH_UP_TIMEOUT))
    }

    pub fn voters(&mut self) -> Result<Members, Error> {
        match self.request("ask for the metadata voters", MetaRequest::Voters)? {
            MetaReply::Voters { members, target, settled } => Ok(Members { members, target, settled }),
            _ => Err(malformed("ask for the metadata voters", "")),
        }
    }

    /// Requests a change of the voters. The inner error is the leader's refusal.
    pub fn change_voters(
        &mut self,
        what: &str,
        request: MetaRequest,
    ) -> Result<Result<(), wire::Status>, Error> {
        match self.round_trip(what, request)? {
            MetaReply::Applied { .. } => Ok(Ok(())),
            MetaReply::Failed { status } => Ok(Err(wire::Status::from_u8(status))),
            _ => Err(malformed(what, "")),
        }
    }

    /// Runs a transaction. The reply is `Applied` or `CompareFailed`.
    pub fn txn(&mut self, compares: Vec<Compare>, writes: Vec<Write>) -> Result<MetaReply, Error> {
        support_os::overrides::begin_step();

        match self.request("change metadata", MetaRequest::Txn { compares, writes })? {
            reply @ (MetaReply::Applied { .. } | MetaReply::CompareFailed { .. }) => Ok(reply),
            _ => Err(malformed("change metadata", "")),
        }
    }

    /// Calls `on_change` with the current values of a prefix and then with every change, until it returns `false` or the cluster
    /// refuses the caller: for its key, or after a rebuild of the metadata.
    pub fn watch(
        &mut self,
        prefix: &str,
        mut on_change: impl FnMut(Revision, &[Change]) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let expected = self.client.watch(&[prefix]);
        let mut next_read = Deadline::after(WATCH_READ_PAUSE);

        loop {
            match self.next_admin() {
                Some(AdminDone::Watch { ticket, revision, changes }) if ticket == expected => {
                    if !on_change(revision, &changes)? {
                        return Ok(());
                    }
                }
                Some(AdminDone::Meta { result: Err(source), .. })
                    if source.denial().is_some() || self.client.rejection().is_some() =>
                {
                    return Err(Error::Admin { what: format!("watch {prefix}"), source });
                }
                Some(_) => {}
                None if next_read.passed() => {
                    next_read = Deadline::after(WATCH_READ_PAUSE);
                    self.client.meta(MetaRequest::Range { prefix: key::CLUSTER.to_owned(), limit: 1 });
                }
                None => self.poll(POLL_INTERVAL)?,
            }
        }
    }

    /// Sleeps until the state of a node changes, or a moment has passed: the next read may show something new.
    pub fn wait_for_change(&mut self) -> Result<(), Error> {
        if !self.watching && self.mirror_source.is_none() {
            self.watching = true;
            self.client.watch(&[key::LIVE]);
        }

        // Only the wake-up matters, so the changes themselves are discarded.
        while self.client.next_admin().is_some() {}
        self.poll(CHANGE_WAIT)
    }

    /// Calls `check` after each change until it returns a value. Its second argument says whether `limit` has expired, in which
    /// case it must return a value or an error.
    pub fn wait_until<T>(
        &mut self,
        limit: Duration,
        mut check: impl FnMut(&mut Self, bool) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        let deadline = Deadline::after(limit);
        loop {
            match check(self, deadline.passed())? {
                Some(found) => return Ok(found),
                None => self.wait_for_change()?,
            }
        }
    }

    /// The sums of a voter, with all that was changed before this call. `None` if the caller has to read the keys and sum them.
    pub fn sums(&mut self) -> Result<Option<Assessment>, Error> {
        // A mirror has the keys at hand, but for the images, all of which the coverage of backup jobs is about.
        if self.mirrors(key::STATS) && self.range(meta::backup::BACKUPS)?.is_empty() {
            return Ok(None);
        }

        let revision = self.read_page(key::CLUSTER, 1)?.revision;
        let mut reader = SumsReader::default();
        let deadline = Deadline::after(SUMS_WAIT);
        loop {
            let reply = self.read_page(&reader.prefix(revision, SUMS_AGE_MS), 1)?;
            match reader.take(&reply.items) {
                SumsAnswer::Ready(assessment) => return Ok(Some(*assessment)),
                SumsAnswer::Partial => {}
                SumsAnswer::Pending if !deadline.passed() => {
                    self.poll(Duration::from_millis(SUMS_POLL_MS))?
                }
                SumsAnswer::Pending | SumsAnswer::Declined => return Ok(None),
            }
        }
    }

    /// Reads and decodes a key's value, with the revision of its last change.
    pub fn get<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<(T, Revision)>, Error> {
        let Some(item) = self.item(key)? else { return Ok(None) };
        Ok(Some((decode(&item)?, item.mod_revision)))
    }

    /// Reads and decodes a key's value.
    pub fn value<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, Error> {
        let Some(item) = self.item(key)? else { return Ok(None) };
        Ok(Some(decode(&item)?))
    }

    pub fn item(&mut self, key: &str) -> Result<Option<KeyValue>, Error> {
        // A key sorts before all others that have it as their prefix.
        let page = self.read_page(key, 1)?;
        Ok(page.items.into_iter().find(|item| item.key == key))
    }

    /// Reads and decodes all values with a prefix.
    pub fn list<T: DeserializeOwned>(&mut self, prefix: &str) -> Result<Vec<T>, Error> {
        self.range(prefix)?.iter().map(decode).collect()
    }

    /// Reads and decodes the values with a prefix whose keys name a placement group.
    pub fn by_pg<T: DeserializeOwned>(
        &mut self,
        prefix: &str,
        pg_of: fn(&str) -> Option<PgId>,
    ) -> Result<BTreeMap<PgId, T>, Error> {
        let mut values = BTreeMap::new();
        for item in self.range(prefix)? {
            if let Some(pg) = pg_of(&item.key) {
                values.insert(pg, decode(&item)?);
            }
        }
        Ok(values)
    }

    /// Reads the keys below these prefixes, in the order given.
    pub fn keys(&mut self, prefixes: &[String]) -> Result<Keys, Error> {
        let mut keys = Keys::default();
        let mut seen = BTreeSet::new();

        for prefix in prefixes {
            // A key's revision may guard the keys that are read after it, so it must not be read again later.
            if !seen.insert(prefix) {
                continue;
            }
            keys.extend(self.range(prefix)?);
        }
        Ok(keys)
    }

    /// Runs a transaction, and returns whether it was applied.
    pub(super) fn commit(&mut self, request: MetaRequest) -> Result<bool, Error> {
        let MetaRequest::Txn { compares, writes } = request else {
            return Err(malformed("change metadata", ""));
        };

        match self.txn(compares, writes.clone()) {
            Ok(MetaReply::Applied { revision }) => {
                self.committed = revision;
                Ok(true)
            }
            Ok(_) => Ok(false),
            // The reply is lost when the connected node gives its vote away. The keys then show the outcome.
            Err(Error::Admin { source: AdminError::OutcomeUnknown, .. }) => self.confirm_applied(writes),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the keys are as `writes` would leave them, and records their revision as committed.
    pub(super) fn confirm_applied(&mut self, writes: Vec<Write>) -> Result<bool, Error> {
        for write in writes {
            let is_applied = match write {
                Write::Put { key, value, .. } => match self.item(&key)? {
                    Some(item) if item.value == value => {
                        self.committed = item.mod_revision;
                        true
                    }
                    _ => false,
                },
                Write::Delete { key } => self.item(&key)?.is_none(),
                Write::DeletePrefix { prefix } => self.range(&prefix)?.is_empty(),
            };
            if !is_applied {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Sends a request and ignores its outcome, which the caller finds out by reading.
    pub fn attempt(&mut self, request: MetaRequest) -> Result<(), Error> {
        match self.round_trip("change metadata", request) {
            Ok(_) | Err(Error::Admin { source: AdminError::OutcomeUnknown, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reads keys, plans a transaction from them and commits it, starting over after a conflict. Use `edit` to change images.
    pub fn change<T>(
        &mut self,
        what: &str,
        reads: &[String],
        plan: impl Fn(&Keys) -> Result<(T, MetaRequest), txn::AdminError>,
    ) -> Result<T, Error> {
        self.retry(what, |cluster| {
            let keys = cluster.keys(reads)?;
            let (value, request) = plan(&keys)?;
            if cluster.commit(request)? { Ok(Some(value)) } else { Ok(None) }
        })
    }

    /// Repeats a compare-and-swap, with random backoff, until it returns a value.
    pub(super) fn retry<T>(
        &mut self,
        what: &str,
        try_once: impl Fn(&mut Self) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        for tried in 0..SWAP_TRIES {
            if let Some(value) = try_once(self)? {
                return Ok(value);
            }

            let jitter = f64::from(support_os::random_u128()? as u8) / 256.0;
            self.pause((SWAP_BACKOFF * tried).mul_f64(jitter))?;
        }
        Err(Error::Changed { what: what.to_string() })
    }

    /// Like `change`, for a transaction without a result.
    pub fn apply(
        &mut self,
        what: &str,
        reads: &[String],
        plan: impl Fn(&Keys) -> Result<MetaRequest, txn::AdminError>,
    ) -> Result<(), Error> {
        self.change(what, reads, |keys| plan(keys).map(|request| ((), request)))
    }

    /// The revision of the last `change` or `edit`.
    pub fn committed(&self) -> Revision {
        self.committed
    }
}

pub(super) fn malformed(what: &str, key: &str) -> Error {
    Error::Admin { what: what.to_string(), source: AdminError::Malformed { key: key.to_string() } }
}

/// Decodes a key's value.
pub fn decode<T: DeserializeOwned>(item: &KeyValue) -> Result<T, Error> {
    serde_json::from_str(&item.value)
        .map_err(|error| Error::Schema { key: item.key.clone(), problem: error.to_string() })
}
