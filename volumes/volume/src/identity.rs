//! Which volume a leader leads, and how it notices that the database comes from another one.

use crate::{Database, Result};
use wire::{HoldNumber, ImageId, Layer};

/// The setting with the hold of the last leader.
const HOLD: &str = "hold";
/// The setting with the [`fingerprint`] of the last leader that wrote filler ahead of the log, which earlier releases do not.
pub(crate) const LOG_FILLED: &str = "log filled";
/// The setting with the [`fingerprint`] of the last leader that is known to have mirrored the log. Releases from 0.9.0 on write it.
const LOG_MIRRORED: &str = "log mirrored";

/// Hashes the identity that every release stores when it takes over. The hold alone would not do, since each image counts its own.
/// It is 0 before the first leader. The result is stored, so the function must not change.
pub(crate) fn fingerprint(setting: impl Fn(&str) -> Result<Option<u64>>) -> Result<u64> {
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    let mut hash = 0;
    for name in ["cluster", "image", "generation", HOLD] {
        hash = MULTIPLIER.wrapping_mul(hash ^ setting(name)?.unwrap_or(0)).rotate_left(32);
    }
    Ok(hash >> 1)
}

/// Whether the last leader wrote filler ahead of the log.
pub(crate) fn was_log_filled(setting: impl Fn(&str) -> Result<Option<u64>>) -> Result<bool> {
    Ok(setting(LOG_FILLED)? == Some(fingerprint(setting)?))
}

/// The volume that a leader opens, and the hold under which it does so.
#[derive(Clone, Copy, Debug, Default)]
pub struct VolumeIdentity {
    pub image: ImageId,
    /// The snapshot to open in place of the live image. It needs no hold and cannot be changed.
    pub snapshot: Option<Layer>,
    /// The image's generation, which a rollback changes.
    pub generation: u64,
    /// A number that differs between clusters.
    pub cluster: u64,
    pub hold: HoldNumber,
    /// A random number, from which the generations of new files are derived.
    pub seed: u64,
}

impl VolumeIdentity {
    fn settings(&self) -> [(&'static str, u64); 3] {
        // SQLite's integers are signed, so only 63 bits of the cluster fit.
        [("cluster", self.cluster >> 1), ("image", self.image.0), ("generation", self.generation)]
    }

    /// Whether the database names a leader that mirrored the log, and nobody else has held the image between that one and this.
    /// The mirror then has every acknowledged commit.
    pub(crate) fn follows_mirroring_leader(&self, db: &Database) -> Result<bool> {
        for (name, value) in self.settings() {
            if db.setting(name)? != Some(value) {
                return Ok(false);
            }
        }

        let holds_since = db.setting(HOLD)?.and_then(|last| self.hold.0.checked_sub(last));
        let has_mirrored = db.setting(LOG_MIRRORED)? == Some(fingerprint(|name| db.setting(name))?);
        Ok(has_mirrored && matches!(holds_since, Some(0 | 1)))
    }
}

/// The hold of the last leader that has committed anything, until [`claim_volume`] replaces it.
pub fn last_hold(db: &Database) -> Result<Option<HoldNumber>> {
    Ok(db.setting(HOLD)?.map(HoldNumber))
}

/// Records the identity in the database, and returns whether it has changed, as after a clone, a copy or a rollback.
/// Such a volume has no use for the stored replies, which are deleted, nor for its former clients, which the caller evicts.
pub fn claim_volume(db: &Database, identity: &VolumeIdentity) -> Result<bool> {
    let mut has_changed = false;
    for (name, value) in identity.settings() {
        if db.setting(name)? != Some(value) {
            db.set(name, value)?;
            db.execute("DELETE FROM replies", [])?;
            has_changed = true;
        }
    }

    // This makes the commit differ from any torn one whose remains lie after it in the log.
    db.set(HOLD, identity.hold.0)?;

    let leader = fingerprint(|name| db.setting(name))?;
    db.set(LOG_FILLED, leader)?;
    db.set(LOG_MIRRORED, leader)?;
    Ok(has_changed)
}
