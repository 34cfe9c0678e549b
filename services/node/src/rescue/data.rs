//! Copies a rescued file's data, and finds what is lost of it.

use super::devices::Source;
use engine_rescue::BlockState;
use s3_crypto::{DataKey, KeyRing, PackageSpan};
use std::fs::File;
use std::os::unix::fs::FileExt;
use volume::Range;
use volume::extract::{ExtractError, Piece};
use volume::lost::Losses;

const BLOCK: u64 = wire::BLOCK_BYTES as u64;
const READ_BYTES_MAX: u64 = 1 << 20;
/// The lost ranges of one file that are told apart. The last takes in all further ones.
const LOST_RANGES_MAX: usize = 10_000;

pub struct Data<'a> {
    pub source: &'a Source,
    pub losses: Losses,
    pub keys: KeyRing,
}

/// A file that is being filled, and its lost ranges so far.
struct Output<'a> {
    file: &'a File,
    lost: Vec<Range>,
}

impl Data<'_> {
    /// Fills a new file, and returns the ranges that are lost. They stay holes.
    pub fn copy(
        &self,
        file: &File,
        size: u64,
        pieces: &dyn Fn(u64) -> volume::Result<Vec<Piece>>,
    ) -> Result<Vec<Range>, ExtractError> {
        file.set_len(size)?;

        let mut output = Output { file, lost: Vec::new() };
        let mut position = 0;
        while position < size {
            let next = pieces(position)?;
            if next.is_empty() {
                break;
            }

            for Piece { offset, len, address } in next {
                let len = len.min(size.saturating_sub(offset));
                position = offset + len;
                match address {
                    Some(address) => self.copy_piece(&mut output, offset, address..address + len)?,
                    None => add_lost(&mut output.lost, offset..position),
                }
            }
        }
        Ok(output.lost)
    }

    /// The same for an encrypted object. A package is lost unless it proves to be authentic.
    pub fn decrypt(
        &self,
        file: &File,
        size: u64,
        key: &DataKey,
        parts: &[(u32, Piece)],
    ) -> std::io::Result<Vec<Range>> {
        file.set_len(size)?;

        let mut lost = Vec::new();
        for (part, Piece { offset, len, address }) in parts.iter().copied() {
            let Some(address) = address else {
                add_lost(&mut lost, offset..offset + len);
                continue;
            };

            let mut rest = PackageSpan { part, size: len, wanted: 0..len };
            while !rest.wanted.is_empty() {
                let package = rest.split_off_front(1);
                let in_file = offset + package.wanted.start..offset + package.wanted.end;
                match self.open_package(key, address, &package)? {
                    Some(data) => file.write_all_at(&data, in_file.start)?,
                    None => add_lost(&mut lost, in_file),
                }
            }
        }
        Ok(lost)
    }

    fn open_package(
        &self,
        key: &DataKey,
        address: u64,
        package: &PackageSpan,
    ) -> std::io::Result<Option<Vec<u8>>> {
        // Packages begin at the borders of blocks.
        let stored = package.stored_range();
        let mut bytes = self.source.read(&(address + stored.start..address + stored.end))?.bytes;
        bytes.truncate((stored.end - stored.start) as usize);

        Ok(package.open(key, &mut bytes).ok().map(|wanted| bytes[wanted].to_vec()))
    }

    fn copy_piece(&self, output: &mut Output<'_>, offset: u64, addresses: Range) -> std::io::Result<()> {
        let offset_of = |address: u64| offset + (address - addresses.start);

        // A repair marks ranges of any length, which are not worth going through block by block.
        let mut start = addresses.start;
        for marked in self.losses.within(&addresses).chain(std::iter::once(addresses.end..addresses.end)) {
            while start < marked.start {
                let end = marked.start.min(start + READ_BYTES_MAX);
                self.copy_blocks(output, offset_of(start), start..end)?;
                start = end;
            }

            let end = marked.end.clamp(start, addresses.end);
            add_lost(&mut output.lost, offset_of(start)..offset_of(end));
            start = end;
        }
        Ok(())
    }

    fn copy_blocks(&self, output: &mut Output<'_>, offset: u64, addresses: Range) -> std::io::Result<()> {
        let mut blocks = self.source.read(&addresses)?;
        for (number, state) in (addresses.start / BLOCK..).zip(&mut blocks.states) {
            let block = number * BLOCK..(number + 1) * BLOCK;
            if *state == BlockState::Hole && self.source.suspects(&block) {
                *state = BlockState::Lost;
            }
        }

        let skipped = addresses.start % BLOCK;
        let wanted_end = skipped + (addresses.end - addresses.start);

        let mut run_end = 0;
        for run in blocks.states.chunk_by(|left, right| left == right) {
            let start = skipped.max(run_end);
            run_end += run.len() as u64 * BLOCK;
            let end = wanted_end.min(run_end);

            let in_file = offset + start - skipped..offset + end - skipped;
            match run.first().zip(blocks.bytes.get(start as usize..end as usize)) {
                Some((BlockState::Hole, _)) => {}
                Some((BlockState::Stored, bytes)) => output.file.write_all_at(bytes, in_file.start)?,
                _ => add_lost(&mut output.lost, in_file),
            }
        }
        Ok(())
    }
}

fn add_lost(lost: &mut Vec<Range>, range: Range) {
    let is_full = lost.len() == LOST_RANGES_MAX;
    match lost.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if last.end == range.start || is_full => last.end = range.end,
        _ => lost.push(range),
    }
}
