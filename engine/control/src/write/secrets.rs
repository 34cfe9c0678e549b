//! The cluster's secret on this node, and the keyring that its cores let callers in by.
//!
//! A node follows each step of a change (`decide::secrets`) at once, and says so when whoever assembled it has written its file.
//!
//! # Invariants
//!
//! - The node confirms a step only after its file has been written.
//! - Metadata that is older than the file does not change it.
//! - A key is called unknown only once the mirror has caught up after the start. A voter begins with its own copy, which may be older.
//! - The data cores get the names of images ahead of the keyring whose rights refer to them.

use super::{Answer, NodeState, Part, Turn};
use crate::config::ControlError;
use crate::decide::secrets::{StepStart, next_file, next_step, restart_change};
use crate::periods::RETRY_MS;
use crate::planted::Bug;
use crate::records::put;
use crate::route::MetaRoute;
use crate::view::View;
use engine::ToData;
use engine::msg::ImageName;
use placement::access::{SecretStep, kept_by};
use placement::{key, layers};
use reactor::{Env, Retry};
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::access::{Clients, Keyring, NodeSecrets, Secret};
use wire::control::{Change, MetaRequest};
use wire::subscription::key_and_item;
use wire::{ImageId, NodeId, Revision};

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
    renamed: Option<BTreeSet<ImageId>>,
    step_start: StepStart,
    /// When the next transaction may be sent.
    retry: Retry,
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

    /// Checks whether the file has been written, or replaced by a person.
    pub(crate) fn poll_file(&mut self, env: &mut dyn Env, node: &mut NodeState, route: &mut MetaRoute) {
        let mut status = node.config.status.lock();
        let offered = status.offered_secrets.take();
        self.is_kept = status.secrets.is_none();
        drop(status);

        if offered.is_some() {
            self.file = offered;
            self.is_stale = true;
            self.update_keyring(env, node, route);
        }
    }

    /// Forwards names and keys to the data cores. The view must have all of a revision.
    pub(crate) fn forward(&mut self, env: &mut dyn Env, node: &mut NodeState, route: &mut MetaRoute) {
        self.follow_mirror(node.mirror.revision());
        self.forward_names(node);

        // A mirror that lags behind the file would take a step back. That of a registered node does not lag, whatever its revision.
        let followed = self.file().map_or(Revision(0), |file| file.revision);
        let lags = node.mirror.revision() < followed && !node.registrar.is_registered();
        if !self.is_stale || lags {
            return;
        }

        let file = next_file(self.file(), node.config.cluster, &node.view, &node.mirror);
        let is_closed = node.view.access.policy.is_some_and(|(policy, _)| policy.clients == Clients::Keys);
        if is_closed && file.is_none() {
            return node.fail(ControlError::NoSecret);
        }

        if file != self.file {
            node.config.status.set(|status| status.secrets.clone_from(&file));
            self.file = file;
            self.is_kept = false;
        }
        self.is_stale = false;
        self.update_keyring(env, node, route);
    }

    fn forward_names(&mut self, node: &mut NodeState) {
        if self.is_stale && self.renamed.is_none() && node.view.access.has_restricted_key() {
            let removed = node.view.layers.images.keys();
            self.renamed = Some(node.view.image_records().keys().chain(removed).copied().collect());
        }

        if let Some(renamed) = &mut self.renamed
            && !renamed.is_empty()
        {
            // A clone's owner decides whether the snapshots above it stay open.
            let ancestors = renamed.iter().flat_map(|image| node.view.layers.ancestors(*image));
            let suspended = Vec::from_iter(ancestors.filter(|ancestor| node.view.is_suspended(*ancestor)));
            renamed.extend(suspended);

            let name_of = |image| {
                let (pool, pool_name, name) = node.view.names_of(image)?;
                let is_suspended = node.view.access.suspended.owns(name);
                Some(Arc::new(ImageName {
                    pool,
                    pool_name: pool_name.to_owned(),
                    name: name.to_owned(),
                    is_suspended,
                    open_snapshots: node.view.snapshots_that_others_need(image),
                }))
            };
            let names: Arc<[_]> = std::mem::take(renamed).into_iter().map(|id| (id, name_of(id))).collect();
            node.feed.broadcast(|| ToData::Names(names.clone()));
        }
    }

    fn update_keyring(&self, env: &mut dyn Env, node: &mut NodeState, route: &mut MetaRoute) {
        // A cluster without a secret keeps the open keyring.
        let Some(file) = self.file() else { return };
        let previous = node.server.keyring();

        // The file's secrets come last, so that no record can pose as one of them.
        let mut keyring = Keyring::of(Some(file));
        keyring.accepted = node.view.access.secrets().chain(keyring.accepted).collect();
        let was_complete = !previous.is_open() && previous.is_complete;
        keyring.is_complete = was_complete || (self.has_caught_up && !self.is_stale);
        let keyring = Arc::new(keyring);

        let has_fewer_keys = keyring.accepted.len() < previous.accepted.len();
        node.server.set_keyring(env, keyring.clone());
        route.set_key(env, keyring.own);
        if node.config.planted.has(Bug::RemovedKeyStays) && has_fewer_keys {
            return;
        }
        node.feed.broadcast(|| ToData::Keyring(keyring.clone()));
    }
}

impl Part for Secrets {
    /// Submits the first that is due: the node's report, a change that was lost, the leader's step, or a key's last use.
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        if self.is_stale {
            self.forward(turn.env, node, turn.route);
        }
        if !self.retry.is_due(turn.now) {
            return;
        }

        // Only the time counts in which there was a leader to report to.
        if let Some((_, revision)) = node.view.access.change
            && (revision != self.step_start.revision || !node.is_leading)
        {
            self.step_start = StepStart { revision, at: turn.now };
        }

        let view = &node.view;
        let file = self.file();
        let mut request = self.report(node.config.node, view).or_else(|| restart_change(view, file));
        if request.is_none() && node.is_leading {
            let draw = || turn.env.secret_bytes().map(Secret::new);
            request = next_step(view, file, self.step_start, turn.now, draw, node.config.planted);
        }
        if request.is_none() {
            request = node.server.key_uses.plan(&node.mirror, turn.now, turn.env.wall());
        }

        if let Some(request) = request {
            self.retry.started();
            turn.submit(request);
        }
    }

    fn on_reply(&mut self, _: &mut NodeState, answer: &Answer) {
        self.retry.ended();
        self.retry.schedule(answer.now.plus_ms(RETRY_MS));
    }
}
