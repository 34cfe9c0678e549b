//! The stream format: the magic, then records. The checksum of each record's head covers that of the previous head, so a
//! missing or reordered record is detected.

use admin_cluster::Error;
use admin_cluster::error::StreamError;
use meta::txn::IMAGE_BYTES_MAX;
use placement::files::Kind;
use placement::layers::ImageSettings;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, Read, Write};
use wire::fields::Fields;
use wire::{BLOCK_BYTES, block_crc};

const MAGIC: &[u8; 16] = b"\x89DRYSTONESTREAM\n";
/// A source with at most this many wrong bytes in the magic is refused as a damaged stream, instead of imported as a raw disk.
const MAGIC_FLAWS_MAX: usize = 4;
const VERSION: u64 = 1;
/// The version of a stream whose header has something that an older reader must not ignore: a parent, or a policy dialect.
const STRICT_VERSION: u64 = 2;
/// A record's head has its kind (u32), length (u32), offset (u64), payload checksum (u32) and chained checksum (u32), big-endian.
const HEAD_BYTES: usize = 24;
/// The longest record.
pub const RECORD_BYTES_MAX: u64 = 1 << 20;
/// In a volume's stream, a record with this data stands for a block that could not be read. Real zeroes are never sent as data.
pub(super) const SKIPPED_BLOCK: &[u8] = &[0; BLOCK_BYTES];
/// The longest identity of a snapshot: it goes into the metadata.
const IDENTITY_BYTES_MAX: usize = 128;

// The kinds of records. `BEGIN` has the format's version as its offset, and the header in JSON as its payload.
const BEGIN: u32 = 1;
const DATA: u32 = 2;
const ZERO: u32 = 3;
const END: u32 = 4;

/// A snapshot as a stream names it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotRef {
    /// The snapshot's identity, which is the same in every cluster that has a copy.
    pub id: String,
    pub name: String,
}

/// The first record of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Header {
    /// The snapshot that the stream builds on. A full stream has none, and builds on zeroes.
    pub base: Option<SnapshotRef>,
    /// The snapshot that applying the stream produces.
    pub snapshot: SnapshotRef,
    /// The snapshot's length as a disk.
    pub disk_bytes: u64,
    /// When the snapshot was taken, in milliseconds since 1970.
    pub created_ms: u64,
    /// The image before this byte is left out: an earlier transfer has brought it.
    pub from: u64,
    /// Whether the image is a volume of either kind, not a disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub file_system: bool,
    /// Whether that volume is a store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub store: bool,
    /// The stream creates its image as a clone of `base`, which is a snapshot of the target's image of this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// The settings of the source's image. A stored stream may have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<ImageSettings>,
}

impl Header {
    fn version(&self) -> u64 {
        let has_dialect = self.settings.as_ref().is_some_and(|settings| settings.fs.policy_dialect.is_some());
        if has_dialect || self.parent.is_some() { STRICT_VERSION } else { VERSION }
    }

    /// Whether the stream needs no earlier one of its image.
    pub fn is_first(&self) -> bool {
        self.base.is_none() || self.parent.is_some()
    }

    /// The kind of the volume, or `None` for a disk.
    pub fn kind(&self) -> Option<Kind> {
        if !self.file_system {
            return None;
        }
        Some(if self.store { Kind::Store } else { Kind::FileSystem })
    }

    /// The snapshot's size in whole blocks.
    pub fn size_bytes(&self) -> u64 {
        self.disk_bytes.next_multiple_of(BLOCK_BYTES as u64)
    }

    /// Whether the stream builds on its own snapshot, in order to repair a copy of it.
    pub fn is_repair(&self) -> bool {
        self.base.as_ref().is_some_and(|base| base.id == self.snapshot.id)
    }

    /// Identifies the stream across resumed transfers.
    pub fn key(&self) -> String {
        key_of(self.base.as_ref().map(|base| base.id.as_str()), &self.snapshot.id)
    }
}

/// The `Header::key` of the stream between the snapshots with these identities.
pub fn key_of(base: Option<&str>, snapshot: &str) -> String {
    format!("{}..{snapshot}", base.unwrap_or_default())
}

/// A range of whole blocks of the snapshot. Offset and length are in bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    pub offset: u64,
    pub len: u64,
    /// The contents of the range, or nothing if it is all zeroes.
    pub data: Vec<u8>,
}

