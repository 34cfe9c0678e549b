//! A reader of the differences between snapshots that Ceph's `rbd export-diff` writes. It knows no cluster, and does no I/O of its own.
//!
//! A file is a banner, `rbd diff v1\n` or `rbd diff v2\n`, and then records. Each begins with a tag of one byte, which version 2
//! follows with the length of the rest as a `u64`. Numbers are little-endian.
//!
//! | tag | fields | meaning |
//! |---|---|---|
//! | `f` | `u32` length, name | the snapshot that the difference builds on; without one it builds on zeroes |
//! | `t` | `u32` length, name | the snapshot that it leads to; without one it leads to the image as it was then |
//! | `p` | `u8` | whether that snapshot is protected (version 2) |
//! | `s` | `u64` | the image's size at the end |
//! | `w` | `u64` offset, `u64` length, data | a range that was written |
//! | `z` | `u64` offset, `u64` length | a range that reads as zeroes |
//! | `e` | none, and no length | the end |
//!
//! The first four come before any range. The format has no checksums, so the reader refuses all that it does not understand.

#![forbid(unsafe_code)]

use thiserror::Error;

const BANNER_BYTES: usize = 12;
const BANNER_PREFIX: &[u8] = b"rbd diff v";
const BANNER_V1: &[u8; BANNER_BYTES] = b"rbd diff v1\n";
const BANNER_V2: &[u8; BANNER_BYTES] = b"rbd diff v2\n";
/// A source with at most this many wrong bytes in its banner is refused as a damaged difference, instead of imported as a raw disk.
const BANNER_FLAWS_MAX: usize = 2;
/// The same for a source that ends within its banner, after at least this many bytes.
const TRUNCATED_BANNER_MIN: usize = 3;
/// The longest name of a snapshot that is read.
const NAME_BYTES_MAX: u32 = 4096;
/// Written ranges are returned in pieces that cross no multiple of this.
pub const PIECE_BYTES: u64 = 1 << 20;

const FROM_SNAPSHOT: u8 = b'f';
const TO_SNAPSHOT: u8 = b't';
const PROTECTION: u8 = b'p';
const SIZE: u8 = b's';
const WRITE: u8 = b'w';
const ZERO: u8 = b'z';
const END: u8 = b'e';

/// The bytes of an offset and a length.
const RANGE_BYTES: u64 = 16;
/// Ceph announces this length for a record of protection, although that has one byte.
const PROTECTION_ANNOUNCED_BYTES: u64 = 8;

/// Why a difference is refused. Numbers are positions in the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum DiffError {
    #[error("the rbd diff has a damaged banner, or a version other than 1 and 2")]
    Banner,
    #[error("the rbd diff is truncated after {0} bytes")]
    Truncated(u64),
    #[error("the rbd diff has an invalid record before byte {0}")]
    Invalid(u64),
    #[error("the rbd diff has a range beyond the image's end before byte {0}")]
    OutOfBounds(u64),
    #[error("the source has more after the rbd diff's end at byte {0}: import one at a time")]
    Trailing(u64),
}

/// Where the bytes come from.
pub trait Source {
    type Error: From<DiffError>;

    /// Fills the buffer, and returns how much of it is filled. That is less only at the end.
    fn fill(&mut self, buffer: &mut [u8]) -> Result<usize, Self::Error>;
}

impl Source for &[u8] {
    type Error = DiffError;

    fn fill(&mut self, buffer: &mut [u8]) -> Result<usize, DiffError> {
        let (taken, rest) = self.split_at(buffer.len().min(self.len()));
        buffer[..taken.len()].copy_from_slice(taken);
        *self = rest;
        Ok(taken.len())
    }
}

/// Whether a source that begins like this is a difference, sound or not.
pub fn is_diff(start: &[u8]) -> bool {
    let matching = start.iter().zip(BANNER_V1).filter(|(actual, expected)| actual == expected).count();
    let is_truncated = matching >= TRUNCATED_BANNER_MIN && matching == start.len();
    matching + BANNER_FLAWS_MAX >= BANNER_BYTES || is_truncated || start.starts_with(BANNER_PREFIX)
}

/// What a difference says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiffHeader {
    pub from_snapshot: Option<String>,
    pub to_snapshot: Option<String>,
    pub size_bytes: u64,
}

/// A range that has changed. It lies within the image, is not empty, and may begin and end at any byte.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    Data { offset: u64, data: Vec<u8> },
    Zeroes { offset: u64, len: u64 },
}

/// The start of a record.
#[derive(Clone, Copy)]
struct RecordHead {
    tag: u8,
    /// The length of the rest, in version 2.
    announced_bytes: Option<u64>,
}

/// Decodes one difference. Every call takes the source, which has to continue where the last one stopped.
pub struct DiffReader {
    pub header: DiffHeader,
    has_lengths: bool,
    /// The bytes read so far.
    position: u64,
    /// The record that has ended the header.
    pending: Option<RecordHead>,
    /// The part of a written range whose data is still in the source.
    unread: std::ops::Range<u64>,
}

