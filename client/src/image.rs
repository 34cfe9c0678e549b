//! The table of open images, with one entry for each handle.
//!
//! The image of a file system is its *volume*. Its operations take any bytes, its holder's database may pass the threshold `full`, and
//! its holder knows until when nobody else can take it.
//!
//! # Invariants
//!
//! - An entry stays until it has been closed and its last operation has ended. So every operation finds its image.
//! - A hold is queued for release when no entry has it any more, and not before.
//! - `is_removed` and `is_replaced` never become false again.

use crate::bounds::IMAGES_MAX;
use crate::error::AdminError;
use crate::fence::{Fence, HoldGrant, HoldState};
use crate::index::ImageIndex;
use crate::list::List;
use crate::map::{ClusterMap, Revisions};
use crate::near::OwnChanges;
use crate::op::{ImageHandle, ImageInfo};
use crate::options::OpenMode;
use crate::part::{IoKind, Part};
use crate::share::Share;
use crate::slab::Slab;
use crate::throttle::Throttle;
use crate::usage::Usage;
use crate::window::Window;
use placement::{FIRST_DATA_OBJECT, ImagePools, key};
use reactor::Mono;
use reactor::invariant::{OrBug, holds};
use std::collections::VecDeque;
use wire::{ImageId, Layer, PoolId, Revision};

/// What is needed to find an object's PG.
#[derive(Clone, Copy)]
pub(crate) struct PoolShape {
    pub id: PoolId,
    pub pg_count: u32,
}

/// An image's end when it was opened for removal. What is erased behind it is a truncation, which primaries refuse once the image has
/// grown again.
#[derive(Clone, Copy)]
pub(crate) struct Truncation {
    pub end_bytes: u64,
    /// The revision of the image's record that had this size.
    pub revision: Revision,
}

/// What a new map means for an image's operations.
#[derive(Default)]
pub(crate) struct ImageChange {
    pub has_new_pg_count: bool,
    pub has_new_limits: bool,
    pub has_shrunk: bool,
}

pub(crate) struct OpenImage {
    pub id: ImageId,
    /// Set if the handle is for a snapshot of the image.
    pub snapshot: Option<Layer>,
    pub mode: OpenMode,
    pub pool: PoolShape,
    /// Where a volume keeps its names, if that is another pool.
    pub names_pool: Option<PoolShape>,
    pub size_bytes: u64,
    disk_bytes: u64,
    pub truncation: Option<Truncation>,
    pub revisions: Revisions,
    /// The generation that was opened.
    pub generation: u64,
    pub is_volume: bool,
    /// The client has a restricted key, which the nodes let pass no threshold.
    pub is_restricted: bool,
    /// See `zeroes`.
    pub detects_zeroes: bool,
    /// See `io::resend`.
    pub is_at_most_once: bool,

    pub fence: Fence,
    /// What becomes of the hold if this handle is the last that has it.
    pub leaves_hold: HoldState,
    /// Nobody else takes a held volume before this time, unless by force.
    pub held_until: Mono,
    /// The handle shares its hold with no other: see `hold`.
    pub is_private: bool,
    /// The handle stands for that of a client on another thread, which has made these changes: see `offload`.
    pub proxy_for: Option<OwnChanges>,

    pub throttle: Throttle,
    pub window: Window,
    pub share: Share,
    pub usage: Usage,
    /// When a change that waits for space was last refused.
    pub no_space_at: Option<Mono>,
    /// Operations that have not completed.
    pub op_count: u32,
    /// The changes and flushes among them, in order of submission.
    pub flush_order: List,

    /// The image is gone from the cluster or going, and was not opened for that.
    pub is_removed: bool,
    /// See `ClientCore::obey_suspensions`.
    pub obeys_suspension: bool,
    /// A later generation has begun, or its tenant was suspended: all operations fail.
    pub is_replaced: bool,
    /// The handle's user has gone: see `share`.
    pub is_abandoned: bool,
    /// The caller has closed the handle.
    pub is_closing: bool,
}

