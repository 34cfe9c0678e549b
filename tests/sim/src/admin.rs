//! The harness's own client: sets the cluster up, follows every key of the metadata store, and checks that
//! the watch tells the truth.

use crate::check::registrations::Registrations;
use crate::keys::Files;
use client::{AdminDone, AdminTicket, ClientCore};
use engine_control::problems::Assessment;
use engine_control::txn::Keys;
use engine_control::txn::votes::Roster;
use placement::{NodeStats, PgRecord, PgStat, PgWord, Pool, ScrubRecord, key};
use reactor::{Env, Event, Service, Token};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use wire::control::{Change, KeyValue, MetaReply, MetaRequest};
use wire::{NodeId, PgId, Revision, SliceId};

/// What the harness and its client share.
#[derive(Default)]
pub struct AdminState {
    /// Every key, as the watch told.
    pub keys: BTreeMap<String, KeyValue>,
    /// Up to which revision.
    pub revision: Revision,
    /// The watch has delivered its first snapshot.
    pub watching: bool,
    /// Requests to make, with the caller's number.
    pub requests: VecDeque<(u64, MetaRequest)>,
    /// Answers, by the caller's number; an error as its text.
    pub answers: BTreeMap<u64, Result<MetaReply, String>>,
    /// What no correct store would have told.
    pub violations: Vec<String>,
    /// How often the client looks for requests, if not every `LOOK_MS`.
    pub(crate) poll_ms: Option<u64>,
    registrations: Registrations,
}

/// The token of the timer that looks for requests.
const LOOK: Token = Token(0xab << 56);
/// How often it looks, in milliseconds.
const LOOK_MS: u64 = 5;

/// The client.
pub struct Admin {
    core: ClientCore,
    board: Rc<RefCell<AdminState>>,
    tickets: BTreeMap<AdminTicket, u64>,
}

impl Admin {
    /// A client of these control addresses.
    pub(crate) fn new(addrs: Vec<SocketAddr>, board: Rc<RefCell<AdminState>>, files: Rc<Files>) -> Self {
        let mut core = ClientCore::new(addrs, client::Options::default());
        core.set_key(move |_| files.of_root());
        Self { core, board, tickets: BTreeMap::new() }
    }

    fn go(&mut self, env: &mut dyn Env) {
        loop {
            let request = self.board.borrow_mut().requests.pop_front();
            let Some((number, request)) = request else { break };
            let ticket = self.core.meta(env, request);
            self.tickets.insert(ticket, number);
        }
        while let Some(done) = self.core.poll_admin() {
            match done {
                AdminDone::Meta { ticket, result } => {
                    if let Some(number) = self.tickets.remove(&ticket) {
                        let result = result.map_err(|error| error.to_string());
                        self.board.borrow_mut().answers.insert(number, result);
                    }
                }
                AdminDone::Watch { revision, changes, .. } => {
                    self.board.borrow_mut().learn(revision, changes);
                }
                AdminDone::Opened { .. } => {}
            }
        }
    }
}

impl AdminState {
    pub(crate) fn learn(&mut self, revision: Revision, changes: Vec<Change>) {
        if self.watching && revision <= self.revision && !changes.is_empty() {
            self.violations.push(format!("watch: revision {revision} came after {}", self.revision));
        }
        self.watching = true;
        self.revision = self.revision.max(revision);
        for change in changes {
            match change {
                Change::Put(item) => {
                    if let Some(old) = self.keys.get(&item.key)
                        && old.mod_revision >= item.mod_revision
                    {
                        self.violations.push(format!(
                            "watch: {} came at revision {} after {}",
                            item.key, item.mod_revision, old.mod_revision
                        ));
                    }
                    self.violations.extend(self.serves_with_too_few(&item));
                    self.violations.extend(self.is_unlike_its_parent(&item));
                    self.violations.extend(self.registrations.on_put(&item));
                    self.keys.insert(item.key.clone(), item);
                }
                Change::Delete { key } => match self.keys.remove(&key) {
                    Some(item) => self.registrations.on_delete(&item),
                    None => self.violations.push(format!("watch: {key} was deleted twice")),
                },
            }
        }
    }