impl DiffReader {
    /// Reads the banner and the header.
    pub fn new<S: Source>(source: &mut S) -> Result<Self, S::Error> {
        let mut reader = Self {
            header: DiffHeader::default(),
            has_lengths: false,
            position: 0,
            pending: None,
            unread: 0..0,
        };

        reader.has_lengths = match &reader.read_array(source)? {
            BANNER_V1 => false,
            BANNER_V2 => true,
            _ => return Err(DiffError::Banner.into()),
        };
        reader.read_header(source)?;
        Ok(reader)
    }

    fn read_header<S: Source>(&mut self, source: &mut S) -> Result<(), S::Error> {
        let mut size_bytes = None;
        let mut has_protection = false;

        let first_range = loop {
            let head = self.read_head(source)?;
            match head.tag {
                FROM_SNAPSHOT if self.header.from_snapshot.is_none() => {
                    self.header.from_snapshot = Some(self.read_name(source, head)?);
                }
                TO_SNAPSHOT if self.header.to_snapshot.is_none() => {
                    self.header.to_snapshot = Some(self.read_name(source, head)?);
                }
                PROTECTION
                    if !has_protection
                        && matches!(head.announced_bytes, Some(1 | PROTECTION_ANNOUNCED_BYTES)) =>
                {
                    // In Ceph this only allows clones, which any snapshot does here.
                    self.read_array::<1, S>(source)?;
                    has_protection = true;
                }
                SIZE if size_bytes.is_none() => {
                    self.check_length(head, size_of::<u64>() as u64)?;
                    size_bytes = Some(self.read_u64(source)?);
                }
                WRITE | ZERO | END => break head,
                _ => return Err(self.invalid().into()),
            }
        };

        self.header.size_bytes = size_bytes.ok_or(self.invalid())?;
        self.pending = Some(first_range);
        Ok(())
    }

    /// Returns the next change, or `None` at the end of a complete difference. It must not be called again after that.
    pub fn next_change<S: Source>(&mut self, source: &mut S) -> Result<Option<Change>, S::Error> {
        while self.unread.is_empty() {
            let head = match self.pending.take() {
                Some(head) => head,
                None => self.read_head(source)?,
            };

            match head.tag {
                WRITE => self.unread = self.read_range(source, head)?,
                ZERO => {
                    let range = self.read_range(source, head)?;
                    if !range.is_empty() {
                        return Ok(Some(Change::Zeroes {
                            offset: range.start,
                            len: range.end - range.start,
                        }));
                    }
                }
                END if source.fill(&mut [0])? == 0 => return Ok(None),
                END => return Err(DiffError::Trailing(self.position).into()),
                _ => return Err(self.invalid().into()),
            }
        }

        let offset = self.unread.start;
        let len = (PIECE_BYTES - offset % PIECE_BYTES).min(self.unread.end - offset);
        let mut data = vec![0; len as usize];
        self.read_exact(source, &mut data)?;

        self.unread.start += len;
        Ok(Some(Change::Data { offset, data }))
    }

    fn read_range<S: Source>(
        &mut self,
        source: &mut S,
        head: RecordHead,
    ) -> Result<std::ops::Range<u64>, S::Error> {
        let offset = self.read_u64(source)?;
        let len = self.read_u64(source)?;

        let data_bytes = if head.tag == WRITE { len } else { 0 };
        self.check_length(head, RANGE_BYTES.saturating_add(data_bytes))?;
        match offset.checked_add(len) {
            Some(end) if end <= self.header.size_bytes => Ok(offset..end),
            _ => Err(DiffError::OutOfBounds(self.position).into()),
        }
    }

    fn read_name<S: Source>(&mut self, source: &mut S, head: RecordHead) -> Result<String, S::Error> {
        let len = u32::from_le_bytes(self.read_array(source)?);
        self.check_length(head, size_of::<u32>() as u64 + u64::from(len))?;
        if !(1..=NAME_BYTES_MAX).contains(&len) {
            return Err(self.invalid().into());
        }

        let mut name = vec![0; len as usize];
        self.read_exact(source, &mut name)?;
        Ok(String::from_utf8(name).map_err(|_| self.invalid())?)
    }

    fn read_head<S: Source>(&mut self, source: &mut S) -> Result<RecordHead, S::Error> {
        let [tag] = self.read_array(source)?;
        let has_length = self.has_lengths && tag != END;
        let announced_bytes = if has_length { Some(self.read_u64(source)?) } else { None };
        Ok(RecordHead { tag, announced_bytes })
    }

    fn check_length(&self, head: RecordHead, actual_bytes: u64) -> Result<(), DiffError> {
        if head.announced_bytes.is_none_or(|announced| announced == actual_bytes) {
            Ok(())
        } else {
            Err(self.invalid())
        }
    }

