//! The cluster's secret on this node, and the keyring that its cores let callers in by.
//!
//! The node's file is what counts: the metadata only says how it is to change (`placement::access::SecretChange`). A node follows
//! each step at once, and says so when whoever assembled it has written the file. The leader takes the next step when all have.
//!
//! # Invariants
//!
//! - The node confirms a step only after its file has been written.
//! - Metadata that is older than the file does not change it.
//! - A key is called unknown only once the mirror has caught up after the start. A voter begins with its own copy, which may be older.
//! - The data cores get the names of images ahead of the keyring whose rights refer to them.

use crate::config::{ControlError, ControlStatus};
use crate::core::ControlCore;
use crate::drive::{MetaRoute, Requester};
use crate::mirror::Mirror;
use crate::planted::{Bug, Planted};
use crate::records::put;
use crate::view::{View, parse};
use engine::ToData;
use engine::msg::ImageName;

use collections::SortedSet;
use placement::access::{ACCESS, NEXT_SECRET, SECRET_CHANGE, SecretChange, SecretStep, kept_by};
use placement::{key, layers};
use reactor::{Env, Mono, Retry};
use std::sync::Arc;
use wire::access::{Clients, Denial, Keyring, NodeSecrets, Secret};
use wire::control::{Change, Compare, MetaRequest, Write};
use wire::subscription::key_and_item;
use wire::{ClusterId, ImageId, NodeId, Revision};

/// Least time between two log lines about refused callers, or about being refused, in milliseconds.
const QUIET_MS: u64 = 60_000;
/// Pause after a transaction, in milliseconds: its result is in the view by then.
const PAUSE_MS: u64 = 20;
/// How long a change without the missing nodes waits for a live one at each step, in milliseconds. Its root disk may hang.
const LIVE_NODE_WAIT_MS: u64 = 10_000;

/// When a step of a change was first seen.
#[derive(Clone, Copy, Default)]
struct StepStart {
    revision: Revision,
    at: Mono,
}

#[derive(Default)]
pub(crate) struct Secrets {
    /// What the file is to say.
    file: Option<NodeSecrets>,
    /// The file has been written with that content.
    is_kept: bool,
    /// The records of keys have changed since the keyring was made.
    is_stale: bool,
    /// The store's revision at the last linearizable read.
    read_at: Option<Revision>,
    /// The mirror has reached the revision of such a read.
    has_caught_up: bool,
    /// The images whose names the data cores have yet to get; `None` while no key needs names.
    renamed: Option<SortedSet<ImageId>>,
    step_start: StepStart,
    /// When the next transaction may be sent.
    retry: Retry,
    /// When refused callers may be logged next.
    log_at: Mono,
    /// When a refusal by a voter may be logged next.
    log_refusal_at: Mono,
    /// The callers that were refused since the last log line.
    unlogged: u64,
}

impl ControlStatus {
    /// Hands the control core its file of secrets: before it starts, and when somebody has replaced the file.
    pub fn offer_secrets(&self, secrets: NodeSecrets) {
        let mut status = self.lock();
        status.offered_secrets = Some(secrets);
        status.secrets = None;
    }

    /// The file now says what `StatusInner::secrets` has asked for.
    pub fn kept_secrets(&self, secrets: &NodeSecrets) {
        self.lock().secrets.take_if(|wanted| wanted == secrets);
    }
}

/// What a node's file becomes by the metadata.
fn next_file(
    file: Option<&NodeSecrets>,
    cluster: ClusterId,
    view: &View,
    mirror: &Mirror,
) -> Option<NodeSecrets> {
    let next: Option<Secret> = mirror.get(NEXT_SECRET).and_then(parse);
    let first = |secret| NodeSecrets {
        calls_with: None,
        admits_keyless_nodes: true,
        policy: Default::default(),
        ..NodeSecrets::closed(cluster, secret)
    };

    let mut file = file.cloned().or(next.map(first))?;
    file.held.extend(next.filter(|next| !file.held.contains(next)));
    if let Some((SecretChange { step, secret: Some(id), .. }, revision)) = view.access.change
        && file.held.iter().any(|held| held.id() == id)
    {
        if step >= SecretStep::Call {
            file.calls_with = Some(id);
        }

        if step >= SecretStep::Only {
            file.held.retain(|held| held.id() == id);
            file.admits_keyless_nodes = false;
        }
        file.revision = revision;
    }
    if let Some((policy, revision)) = view.access.policy {
        file.policy = policy;
        file.revision = file.revision.max(revision);
    }
    Some(file)
}

