//! Mounts whose cache leases have *lapsed*: they expired, or a grace period ended without the mount. Others continue, but the mount may
//! come back with buffers, and with opens that it has not registered. A lapse ends when the mount subscribes again, or has no client left.
//!
//! An *uncached* mount has no leases, but its last opens die with their leader. So each new leader gives it a lapse, until it has
//! repeated them.
//!
//! The invariants:
//!
//! - A file counts as untouched only if no other gateway has changed it since the lapse began.
//! - Each lapse has a row in `settings`. It vouches for the rows of its touched files only while those are complete.

use crate::footprint::Footprint;
use files_protocol::{ClientId, Inode};
use std::collections::{BTreeMap, BTreeSet};
use volume::{Database, Result};
use wire::HoldNumber;

/// The gateway follows this prefix. The value is the `voucher` of the last leader that has stored all touched files, or `INCOMPLETE`.
/// A leader of an older release does not renew it, and so leaves it void.
const LAPSE: &str = "lapsed holder ";
const INCOMPLETE: u64 = 0;
/// The value for an uncached mount. No hold gets this far.
const UNCACHED: u64 = 1 << 62;
/// Release 0.10.0 stores other values for touched files. With this bit in a voucher, each finds that of the other void.
const HAS_FOOTPRINTS: u64 = 1 << 61;
/// The gateway and an inode follow this prefix. The value is `Footprint::parts`.
const TOUCHED: &str = "touched ";
/// The most rows of touched files, for all lapses together.
const STORED_MAX: usize = 8192;
/// The most inodes and ranges that all lapses list together. Beyond that they assume the worst.
const LISTED_MAX: usize = 1 << 20;

/// The files on which a mount may have had leases.
pub(crate) enum LeasedFiles {
    /// Each comes with whether its lease was exclusive.
    Known(BTreeMap<Inode, bool>),
    /// The leases were those of an earlier leader.
    AllBelow(Inode),
}

impl LeasedFiles {
    fn contains(&self, inode: Inode) -> bool {
        match self {
            Self::Known(leases) => leases.contains_key(&inode),
            Self::AllBelow(end) => inode < *end,
        }
    }

    fn may_be_buffered(&self, inode: Inode) -> bool {
        match self {
            Self::Known(leases) => leases.get(&inode) == Some(&true),
            Self::AllBelow(end) => inode < *end,
        }
    }

    fn listed(&self) -> usize {
        if let Self::Known(leases) = self { leases.len() } else { 0 }
    }
}

/// What others have done to a file.
#[derive(Default)]
struct Touched {
    footprint: Footprint,
    last_changer: Option<ClientId>,
}

impl Touched {
    fn listed(&self) -> usize {
        1 + self.footprint.range_count()
    }
}

struct Lapse {
    files: LeasedFiles,
    /// Those that may be buffered, and that others have changed. `None` if that may be any.
    touched: Option<BTreeMap<Inode, Touched>>,
}

impl Lapse {
    /// Returns how much was listed.
    fn forget_touched(&mut self) -> usize {
        self.touched.take().iter().flat_map(BTreeMap::values).map(Touched::listed).sum()
    }
}

#[derive(Default)]
pub(crate) struct Lapses {
    by_gateway: BTreeMap<u64, Lapse>,
    uncached: BTreeSet<u64>,
    /// The gateways whose clients have all expired. Their buffers may still land, but nothing waits for them.
    expired: BTreeSet<u64>,
    listed: usize,
    /// An upper bound of the rows of touched files.
    stored: usize,
}

fn setting_of(gateway: u64) -> String {
    format!("{LAPSE}{gateway}")
}

fn touched_prefix(gateway: u64) -> String {
    format!("{TOUCHED}{gateway} ")
}

fn voucher(hold: HoldNumber) -> u64 {
    HAS_FOOTPRINTS | hold.0
}

