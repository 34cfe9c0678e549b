//! What the data cores of this node are told: the PGs they take part in, the session, the lease.
//!
//! # Invariants
//!
//! - A core gets its messages in the order in which they were queued. A full ring only delays them.
//! - No PG is queued while the node is not registered.
//! - The holds, layers and images of a revision are queued ahead of its PGs.

use crate::config::{FEED_BACKLOG, FEEDS_PER_STEP};
use crate::decide::fence::ReadFence;
use crate::view::{PgEntry, View};
use engine::msg::{FullSlices, ImageEnd, Member, PgUpdate};
use engine::{MeshMessage, ToData};
use meta::salvage::may_return;
use placement::Settings;
use placement::late::LateCopies;
use placement::skips::Skips;
use reactor::invariant::{OrBug, holds};
use reactor::{Env, Mono};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::discriminant;
use std::num::NonZeroU64;
use std::sync::Arc;
use wire::{CoreId, HoldNumber, ImageId, NodeId, PgId, SessionId, SliceId};

/// The messages for one data core.
#[derive(Default)]
struct CoreFeed {
    backlog: VecDeque<ToData>,
    /// The last update that was queued for each PG.
    sent: BTreeMap<PgId, PgUpdate>,
    /// The PGs that the core knows from an earlier session.
    stale: BTreeSet<PgId>,
}

impl CoreFeed {
    fn update_pg(&mut self, update: &PgUpdate) {
        self.stale.remove(&update.pg);
        if self.sent.get(&update.pg) != Some(update) {
            self.sent.insert(update.pg, update.clone());
            self.backlog.push_back(ToData::Pg(update.clone()));
        }
    }

    fn remove_pg(&mut self, pg: PgId) {
        let was_stale = self.stale.remove(&pg);
        let was_sent = self.sent.remove(&pg).is_some();
        if was_stale || was_sent {
            self.backlog.push_back(ToData::PgGone { pg });
        }
    }

    /// Posts messages until the core's ring is full.
    fn flush(&mut self, env: &mut dyn Env, core: CoreId) {
        while let Some(msg) = self.backlog.pop_front() {
            if let Err((_, returned)) = env.post(core, msg.into_mesh()) {
                if let Some(msg) = ToData::from_mesh(returned).ok().or_bug() {
                    self.backlog.push_front(msg);
                }
                return;
            }
        }
    }
}

#[derive(Default)]
pub struct Feed {
    node: NodeId,
    cores: Vec<CoreFeed>,
    /// The PGs whose updates have to be computed again.
    dirty: BTreeSet<PgId>,
    /// The node is registered.
    is_open: bool,
    /// The content of the last `ToData::Full`.
    full: FullSlices,
    /// The content of the last `ToData::RecoveryRate`.
    recovery_rate: Option<NonZeroU64>,
    /// The content of the last `ToData::AllImages`.
    images_below: ImageId,
    /// The content of the last `ToData::Skips`.
    skips: Arc<Skips>,
    /// Changes of images in a revision that is still being parsed.
    images: BTreeMap<ImageId, Option<ImageEnd>>,
    pub(crate) fence: ReadFence,
}

impl Feed {
    pub fn new(node: NodeId, cores: u16) -> Self {
        let cores = (0..cores).map(|_| CoreFeed::default()).collect();
        Self { node, cores, ..Self::default() }
    }

    /// The node is registered: cores learn their session and then everything.
    pub fn open(&mut self, view: &View, session: SessionId) {
        self.is_open = true;
        self.broadcast(|| ToData::Identity { session });
        self.dirty.append(&mut view.pgs_of_node(self.node));
        self.dirty.extend(self.cores.iter().flat_map(|core| &core.stale));
    }

    /// The session is over: cores learn the next one, and no PG until it is registered.
    pub fn close(&mut self, session: SessionId) {
        self.is_open = false;
        self.dirty.clear();
        for core in &mut self.cores {
            core.stale.extend(std::mem::take(&mut core.sent).into_keys());
        }
        self.broadcast(|| ToData::Identity { session });
    }

    /// Lets the cores serve until then.
    pub fn set_lease(&mut self, until: Mono) {
        self.replace(|| ToData::Lease { until });
    }