    /// A coded PG may have a primary only with N positions in sync, and its minimum of positions acting.
    fn serves_with_too_few(&self, item: &KeyValue) -> Option<String> {
        let pg = key::parse_pg(&item.key)?;
        let pool = self.pools().into_iter().find(|pool| pool.id == pg.pool)?;
        let needed = usize::from(pool.code?.data());
        let record: PgRecord = serde_json::from_str(&item.value).ok()?;
        let count = |among: &[SliceId]| {
            let members = record.acting.iter().filter(|slice| among.contains(slice));
            members.filter_map(|slice| record.positions.get(slice)).collect::<BTreeSet<_>>().len()
        };
        let lacks =
            count(&record.in_sync) < needed && record.merging.is_empty() && record.accepted_at.is_none();
        (record.primary.is_some() && (lacks || count(&record.acting) < usize::from(pool.min_copies)))
            .then(|| format!("positions: PG {pg} serves with too few: {record:?}"))
    }

    /// The keys below these prefixes, as transactions want them.
    pub(crate) fn read(&self, prefixes: &[String]) -> Keys {
        let wanted = |item: &&KeyValue| prefixes.iter().any(|prefix| item.key.starts_with(prefix));
        let (mut keys, items) = (Keys::default(), self.keys.values().filter(wanted).cloned().collect());
        let _ = keys.add(MetaReply::Range { revision: self.revision, items, more: false });
        keys
    }

    pub(crate) fn decode<T: serde::de::DeserializeOwned>(&self, prefix: &str) -> Vec<(String, T)> {
        self.keys
            .range(prefix.to_owned()..)
            .take_while(|(key, _)| key.starts_with(prefix))
            .filter_map(|(key, item)| Some((key.clone(), serde_json::from_str(&item.value).ok()?)))
            .collect()
    }

    /// All PG records.
    pub fn pgs(&self) -> Vec<(PgId, PgRecord)> {
        self.decode(key::PGS)
            .into_iter()
            .filter_map(|(key, record)| Some((key::parse_pg(&key)?, record)))
            .collect()
    }

    /// What is known of all PGs' scrubs.
    pub fn scrubs(&self) -> Vec<(PgId, ScrubRecord)> {
        self.decode(key::SCRUBS)
            .into_iter()
            .filter_map(|(key, record)| Some((key::parse_scrub(&key)?, record)))
            .collect()
    }

    /// A PG for which somebody still waits to have it scrubbed.
    pub fn unscrubbed(&self) -> Option<String> {
        let scrubs = self.scrubs();
        let (pg, record) = scrubs.iter().find(|(_, record)| record.wanted.is_some())?;
        Some(format!("PG {pg}: {record:?}"))
    }

    /// All pools.
    pub fn pools(&self) -> Vec<Pool> {
        self.decode(key::POOLS).into_iter().map(|(_, pool)| pool).collect()
    }

    /// All images' names and sizes.
    pub fn image_sizes(&self) -> Vec<(String, u64)> {
        let images = self.decode::<placement::Image>(key::IMAGES);
        images.into_iter().map(|(_, image)| (image.name, image.size_bytes)).collect()
    }