/// The number after the prefix, and the value, of each setting that has such a name.
pub(crate) fn numbered_settings(db: &Database, prefix: &str) -> Result<Vec<(u64, u64)>> {
    // The colon follows the digits in ASCII.
    let sql = "SELECT name, value FROM settings WHERE name BETWEEN ?1 AND ?1 || ':'";
    let rows: Vec<(String, u64)> = db.query_all(sql, [prefix], |row| row.try_into())?;
    Ok(rows
        .into_iter()
        .filter_map(|(name, value)| Some((name.strip_prefix(prefix)?.parse().ok()?, value)))
        .collect())
}

impl Lapses {
    /// Takes over the lapses of earlier leaders, the last of which had `last_hold`.
    pub(crate) fn load(
        db: &Database,
        last_hold: Option<HoldNumber>,
        hold: HoldNumber,
        next_inode: Inode,
    ) -> Result<Self> {
        let mut lapses = Self::default();
        for (gateway, value) in numbered_settings(db, LAPSE)? {
            if value == UNCACHED {
                lapses.uncached.insert(gateway);
            }

            let rows = numbered_settings(db, &touched_prefix(gateway))?;
            lapses.stored += rows.len();

            let mut touched = None;
            if last_hold.map(voucher) == Some(value) {
                db.set(&setting_of(gateway), voucher(hold))?;
                lapses.listed += rows.len();
                let load = |parts| Touched { footprint: Footprint::from_parts(parts), last_changer: None };
                touched = Some(rows.into_iter().map(|(inode, parts)| (Inode(inode), load(parts))).collect());
            }
            lapses.by_gateway.insert(gateway, Lapse { files: LeasedFiles::AllBelow(next_inode), touched });
        }
        Ok(lapses)
    }

    pub(crate) fn begin(
        &mut self,
        db: &Database,
        hold: HoldNumber,
        gateway: u64,
        mut files: LeasedFiles,
    ) -> Result {
        if self.listed + files.listed() > LISTED_MAX {
            files = LeasedFiles::AllBelow(Inode(u64::MAX));
        }

        db.set(&setting_of(gateway), voucher(hold))?;
        self.listed += files.listed();
        self.by_gateway.insert(gateway, Lapse { files, touched: Some(BTreeMap::new()) });
        Ok(())
    }

    /// Notes that a mount opens a file without being subscribed. Returns whether that has changed a row.
    pub(crate) fn note_uncached(&mut self, db: &Database, gateway: u64) -> Result<bool> {
        if self.uncached.contains(&gateway) || self.contains(gateway) {
            return Ok(false);
        }

        db.set(&setting_of(gateway), UNCACHED)?;
        Ok(self.uncached.insert(gateway))
    }

    /// Notes that a gateway has repeated its opens. Returns whether that ends its lapse.
    pub(crate) fn note_reopened(&mut self, gateway: u64) -> bool {
        self.uncached.contains(&gateway) && self.by_gateway.remove(&gateway).is_some()
    }

    /// Returns whether the gateway's leases had lapsed.
    pub(crate) fn end(&mut self, db: &Database, gateway: u64) -> Result<bool> {
        self.expired.remove(&gateway);
        if self.uncached.remove(&gateway) {
            db.attempt(|| db.execute("DELETE FROM settings WHERE name = ?", [setting_of(gateway)]))?;
        }

        let Some(mut lapse) = self.by_gateway.remove(&gateway) else { return Ok(false) };
        self.listed -= lapse.files.listed() + lapse.forget_touched();

        let sql = "DELETE FROM settings WHERE name = ?1 OR name BETWEEN ?2 AND ?2 || ':'";
        let deleted = db.attempt(|| db.execute(sql, [setting_of(gateway), touched_prefix(gateway)]))?;
        let touched_rows = deleted.map_or(0, |rows| rows.saturating_sub(1));
        self.stored = if self.is_empty() { 0 } else { self.stored.saturating_sub(touched_rows) };
        Ok(true)
    }

