//! What the data cores of this node are told: the PGs they take part in, the session, the lease.

use crate::config::{FEED_BACKLOG, FEEDS_PER_STEP};
use crate::fence::Fence;
use crate::view::{PgEntry, View};
use engine::msg::{ImageEnd, Member, PgUpdate};
use engine::{MeshMessage, ToData};
use placement::Settings;
use reactor::{Env, Mono};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::discriminant;
use wire::{CoreId, HoldNumber, ImageId, NodeId, PgId, SessionId, SliceId};

/// One data core.
#[derive(Default)]
struct Core {
    backlog: VecDeque<ToData>,
    /// What it was told last, by PG.
    told: BTreeMap<PgId, PgUpdate>,
    /// PGs it was told under an earlier session.
    stale: BTreeSet<PgId>,
}

#[derive(Default)]
pub struct Feed {
    node: NodeId,
    cores: Vec<Core>,
    dirty: BTreeSet<PgId>,
    /// Nothing is told about PGs before the node is registered.
    open: bool,
    /// What the cores were told last.
    full: BTreeSet<SliceId>,
    /// Likewise.
    with_losses: BTreeSet<ImageId>,
    /// Likewise.
    images_below: ImageId,
    /// Changes of images in a revision that is still being parsed.
    images: BTreeMap<ImageId, Option<ImageEnd>>,
    pub(crate) fence: Fence,
}

impl Feed {
    /// For this many cores.
    pub fn new(node: NodeId, cores: u16) -> Self {
        let cores = (0..cores).map(|_| Core::default()).collect();
        Self { node, cores, ..Self::default() }
    }

    /// The node is registered: cores learn their session and then everything.
    pub fn open(&mut self, view: &View, session: SessionId) {
        self.open = true;
        self.broadcast(|| ToData::Identity { session });
        self.dirty.append(&mut view.pgs().keys().copied().collect());
        self.dirty.extend(self.cores.iter().flat_map(|core| &core.stale));
    }

    /// The session is over: cores learn the next one, and no PG until it is registered.
    pub fn shut(&mut self, session: SessionId) {
        self.open = false;
        self.dirty.clear();
        for core in &mut self.cores {
            core.stale.extend(std::mem::take(&mut core.told).into_keys());
        }
        self.broadcast(|| ToData::Identity { session });
    }

    /// Authority until then. Replaces an earlier one that still waits.
    pub fn lease(&mut self, until: Mono) {
        self.replace(|| ToData::Lease { until });
    }

    /// What holds for the whole cluster. Replaces an earlier one that still waits.
    pub fn settings(&mut self, settings: Settings) {
        self.replace(|| ToData::Settings(settings));
    }

    /// The slices on which clients are to put nothing more.
    pub fn full(&mut self, slices: BTreeSet<SliceId>) {
        if slices != self.full {
            self.replace(|| ToData::Full { slices: slices.clone() });
            self.full = slices;
        }
    }

    /// The volumes that may have lost data.
    pub fn losses(&mut self, volumes: BTreeSet<ImageId>) {
        if volumes != self.with_losses {
            self.broadcast(|| ToData::Losses { volumes: volumes.clone() });
            self.with_losses = volumes;
        }
    }

    /// Who may change an image. It has to be there before later records make a core primary, so it waits for nothing.
    pub fn hold(&mut self, image: ImageId, hold: Option<(HoldNumber, bool)>) {
        self.broadcast(|| ToData::Hold { image, hold });
    }

    /// Where an image ends. Told by `all_images`, after the layers of its revision and ahead of its PGs.
    pub fn image(&mut self, image: ImageId, end: Option<ImageEnd>) {
        self.images.insert(image, end);
    }

    /// `image` has been called for all images below this number.
    pub fn all_images(&mut self, below: ImageId) {
        for (image, end) in std::mem::take(&mut self.images) {
            self.broadcast(|| ToData::Image { image, end });
        }
        if std::mem::replace(&mut self.images_below, below) != below {
            self.broadcast(|| ToData::AllImages { below });
        }
    }