/// Whether a source that begins like this is a stream, sound or not.
pub fn is_stream(start: &[u8]) -> bool {
    let matching = start.iter().zip(MAGIC).filter(|(actual, expected)| actual == expected).count();
    let is_truncated_magic = matching > 0 && matching == start.len();
    matching + MAGIC_FLAWS_MAX >= MAGIC.len() || is_truncated_magic
}

/// The length of a stream with this many records and bytes of data.
pub fn length_of(header: &Header, records: u64, data_bytes: u64) -> Result<u64, Error> {
    const BEGIN_AND_END: u64 = 2;

    let preamble_bytes = MAGIC.len() + serde_json::to_vec(header)?.len();
    Ok(preamble_bytes as u64 + (records + BEGIN_AND_END) * HEAD_BYTES as u64 + data_bytes)
}

/// What a whole stream holds.
#[derive(Debug, Default, Serialize)]
pub struct StreamSummary {
    #[serde(flatten)]
    pub header: Header,
    /// The length of the stream itself.
    pub stream_bytes: u64,
    /// The bytes of data that the stream writes.
    pub data_bytes: u64,
    /// The bytes that the stream sets to zero.
    pub zero_bytes: u64,
}

/// Reads a stream to its end, and verifies all of it.
pub fn verify(source: &mut dyn Read, idle: Idle<'_>) -> Result<StreamSummary, Error> {
    let mut reader = Reader::new(source, idle)?;
    let mut data_bytes = 0;
    let mut zero_bytes = 0;

    while let Some(record) = reader.next_record(idle)? {
        if record.data.is_empty() {
            zero_bytes += record.len;
        } else {
            data_bytes += record.len;
        }
    }
    Ok(StreamSummary { header: reader.header, stream_bytes: reader.position, data_bytes, zero_bytes })
}

fn chained_crc(previous: u32, fields: &[u8]) -> u32 {
    block_crc(&[&previous.to_be_bytes(), fields].concat())
}

/// Encodes a stream. Ranges must be written in ascending order.
pub struct Writer<W> {
    out: W,
    chain: u32,
}

impl<W: Write> Writer<W> {
    /// Writes the magic and the header.
    pub fn new(mut out: W, header: &Header) -> io::Result<Self> {
        out.write_all(MAGIC)?;

        let json = serde_json::to_vec(header)?;
        let mut writer = Self { out, chain: 0 };
        writer.write_record(BEGIN, header.version(), json.len(), &json)?;
        Ok(writer)
    }

    pub fn write_data(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_record(DATA, offset, data.len(), data)
    }

    pub fn write_zeroes(&mut self, offset: u64, len: usize) -> io::Result<()> {
        self.write_record(ZERO, offset, len, &[])
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Writes the end record, and flushes.
    pub fn finish(mut self) -> io::Result<()> {
        self.write_record(END, 0, 0, &[])?;
        self.out.flush()
    }

    fn write_record(&mut self, kind: u32, offset: u64, len: usize, payload: &[u8]) -> io::Result<()> {
        let mut fields = Vec::with_capacity(HEAD_BYTES);
        fields.extend_from_slice(&kind.to_be_bytes());
        fields.extend_from_slice(&(len as u32).to_be_bytes());
        fields.extend_from_slice(&offset.to_be_bytes());
        fields.extend_from_slice(&block_crc(payload).to_be_bytes());
        self.chain = chained_crc(self.chain, &fields);

        self.out.write_all(&fields)?;
        self.out.write_all(&self.chain.to_be_bytes())?;
        self.out.write_all(payload)
    }
}

/// A callback that runs before each read of the source, so that the caller can do its periodic work while the source is slow.
pub type Idle<'a> = &'a mut dyn FnMut() -> Result<(), Error>;

/// Decodes a stream. It returns only what it has verified.
pub struct Reader<'a> {
    source: &'a mut dyn Read,
    pub header: Header,
    chain: u32,
    /// The bytes read from the source so far.
    position: u64,
    /// The end of the last record in the image.
    reached: u64,
    /// Whether the source has to end where the stream does.
    expects_eof: bool,
}

impl<'a> Reader<'a> {
    /// Reads the header.
    pub fn new(source: &'a mut dyn Read, idle: Idle<'_>) -> Result<Self, Error> {
        let mut reader =
            Self { source, header: Header::default(), chain: 0, position: 0, reached: 0, expects_eof: true };

        reader.read_magic(idle)?;
        reader.header = reader.read_header(idle)?;
        reader.reached = reader.header.from;
        Ok(reader)
    }

