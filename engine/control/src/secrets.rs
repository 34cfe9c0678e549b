//! The cluster's secret on this node, and the keyring that its cores let callers in by.
//!
//! The node's file is what counts: the metadata only says how it is to change (`placement::access::SecretChange`). A node follows
//! each step at once, and says so when whoever assembled it has written the file. The leader takes the next step when all have.

use crate::config::{ControlError, ControlStatus};
use crate::core::ControlCore;
use crate::drive::{Meta, Requester};
use crate::mirror::Mirror;
use crate::planted::{Bug, Planted};
use crate::view::{View, parse};
use engine::ToData;
use engine::msg::ImageName;
use meta::txn::put;
use placement::access::{ACCESS, NEXT_SECRET, SECRET_CHANGE, SecretChange, SecretStep, kept_by};
use placement::{key, layers};
use reactor::{Env, Mono};
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::access::{Clients, Denial, Keyring, NodeSecrets, Secret};
use wire::control::{Change, Compare, MetaRequest, Write};
use wire::subscription::key_and_item;
use wire::{ClusterId, ImageId, NodeId, Revision};

/// Least time between two log lines about refused callers, or about being refused, in milliseconds.
const QUIET_MS: u64 = 60_000;
/// Pause after a transaction, in milliseconds: its result is in the view by then.
const PAUSE_MS: u64 = 20;

#[derive(Default)]
pub(crate) struct Secrets {
    /// What the file is to say.
    pub(crate) file: Option<NodeSecrets>,
    /// The file says that.
    is_kept: bool,
    /// The records of keys have changed since the keyring was made.
    pub(crate) is_stale: bool,
    /// The images whose names the data cores have yet to hear; `None` while no key needs names.
    renamed: Option<BTreeSet<ImageId>>,
    /// When the next transaction may be sent.
    pub(crate) due: Mono,
    log_at: Mono,
    log_refusal_at: Mono,
    unlogged: u64,
}

impl ControlStatus {
    /// Hands the control core its file of secrets: before it starts, and when somebody has replaced the file.
    pub fn offer_secrets(&self, secrets: NodeSecrets) {
        self.set(|status| (status.offered_secrets, status.secrets) = (Some(secrets), None));
    }

    /// The file now says what `StatusInner::secrets` has asked for.
    pub fn kept_secrets(&self, secrets: &NodeSecrets) {
        self.set(|status| drop(status.secrets.take_if(|wanted| wanted == secrets)));
    }
}

/// What a node's file becomes by the metadata.
fn follow(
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
        (file.policy, file.revision) = (policy, file.revision.max(revision));
    }
    Some(file)
}

/// The leader's next step of a change. Before that it records the policy of its file, if the metadata has none: the nodes were
/// given their files by hand, or the metadata is older than they are.
fn advance(
    env: &mut dyn Env,
    view: &View,
    file: Option<&NodeSecrets>,
    planted: Planted,
) -> Option<MetaRequest> {
    if let (None, Some(file)) = (view.access.policy, file) {
        let compares = vec![Compare::ModRevision { key: ACCESS.to_owned(), revision: Revision(0) }];
        return Some(MetaRequest::Txn { compares, writes: vec![put(ACCESS.to_owned(), &file.policy).ok()?] });
    }
    let (change, revision) = view.access.change?;
    let is_awaited = |node| !planted.has(Bug::SecretNotAwaited) || view.live().contains_key(node);
    let step = |step| SecretChange { step, ..change };
    let (next, secret) = match change.step {
        SecretStep::Asked => {
            let secret = Secret::new(env.secret_bytes()?);
            let hold = SecretChange { secret: Some(secret.id()), ..step(SecretStep::Hold) };
            (hold, Some(put(NEXT_SECRET.to_owned(), &secret).ok()?))
        }
        SecretStep::Done => return None,
        _ if view.awaited_by_secret_change().iter().any(is_awaited) => return None,
        SecretStep::Hold => (step(SecretStep::Call), None),
        SecretStep::Call => (step(SecretStep::Only), None),
        SecretStep::Only => {
            let again = SecretChange { secret: None, again: false, ..step(SecretStep::Asked) };
            let next = if change.again { again } else { step(SecretStep::Done) };
            (next, Some(Write::Delete { key: NEXT_SECRET.to_owned() }))
        }
    };
    Some(MetaRequest::Txn {
        compares: vec![Compare::ModRevision { key: SECRET_CHANGE.to_owned(), revision }],
        writes: secret.into_iter().chain(put(SECRET_CHANGE.to_owned(), &next).ok()).collect(),
    })
}

