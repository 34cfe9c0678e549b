//! A stream's bytes: the magic, then records. Each checksum of a head covers the one before, so no record can be lost or moved.

use crate::Error;
use crate::error::StreamError;
use meta::txn::IMAGE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, Read, Write};
use wire::fields::Fields;
use wire::{BLOCK_BYTES, block_crc};

const MAGIC: &[u8; 16] = b"\x89DRYSTONESTREAM\n";
/// This many bytes of the magic may be wrong in what is refused as a damaged stream, not taken for a raw disk.
const MAGIC_FLAWS_MAX: usize = 4;
const VERSION: u64 = 1;
/// Kind, length, offset, the payload's checksum, its own.
const HEAD_BYTES: usize = 24;
/// The longest record.
pub const RECORD_BYTES_MAX: u64 = 1 << 20;
/// The longest identity of a snapshot: it goes into the metadata.
const IDENTITY_BYTES_MAX: usize = 128;

const BEGIN: u32 = 1;
const DATA: u32 = 2;
const ZERO: u32 = 3;
const END: u32 = 4;

/// A snapshot as a stream names it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Point {
    /// What it is recognised by.
    pub id: String,
    /// Its name.
    pub name: String,
}

/// What a stream says first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Header {
    /// What it builds on; `None`: zeroes.
    pub base: Option<Point>,
    /// What it leads to.
    pub snapshot: Point,
    /// That one's length as a disk.
    pub disk_bytes: u64,
    /// When it was taken, milliseconds since 1970.
    pub created_ms: u64,
    /// The image before this byte is left out: an earlier transfer has brought it.
    pub from: u64,
    /// It is a volume's, not a disk's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub file_system: bool,
    /// That volume is a store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub store: bool,
}

impl Header {
    /// What its image holds. `None`: it is a disk.
    pub fn kind(&self) -> Option<placement::files::Kind> {
        use placement::files::Kind;
        self.file_system.then_some(if self.store { Kind::Store } else { Kind::FileSystem })
    }

    /// The snapshot's size in whole blocks.
    pub fn size_bytes(&self) -> u64 {
        self.disk_bytes.next_multiple_of(BLOCK_BYTES as u64)
    }

    /// Whether it builds on its own snapshot, whose copy it repairs.
    pub fn is_repair(&self) -> bool {
        self.base.as_ref().is_some_and(|base| base.id == self.snapshot.id)
    }

    /// What all transfers of this stream have in common.
    pub fn key(&self) -> String {
        key_of(self.base.as_ref().map(|base| base.id.as_str()), &self.snapshot.id)
    }
}

/// The `Header::key` of the stream between the snapshots with these identities.
pub fn key_of(base: Option<&str>, snapshot: &str) -> String {
    format!("{}..{snapshot}", base.unwrap_or_default())
}

/// Whole blocks of the snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// Where in the image.
    pub offset: u64,
    /// Bytes.
    pub len: u64,
    /// Their content; empty for zeroes.
    pub data: Vec<u8>,
}

/// Whether a source that begins like this is a stream, sound or not.
pub fn is_stream(start: &[u8]) -> bool {
    let same = start.iter().zip(MAGIC).filter(|(one, other)| one == other).count();
    same + MAGIC_FLAWS_MAX >= MAGIC.len() || (same > 0 && same == start.len())
}

/// The length of a stream with this many records and bytes of data.
pub fn length_of(header: &Header, records: u64, data_bytes: u64) -> u64 {
    let start = MAGIC.len() + serde_json::to_vec(header).map_or(0, |text| text.len());
    start as u64 + (records + 2) * HEAD_BYTES as u64 + data_bytes
}

/// What a whole stream holds.
#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// What it says first.
    #[serde(flatten)]
    pub header: Header,
    /// Its own length.
    pub stream_bytes: u64,
    /// The data that it writes.
    pub data_bytes: u64,
    /// The ranges that it makes zeroes.
    pub zero_bytes: u64,
}

/// Reads a stream to its end, and verifies all of it.
pub fn verify(source: &mut dyn Read, idle: Idle<'_>) -> Result<Summary, Error> {
    let (mut reader, mut summary) = (Reader::new(source, idle)?, Summary::default());
    while let Some(Record { len, data, .. }) = reader.record(idle)? {
        *if data.is_empty() { &mut summary.zero_bytes } else { &mut summary.data_bytes } += len;
    }
    Ok(Summary { header: reader.header, stream_bytes: reader.taken, ..summary })
}

fn chained(previous: u32, fields: &[u8]) -> u32 {
    block_crc(&[&previous.to_be_bytes(), fields].concat())
}

/// Makes a stream. Ranges come in ascending order.
pub struct Writer<W> {
    out: W,
    chain: u32,
}

impl<W: Write> Writer<W> {
    /// Begins it.
    pub fn new(mut out: W, header: &Header) -> io::Result<Self> {
        out.write_all(MAGIC)?;
        let (mut writer, text) = (Self { out, chain: 0 }, serde_json::to_vec(header)?);
        writer.put(BEGIN, VERSION, text.len(), &text).map(|()| writer)
    }

    /// Adds blocks.
    pub fn data(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.put(DATA, offset, data.len(), data)
    }

    /// Adds blocks of zeroes.
    pub fn zeroes(&mut self, offset: u64, len: usize) -> io::Result<()> {
        self.put(ZERO, offset, len, &[])
    }

    /// Passes on what has been added.
    pub fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Ends it.
    pub fn finish(mut self) -> io::Result<()> {
        self.put(END, 0, 0, &[]).and_then(|()| self.out.flush())
    }