    fn read_magic(&mut self, idle: Idle<'_>) -> Result<(), Error> {
        let magic = self.read_bytes(MAGIC.len(), idle)?;
        if magic == MAGIC {
            Ok(())
        } else if is_stream(&magic) {
            Err(StreamError::Altered(self.position).into())
        } else {
            Err(StreamError::NotAStream.into())
        }
    }

    fn read_header(&mut self, idle: Idle<'_>) -> Result<Header, Error> {
        let (kind, record) = self.read_record(idle)?;
        let invalid = || Error::from(StreamError::Invalid(self.position));
        if kind != BEGIN {
            return Err(invalid());
        }
        if !(VERSION..=STRICT_VERSION).contains(&record.offset) {
            return Err(StreamError::Version(record.offset).into());
        }

        let header: Header = serde_json::from_slice(&record.data).map_err(|_| invalid())?;
        let lacks_base = header.parent.is_some() && header.base.is_none();
        if header.disk_bytes > IMAGE_BYTES_MAX || header.snapshot.id.len() > IDENTITY_BYTES_MAX || lacks_base
        {
            return Err(invalid());
        }
        Ok(header)
    }

    /// Allows bytes after the stream's end, and leaves them in the source.
    pub fn allow_trailing(self) -> Self {
        Self { expects_eof: false, ..self }
    }

    /// Returns the next range, or `None` at the end of a complete stream.
    pub fn next_record(&mut self, idle: Idle<'_>) -> Result<Option<Record>, Error> {
        let (kind, record) = self.read_record(idle)?;
        match kind {
            DATA | ZERO if self.is_valid_range(&record) => {
                self.reached = record.offset + record.len;
                Ok(Some(record))
            }
            END => {
                if self.expects_eof {
                    self.check_eof(idle)?;
                }
                Ok(None)
            }
            _ => Err(StreamError::Invalid(self.position).into()),
        }
    }

    /// A range must consist of whole blocks, follow the previous one, and lie within the image.
    fn is_valid_range(&self, record: &Record) -> bool {
        let end = record.offset.saturating_add(record.len);
        let is_aligned =
            record.offset.is_multiple_of(BLOCK_BYTES as u64) && end.is_multiple_of(BLOCK_BYTES as u64);
        is_aligned && (self.reached..end).contains(&record.offset) && end <= self.header.size_bytes()
    }

