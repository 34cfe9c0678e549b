//! The lost data of a file system or store: blocks without a good copy, and suspect ones that are not stored (`placement::losses`).

use super::changes::{ChangedBlocks, ImageView};
use super::verify::{VerifyScope, coalesce, damaged_objects, read_scopes};
use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::Bar;
use crate::data::transfer::{LostRange, OnLost, Pipeline, TransferOptions};
use meta::txn::edit::Edit;
use placement::files::VOLUME_BYTES;
use placement::losses::{KnownLosses, LEDGER_AT, Ledger, VOLUME_LOSSES, VolumeVerdict};
use std::ops::Range;
use support_os::Stop;
use wire::{BLOCK_BYTES, ImageId};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Further ranges that may be stale are not kept.
const STALE_RANGES_MAX: usize = 1 << 20;

pub fn volume_losses(cluster: &mut Cluster) -> Result<KnownLosses, Error> {
    Ok(KnownLosses::of_items(&cluster.range(VOLUME_LOSSES)?))
}

/// Tells the cluster that a volume records losses of its own, so that checks may have `status` warn of them.
pub fn mark_losses(cluster: &mut Cluster, image: ImageId) -> Result<(), Error> {
    if volume_losses(cluster)?.index().marked.contains(&image) {
        return Ok(());
    }

    cluster.edit(Edit::MarkLosses { image })
}

/// Has `status` warn of a copy that records losses, until a check knows more.
pub fn request_check(cluster: &mut Cluster, image: ImageId) -> Result<(), Error> {
    if !volume_losses(cluster)?.index().marked.contains(&image) {
        return Ok(());
    }
    cluster.edit(Edit::ReportLosses { image, verdict: Some(VolumeVerdict::Unchecked) })
}

/// Reads the ledger in a volume's image. Nothing may be in flight.
pub fn stored_ledger(
    cluster: &mut Cluster,
    open: OpenImage,
    pace: TransferOptions<'_>,
) -> Result<Ledger, Error> {
    let mut bytes = Vec::new();
    let mut on_lost = OnLost::Skip(Vec::new());
    Pipeline::new(
        cluster,
        open,
        "read the record of losses",
        TransferOptions { bar: &Bar::hidden(), ..pace },
    )
    .run(|pipeline| {
        pipeline.read_in_order(std::iter::once(LEDGER_AT..VOLUME_BYTES), &mut on_lost, |_, piece| {
            bytes.extend_from_slice(piece);
            Ok(())
        })
    })?;

    let is_whole = on_lost.skipped().is_none_or(|skipped| skipped.is_empty());
    Ok(if is_whole { Ledger::decode(&bytes) } else { Ledger::unknown() })
}

/// The stored ledger, with the losses that only the metadata has.
pub fn ledger(
    cluster: &mut Cluster,
    view: ImageView<'_>,
    pace: TransferOptions<'_>,
) -> Result<Ledger, Error> {
    let stored = stored_ledger(cluster, view.open, pace)?;
    Ok(stored.with_losses(&volume_losses(cluster)?, view.image.id))
}

/// Reads the objects that reads and scrubs have found damaged, and returns the ranges that fail, in order.
fn unreadable(
    cluster: &mut Cluster,
    view: ImageView<'_>,
    pace: TransferOptions<'_>,
) -> Result<Vec<LostRange>, Error> {
    let scope = damaged_objects(cluster, view.image)?.map_or(VerifyScope::Since(None), VerifyScope::Objects);
    let lost = read_scopes(
        cluster,
        view,
        &[scope],
        TransferOptions { bar: &Bar::hidden(), ..pace },
        &mut || Ok(()),
    )?;
    Ok(coalesce(lost))
}

/// Says which of a volume's written data is lost. In an undamaged volume it neither scans nor reads any.
pub struct LossFinder<'a> {
    view: ImageView<'a>,
    stop: &'a Stop,
    ledger: Ledger,
    unreadable: Vec<LostRange>,
    /// The window of stored blocks that was needed last.
    stored: Option<ChangedBlocks>,
    stale: Vec<Range<u64>>,
}

impl<'a> LossFinder<'a> {
    pub fn new(cluster: &mut Cluster, view: ImageView<'a>, stop: &'a Stop) -> Result<Self, Error> {
        let bar = Bar::hidden();
        let pace = TransferOptions::new(&bar, stop);
        Ok(Self {
            view,
            stop,
            ledger: ledger(cluster, view, pace)?,
            unreadable: unreadable(cluster, view, pace)?,
            stored: None,
            stale: Vec::new(),
        })
    }

    /// Whether all that it finds are blocks without a good copy, which `status` follows by itself.
    pub fn has_only_bad_blocks(&self) -> bool {
        self.ledger.is_empty() && self.has_bad_blocks()
    }

    pub fn has_bad_blocks(&self) -> bool {
        !self.unreadable.is_empty()
    }

    /// Returns the lost ranges that touch these addresses. The calls must come in the order of the addresses.
    pub fn lost_at(
        &mut self,
        cluster: &mut Cluster,
        addresses: Range<u64>,
    ) -> Result<Vec<Range<u64>>, Error> {
        let first = self.unreadable.partition_point(|range| range.offset + range.length <= addresses.start);
        let unreadable = self.unreadable.iter().skip(first).take_while(|range| range.offset < addresses.end);
        let mut lost: Vec<Range<u64>> = unreadable.map(bytes_of).collect();
        if !self.ledger.suspects(&addresses) {
            return Ok(lost);
        }

        for block in (addresses.start - addresses.start % BLOCK..addresses.end).step_by(BLOCK_BYTES) {
            let range = block..block + BLOCK;
            if self.ledger.suspects(&range) && !self.is_stored(cluster, block)? {
                append(&mut lost, range);
            } else if self.ledger.may_be_stale(&range) && self.stale.len() < STALE_RANGES_MAX {
                append(&mut self.stale, range);
            }
        }
        Ok(lost)
    }

    /// What `lost_at` has found stored although its placement group was given up, in order. It may come from an older copy.
    pub fn stale(&self) -> &[Range<u64>] {
        &self.stale
    }

    fn is_stored(&mut self, cluster: &mut Cluster, block: u64) -> Result<bool, Error> {
        let window = match self.stored.take() {
            Some(window) if window.next.is_none_or(|next| block < next) => window,
            _ => ChangedBlocks::find(cluster, self.view, None, block, self.stop)?,
        };
        Ok(self.stored.insert(window).has_data(block))
    }
}

fn append(ranges: &mut Vec<Range<u64>>, next: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == next.start => last.end = next.end,
        _ => ranges.push(next),
    }
}

pub fn bytes_of(range: &LostRange) -> Range<u64> {
    range.offset..range.offset.saturating_add(range.length)
}