    /// Notes that a gateway changes a file. Returns whether that has changed a row.
    pub(crate) fn note_change(
        &mut self,
        db: &Database,
        changer: u64,
        client: Option<ClientId>,
        inode: Inode,
        change: &Footprint,
    ) -> Result<bool> {
        let mut has_stored = false;
        for (gateway, lapse) in &mut self.by_gateway {
            let Some(touched) = &mut lapse.touched else { continue };
            if *gateway == changer || change.parts() == 0 || !lapse.files.may_be_buffered(inode) {
                continue;
            }

            // The rows decide, since the step that has first written one may have been undone.
            let row = format!("{}{}", touched_prefix(*gateway), inode.0);
            let stored_parts = db.setting(&row)?;
            let parts = stored_parts.unwrap_or(0) | change.parts();
            if stored_parts != Some(parts) && db.setting(&setting_of(*gateway))? != Some(INCOMPLETE) {
                if self.stored < STORED_MAX {
                    db.set(&row, parts)?;
                    self.stored += usize::from(stored_parts.is_none());
                } else {
                    db.set(&setting_of(*gateway), INCOMPLETE)?;
                }
                has_stored = true;
            }

            self.listed -= touched.get(&inode).map_or(0, Touched::listed);
            let file = touched.entry(inode).or_default();
            file.footprint.add(change);
            file.last_changer = client;
            self.listed += file.listed();

            if self.listed > LISTED_MAX {
                db.set(&setting_of(*gateway), INCOMPLETE)?;
                has_stored = true;
                self.listed -= lapse.forget_touched();
            }
        }
        Ok(has_stored)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_gateway.is_empty()
    }

    pub(crate) fn gateways(&self) -> Vec<u64> {
        self.by_gateway.keys().chain(&self.uncached).copied().collect()
    }

    pub(crate) fn contains(&self, gateway: u64) -> bool {
        self.by_gateway.contains_key(&gateway)
    }

    /// Returns whether the gateway has only just expired.
    pub(crate) fn set_expired(&mut self, gateway: u64, has_expired: bool) -> bool {
        if !has_expired {
            self.expired.remove(&gateway);
        }
        has_expired && self.expired.insert(gateway)
    }

    fn awaited(&self) -> impl Iterator<Item = (&u64, &Lapse)> {
        self.by_gateway.iter().filter(|(gateway, _)| !self.expired.contains(gateway))
    }

    /// Whether any mount that has not expired may come back with buffers.
    pub(crate) fn may_have_buffers(&self) -> bool {
        self.awaited().any(|(gateway, _)| self.may_have_buffers_of(*gateway))
    }

    pub(crate) fn may_have_buffers_of(&self, gateway: u64) -> bool {
        match self.by_gateway.get(&gateway).map(|lapse| &lapse.files) {
            Some(LeasedFiles::Known(leases)) => leases.values().any(|is_exclusive| *is_exclusive),
            Some(LeasedFiles::AllBelow(_)) => !self.uncached.contains(&gateway),
            None => false,
        }
    }

    /// Whether the gateway is known to have been subscribed at this leader.
    pub(crate) fn has_begun_here(&self, gateway: u64) -> bool {
        self.by_gateway.get(&gateway).is_some_and(|lapse| matches!(lapse.files, LeasedFiles::Known(_)))
    }

    /// Whether a change from before the gateway's lapse conflicts with none that others have made since.
    pub(crate) fn admits(&self, gateway: u64, inode: Inode, change: &Footprint) -> bool {
        let Some(Lapse { files, touched: Some(touched) }) = self.by_gateway.get(&gateway) else {
            return false;
        };
        files.may_be_buffered(inode)
            && touched.get(&inode).is_none_or(|later| !change.conflicts_with(&later.footprint))
    }

    pub(crate) fn last_changer(&self, gateway: u64, inode: Inode) -> Option<ClientId> {
        self.by_gateway.get(&gateway)?.touched.as_ref()?.get(&inode)?.last_changer
    }

    pub(crate) fn may_have_open(&self, gateway: u64, inode: Inode) -> bool {
        self.by_gateway.get(&gateway).is_some_and(|lapse| lapse.files.contains(inode))
    }

    pub(crate) fn may_be_open(&self, inode: Inode) -> bool {
        self.awaited().any(|(_, lapse)| lapse.files.contains(inode))
    }
}