    fn check_eof(&mut self, idle: Idle<'_>) -> Result<(), Error> {
        let stream_end = self.position;
        match self.read_bytes(1, idle) {
            Ok(_) => Err(StreamError::Trailing(stream_end).into()),
            Err(Error::Stream(StreamError::Truncated(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reads a record of any kind, verifies its checksums, and returns it with its kind.
    fn read_record(&mut self, idle: Idle<'_>) -> Result<(u32, Record), Error> {
        let head = self.read_bytes(HEAD_BYTES, idle)?;
        let (fields, checksum) = head.split_at(HEAD_BYTES - size_of::<u32>());
        self.chain = chained_crc(self.chain, fields);
        if checksum != self.chain.to_be_bytes() {
            return Err(StreamError::Altered(self.position).into());
        }

        let mut fields = Fields(fields);
        let invalid = || Error::from(StreamError::Invalid(self.position));
        let kind = fields.u32().ok_or_else(invalid)?;
        let len = u64::from(fields.u32().ok_or_else(invalid)?);
        let offset = fields.u64().ok_or_else(invalid)?;
        if len > RECORD_BYTES_MAX {
            return Err(invalid());
        }

        let payload_len = if kind == ZERO { 0 } else { len as usize };
        let data = self.read_bytes(payload_len, idle)?;
        if fields.u32() != Some(block_crc(&data)) {
            return Err(StreamError::Altered(self.position).into());
        }
        Ok((kind, Record { offset, len, data }))
    }

    fn read_bytes(&mut self, len: usize, idle: Idle<'_>) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; len];
        let mut filled = 0;

        while filled < len {
            idle()?;
            match self.source.read(&mut bytes[filled..]) {
                Ok(0) => return Err(StreamError::Truncated(self.position).into()),
                Ok(count) => {
                    filled += count;
                    self.position += count as u64;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(source) => return Err(Error::io("read the stream", source)),
            }
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;

    const BLOCK: u64 = BLOCK_BYTES as u64;
    const DISK_BYTES: u64 = 64 * BLOCK;

    /// The stream in pieces: its start, each record, its end.
    fn encode(records: &[Record]) -> Vec<Vec<u8>> {
        let mut writer =
            Writer::new(Vec::new(), &Header { disk_bytes: DISK_BYTES, ..Header::default() }).unwrap();
        let mut pieces = Vec::new();
        for Record { offset, len, data } in records {
            pieces.push(std::mem::take(&mut writer.out));
            writer
                .write_record(if data.is_empty() { ZERO } else { DATA }, *offset, *len as usize, data)
                .unwrap();
        }
        pieces.push(std::mem::take(&mut writer.out));
        writer.write_record(END, 0, 0, &[]).unwrap();
        pieces.push(writer.out);
        pieces
    }

    fn decode(mut bytes: &[u8]) -> (Vec<Record>, Option<StreamError>) {
        let mut records = Vec::new();
        let ended = Reader::new(&mut bytes, &mut || Ok(())).and_then(|mut reader| {
            while let Some(record) = reader.next_record(&mut || Ok(()))? {
                records.push(record);
            }
            Ok(())
        });

        match ended {
            Ok(()) => (records, None),
            Err(Error::Stream(error)) => (records, Some(error)),
            Err(other) => panic!("{other}"),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn any_damage_is_refused_and_nothing_false_is_handed_out(
            runs in prop::collection::vec((1..4u64, 0..3u8), 0..8),
            (piece, at, flip) in (any::<Index>(), any::<Index>(), 1..=255u8),
        ) {
            let record = |(nth, (blocks, byte)): (u64, (u64, u8))| {
                let data = vec![byte; if byte == 0 { 0 } else { (blocks * BLOCK) as usize }];
                Record { offset: nth * 3 * BLOCK, len: blocks * BLOCK, data }
            };
            let records: Vec<Record> = (0..).zip(runs).map(record).collect();
            let sound = encode(&records);
            prop_assert_eq!(decode(&sound.concat()), (records.clone(), None));

            let piece = piece.index(sound.len());
            let mut damaged = vec![sound.clone(); 5];
            *at.get_mut(&mut damaged[0][piece]) ^= flip;
            prop_assert!(is_stream(&damaged[0].concat()));
            damaged[1].truncate(piece + 1);
            damaged[1][piece].truncate(at.index(sound[piece].len()));
            damaged[2].remove(piece);
            damaged[3].insert(piece, sound[piece].clone());
            damaged[4].swap(piece, (piece + 1) % sound.len());

            for (how, pieces) in damaged.iter().enumerate() {
                let (got, error) = decode(&pieces.concat());
                prop_assert!(error.is_some() && records.starts_with(&got), "damage {}", how);
            }
        }
    }

    #[test]
    fn only_a_stream_that_an_older_reader_would_misread_has_the_new_version() {
        let version_of = |header: &Header| {
            let bytes = Writer::new(Vec::new(), header).unwrap().out;
            assert_eq!(Reader::new(&mut &bytes[..], &mut || Ok(())).unwrap().header, *header);
            u64::from_be_bytes(bytes[MAGIC.len() + 8..][..8].try_into().unwrap())
        };

        let mut settings = ImageSettings { schedule: vec![(3600, 2)], ..ImageSettings::default() };
        assert_eq!(version_of(&Header { settings: Some(settings.clone()), ..Header::default() }), 1);

        settings.fs.policy_dialect = Some(placement::files::PolicyDialect::Minio);
        assert_eq!(version_of(&Header { settings: Some(settings), ..Header::default() }), 2);

        let base = Some(SnapshotRef::default());
        assert_eq!(version_of(&Header { base, parent: Some("gold".into()), ..Header::default() }), 2);
    }

    #[test]
    fn good_checksums_do_not_excuse_a_bad_range() {
        let zeroes = |(offset, len)| Record { offset, len, data: Vec::new() };
        let free = 2 * BLOCK;
        for bad in [
            (0, BLOCK),
            (BLOCK, free),
            (free, 0),
            (free, 512),
            (DISK_BYTES, BLOCK),
            (!(BLOCK - 1), free),
            (free, 1 << 31),
        ] {
            let (got, error) = decode(&encode(&[(BLOCK, BLOCK), bad].map(zeroes)).concat());
            assert!(got.len() == 1 && matches!(error, Some(StreamError::Invalid(_))), "{bad:?}: {error:?}");
        }
    }
}
