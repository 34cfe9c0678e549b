//! What holding an image means for its operations: the number that goes with them, and the end when others take the image.

use crate::error::IoError;
use crate::hold::Held;
use crate::io::{ImageState, Io};
use crate::map::ClusterMap;
use crate::op::ImageHandle;
use crate::options::OpenMode;
use crate::part::{IoKind, OpState, Part, Piece};
use reactor::{Env, Mono};
use wire::{BLOCK_BYTES, HoldNumber, ImageId};

impl ImageState {
    /// Whether this client is its holder.
    pub(crate) fn is_held(&self) -> bool {
        self.held.number > HoldNumber(0) && !self.fenced && !self.is_lent
    }
}

impl Io {
    /// Operations of an image go under this number from now on.
    pub(crate) fn hold(&mut self, handle: ImageHandle, held: Held) -> Option<&ImageState> {
        let image = self.images.get_mut(self.images.index_of(handle.0)?)?;
        (image.held, image.fenced) = (held, false);
        Some(image)
    }

    /// The number that goes with an image's operations.
    pub(crate) fn hold_of(&self, image: ImageHandle) -> HoldNumber {
        let image = self.images.index_of(image.0).and_then(|index| self.images.get(index));
        image.map_or_else(HoldNumber::default, |image| image.held.number)
    }

    /// Tells the number to the primaries of these objects; `told` has the outcome. False when there is no room.
    pub(crate) fn tell(&mut self, now: Mono, handle: ImageHandle, objects: &[u64]) -> bool {
        let Some(image) = self.images.index_of(handle.0) else { return false };
        if self.parts.room() < objects.len() {
            return false;
        }
        let Some(op) = self.ops.insert(OpState::new(IoKind::Tell, image, now)) else { return false };
        let Some(state) = self.images.get_mut(image) else { return false };
        state.outstanding += 1;
        let piece = |index| Piece { index, block: 0, blocks: 1, skip: 0, bytes: BLOCK_BYTES as u32 };
        let parts = self.add_across_pools(op, IoKind::Tell, image, objects.iter().copied().map(piece));
        if let Some(op) = self.ops.get_mut(op) {
            op.parts_left = parts;
        }
        true
    }

    /// The images that this client holds.
    pub(crate) fn held(&self) -> impl Iterator<Item = (ImageId, Held)> + '_ {
        self.images.iter().filter(|(_, image)| image.is_held()).map(|(_, image)| (image.id, image.held))
    }

    /// Whether a part would change an image that another client has taken.
    pub(crate) fn is_fenced(&self, part: &Part) -> bool {
        let image = self.ops.get(part.op).and_then(|op| self.images.get(op.image));
        part.kind.changes() && image.is_some_and(|image| image.fenced)
    }

    /// Whether an image is open, or closed with operations in flight.
    pub(crate) fn is_there(&self, image: ImageHandle) -> bool {
        self.images.index_of(image.0).is_some()
    }

    /// An image goes with its last operation.
    pub(crate) fn forget(&mut self, index: u32) {
        let Some(image) = self.images.remove(index) else { return };
        self.keys_changed = true;
        // What was done stays known as long as somebody has the image open: sums never fall.
        let is_alike = |other: &ImageState| {
            other.id == image.id && other.proxy_for.is_some() == image.proxy_for.is_some()
        };
        if let Some((_, other)) = self.images.iter_mut().find(|(_, other)| is_alike(other)) {
            other.usage.add(&image.usage);
        }
        let elsewhere = self.held().any(|(id, _)| id == image.id);
        if image.is_held() && !elsewhere {
            self.given_back.push_back((image.id, image.held));
        }
    }

    /// Ends all operations of images whose contents were replaced. Snapshots stay what they are, and the modes of the commands
    /// that replace contents go on.
    pub(crate) fn look_for_replacements(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        let mut replaced = Vec::new();
        for (index, image) in self.images.iter_mut().filter(|(_, image)| image.snapshot.is_none()) {
            let is_user = !matches!(image.mode, OpenMode::Removal | OpenMode::Import | OpenMode::Maintenance);
            if is_user && !image.replaced && map.generation(image.id) > image.generation {
                image.replaced = true;
                replaced.push(index);
            }
        }
        if !replaced.is_empty() {
            let ends = |op: &OpState| replaced.contains(&op.image) && op.kind != IoKind::Tell;
            let cancelled: Vec<u32> =
                self.ops.iter().filter(|(_, op)| ends(op)).map(|(index, _)| index).collect();
            self.cancel_ops(env, &cancelled, IoError::FENCED, false);
        }
    }

    /// Ends changes of images that others have taken.
    pub(crate) fn look_for_fences(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        let mut taken = Vec::new();
        for (index, image) in self.images.iter_mut() {
            let Some((hold, _)) = map.hold(image.id) else { continue };
            image.fenced = match image.held.number {
                HoldNumber(0) => !hold.free && image.succession.is_none() && image.mode != OpenMode::Removal,
                number => hold.number > number,
            };
            if image.fenced {
                taken.push(index);
            }
        }
        if !taken.is_empty() {
            self.end_changes(env, &taken, IoError::FENCED);
        }
    }

    /// Ends what is in flight and would change these images.
    pub(crate) fn end_changes(&mut self, env: &mut dyn Env, images: &[u32], error: IoError) {
        let ends = |op: &OpState| images.contains(&op.image) && op.kind.changes();
        let cancelled: Vec<u32> =
            self.ops.iter().filter(|(_, op)| ends(op)).map(|(index, _)| index).collect();
        self.cancel_ops(env, &cancelled, error, false);
    }
}
