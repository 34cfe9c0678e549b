//! Copies in the model. It has the bytes of each, and knows nothing of counts: data has to stay for as long as any version has it.

use super::model::{Model, Version, data_of};
use crate::Checked;
use s3_protocol::*;

/// The id of a copy's parts, or of a copied part's pieces, until the leader has been asked for it.
pub const UNKNOWN_LIST: UploadId = UploadId(0);

/// A range of the volume, as the leader shows it to readers, and the bytes that have to be there.
#[derive(Clone, Debug)]
pub struct StoredExtent {
    pub shown: Part,
    pub bytes: Vec<u8>,
}

pub fn is_unknown(part: &Part) -> bool {
    Placement::of(part.address) == Placement::Pieces(UNKNOWN_LIST)
}

impl Version {
    /// All its data, in order.
    pub fn extents(&self) -> Vec<StoredExtent> {
        let mut extents = Vec::new();
        for part in &self.parts {
            let Some(pieces) = self.pieces.get(&part.number) else {
                extents.push(StoredExtent { shown: part.clone(), bytes: data_of(part.etag.md5, part.size) });
                continue;
            };

            for mut piece in pieces.iter().cloned() {
                piece.shown.offset += part.offset;
                extents.push(piece);
            }
        }
        extents
    }

    /// The pieces of a part that is copied from a range of this version.
    pub fn cut(&self, source: &CopySource, number: u32, modified_ms: u64) -> Vec<StoredExtent> {
        let mut pieces = Vec::new();
        for StoredExtent { shown, bytes } in self.extents() {
            let start = source.offset.max(shown.offset);
            let end = (source.offset + source.size).min(shown.offset + shown.size);
            if start >= end {
                continue;
            }

            let skipped = start - shown.offset;
            let piece = Part {
                number,
                offset: start - source.offset,
                size: end - start,
                address: shown.address + skipped,
                modified_ms,
                ..Part::default()
            };
            pieces.push(StoredExtent {
                bytes: bytes[skipped as usize..][..piece.size as usize].to_vec(),
                shown: piece,
            });
        }
        pieces
    }

    /// A version with the same data, which has no name yet.
    pub fn copy(&self, details: &Details, checksum: Option<&Checksum>) -> Self {
        let mut copy = Self { details: details.clone(), number: None, since_ms: 0, ..self.clone() };
        copy.entry.checksum = checksum.cloned();
        copy.entry.upload = self.entry.upload.map(|_| UNKNOWN_LIST);

        for part in copy.parts.iter_mut().filter(|part| self.pieces.contains_key(&part.number)) {
            part.address = Placement::Pieces(UNKNOWN_LIST).to_address();
        }
        copy
    }
}

impl Model {
    pub fn source(&self, source: &CopySource) -> Option<&Version> {
        let versions = self.held(source.name.bucket)?.versions.get(&source.name.key)?;
        versions.iter().find(|version| version.number == Some(source.number))
    }

    /// Takes over the ids that the leader has chosen for copies. `ask` makes a call that changes nothing.
    pub fn learn_lists(&mut self, mut ask: impl FnMut(Op) -> Checked<Reply>) -> Checked {
        for (bucket, held) in &mut self.buckets {
            for version in held.versions.values_mut().flatten().chain(held.uploads.values_mut()) {
                if version.entry.upload == Some(UNKNOWN_LIST) {
                    let begin = BeginRequest {
                        bucket: Some(bucket.clone()),
                        key: Some(version.entry.key.clone()),
                        version: Some(version.entry.version),
                        ..BeginRequest::default()
                    };
                    // Lifecycle may have deleted it already, which the model follows next.
                    let found: BeginReply = ask(Op::Begin(begin))?.try_into()?;
                    version.entry.upload =
                        found.object.and_then(|object| object.entry.upload).or(version.entry.upload);
                }

                let Some(upload) = version.entry.upload.filter(|_| version.parts.iter().any(is_unknown))
                else {
                    continue;
                };
                let shown: Vec<Part> =
                    ask(Op::Parts { upload, from: PartsFrom::After(0), limit: PAGE_MAX })?.try_into()?;
                for (part, shown) in version.parts.iter_mut().zip(shown).filter(|(part, _)| is_unknown(part))
                {
                    part.address = shown.address;
                }
            }
        }
        Ok(())
    }
}
