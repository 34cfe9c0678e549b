//! Coded objects as they lie on the disks: all members hold the same version and marks, each its own shard, and any N of them
//! decode to all the others.

use super::replicas::Copy;
use engine_erasure::Coder;
use wire::layers::blocks;
use wire::shard::{Marks, Position, Shard};
use wire::{BLOCK_BYTES, SliceId};

/// What a slice holds of a coded object, beside what it would of any.
#[derive(Clone, PartialEq, Debug)]
pub struct Piece {
    /// Which shard it says it is.
    pub shard: Shard,
    /// The whole object.
    pub marks: Marks,
    /// The shard's own blocks that are stored.
    pub stored: u32,
    /// These, one behind the other.
    pub bytes: Vec<u8>,
}

impl Piece {
    /// Its block of each of these rows, zeroes where it has none.
    fn in_rows(&self, rows: u32) -> Vec<u8> {
        let mut out = vec![0; rows.count_ones() as usize * BLOCK_BYTES];
        for (block, bytes) in blocks(self.stored).zip(self.bytes.chunks(BLOCK_BYTES)) {
            let nth = (rows & ((1 << (block as u32 - self.shard.first())) - 1)).count_ones() as usize;
            out[nth * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(bytes);
        }
        out
    }
}

/// Judges one object by its members: each with the shard that the record gives it, and what it holds.
pub(super) fn compare(coder: &mut Coder, members: &[(SliceId, Option<Shard>, &Copy)]) -> Result<(), String> {
    let Some(&(first, _, reference)) = members.first() else { return Ok(()) };
    let mut pieces: Vec<&Piece> = Vec::new();
    for &(slice, wanted, copy) in members {
        let piece = copy.piece.as_ref().ok_or_else(|| format!("is not a shard on slice {slice}"))?;
        let marks = pieces.first().map_or(piece.marks, |first| first.marks);
        if (copy.version, piece.marks) != (reference.version, marks) {
            return Err(format!(
                "is {} with {marks:x?} on slice {first}, and {} with {:x?} on {slice}",
                reference.version, copy.version, piece.marks
            ));
        }
        if Some(piece.shard) != wanted {
            return Err(format!("is {:?} on slice {slice}, which is to hold {wanted:?}", piece.shard));
        }
        if piece.stored != piece.shard.part_of(marks.data) {
            return Err(format!("has {marks:x?}, and slice {slice} stores {:x} of {wanted:?}", piece.stored));
        }
        pieces.push(piece);
    }
    decode_every_way(coder, &pieces).map_err(|why| format!("version {}: {why}", reference.version))
}

fn decode_every_way(coder: &mut Coder, pieces: &[&Piece]) -> Result<(), String> {
    let code = coder.code();
    let rows = pieces.first().map_or(0, |piece| code.rows_of(piece.marks.data));
    let shards: Vec<(Position, Vec<u8>)> =
        pieces.iter().map(|piece| (piece.shard.position(), piece.in_rows(rows))).collect();
    let mut decoded = vec![0; rows.count_ones() as usize * BLOCK_BYTES];
    for set in (0..1u32 << shards.len()).filter(|set| rows != 0 && set.count_ones() == u32::from(code.data()))
    {
        let sources: Vec<(Position, &[u8])> =
            blocks(set).map(|at| (shards[at].0, &shards[at].1[..])).collect();
        for (position, held) in blocks(!set).map_while(|at| shards.get(at)) {
            coder.decode(&sources, *position, &mut decoded).map_err(|error| error.to_string())?;
            let mut pairs = blocks(rows).zip(decoded.chunks(BLOCK_BYTES).zip(held.chunks(BLOCK_BYTES)));
            if let Some((row, _)) = pairs.find(|(_, (decoded, held))| decoded != held) {
                let from: Vec<u8> = sources.iter().map(|source| source.0.0).collect();
                return Err(format!(
                    "positions {from:?} do not decode to position {} in row {row}",
                    position.0
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::Version;
    use wire::shard::Code;

    #[test]
    fn a_wrong_byte_version_or_position_on_any_member_is_seen() {
        let code = Code::new(2, 2).unwrap();
        let (mut coder, marks) = (Coder::new(code), Marks { data: 1 << 3 | 1 << 19, ..Marks::default() });
        let mut bytes = [1, 2, 0, 0].map(|byte| vec![byte; BLOCK_BYTES]);
        let [a, b, p, q] = &mut bytes;
        coder.encode(&[a, b], &mut [p, q]).unwrap();
        let copy = |(shard, bytes): (Shard, Vec<u8>)| Copy {
            version: Version::default(),
            crcs: Vec::new(),
            written: marks.present(),
            data: marks.data,
            piece: Some(Piece { shard, marks, stored: shard.part_of(marks.data), bytes }),
        };
        let whole: Vec<Copy> = code.shards().zip(bytes).map(copy).collect();
        let mut judge = |copies: &[Copy]| {
            let members = code.shards().zip(copies).map(|(shard, copy)| (SliceId(1), Some(shard), copy));
            compare(&mut coder, &members.collect::<Vec<_>>())
        };
        assert_eq!(judge(&whole), Ok(()));
        for at in 0..4 {
            let mut wrong = [whole.clone(), whole.clone(), whole.clone()];
            wrong[0][at].piece.as_mut().unwrap().bytes[77] ^= 1;
            wrong[1][at].version.counter += 1;
            wrong[2].swap(at, (at + 1) % 4);
            assert!(wrong.iter().all(|copies| judge(copies).is_err()), "{at}");
        }
    }
}
