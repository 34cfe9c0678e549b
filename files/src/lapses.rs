//! Mounts whose cache leases have *lapsed*: they expired, or a grace period ended without the mount. Others go on, but the mount may
//! come back with buffers, and with opens that it has not registered. A lapse ends when the mount subscribes again, or has no client left.
//!
//! The invariants:
//!
//! - A file counts as untouched only if no other gateway has changed it since the lapse began.
//! - Each lapse has a row in `settings`. That tells the next leader only whether *all* the mount's files are untouched.

use files_protocol::{Inode, Op};
use std::collections::BTreeMap;
use volume::{Database, Result};
use wire::HoldNumber;

/// The gateway follows this prefix. The value is the last hold whose leader may take all files for untouched, or `TOUCHED`. A leader
/// of an older release does not raise it, and so leaves it void.
const SETTING: &str = "lapsed holder ";
const TOUCHED: u64 = 0;
/// The most inodes that all lapses list together. Beyond that they assume the worst.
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

/// Appends of different hosts replace nothing of each other, so only they may land in any order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChangeKind {
    Append,
    Other,
}

impl ChangeKind {
    pub(crate) fn of(op: &Op) -> Self {
        if matches!(op, Op::Write { offset: None, .. }) { Self::Append } else { Self::Other }
    }
}

struct Lapse {
    files: LeasedFiles,
    /// Those that may be buffered, and that others have changed. `None` if that may be any.
    touched: Option<BTreeMap<Inode, ChangeKind>>,
}

#[derive(Default)]
pub(crate) struct Lapses {
    by_gateway: BTreeMap<u64, Lapse>,
    listed: usize,
}

fn setting_of(gateway: u64) -> String {
    format!("{SETTING}{gateway}")
}

impl Lapses {
    /// Takes over the lapses of earlier leaders.
    pub(crate) fn load(db: &Database, hold: HoldNumber, next_inode: Inode) -> Result<Self> {
        let sql = "SELECT name, value FROM settings WHERE instr(name, ?) = 1";
        let rows: Vec<(String, u64)> = db.query_all(sql, [SETTING], |row| row.try_into())?;

        let mut lapses = Self::default();
        for (name, last_hold) in rows {
            let Some(Ok(gateway)) = name.strip_prefix(SETTING).map(str::parse) else { continue };
            let files = LeasedFiles::AllBelow(next_inode);
            if last_hold != TOUCHED && hold.0 <= last_hold {
                lapses.begin(db, hold, gateway, files)?;
            } else {
                lapses.by_gateway.insert(gateway, Lapse { files, touched: None });
            }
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

        db.set(&setting_of(gateway), hold.0 + 1)?;
        self.listed += files.listed();
        self.by_gateway.insert(gateway, Lapse { files, touched: Some(BTreeMap::new()) });
        Ok(())
    }

    /// Returns whether the gateway's leases had lapsed.
    pub(crate) fn end(&mut self, db: &Database, gateway: u64) -> Result<bool> {
        let Some(lapse) = self.by_gateway.remove(&gateway) else { return Ok(false) };
        self.listed -= lapse.files.listed() + lapse.touched.map_or(0, |touched| touched.len());

        db.attempt(|| db.execute("DELETE FROM settings WHERE name = ?", [setting_of(gateway)]))?;
        Ok(true)
    }

    /// Notes that a gateway changes a regular file. Returns whether that has changed a row.
    pub(crate) fn note_change(
        &mut self,
        db: &Database,
        changer: u64,
        inode: Inode,
        kind: ChangeKind,
    ) -> Result<bool> {
        let mut has_stored = false;
        for (gateway, lapse) in &mut self.by_gateway {
            let Some(touched) = &mut lapse.touched else { continue };
            if *gateway == changer || !lapse.files.may_be_buffered(inode) {
                continue;
            }

            // The row decides, since the step that has first written it may have been undone.
            let setting = setting_of(*gateway);
            if db.setting(&setting)? != Some(TOUCHED) {
                db.set(&setting, TOUCHED)?;
                has_stored = true;
            }

            let strongest = touched.get(&inode).map_or(kind, |earlier| kind.max(*earlier));
            self.listed += usize::from(touched.insert(inode, strongest).is_none());
            if self.listed > LISTED_MAX {
                self.listed -= touched.len();
                lapse.touched = None;
            }
        }
        Ok(has_stored)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_gateway.is_empty()
    }

    pub(crate) fn gateways(&self) -> Vec<u64> {
        self.by_gateway.keys().copied().collect()
    }

    pub(crate) fn contains(&self, gateway: u64) -> bool {
        self.by_gateway.contains_key(&gateway)
    }

    /// Whether the gateway is known to have been subscribed at this leader.
    pub(crate) fn has_begun_here(&self, gateway: u64) -> bool {
        self.by_gateway.get(&gateway).is_some_and(|lapse| matches!(lapse.files, LeasedFiles::Known(_)))
    }

    /// Whether a change from before the gateway's lapse conflicts with none that others have made since.
    pub(crate) fn admits(&self, gateway: u64, inode: Inode, kind: ChangeKind) -> bool {
        let Some(Lapse { files, touched: Some(touched) }) = self.by_gateway.get(&gateway) else {
            return false;
        };
        files.may_be_buffered(inode)
            && touched.get(&inode).is_none_or(|other| kind.max(*other) == ChangeKind::Append)
    }

    pub(crate) fn may_have_open(&self, gateway: u64, inode: Inode) -> bool {
        self.by_gateway.get(&gateway).is_some_and(|lapse| lapse.files.contains(inode))
    }

    pub(crate) fn may_be_open(&self, inode: Inode) -> bool {
        self.by_gateway.values().any(|lapse| lapse.files.contains(inode))
    }
}