    fn invalid(&self) -> DiffError {
        DiffError::Invalid(self.position)
    }

    fn read_u64<S: Source>(&mut self, source: &mut S) -> Result<u64, S::Error> {
        self.read_array(source).map(u64::from_le_bytes)
    }

    fn read_array<const N: usize, S: Source>(&mut self, source: &mut S) -> Result<[u8; N], S::Error> {
        let mut bytes = [0; N];
        self.read_exact(source, &mut bytes)?;
        Ok(bytes)
    }

    fn read_exact<S: Source>(&mut self, source: &mut S, buffer: &mut [u8]) -> Result<(), S::Error> {
        let filled = source.fill(buffer)?;
        self.position += filled as u64;
        if filled == buffer.len() { Ok(()) } else { Err(DiffError::Truncated(self.position).into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(values: &[u64]) -> Vec<u8> {
        values.iter().flat_map(|value| value.to_le_bytes()).collect()
    }

    fn name(text: &[u8]) -> Vec<u8> {
        [&(text.len() as u32).to_le_bytes(), text].concat()
    }

    fn encode(banner: &[u8; BANNER_BYTES], records: &[(u8, Vec<u8>)]) -> Vec<u8> {
        let mut bytes = banner.to_vec();
        for (tag, body) in records {
            bytes.push(*tag);
            if banner == BANNER_V2 {
                bytes.extend(numbers(&[body.len() as u64]));
            }
            bytes.extend(body);
        }
        bytes.push(END);
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Result<(DiffHeader, Vec<Change>), DiffError> {
        let mut reader = DiffReader::new(&mut bytes)?;
        let mut changes = Vec::new();
        while let Some(change) = reader.next_change(&mut bytes)? {
            changes.push(change);
        }
        Ok((reader.header, changes))
    }

    #[test]
    fn both_versions_are_read_and_refused_wherever_they_are_cut() {
        let records = [
            (FROM_SNAPSHOT, name(b"a")),
            (TO_SNAPSHOT, name(b"b")),
            (SIZE, numbers(&[2 * PIECE_BYTES])),
            (ZERO, numbers(&[7, 9])),
            (WRITE, [numbers(&[PIECE_BYTES - 1, 3]), vec![1, 2, 3]].concat()),
        ];
        let header = DiffHeader {
            from_snapshot: Some("a".into()),
            to_snapshot: Some("b".into()),
            size_bytes: 2 * PIECE_BYTES,
        };
        let changes = vec![
            Change::Zeroes { offset: 7, len: 9 },
            Change::Data { offset: PIECE_BYTES - 1, data: vec![1] },
            Change::Data { offset: PIECE_BYTES, data: vec![2, 3] },
        ];

        for banner in [BANNER_V1, BANNER_V2] {
            let bytes = encode(banner, &records);
            assert_eq!(decode(&bytes), Ok((header.clone(), changes.clone())));
            assert_eq!(decode(&bytes.repeat(2)), Err(DiffError::Trailing(bytes.len() as u64)));

            for len in TRUNCATED_BANNER_MIN..bytes.len() {
                assert!(is_diff(&bytes[..len]));
                assert_eq!(decode(&bytes[..len]), Err(DiffError::Truncated(len as u64)));
            }
        }
    }

    #[test]
    fn records_that_make_no_sense_are_refused() {
        let size = (SIZE, numbers(&[4096]));
        for records in [
            vec![],
            vec![size.clone(), size.clone()],
            vec![size.clone(), (b'x', Vec::new())],
            vec![(TO_SNAPSHOT, name(b"")), size.clone()],
            vec![(TO_SNAPSHOT, name(b"\xff")), size.clone()],
            vec![size.clone(), (ZERO, numbers(&[0, 1])), (TO_SNAPSHOT, name(b"late"))],
        ] {
            for banner in [BANNER_V1, BANNER_V2] {
                assert!(
                    matches!(decode(&encode(banner, &records)), Err(DiffError::Invalid(_))),
                    "{records:?}"
                );
            }
        }

        for range in [[4096, 1], [1, u64::MAX]] {
            let refusal = decode(&encode(BANNER_V1, &[size.clone(), (ZERO, numbers(&range))]));
            assert!(matches!(refusal, Err(DiffError::OutOfBounds(_))));
        }

        let wrong_length = encode(BANNER_V2, &[size, (ZERO, numbers(&[0, 1, 0]))]);
        assert!(matches!(decode(&wrong_length), Err(DiffError::Invalid(_))));
    }

    #[test]
    fn a_damaged_banner_is_recognised_and_a_disk_is_not() {
        for banner in [b"rbd diff v3\n", b"rbd diff v1\r", b"rbd\0diff v2\n"] {
            assert!(is_diff(banner));
            assert_eq!(decode(banner), Err(DiffError::Banner));
        }
        for other in [&b""[..], b"r", b"rbd image v2\n", &[0; 512]] {
            assert!(!is_diff(other));
        }
    }
}
