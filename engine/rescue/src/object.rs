//! One object: which version counts, and its blocks from copies or shards.

use std::collections::BTreeSet;

use engine_erasure::{Coder, Verdict};
use engine_store::{has_shared_crc, plurality};
use wire::layers::Level;
use wire::shard::{Code, Marks, Shard};
use wire::{BLOCK_BYTES, Version};

use crate::scan::{Disk, DiskScan, ObjectPart};

/// The version of an object that counts.
#[derive(Clone, Copy, Default)]
pub(crate) struct ChosenVersion<'a> {
    /// Its copies or shards; none where there is no such object.
    parts: &'a [ObjectPart],
    /// A newer version that too few of these disks have may have been acknowledged.
    pub(crate) is_doubtful: bool,
}

/// Distinct positions that have a version; a tombstone has none, so there disks count.
fn holders(parts: &[ObjectPart]) -> usize {
    let holder = |part: &ObjectPart| part.shard.map_or(part.disk, |shard| shard.position().0.into());
    parts.iter().map(holder).collect::<BTreeSet<_>>().len()
}

/// Chooses among the parts of one object, the newest first, while up to `missing` members are not here.
///
/// The newest version that enough of them have wins. But what is stable anywhere was decided, so nothing older does: then the version
/// with the most shards gives what it can.
pub(crate) fn choose(all: &[ObjectPart], missing: Option<usize>) -> ChosenVersion<'_> {
    let needed = all.iter().find_map(|part| part.shard).map_or(1, |shard| usize::from(shard.code().data()));
    let floor = all.iter().find(|part| !part.is_tentative).map_or(Version::default(), |part| part.version);
    let mut best = &[][..];
    let mut is_doubtful = false;
    for parts in all.chunk_by(|a, b| a.version == b.version) {
        let is_stable = parts.iter().any(|part| part.version == floor);
        let count = holders(parts);
        let is_gone = parts.iter().all(|part| part.marks.is_none());
        if count >= needed || is_stable && (is_gone || count > holders(best)) {
            return ChosenVersion { parts, is_doubtful };
        }
        if is_stable {
            break;
        }

        // Else too few can have it for it to be acknowledged.
        if missing.is_none_or(|missing| count + missing >= needed) {
            is_doubtful = true;
            best = if count > holders(best) { parts } else { best };
        }
    }
    ChosenVersion { parts: best, is_doubtful: false }
}

impl<'a> ChosenVersion<'a> {
    /// What each block is. A block of a replicated object is lost only if no copy knows better.
    fn marks(&self) -> Option<Marks> {
        self.parts.iter().filter_map(|part| part.marks).reduce(|a, b| Marks {
            data: a.data | b.data,
            whiteouts: (a.whiteouts | b.whiteouts) & !(a.data | b.data),
            lost: a.lost & b.lost,
        })
    }

    /// As a level of its stack, if it is live.
    pub(crate) fn level(&self) -> Option<Level> {
        let marks = self.marks()?;
        let layer = self.parts.first()?.object.layer();
        Some(Level { layer, present: marks.present(), data: marks.data | marks.lost })
    }

    fn code(&self) -> Option<Code> {
        self.parts.iter().find_map(|part| part.shard).map(Shard::code)
    }