impl OpenImage {
    /// Opens an image or a snapshot that the map follows.
    pub(crate) fn new(
        map: &ClusterMap,
        id: ImageId,
        snapshot: Option<Layer>,
        mode: OpenMode,
    ) -> Result<Self, AdminError> {
        let record = map.image(id).ok_or(AdminError::NotFound)?;
        mode.admits_at(record, snapshot)?;
        let frozen = snapshot.map(|layer| map.snapshot(id, layer).ok_or(AdminError::NotFound)).transpose()?;

        let shape_of = |id| match map.pool(id) {
            Some(pool) => Ok(PoolShape { id, pg_count: pool.pg_count }),
            None => Err(AdminError::Malformed { key: key::pool(id) }),
        };
        let truncation =
            map.image_revision(id).map(|revision| Truncation { end_bytes: record.size_bytes, revision });
        let mut throttle = Throttle::default();
        throttle.set(record.limits);

        Ok(Self {
            id,
            snapshot,
            mode,
            pool: shape_of(record.pool)?,
            names_pool: record.pools().names.map(shape_of).transpose()?,
            size_bytes: frozen.map_or(record.size_bytes, |frozen| frozen.size_bytes()),
            disk_bytes: frozen.map_or(record.disk_bytes(), |frozen| frozen.disk_bytes),
            truncation: truncation.filter(|_| mode == OpenMode::Removal),
            revisions: map.revisions(id),
            generation: map.generation(id),
            is_volume: placement::files::is_volume(&record.name),
            is_restricted: false,
            detects_zeroes: false,
            is_at_most_once: false,
            obeys_suspension: false,
            fence: Fence::default(),
            leaves_hold: HoldState::Free,
            held_until: Mono(0),
            is_private: false,
            proxy_for: None,
            throttle,
            window: Window::default(),
            share: Share::default(),
            usage: Usage::default(),
            no_space_at: None,
            op_count: 0,
            flush_order: List::EMPTY,
            is_removed: false,
            is_replaced: false,
            is_abandoned: false,
            is_closing: false,
        })
    }

    pub(crate) fn info(&self) -> ImageInfo {
        ImageInfo {
            id: self.id,
            pool: self.pool.id,
            size_bytes: self.size_bytes,
            disk_bytes: self.disk_bytes,
            removed: self.is_removed,
        }
    }

    pub(crate) fn pools(&self) -> ImagePools {
        ImagePools::new(self.pool.id, self.names_pool.map(|pool| pool.id))
    }

    /// The pool of the object with this index.
    #[inline]
    pub(crate) fn pool_at(&self, index: u64) -> PoolShape {
        self.names_pool.filter(|_| index < FIRST_DATA_OBJECT).unwrap_or(self.pool)
    }

    /// Whether the handle's mode allows an operation.
    #[inline]
    pub(crate) fn allows(&self, kind: IoKind) -> bool {
        match kind {
            IoKind::Read | IoKind::Written | IoKind::Scan | IoKind::Announce | IoKind::Flush => true,
            IoKind::Flatten => self.mode == OpenMode::Maintenance && self.snapshot.is_none(),
            IoKind::Write | IoKind::Zero => self.mode.writes(),
            IoKind::Delete => self.mode == OpenMode::Removal,
            IoKind::ProbeZero | IoKind::ProbeWritten => false,
        }
    }

    #[inline]
    pub(crate) fn is_held_volume(&self) -> bool {
        self.is_volume && self.fence.is_held()
    }

    /// Whether a change may pass the threshold `full`. A discard of the volume's own data does, or every later snapshot would keep what
    /// was removed. No address is discarded twice, so the records that this takes are bounded by what is stored.
    #[inline]
    pub(crate) fn may_pass_full(&self, part: &Part) -> bool {
        if !self.is_held_volume() || self.is_restricted {
            return false;
        }
        let discards_own = part.kind == IoKind::Zero && !part.is_fraction() && part.parent_read.is_none();
        part.image_offset() < placement::files::DATA_AT || discards_own
    }

    /// Whether a part fails instead of being sent, because the contents were replaced or its user has gone. An abandoned change that a
    /// node may still carry out continues, or it could overtake a later one from another thread.
    #[inline]
    pub(crate) fn rejects(&self, part: &Part) -> bool {
        self.is_replaced && part.kind != IoKind::Announce || self.is_abandoned && !part.may_take_effect()
    }

    /// Whether it is an ordinary disk in its ordinary state, which a worker can derive from its own map.
    pub(crate) fn may_offload(&self) -> bool {
        let is_disk = !self.is_volume && !self.mode.is_administrative();
        is_disk && !(self.fence.is_fenced() && self.mode.writes()) && !self.fence.is_successor()
    }

    /// Whether the handle no longer leads to the contents that it was opened for.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_removed || self.is_replaced
    }

    /// Follows the records of the image and its pools.
    pub(crate) fn update(&mut self, map: &ClusterMap) -> ImageChange {
        let mut change = ImageChange::default();
        self.revisions = map.revisions(self.id);

        let mut lacks_pool = false;
        for shape in std::iter::once(&mut self.pool).chain(&mut self.names_pool) {
            if let Some(pool) = map.pool(shape.id) {
                change.has_new_pg_count |= shape.pg_count != pool.pg_count;
                shape.pg_count = pool.pg_count;
            } else {
                lacks_pool = true;
            }
        }

        let Some(record) = map.image(self.id) else {
            // A removal continues deleting objects for as long as their pools exist.
            self.is_removed |= self.mode != OpenMode::Removal || lacks_pool;
            return change;
        };
        change.has_new_limits = self.throttle.set(record.limits);
        self.is_removed |= self.mode.admits_at(record, self.snapshot).is_err();

        if let Some(layer) = self.snapshot {
            self.is_removed |= map.snapshot(self.id, layer).is_none();
        } else {
            change.has_shrunk = record.size_bytes < self.size_bytes;
            self.size_bytes = record.size_bytes;
            self.disk_bytes = record.disk_bytes();
        }
        change
    }
}