    /// Sends the cluster's settings.
    pub fn set_settings(&mut self, settings: Settings) {
        self.replace(|| ToData::Settings(settings));
    }

    /// The bytes a second that each core may recover.
    pub(crate) fn set_recovery_rate(&mut self, rate: Option<NonZeroU64>) {
        if std::mem::replace(&mut self.recovery_rate, rate) != rate {
            self.replace(|| ToData::RecoveryRate(rate));
        }
    }

    /// The slices on which clients are to put nothing more.
    pub fn set_full(&mut self, view: &View) {
        let full = FullSlices {
            slices: view.full(),
            may_evict: view.lacks_hardware(),
            written_off: view.written_off(),
        };
        if full != self.full {
            self.replace(|| ToData::Full(full.clone()));
            self.full = full;
        }
    }

    /// Who may change an image. It has to be there before later records make a core primary, so it waits for nothing.
    pub fn set_hold(&mut self, image: ImageId, hold: Option<(HoldNumber, bool)>) {
        self.broadcast(|| ToData::Hold { image, hold });
    }

    /// An image's generation, which waits for nothing either.
    pub fn set_generation(&mut self, image: ImageId, generation: Option<u64>) {
        self.broadcast(|| ToData::Generation { image, generation });
    }

    /// Notes where an image ends. `flush_images` sends that after the layers of its revision and ahead of its PGs.
    pub fn stage_image(&mut self, image: ImageId, end: Option<ImageEnd>) {
        self.images.insert(image, end);
    }

    /// Sends the staged images. With them the cores know all images below this number, but for the skipped ones.
    pub fn flush_images(&mut self, below: ImageId, skips: &Skips) {
        for (image, end) in std::mem::take(&mut self.images) {
            self.broadcast(|| ToData::Image { image, end });
        }
        // Unconfirmed records vouch for no image, and their restore finds the unknown layers itself.
        if below != ImageId(0) && *self.skips != *skips {
            let skips = Arc::new(skips.clone());
            self.broadcast(|| ToData::Skips(Arc::clone(&skips)));
            self.skips = skips;
        }
        if std::mem::replace(&mut self.images_below, below) != below {
            self.broadcast(|| ToData::AllImages { below });
        }
    }

    /// Queues a message that its sender repeats. It is dropped if the backlog is long, or if the map names a core that this
    /// process does not have.
    pub fn try_send(&mut self, core: CoreId, msg: ToData) {
        if let Some(core) = self.cores.get_mut(usize::from(core.0))
            && core.backlog.len() < FEED_BACKLOG
        {
            core.backlog.push_back(msg);
        }
    }

    /// Queues a message that must arrive. Callers bound the backlog: they send at most one for each slice.
    pub fn send(&mut self, core: CoreId, msg: ToData) {
        if let Some(core) = self.cores.get_mut(usize::from(core.0)).or_bug() {
            core.backlog.push_back(msg);
        }
    }

    /// All cores are to end.
    pub fn stop(&mut self) {
        self.is_open = false;
        self.dirty.clear();
        self.broadcast(|| ToData::Stop);
    }

    pub(crate) fn broadcast(&mut self, msg: impl Fn() -> ToData) {
        for core in &mut self.cores {
            core.backlog.push_back(msg());
        }
    }

    /// A message to all cores, in place of one of its kind that still waits.
    pub(crate) fn replace(&mut self, msg: impl Fn() -> ToData) {
        for core in &mut self.cores {
            let msg = msg();
            core.backlog.retain(|waiting| discriminant(waiting) != discriminant(&msg));
            core.backlog.push_back(msg);
        }
    }

    /// These PGs, or something they are resolved with, have changed.
    pub fn mark_all_dirty(&mut self, pgs: impl IntoIterator<Item = PgId>) {
        if self.is_open {
            // Merging sorted sets is far cheaper than inserting one by one when there are thousands.
            self.dirty.append(&mut pgs.into_iter().collect());
        }
    }

    /// This PG's record has changed.
    pub fn mark_dirty(&mut self, pg: PgId) {
        if self.is_open {
            self.dirty.insert(pg);
        }
    }