    /// A message to one core, after what waits for it.
    pub fn send(&mut self, core: CoreId, msg: ToData) {
        if let Some(core) = self.cores.get_mut(usize::from(core.0))
            && core.backlog.len() < FEED_BACKLOG
        {
            core.backlog.push_back(msg);
        }
    }

    /// The same for what must not be left out: at most one message per slice.
    pub fn order(&mut self, core: CoreId, msg: ToData) {
        if let Some(core) = self.cores.get_mut(usize::from(core.0)) {
            core.backlog.push_back(msg);
        }
    }

    /// All cores are to end.
    pub fn stop(&mut self) {
        self.open = false;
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
    pub fn touch(&mut self, pgs: impl IntoIterator<Item = PgId>) {
        if self.open {
            // Merging sorted sets is far cheaper than inserting one by one when there are thousands.
            self.dirty.append(&mut pgs.into_iter().collect());
        }
    }

    /// This PG's record has changed.
    pub fn touch_one(&mut self, pg: PgId) {
        if self.open {
            self.dirty.insert(pg);
        }
    }

    /// Asks the cores whether they know the records of a view that has all of a revision, once they have been sent.
    pub(crate) fn ask_for_records(&mut self, view: &View, session: SessionId, lease: Mono) {
        if self.dirty.is_empty()
            && let Some(msg) = self.fence.ask(view, (self.node, session), self.cores.len() as u16, lease)
        {
            self.broadcast(msg);
        }
    }

    /// Whether something waits for a later step.
    pub fn has_work(&self) -> bool {
        !self.dirty.is_empty() || self.cores.iter().any(|core| !core.backlog.is_empty())
    }

    /// Resolves and sends what is due. Bounded work.
    pub fn pump(&mut self, env: &mut dyn Env, view: &View) {
        let mut resolved = 0;
        let is_told = self.images.is_empty() && view.layers.changes.is_empty();
        while is_told
            && resolved < FEEDS_PER_STEP
            && self.cores.iter().all(|core| core.backlog.len() < FEED_BACKLOG)
        {
            let Some(pg) = self.dirty.pop_first() else { break };
            resolved += 1;
            self.resolve(view, pg);
        }
        for (index, core) in (0..).zip(&mut self.cores) {
            while let Some(msg) = core.backlog.pop_front() {
                if let Err((_, msg)) = env.post(CoreId(index), msg.into_mesh()) {
                    if let Ok(msg) = ToData::from_mesh(msg) {
                        core.backlog.push_front(msg);
                    }
                    break;
                }
            }
        }
    }

    fn resolve(&mut self, view: &View, pg: PgId) {
        let entry = view.pgs().get(&pg);
        let wanted = entry.map_or_else(BTreeSet::new, |entry| self.cores_of(view, entry));
        let update = entry.and_then(|entry| self.update(view, pg, entry));
        for (index, core) in (0..).zip(&mut self.cores) {
            match &update {
                Some(update) if wanted.contains(&index) => {
                    core.stale.remove(&pg);
                    if core.told.get(&pg) != Some(update) {
                        core.told.insert(pg, update.clone());
                        core.backlog.push_back(ToData::Pg(update.clone()));
                    }
                }
                _ => {
                    let stale = core.stale.remove(&pg);
                    if core.told.remove(&pg).is_some() || stale {
                        core.backlog.push_back(ToData::PgGone { pg });
                    }
                }
            }
        }
    }

    fn cores_of(&self, view: &View, entry: &PgEntry) -> BTreeSet<u16> {
        let own = |slice: SliceId| view.home(slice).filter(|home| home.node == self.node);
        entry.record.slices().into_iter().filter_map(own).map(|home| home.core).collect()
    }

    fn update(&self, view: &View, pg: PgId, entry: &PgEntry) -> Option<PgUpdate> {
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
            awaits_dropped: self.fence.holds_back(pg),
        })
    }
}

/// How the node `from` reaches a slice.
fn member(view: &View, from: NodeId, slice: SliceId) -> Option<Member> {
    let home = view.home(slice)?;
    let cores = view.nodes().get(&home.node)?.cores_for(view.nodes().get(&from)?);
    let addr = *cores.get(usize::from(home.core))?;
    let session = view.live().get(&home.node).map(|live| live.session);
    Some(Member { slice, node: home.node, session, addr })
}