/// The leader's next step of a change. Before that it records the policy of its file, if the metadata has none: the nodes were
/// given their files by hand, or the metadata is older than they are.
fn advance(
    env: &mut dyn Env,
    view: &View,
    file: Option<&NodeSecrets>,
    step_start: StepStart,
    planted: Planted,
) -> Option<MetaRequest> {
    if let (None, Some(file)) = (view.access.policy, file) {
        let compares = vec![Compare::ModRevision { key: ACCESS.to_owned(), revision: Revision(0) }];
        return Some(MetaRequest::Txn { compares, writes: vec![put(ACCESS.to_owned(), &file.policy)] });
    }

    let (change, revision) = view.access.change?;
    if change.step == SecretStep::Done {
        return None;
    }

    let mut awaited = view.awaited_by_secret_change();
    if change.without_missing && env.now() >= step_start.at.plus_ms(LIVE_NODE_WAIT_MS) {
        awaited.clear();
    }
    if planted.has(Bug::SecretNotAwaited) {
        awaited.retain(|node| view.live().contains_key(node));
    }

    let step = |step| SecretChange { step, ..change };
    let mut writes = Vec::new();
    let next = match change.step {
        SecretStep::Asked => {
            let secret = Secret::new(env.secret_bytes()?);
            writes.push(put(NEXT_SECRET.to_owned(), &secret));
            SecretChange { secret: Some(secret.id()), ..step(SecretStep::Hold) }
        }
        _ if !awaited.is_empty() => return None,
        SecretStep::Hold => step(SecretStep::Call),
        SecretStep::Call => step(SecretStep::Only),
        SecretStep::Only => {
            writes.push(Write::Delete { key: NEXT_SECRET.to_owned() });
            let again = SecretChange { secret: None, again: false, ..step(SecretStep::Asked) };
            if change.again { again } else { step(SecretStep::Done) }
        }
        SecretStep::Done => return None,
    };

    writes.push(put(SECRET_CHANGE.to_owned(), &next));
    Some(MetaRequest::Txn {
        compares: vec![Compare::ModRevision { key: SECRET_CHANGE.to_owned(), revision }],
        writes,
    })
}

/// Asks for a change if the file is amid one that the metadata does not know: that was restored meanwhile.
fn restart_change(view: &View, file: Option<&NodeSecrets>) -> Option<MetaRequest> {
    let again =
        file.filter(|file| view.access.change.is_none() && file.is_amid_a_change())?.admits_keyless_nodes;
    let change = SecretChange { step: SecretStep::Asked, secret: None, without_missing: false, again };
    let write = put(SECRET_CHANGE.to_owned(), &change);
    let unknown = Compare::ModRevision { key: SECRET_CHANGE.to_owned(), revision: Revision(0) };
    Some(MetaRequest::Txn { compares: vec![unknown], writes: vec![write] })
}

impl Secrets {
    pub(crate) fn file(&self) -> Option<&NodeSecrets> {
        self.file.as_ref()
    }

    /// To be called when a record about access has changed.
    pub(crate) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// To be called with the revision of a linearizable read.
    pub(crate) fn on_read(&mut self, revision: Revision) {
        self.read_at = Some(revision);
        self.is_stale |= !self.has_caught_up;
    }

    fn follow_mirror(&mut self, revision: Revision) {
        if !self.has_caught_up && self.read_at.is_some_and(|read_at| read_at <= revision) {
            self.has_caught_up = true;
            self.is_stale = true;
        }
    }