    /// Who keeps the metadata. A first node that is the only voter has not written it down.
    pub fn roster(&self) -> Roster {
        let value = self.decode::<serde_json::Value>(consensus::VOTERS_KEY).pop();
        let Some((_, value)) = value else { return Roster { voters: vec![NodeId(1)], ..Roster::default() } };
        let nodes = |part: &str| {
            value[part]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|one| one["node"].as_u64())
                .map(NodeId)
                .collect()
        };
        Roster { voters: nodes("voters"), joining: nodes("joining"), leaving: nodes("leaving") }
    }

    /// Nodes that are live.
    pub fn live(&self) -> Vec<NodeId> {
        self.keys
            .keys()
            .filter(|key| key.starts_with(key::LIVE))
            .filter_map(|key| key::parse_node(key))
            .collect()
    }

    /// Why not every PG is active, clean and where placement wants it; `None` when all are.
    pub fn unclean(&self, pgs_wanted: usize) -> Option<String> {
        let pgs = self.pgs();
        if let Some(split) = self.split() {
            return Some(format!("{split:?} is not over"));
        }
        if pgs.len() < pgs_wanted {
            return Some(format!("{} of {pgs_wanted} PG records exist", pgs.len()));
        }
        let stats: Vec<(String, NodeStats)> = self.decode(key::STATS);
        pgs.iter().find_map(|(pg, record)| why_unclean(*pg, record, &stats))
    }

    /// How a voter's sums differ from the reports here, if they do.
    pub(crate) fn difference_from(&self, sums: &Assessment) -> Option<String> {
        let stats: Vec<(String, NodeStats)> = self.decode(key::STATS);
        let pgs = self.pgs();
        let current = pgs.iter().filter_map(|(pg, record)| current_report(*pg, record, &stats));
        let reported_objects: u64 = current.map(|report| report.objects).sum();

        let summed_pgs: u32 = sums.pgs.values().flat_map(|tally| tally.by_state.values()).sum();
        let summed_objects: u64 = sums.pgs.values().map(|tally| tally.objects).sum();
        if summed_pgs as usize != pgs.len() || summed_objects != reported_objects {
            return Some(format!(
                "{summed_pgs} PGs with {summed_objects} objects, of {} with {reported_objects}",
                pgs.len()
            ));
        }

        let mut problems = sums.problems.iter().enumerate();
        let misplaced = problems.find(|(index, problem)| problem.cause.is_some_and(|cause| cause >= *index));
        misplaced.map(|(_, problem)| format!("{problem:?} stands before its cause"))
    }

    /// All PGs that are not, and why.
    pub fn unclean_pgs(&self) -> BTreeMap<PgId, String> {
        let stats: Vec<(String, NodeStats)> = self.decode(key::STATS);
        let pgs = self.pgs();
        pgs.iter().filter_map(|(pg, record)| Some((*pg, why_unclean(*pg, record, &stats)?))).collect()
    }
}

/// What the primary of a PG's present epoch has reported.
fn current_report<'a>(pg: PgId, record: &PgRecord, stats: &'a [(String, NodeStats)]) -> Option<&'a PgStat> {
    let name = pg.to_string();
    stats.iter().filter_map(|(_, stats)| stats.pgs.get(&name)).find(|report| report.epoch == record.epoch)
}

fn why_unclean(pg: PgId, record: &PgRecord, stats: &[(String, NodeStats)]) -> Option<String> {
    let named = || format!("PG {pg}: {record:?}");
    let mut acting = record.acting.clone();
    let mut target = record.target.clone();
    acting.sort_unstable();
    target.sort_unstable();
    if record.primary.is_none() || acting != target {
        return Some(format!("{} has no primary or acts elsewhere than wanted", named()));
    }
    if !record.acting.iter().all(|slice| record.in_sync.contains(slice)) {
        return Some(format!("{} has members out of sync", named()));
    }
    match current_report(pg, record, stats) {
        Some(stat) if PgWord::parse(&stat.state).eq(PgWord::HEALTHY) && stat.missing == 0 => None,
        other => Some(format!("{} is reported as {other:?}", named())),
    }
}

impl Service for Admin {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        self.core.watch(env, vec!["/".to_owned()]);
        env.set_timer(env.now(), LOOK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: LOOK } => {
                let poll_ms = self.board.borrow().poll_ms.unwrap_or(LOOK_MS);
                env.set_timer(env.now().plus_ms(poll_ms), LOOK);
            }
            event => self.core.event(env, event),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.core.flush(env);
        self.go(env);
    }
}
