//! Uploads and parts. A version keeps its size and the places of its parts, and those that are lost cannot be read.

use super::{BLOCK, Repair};
use crate::extents::all_piece_lists;
use crate::rows::column;
use crate::stored::encode;
use s3_protocol::{Checksum, Etag, PARTS_MAX, Placement, UploadId};
use std::collections::BTreeSet;
use volume::{Range, Result, params};

const UPLOAD_COLUMN: usize = 0;
const OFFSET_COLUMN: usize = 2;

/// What a version's row says of its parts, or a copied part's row of its pieces.
pub(super) struct MultipartVersion {
    pub upload: u64,
    pub size: u64,
    pub parts: u32,
}

/// Bytes of a version that no part has, and the part numbers that are free there.
struct Gap {
    bytes: Range,
    numbers: Range,
}

impl Repair<'_, '_> {
    /// Copies the uploads in progress, and returns their ids. One that is in any doubt is left out: its client still has the data.
    pub(super) fn copy_uploads(&mut self) -> Result<BTreeSet<u64>> {
        let rebuild = self.rebuild;
        let mut uploads = BTreeSet::new();
        let mut is_any_lost = !rebuild.is_whole("uploads");

        rebuild.rows("uploads", |row| {
            self.observe_number(row.uint(column::RANK).unwrap_or(0));
            if row.is_partial() || row.is_doubtful || rebuild.has_lost_commits() {
                is_any_lost = true;
            } else if row.uint(column::BUCKET).and_then(|id| self.bucket(id)).is_some() {
                rebuild.insert("uploads", &row.values)?;
                uploads.extend(row.uint(column::UPLOAD));
            }
            Ok(())
        })?;

        if is_any_lost {
            self.note("Multipart uploads that were in progress may be gone. Their clients have to start them again.");
        }
        // A completion that comes again must not be confirmed if its version is lost.
        if rebuild.is_whole("objects") && rebuild.is_whole("history") && !self.has_incomplete_objects {
            rebuild.copy("completed")?;
        }
        Ok(uploads)
    }

    /// Copies the parts that have an owner.
    pub(super) fn copy_parts(&mut self, uploads: &BTreeSet<u64>) -> Result {
        self.multipart_versions.sort_unstable_by_key(|version| version.upload);

        self.rebuild.rows("parts", |row| {
            let Some(upload) = row.uint(UPLOAD_COLUMN) else { return Ok(()) };
            // A part never changes once it has an offset, so then even a doubtful row is right.
            let is_owned = match row.uint(OFFSET_COLUMN) {
                Some(_) => {
                    self.multipart_versions.binary_search_by_key(&upload, |version| version.upload).is_ok()
                }
                None => uploads.contains(&upload) && !row.is_doubtful,
            };
            if is_owned && !row.is_partial() {
                self.rebuild.insert("parts", &row.values)?;
            }
            Ok(())
        })?;
        self.copy_pieces(uploads)?;

        let sum = "(SELECT coalesce(sum(size), 0) FROM parts WHERE parts.upload = uploads.upload)";
        self.rebuild.execute(&format!("UPDATE uploads SET size = {sum} WHERE size != {sum}"), [])?;
        Ok(())
    }

    /// Copies the pieces of the parts that were copied. Those of an upload in progress are all there, or their part is left out.
    fn copy_pieces(&mut self, uploads: &BTreeSet<u64>) -> Result {
        let rebuild = self.rebuild;
        let lists: Vec<(u64, u64, u64)> =
            rebuild.db().query_all(all_piece_lists!(), [], |row| row.try_into())?;
        if lists.is_empty() {
            return Ok(());
        }

        let ids: BTreeSet<u64> = lists.iter().map(|(list, ..)| *list).collect();
        rebuild.rows("parts", |row| {
            // A piece never changes, so even a doubtful row is right.
            if row.uint(UPLOAD_COLUMN).is_some_and(|list| ids.contains(&list)) && !row.is_partial() {
                rebuild.insert("parts", &row.values)?;
            }
            Ok(())
        })?;

        for (list, size, upload) in lists {
            self.observe_number(list);

            if !uploads.contains(&upload) {
                self.multipart_versions.push(MultipartVersion { upload: list, size, parts: 0 });
            } else if rebuild.db().query_u64("SELECT sum(size) FROM parts WHERE upload = ?", [list])?
                != Some(size)
            {
                let address = Placement::Pieces(UploadId(list)).to_address();
                rebuild.execute("DELETE FROM parts WHERE upload = ?", [list])?;
                rebuild.execute("DELETE FROM parts WHERE upload = ? AND address = ?", [upload, address])?;
            }
        }
        Ok(())
    }

    pub(super) fn fill_missing_parts(&mut self) -> Result {
        for version in std::mem::take(&mut self.multipart_versions) {
            let sql = "SELECT number, offset, size FROM parts WHERE upload = ? ORDER BY number";
            let parts = self.rebuild.db().query_all(sql, [version.upload], |row| row.try_into())?;
            let gaps = find_gaps(&parts, version.size);
            self.report.incomplete += u64::from(!gaps.is_empty());

            // Clients ask for parts by their position, so as many are added as are missing.
            let mut spare = u64::from(version.parts).saturating_sub((parts.len() + gaps.len()) as u64);
            for gap in gaps {
                let capacity =
                    gap.numbers.end.saturating_sub(gap.numbers.start).min(gap.bytes.end - gap.bytes.start);
                let extra = spare.min(capacity.saturating_sub(1));
                spare -= extra;
                self.fill_gap(version.upload, &gap, 1 + extra)?;
            }
        }
        Ok(())
    }

    fn fill_gap(&self, upload: u64, gap: &Gap, count: u64) -> Result {
        let len = gap.bytes.end - gap.bytes.start;
        let span = len.div_ceil(count).next_multiple_of(BLOCK);
        let first_address = self.rebuild.lost_addresses(count * span)?;
        let facts = encode(&(Etag::default(), None::<Checksum>))?;

        let offset_of = |index: u64| gap.bytes.start + len * index / count;
        for index in 0..count {
            let offset = offset_of(index);
            let size = offset_of(index + 1) - offset;
            let address = first_address + index * span;
            let values =
                params![upload, gap.numbers.start + index, offset, size, address, self.now_ms, facts];
            self.rebuild.execute("INSERT INTO parts VALUES (?, ?, ?, ?, ?, ?, ?)", values)?;
        }
        Ok(())
    }
}

/// Takes the number, the offset and the size of each part that is left, in order.
fn find_gaps(parts: &[(u64, u64, u64)], version_size: u64) -> Vec<Gap> {
    let sentinel = (u64::from(PARTS_MAX) + 1, version_size, 0);
    let mut gaps = Vec::new();
    let mut next_number = 1;
    let mut next_offset = 0;
    for (number, offset, size) in parts.iter().copied().chain([sentinel]) {
        if next_offset < offset {
            gaps.push(Gap { bytes: next_offset..offset, numbers: next_number..number });
        }
        next_number = number + 1;
        next_offset = offset + size;
    }
    gaps
}