    /// Asks the cores whether they know the records of a view that has all of a revision, once they have been sent.
    pub(crate) fn query_records(&mut self, view: &View, session: SessionId, lease: Mono) {
        if self.dirty.is_empty()
            && let Some(query) =
                self.fence.start_query(view, self.node, session, self.cores.len() as u16, lease)
        {
            self.broadcast(|| query.message());
        }
    }

    pub(crate) fn core_count(&self) -> usize {
        self.cores.len()
    }

    /// Whether something waits for a later step.
    pub fn has_work(&self) -> bool {
        !self.dirty.is_empty() || self.cores.iter().any(|core| !core.backlog.is_empty())
    }

    /// Resolves and sends what is due. Bounded work.
    pub fn pump(&mut self, env: &mut dyn Env, view: &View) {
        holds(self.is_open || self.dirty.is_empty());

        let images_are_queued = self.images.is_empty() && view.layers.changes.is_empty();
        if images_are_queued {
            self.resolve_dirty(view);
        }

        for (index, core) in (0..).zip(&mut self.cores) {
            core.flush(env, CoreId(index));
        }
    }

    /// Marks the PGs that this node takes part in, or that its cores still know.
    pub fn mark_own_dirty(&mut self, view: &View) {
        let mut pgs = view.pgs_of_node(self.node);
        pgs.extend(self.cores.iter().flat_map(|core| core.sent.keys()));
        self.mark_all_dirty(pgs);
    }

    fn resolve_dirty(&mut self, view: &View) {
        for _ in 0..FEEDS_PER_STEP {
            if self.cores.iter().any(|core| core.backlog.len() >= FEED_BACKLOG) {
                return;
            }
            let Some(pg) = self.dirty.pop_first() else { return };
            self.resolve(view, pg);
        }
    }

    /// Queues a PG's configuration for the cores that take part in it, and its end for those that no longer do.
    fn resolve(&mut self, view: &View, pg: PgId) {
        let entry = view.pgs().get(&pg);
        let members = entry.map_or_else(BTreeSet::new, |entry| self.cores_of(view, entry));
        let update = entry.filter(|_| !members.is_empty()).and_then(|entry| self.update_of(view, pg, entry));

        for (index, core) in (0..).zip(&mut self.cores) {
            match &update {
                Some(update) if members.contains(&index) => core.update_pg(update),
                _ => core.remove_pg(pg),
            }
        }
    }

    fn cores_of(&self, view: &View, entry: &PgEntry) -> BTreeSet<u16> {
        let own = |slice: SliceId| view.home(slice).filter(|home| home.node == self.node);
        entry.record.slices().into_iter().filter_map(own).map(|home| home.core).collect()
    }

    fn update_of(&self, view: &View, pg: PgId, entry: &PgEntry) -> Option<PgUpdate> {
        Some(PgUpdate {
            pg,
            pool: view.pools().get(&pg.pool)?.clone(),
            record: entry.record.clone(),
            revision: entry.revision,
            members: entry
                .record
                .slices()
                .into_iter()
                .filter_map(|slice| member(view, self.node, slice))
                .collect(),
            lost: view.troubles().lost(pg).cloned().unwrap_or_default(),
            late: late_copies(view, pg),
            awaits_dropped: self.fence.holds_back(pg),
        })
    }
}

/// A PG's late copies, without the absences of slices that will never return. The primary then removes those entries.
fn late_copies(view: &View, pg: PgId) -> LateCopies {
    let mut copies = view.troubles().late().get(&pg).cloned().unwrap_or_default();
    for (slice, copy) in &mut copies {
        copy.absence.take_if(|_| !may_return(view, *slice));
    }
    copies
}

/// How the node `from` reaches a slice.
fn member(view: &View, from: NodeId, slice: SliceId) -> Option<Member> {
    let home = view.home(slice)?;
    let cores = view.nodes().get(&home.node)?.cores_for(view.nodes().get(&from)?);
    let addr = *cores.get(usize::from(home.core))?;
    let session = view.live().get(&home.node).map(|live| live.session);
    Some(Member { slice, node: home.node, session, addr })
}