/// Asks for a change if the file is amid one that the metadata does not know: that was restored meanwhile.
fn begin_again(view: &View, file: Option<&NodeSecrets>) -> Option<MetaRequest> {
    let again =
        file.filter(|file| view.access.change.is_none() && file.is_amid_a_change())?.admits_keyless_nodes;
    let change = SecretChange { step: SecretStep::Asked, secret: None, without_missing: false, again };
    let write = put(SECRET_CHANGE.to_owned(), &change).ok()?;
    let unknown = Compare::ModRevision { key: SECRET_CHANGE.to_owned(), revision: Revision(0) };
    Some(MetaRequest::Txn { compares: vec![unknown], writes: vec![write] })
}

impl Secrets {
    /// Notes whose name a change may be about. When a pool's is, all are passed on again.
    pub(crate) fn touched(&mut self, change: &Change) {
        let Some(renamed) = &mut self.renamed else { return };
        let name = key_and_item(change).0;
        if name.starts_with(key::POOL_NAMES) {
            (self.renamed, self.is_stale) = (None, true);
            return;
        }
        let below = [key::IMAGES, layers::OPTIONS, layers::LAYERS].map(|prefix| name.strip_prefix(prefix));
        renamed.extend(below.into_iter().flatten().filter_map(|number| number.parse::<ImageId>().ok()));
    }

    /// The node's word that it has kept the present step, if that is due. At the last step it shows who was not left out.
    fn report(&self, node: NodeId, view: &View) -> Option<MetaRequest> {
        let ((change, revision), file) = view.access.change.zip(self.file.as_ref())?;
        let counts = change.step != SecretStep::Done || change.without_missing;
        let is_awaited = counts && view.access.kept.get(&node) < Some(&revision);
        let has_it =
            file.revision >= revision && file.held.iter().any(|held| Some(held.id()) == change.secret);
        let write = (is_awaited && has_it && self.is_kept).then(|| put(kept_by(node), &revision).ok())??;
        Some(MetaRequest::Txn { compares: Vec::new(), writes: vec![write] })
    }
}

impl ControlCore {
    /// Hears what has become of the file.
    pub(crate) fn look_at_secrets(&mut self, env: &mut dyn Env) {
        let mut offered = None;
        self.config.status.set(|status| {
            offered = status.offered_secrets.take();
            self.secrets.is_kept = status.secrets.is_none();
        });
        if offered.is_some() {
            (self.secrets.file, self.secrets.is_stale) = (offered, true);
            self.set_keyring(env, false);
        }
    }

    /// The view has all of a revision: names and keys are passed on, in this order.
    pub(crate) fn pass_on_access(&mut self, env: &mut dyn Env) {
        let is_stale = self.secrets.is_stale;
        if is_stale && self.secrets.renamed.is_none() && self.view.access.has_restricted_key() {
            let removed = self.view.layers.images.keys();
            self.secrets.renamed = Some(self.view.image_records().keys().chain(removed).copied().collect());
        }
        if let Some(renamed) = self.secrets.renamed.as_mut().filter(|renamed| !renamed.is_empty()) {
            let name_of = |image| {
                let (pool, pool_name, name) = self.view.names_of(image)?;
                Some(Arc::new(ImageName { pool, pool_name: pool_name.to_owned(), name: name.to_owned() }))
            };
            let names: Arc<[_]> = std::mem::take(renamed).into_iter().map(|id| (id, name_of(id))).collect();
            self.feed.broadcast(|| ToData::Names(names.clone()));
        }
        // A copy that lags behind the file would take a step back. That of a registered node does not lag, whatever its revision.
        let followed = self.secrets.file.as_ref().map_or(Revision(0), |file| file.revision);
        if !is_stale || self.mirror.revision() < followed && !self.registrar.is_registered() {
            return;
        }
        let file = follow(self.secrets.file.as_ref(), self.config.cluster, &self.view, &self.mirror);
        if file.is_none()
            && self.view.access.policy.is_some_and(|(policy, _)| policy.clients == Clients::Keys)
        {
            return self.fail(ControlError::NoSecret);
        }
        if file != self.secrets.file {
            self.config.status.set(|status| status.secrets.clone_from(&file));
            (self.secrets.file, self.secrets.is_kept) = (file, false);
        }
        self.secrets.is_stale = false;
        self.set_keyring(env, true);
    }