/// A hold that no handle has any more, and what is to become of it.
pub(crate) struct UnusedHold {
    pub id: ImageId,
    pub grant: HoldGrant,
    pub state: HoldState,
}

pub(crate) struct OpenImages {
    slab: Slab<OpenImage>,
    unused_holds: VecDeque<UnusedHold>,
}

impl OpenImages {
    pub(crate) fn new() -> Self {
        Self { slab: Slab::new(IMAGES_MAX), unused_holds: VecDeque::new() }
    }

    pub(crate) fn insert(&mut self, image: OpenImage) -> Result<ImageHandle, AdminError> {
        let index = self.slab.insert(image).ok_or(AdminError::TooManyImages)?;
        Ok(self.handle_of(index))
    }

    pub(crate) fn remove(&mut self, index: ImageIndex) {
        let Some(image) = self.slab.remove(index).or_bug() else { return };
        holds(image.is_closing && image.op_count == 0);

        // The sums of an image's usage never fall while somebody has it open.
        let is_alike = |other: &OpenImage| {
            other.id == image.id && other.proxy_for.is_some() == image.proxy_for.is_some()
        };
        if let Some((_, other)) = self.slab.iter_mut().find(|(_, other)| is_alike(other)) {
            other.usage.add(&image.usage);
        }

        self.release_if_unused(image.id, image.fence.own_grant(), image.leaves_hold);
    }

    /// Takes the hold from a handle that has never been used, without waiting for its announcements to end.
    pub(crate) fn drop_grant(&mut self, handle: ImageHandle) {
        let Some(image) = self.by_handle_mut(handle) else { return };
        let id = image.id;
        let grant = image.fence.own_grant();
        image.fence.set_grant(HoldGrant::default());
        self.release_if_unused(id, grant, HoldState::Free);
    }

    fn release_if_unused(&mut self, id: ImageId, grant: Option<HoldGrant>, state: HoldState) {
        if let Some(grant) = grant
            && self.grant_of(id).is_none()
        {
            self.unused_holds.push_back(UnusedHold { id, grant, state });
        }
    }

    #[inline]
    pub(crate) fn get(&self, index: ImageIndex) -> Option<&OpenImage> {
        self.slab.get(index)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, index: ImageIndex) -> Option<&mut OpenImage> {
        self.slab.get_mut(index)
    }

    /// `None` once the handle has been closed, and its last operation has ended.
    #[inline]
    pub(crate) fn index_of(&self, handle: ImageHandle) -> Option<ImageIndex> {
        self.slab.index_of(handle.0)
    }

    pub(crate) fn handle_of(&self, index: ImageIndex) -> ImageHandle {
        ImageHandle(self.slab.key(index))
    }

    pub(crate) fn by_handle(&self, handle: ImageHandle) -> Option<&OpenImage> {
        self.get(self.index_of(handle)?)
    }

    pub(crate) fn by_handle_mut(&mut self, handle: ImageHandle) -> Option<&mut OpenImage> {
        self.get_mut(self.index_of(handle)?)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &OpenImage> {
        self.slab.iter().map(|(_, image)| image)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (ImageIndex, &mut OpenImage)> {
        self.slab.iter_mut()
    }

    /// The holds of this client, once for each handle that has one.
    pub(crate) fn grants(&self) -> impl Iterator<Item = (ImageId, HoldGrant)> {
        self.values().filter_map(|image| Some((image.id, image.fence.own_grant()?)))
    }

    pub(crate) fn grant_of(&self, id: ImageId) -> Option<HoldGrant> {
        self.grants().find(|(image, _)| *image == id).map(|(_, grant)| grant)
    }

    pub(crate) fn holds_volume(&self) -> bool {
        self.values().any(OpenImage::is_held_volume)
    }

    /// The other handles of the same image with which this one must not share a hold.
    pub(crate) fn rivals(&self, handle: ImageHandle) -> impl Iterator<Item = (ImageHandle, &OpenImage)> {
        let own = self.by_handle(handle);
        let is_rival = move |other: &OpenImage| {
            own.is_some_and(|own| {
                other.id == own.id && !other.fence.is_borrowed() && (own.is_private || other.is_private)
            })
        };
        let all = self.slab.iter().map(|(index, image)| (self.handle_of(index), image));
        all.filter(move |(other, image)| *other != handle && is_rival(image))
    }

    /// The next hold that is to be released.
    #[inline]
    pub(crate) fn poll_release(&mut self) -> Option<UnusedHold> {
        self.unused_holds.pop_front()
    }
}