    fn put(&mut self, kind: u32, offset: u64, len: usize, payload: &[u8]) -> io::Result<()> {
        let [kind, len, crc] = [kind, len as u32, block_crc(payload)].map(u32::to_be_bytes);
        let fields = [&kind[..], &len, &offset.to_be_bytes(), &crc].concat();
        self.chain = chained(self.chain, &fields);
        [&fields[..], &self.chain.to_be_bytes(), payload].iter().try_for_each(|part| self.out.write_all(part))
    }
}

/// Called before each read of the source, however slow that is.
pub type Idle<'a> = &'a mut dyn FnMut() -> Result<(), Error>;

/// Takes a stream apart. It hands out only what it has verified.
pub struct Reader<'a> {
    source: &'a mut dyn Read,
    /// What the stream is.
    pub header: Header,
    chain: u32,
    taken: u64,
    /// The end of the last record in the image.
    reached: u64,
    /// The source has to end with the stream.
    is_all: bool,
}

impl<'a> Reader<'a> {
    /// Reads the header.
    pub fn new(source: &'a mut dyn Read, idle: Idle<'_>) -> Result<Self, Error> {
        let mut reader =
            Self { source, header: Header::default(), chain: 0, taken: 0, reached: 0, is_all: true };
        match reader.take(MAGIC.len(), idle)? {
            magic if magic == MAGIC => {}
            magic if is_stream(&magic) => return Err(StreamError::Altered(reader.taken).into()),
            _ => return Err(StreamError::NotAStream.into()),
        }
        let header = match reader.any_record(idle)? {
            (BEGIN, Record { offset: VERSION, data, .. }) => serde_json::from_slice::<Header>(&data).ok(),
            (BEGIN, Record { offset, .. }) => return Err(StreamError::Version(offset).into()),
            _ => None,
        };
        let header = header.filter(|header| {
            header.disk_bytes <= IMAGE_BYTES_MAX && header.snapshot.id.len() <= IDENTITY_BYTES_MAX
        });
        let header = header.ok_or(StreamError::Invalid(reader.taken))?;
        Ok(Self { reached: header.from, header, ..reader })
    }

    /// Leaves what follows the stream in the source.
    pub fn followed_by_more(self) -> Self {
        Self { is_all: false, ..self }
    }

    /// The next blocks, or `None` at the end of a complete stream.
    pub fn record(&mut self, idle: Idle<'_>) -> Result<Option<Record>, Error> {
        let (kind, record) = self.any_record(idle)?;
        let (taken, end) = (self.taken, record.offset.saturating_add(record.len));
        let fits = (self.reached..end).contains(&record.offset)
            && end <= self.header.size_bytes()
            && (record.offset | end).is_multiple_of(BLOCK_BYTES as u64);
        match kind {
            DATA | ZERO if fits => {
                self.reached = end;
                Ok(Some(record))
            }
            END if !self.is_all => Ok(None),
            END => match self.take(1, idle) {
                Err(Error::Stream(StreamError::Truncated(_))) => Ok(None),
                more => more.and(Err(StreamError::Trailing(taken).into())),
            },
            _ => Err(StreamError::Invalid(taken).into()),
        }
    }

    fn any_record(&mut self, idle: Idle<'_>) -> Result<(u32, Record), Error> {
        let head = self.take(HEAD_BYTES, idle)?;
        let (fields, sum) = head.split_at(HEAD_BYTES - size_of::<u32>());
        self.chain = chained(self.chain, fields);
        if sum != self.chain.to_be_bytes() {
            return Err(StreamError::Altered(self.taken).into());
        }
        let mut fields = Fields(fields);
        let (Some(kind), Some(len @ ..=RECORD_BYTES_MAX), Some(offset)) =
            (fields.u32(), fields.u32().map(u64::from), fields.u64())
        else {
            return Err(StreamError::Invalid(self.taken).into());
        };
        let data = self.take(if kind == ZERO { 0 } else { len as usize }, idle)?;
        if fields.u32() != Some(block_crc(&data)) {
            return Err(StreamError::Altered(self.taken).into());
        }
        Ok((kind, Record { offset, len, data }))
    }

    fn take(&mut self, len: usize, idle: Idle<'_>) -> Result<Vec<u8>, Error> {
        let (mut bytes, start) = (vec![0; len], self.taken);
        while let Some(rest @ [_, ..]) = bytes.get_mut((self.taken - start) as usize..) {
            idle()?;
            match self.source.read(rest) {
                Ok(0) => return Err(StreamError::Truncated(self.taken).into()),
                Ok(got) => self.taken += got as u64,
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
            writer.put(if data.is_empty() { ZERO } else { DATA }, *offset, *len as usize, data).unwrap();
        }
        pieces.push(std::mem::take(&mut writer.out));
        writer.put(END, 0, 0, &[]).unwrap();
        pieces.push(writer.out);
        pieces
    }

    fn decode(mut bytes: &[u8]) -> (Vec<Record>, Option<StreamError>) {
        let mut records = Vec::new();
        let ended = Reader::new(&mut bytes, &mut || Ok(())).and_then(|mut reader| {
            while let Some(record) = reader.record(&mut || Ok(()))? {
                records.push(record);
            }
            Ok(())
        });
        (
            records,
            ended.err().map(|error| if let Error::Stream(error) = error { error } else { panic!("{error}") }),
        )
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
            let (piece, mut damaged) = (piece.index(sound.len()), vec![sound.clone(); 5]);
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