    /// The parts that hold a block under its own number.
    fn holding(&self, block: usize) -> impl Iterator<Item = &'a ObjectPart> {
        self.parts.iter().filter(move |part| part.shard.is_none_or(|shard| shard.run() >> block & 1 == 1))
    }

    /// What each other shard adds to the row of a block: the parts that are that shard and its own block there, or `None` where
    /// the marks say that it has no data there, which takes no disk to know.
    fn row_of(
        &self,
        code: Code,
        block: usize,
    ) -> impl Iterator<Item = (Shard, Option<(impl Iterator<Item = &'a ObjectPart>, usize)>)> {
        let parts = self.parts;
        let data = self.marks().unwrap_or_default().data;
        let row = code.rows_of(1 << block).trailing_zeros();
        code.shards().filter(move |shard| shard.run() >> block & 1 == 0).map(move |shard| {
            let own = shard.first() + row;
            let has_data = shard.part_of(data).checked_shr(own).is_some_and(|rest| rest & 1 == 1);
            (
                shard,
                has_data.then(|| (parts.iter().filter(move |part| part.shard == Some(shard)), own as usize)),
            )
        })
    }

    /// Those of some blocks of data that cannot be had even if no block on the disks is bad.
    pub(crate) fn lacking(&self, blocks: u32) -> u32 {
        let own = |part: &ObjectPart| part.stored & part.shard.map_or(u32::MAX, Shard::run);
        let elsewhere = self.parts.iter().fold(blocks, |left, part| left & !own(part));
        let data = self.marks().unwrap_or_default().data;
        let decodes = |block: usize| {
            self.code().filter(|_| data >> block & 1 == 1).is_some_and(|code| {
                let sources = self.row_of(code, block).filter_map(|(_, stored)| {
                    stored
                        .is_none_or(|(mut parts, own)| parts.any(|part| part.stored >> own & 1 == 1))
                        .then_some(())
                });
                sources.count() >= code.data().into()
            })
        };

        wire::layers::blocks(elsewhere)
            .filter(|block| !decodes(*block))
            .fold(0, |mask, block| mask | 1 << block)
    }
}

/// Reads blocks, and decodes those that cannot be read.
#[derive(Default)]
pub(crate) struct BlockReader {
    coder: Option<Coder>,
    row: Vec<u8>,
}

impl BlockReader {
    /// Fills `to` with a block of data; false if that cannot be done.
    pub(crate) fn read(
        &mut self,
        found: &DiskScan<'_>,
        disks: &[Disk<'_>],
        chosen: &ChosenVersion<'_>,
        block: usize,
        to: &mut [u8],
    ) -> bool {
        let mut holders = chosen.holding(block);
        if !holders.any(|part| found.read(disks, part, block, to)) {
            return self.decode(found, disks, chosen, block, None, to).is_some();
        }
        if !has_shared_crc(to) {
            return true;
        }

        // A misplaced block would match this checksum, too, so the copies vote.
        let mut copies = vec![to.to_vec()];
        for part in holders {
            if found.read(disks, part, block, to) {
                copies.push(to.to_vec());
            }
        }

        let Some(winner) = plurality(&copies) else { return false };
        if chosen.code().is_some() {
            return self.decode(found, disks, chosen, block, Some(winner), to).is_some();
        }
        to.copy_from_slice(winner);
        true
    }

    /// Computes a block from its row, or checks the one that was `stored` against it.
    fn decode(
        &mut self,
        found: &DiskScan<'_>,
        disks: &[Disk<'_>],
        chosen: &ChosenVersion<'_>,
        block: usize,
        stored: Option<&[u8]>,
        to: &mut [u8],
    ) -> Option<()> {
        let code =
            chosen.code().filter(|_| chosen.marks().is_some_and(|marks| marks.data >> block & 1 == 1))?;
        let wanted = code.data_shards().find(|shard| shard.run() >> block & 1 == 1)?.position();
        self.row.resize(usize::from(code.width()) * BLOCK_BYTES, 0);
        let others = chosen.row_of(code, block).zip(self.row.chunks_mut(BLOCK_BYTES));
        let mut good = others.filter_map(|((shard, stored), bytes)| {
            bytes.fill(0);
            let is_good =
                stored.is_none_or(|(mut parts, own)| parts.any(|part| found.read(disks, part, own, bytes)));
            is_good.then_some((shard.position(), &*bytes))
        });
        let needed = usize::from(code.data());
        let mut sources: Vec<_> = good.by_ref().take(needed).collect();
        sources.extend(stored.map(|bytes| (wanted, bytes)));

        let coder =
            self.coder.take().filter(|coder| coder.code() == code).unwrap_or_else(|| Coder::new(code));
        let coder = self.coder.insert(coder);

        if sources.iter().any(|(_, bytes)| has_shared_crc(bytes)) {
            sources.extend(good);
            match coder.check_blocks(sources.iter().copied()) {
                Verdict::Agree => {}
                Verdict::Wrong(wrong) => sources.retain(|(position, _)| *position != wrong),
                Verdict::Unclear => return None,
            }
        }

        if let Some((_, bytes)) = sources.iter().find(|(position, _)| *position == wanted) {
            to.copy_from_slice(bytes);
            return Some(());
        }
        coder.decode(sources.get(..needed)?, wanted, to).ok()
    }
}