    fn set_keyring(&mut self, env: &mut dyn Env, is_complete: bool) {
        let Some(file) = &self.secrets.file else { return };
        let mut keyring = Keyring::of(Some(file));
        // No record can pose as the cluster's secret.
        keyring.accepted = self.view.access.secrets().chain(keyring.accepted).collect();
        keyring.is_complete =
            is_complete || !self.server.gate.keyring.is_open() && self.server.gate.keyring.is_complete;
        let (own, keyring) = (keyring.own, Arc::new(keyring));
        let has_fewer = keyring.accepted.len() < self.server.gate.keyring.accepted.len();
        if !(has_fewer && self.config.planted.has(Bug::RemovedKeyStays)) {
            self.feed.broadcast(|| ToData::Keyring(keyring.clone()));
        }
        self.server.set_keyring(env, keyring);
        self.links.iter_mut().for_each(|link| link.call_with(env, own));
        if let Meta::Remote(uplink) = &mut self.meta {
            uplink.call_with(env, own);
        }
    }

    /// Asks for what is due: the node's report, a change that was lost, the leader's step, or the record of keys' last use.
    pub(crate) fn plan_access(&mut self, env: &mut dyn Env) {
        if self.secrets.is_stale {
            self.pass_on_access(env);
        }
        if env.now() < self.secrets.due {
            return;
        }
        let request = (self.secrets.report(self.config.node, &self.view))
            .or_else(|| begin_again(&self.view, self.secrets.file.as_ref()))
            .or_else(|| {
                self.director
                    .is_leading()
                    .then(|| advance(env, &self.view, self.secrets.file.as_ref(), self.config.planted))?
            })
            .or_else(|| self.server.key_uses.plan(&self.mirror, env.now(), env.wall()));
        if let Some(request) = request {
            self.secrets.due = Mono(u64::MAX);
            self.ask(env, Requester::Access, request);
        }
    }

    /// That request has ended.
    pub(crate) fn access_answered(&mut self, now: Mono) {
        self.secrets.due = now.plus_ms(PAUSE_MS);
    }

    /// Counts the refusals of all cores, and logs them at most once a minute.
    pub(crate) fn tell_denials(&mut self, now: Mono) {
        let denials = &mut self.server.gate.denials;
        for (denial, count) in std::mem::take(&mut denials.counts) {
            self.secrets.unlogged += count;
            self.metrics.iter().for_each(|all| all.denied.with_label_values(&[denial.label()]).inc_by(count));
        }
        if now >= self.secrets.log_at
            && let Some((why, from)) = denials.last.take()
        {
            tracing::warn!(count = std::mem::take(&mut self.secrets.unlogged), last_from = %from, %why, "callers were refused");
            self.secrets.log_at = now.plus_ms(QUIET_MS);
        }
    }

    /// A voter does not let this node in.
    pub(crate) fn denied_by(&mut self, now: Mono, voter: NodeId, why: Denial) {
        if now >= self.secrets.log_refusal_at {
            self.secrets.log_refusal_at = now.plus_ms(QUIET_MS);
            tracing::error!(
                %voter, %why,
                "this node and a voter have different secrets. The one that has lost its file `secret`, or has missed a change, \
                 gets it again with `drystone cluster join HOST --token TOKEN`"
            );
        }
    }
}