    pub(crate) fn on_reply(&mut self, now: Mono) {
        self.retry.ended();
        self.retry.schedule(now.plus_ms(PAUSE_MS));
    }

    /// Logs that a voter does not let this node in.
    pub(crate) fn log_denied_by(&mut self, now: Mono, voter: NodeId, why: Denial) {
        if now >= self.log_refusal_at {
            self.log_refusal_at = now.plus_ms(QUIET_MS);
            tracing::error!(
                %voter, %why,
                "this node and a voter have different secrets. The one that has lost its file `secret`, or has missed a change, \
                 gets it again with `drystone cluster join HOST --token TOKEN`"
            );
        }
    }

    /// Notes which image a change may have renamed. After a change of a pool's name or of a suspension, all names are forwarded again.
    pub(crate) fn on_change(&mut self, change: &Change) {
        let Some(renamed) = &mut self.renamed else { return };
        let (name, _) = key_and_item(change);
        if name.starts_with(key::POOL_NAMES) || name.starts_with(placement::tenants::SUSPENDED) {
            self.renamed = None;
            self.is_stale = true;
            return;
        }
        let below = [key::IMAGES, layers::OPTIONS, layers::LAYERS].map(|prefix| name.strip_prefix(prefix));
        renamed.extend(below.into_iter().flatten().filter_map(|number| number.parse::<ImageId>().ok()));
    }

    /// The node's word that it has kept the present step, if that is due. At the last step it shows who was not left out.
    fn report(&self, node: NodeId, view: &View) -> Option<MetaRequest> {
        let (change, revision) = view.access.change?;
        let file = self.file()?;

        let counts = change.step != SecretStep::Done || change.without_missing;
        let is_awaited = counts && view.access.kept.get(&node) < Some(&revision);
        let has_secret =
            file.revision >= revision && file.held.iter().any(|held| Some(held.id()) == change.secret);
        let write = (is_awaited && has_secret && self.is_kept).then(|| put(kept_by(node), &revision))?;
        Some(MetaRequest::Txn { compares: Vec::new(), writes: vec![write] })
    }
}

impl ControlCore {
    /// Checks whether the file has been written, or replaced by a person.
    pub(crate) fn poll_secrets_file(&mut self, env: &mut dyn Env) {
        let mut status = self.config.status.lock();
        let offered = status.offered_secrets.take();
        self.secrets.is_kept = status.secrets.is_none();
        drop(status);

        if offered.is_some() {
            self.secrets.file = offered;
            self.secrets.is_stale = true;
            self.update_keyring(env);
        }
    }

    /// Forwards names and keys to the data cores. The view must have all of a revision.
    pub(crate) fn forward_access(&mut self, env: &mut dyn Env) {
        self.secrets.follow_mirror(self.mirror.revision());
        self.forward_names();

        // A mirror that lags behind the file would take a step back. That of a registered node does not lag, whatever its revision.
        let followed = self.secrets.file().map_or(Revision(0), |file| file.revision);
        let lags = self.mirror.revision() < followed && !self.registrar.is_registered();
        if !self.secrets.is_stale || lags {
            return;
        }

        let file = next_file(self.secrets.file(), self.config.cluster, &self.view, &self.mirror);
        let is_closed = self.view.access.policy.is_some_and(|(policy, _)| policy.clients == Clients::Keys);
        if is_closed && file.is_none() {
            return self.fail(ControlError::NoSecret);
        }

        if file != self.secrets.file {
            self.config.status.set(|status| status.secrets.clone_from(&file));
            self.secrets.file = file;
            self.secrets.is_kept = false;
        }
        self.secrets.is_stale = false;
        self.update_keyring(env);
    }

