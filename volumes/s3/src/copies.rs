//! Copies, which share the data of their source.
//!
//! A copy of a multipart version gets rows of its own for all parts. A copied part is a list of *pieces*, which are ranges of its
//! source's extents. They are stored like the parts of a version, under an id of their own, and never name another list.

use crate::extents::DataRef;
use crate::objects::{NewVersion, check_new};
use crate::quota::QuotaCharge;
use crate::rows::ObjectRow;
use crate::state::{Outcome, State};
use crate::uploads::{data_of, extents_from, insert_part, parts_after};
use s3_protocol::{
    Checksum, Condition, CopySource, Details, Error, Etag, ObjectName, PARTS_MAX, Part, PartCopy, Placement,
    StoredVersion, UploadId,
};
use volume::{Result, require};

/// The most rows of parts and pieces that one copy writes, so that it does not hold up the leader.
const ROWS_MAX: usize = 2 * PARTS_MAX as usize;
/// A part has at most one piece for this many bytes, besides those at its ends. Copies of copies would otherwise fragment without end.
pub(crate) const BYTES_PER_PIECE_MIN: u64 = 1 << 20;
const END_PIECES: u64 = 2;

/// A part of a version, with its pieces if it has any.
struct SourcePart {
    part: Part,
    pieces: Vec<Part>,
}

impl State {
    fn copy_source(&self, source: &CopySource) -> Outcome<ObjectRow> {
        self.buckets.get(source.name.bucket).map_err(|_| Error::Freed)?;

        let row = self.find_by_number(&source.name, source.number)?.ok_or(Error::Freed)?;
        let is_within = source.offset.saturating_add(source.size) <= row.entry().size;
        require(is_within && !row.entry().is_marker, Error::Invalid)?;
        // A client that renames by copying must not be told that lost data has arrived.
        require(!self.has_marked_data(&row.object)?, Error::Io)?;
        Ok(row)
    }

    pub(crate) fn copy(
        &mut self,
        source: &CopySource,
        name: &ObjectName,
        details: &Details,
        checksum: Option<&Checksum>,
        condition: &Condition,
    ) -> Outcome<StoredVersion> {
        let original = self.copy_source(source)?.object;
        let data = DataRef { address: original.content.address, size: original.entry.size };
        require(source.size == data.size, Error::Invalid)?;

        let bucket = &self.buckets.get(name.bucket)?.bucket;
        let plan = self.plan_version(name, condition)?;
        check_new(bucket, name, details, checksum)?;
        require(details.is_encrypted() == data.placement().is_encrypted(), Error::Invalid)?;
        self.check_encryption(name.bucket, details)?;
        self.require_free_pool()?;
        self.require_quota(bucket, QuotaCharge::object(data.size), plan.freed())?;

        let parts = original.entry.upload.map(|upload| self.load_source_parts(upload)).transpose()?;

        // The data gets its new owner before the version that is replaced, which may be the source, gives it up.
        self.use_third_format()?;
        let upload = match parts {
            Some(parts) => Some(self.share_parts(parts)?),
            None => {
                self.share(data)?;
                None
            }
        };

        let version = NewVersion {
            is_marker: false,
            upload,
            address: data.address,
            size: data.size,
            etag: original.entry.etag,
            checksum: checksum.cloned(),
            details: details.clone(),
        };
        let row = self.add_version(name, plan, version)?;
        Ok(self.receipt(&row))
    }

    fn load_source_parts(&self, upload: UploadId) -> Outcome<Vec<SourcePart>> {
        let mut parts = Vec::new();
        let mut rows = 0;
        for part in parts_after(&self.db, upload, 0, PARTS_MAX)? {
            let pieces = match Placement::of(part.address) {
                Placement::Pieces(list) => parts_after(&self.db, list, 0, PARTS_MAX)?,
                Placement::Plain(_) | Placement::Encrypted(_) => Vec::new(),
            };

            rows += 1 + pieces.len();
            require(rows <= ROWS_MAX, Error::TooMany)?;
            parts.push(SourcePart { part, pieces });
        }
        Ok(parts)
    }

    /// Stores the same parts under a new id.
    fn share_parts(&mut self, parts: Vec<SourcePart>) -> Result<UploadId> {
        let mut copies = Vec::with_capacity(parts.len());
        for SourcePart { mut part, pieces } in parts {
            if !pieces.is_empty() {
                part.address = Placement::Pieces(self.store_list(&pieces)?).to_address();
            }
            copies.push(part);
        }
        self.store_list(&copies)
    }

    /// Stores parts or pieces that have their offsets under a new id, and makes them owners of their data.
    fn store_list(&mut self, parts: &[Part]) -> Result<UploadId> {
        let list = UploadId(self.allocate_number()?);
        for part in parts {
            insert_part(&self.db, list, part, Some(part.offset))?;
            self.share(data_of(part))?;
        }
        Ok(list)
    }

    pub(crate) fn copy_part(
        &mut self,
        name: &ObjectName,
        upload: UploadId,
        number: u32,
        copy: &PartCopy,
    ) -> Outcome {
        let original = self.copy_source(&copy.source)?;
        let size = copy.source.size;
        let plan = self.plan_part(name, upload, number, size, copy.checksum.as_ref())?;

        let is_source_encrypted = Placement::of(original.object.content.address).is_encrypted();
        require(size > 0 && !is_source_encrypted && !plan.is_encrypted(), Error::Invalid)?;
        self.require_free_pool()?;
        let pieces = self.cut_pieces(&original, &copy.source)?;

        self.use_third_format()?;
        let part = Part {
            number,
            offset: 0,
            size,
            address: Placement::Pieces(self.store_list(&pieces)?).to_address(),
            modified_ms: self.now_ms(),
            etag: Etag { md5: copy.md5, parts: 0 },
            checksum: copy.checksum.clone(),
        };
        Ok(self.add_part(upload, plan, &part)?)
    }

    /// The pieces of a range of a version that is not encrypted.
    fn cut_pieces(&self, original: &ObjectRow, source: &CopySource) -> Outcome<Vec<Part>> {
        let pieces_max = source.size / BYTES_PER_PIECE_MIN + END_PIECES;
        let extents = match original.entry().upload {
            Some(upload) => extents_from(&self.db, upload, source.offset, pieces_max as u32)?,
            None => {
                let address = original.object.content.address;
                vec![Part { address, size: original.entry().size, ..Part::default() }]
            }
        };

        let end = source.offset + source.size;
        let mut pieces = Vec::new();
        let mut position = source.offset;
        for extent in extents {
            let piece_end = end.min(extent.offset + extent.size);
            if !(extent.offset..piece_end).contains(&position) {
                break;
            }

            pieces.push(Part {
                number: pieces.len() as u32 + 1,
                offset: position - source.offset,
                size: piece_end - position,
                address: extent.address + (position - extent.offset),
                modified_ms: self.now_ms(),
                etag: Etag::default(),
                checksum: None,
            });
            position = piece_end;
        }

        require(position == end, Error::TooMany)?;
        Ok(pieces)
    }
}