    fn forward_names(&mut self) {
        if self.secrets.is_stale && self.secrets.renamed.is_none() && self.view.access.has_restricted_key() {
            let removed = self.view.layers.images.keys();
            self.secrets.renamed = Some(self.view.image_records().keys().chain(removed).copied().collect());
        }

        if let Some(renamed) = &mut self.secrets.renamed
            && !renamed.is_empty()
        {
            let name_of = |image| {
                let (pool, pool_name, name) = self.view.names_of(image)?;
                let is_suspended = self.view.access.suspended.owns(name);
                Some(Arc::new(ImageName {
                    pool,
                    pool_name: pool_name.to_owned(),
                    name: name.to_owned(),
                    is_suspended,
                }))
            };
            let names: Arc<[_]> = std::mem::take(renamed).into_iter().map(|id| (id, name_of(id))).collect();
            self.feed.broadcast(|| ToData::Names(names.clone()));
        }
    }

    fn update_keyring(&mut self, env: &mut dyn Env) {
        // A cluster without a secret keeps the open keyring.
        let Some(file) = self.secrets.file() else { return };
        let previous = self.server.keyring();

        // The file's secrets come last, so that no record can pose as one of them.
        let mut keyring = Keyring::of(Some(file));
        keyring.accepted = self.view.access.secrets().chain(keyring.accepted).collect();
        let was_complete = !previous.is_open() && previous.is_complete;
        keyring.is_complete = was_complete || (self.secrets.has_caught_up && !self.secrets.is_stale);
        let keyring = Arc::new(keyring);

        let has_fewer_keys = keyring.accepted.len() < previous.accepted.len();
        self.install_keyring(env, keyring.clone());
        if self.config.planted.has(Bug::RemovedKeyStays) && has_fewer_keys {
            return;
        }
        self.feed.broadcast(|| ToData::Keyring(keyring.clone()));
    }

    /// Applies a keyring to the control core's own connections.
    fn install_keyring(&mut self, env: &mut dyn Env, keyring: Arc<Keyring>) {
        let own = keyring.own;
        self.server.set_keyring(env, keyring);

        for link in &mut self.links {
            link.set_key(env, own);
        }
        if let MetaRoute::Remote(uplink) = &mut self.meta {
            uplink.set_key(env, own);
        }
    }

    /// Submits the first that is due: the node's report, a change that was lost, the leader's step, or a key's last use.
    pub(crate) fn plan_access(&mut self, env: &mut dyn Env) {
        if self.secrets.is_stale {
            self.forward_access(env);
        }
        if !self.secrets.retry.is_due(env.now()) {
            return;
        }

        // Only the time counts in which there was a leader to report to.
        if let Some((_, revision)) = self.view.access.change
            && (revision != self.secrets.step_start.revision || !self.director.is_leading())
        {
            self.secrets.step_start = StepStart { revision, at: env.now() };
        }

        let file = self.secrets.file();
        let mut request =
            self.secrets.report(self.config.node, &self.view).or_else(|| restart_change(&self.view, file));
        if request.is_none() && self.director.is_leading() {
            request = advance(env, &self.view, file, self.secrets.step_start, self.config.planted);
        }
        if request.is_none() {
            request = self.server.key_uses.plan(&self.mirror, env.now(), env.wall());
        }

        if let Some(request) = request {
            self.secrets.retry.started();
            self.submit(env, Requester::Access, request);
        }
    }

    /// Counts the refusals of all cores, and logs them at most once a minute.
    pub(crate) fn report_denials(&mut self, now: Mono) {
        let denials = self.server.denials_mut();
        for (denial, count) in std::mem::take(&mut denials.counts) {
            self.secrets.unlogged += count;
            if let Some(metrics) = &self.metrics {
                metrics.denied.with_label_values(&[denial.label()]).inc_by(count);
            }
        }
        if now >= self.secrets.log_at
            && let Some((why, from)) = denials.last.take()
        {
            tracing::warn!(count = std::mem::take(&mut self.secrets.unlogged), last_from = %from, %why, "callers were refused");
            self.secrets.log_at = now.plus_ms(QUIET_MS);
        }
    }
}
