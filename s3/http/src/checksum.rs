//! MD5, and the five checksums.

use crate::answer::Answer;
use crate::failure::{Code, Failure, Result};
use crate::request::Request;
use crate::xml::Xml;
use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::CrcAlgorithm;
use md5::{Digest, Md5};
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use s3_protocol::{Algorithm, Checksum, Data, Extent, Part, make};

/// An algorithm and its names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Kind {
    pub(crate) algorithm: Algorithm,
    pub(crate) name: &'static str,
    pub(crate) header: &'static str,
    pub(crate) element: &'static str,
}

const fn kind(algorithm: Algorithm, name: &'static str, header: &'static str, element: &'static str) -> Kind {
    Kind { algorithm, name, header, element }
}

pub(crate) const KINDS: [Kind; 5] = [
    kind(Algorithm::Crc32, "CRC32", "x-amz-checksum-crc32", "ChecksumCRC32"),
    kind(Algorithm::Crc32c, "CRC32C", "x-amz-checksum-crc32c", "ChecksumCRC32C"),
    kind(Algorithm::Crc64Nvme, "CRC64NVME", "x-amz-checksum-crc64nvme", "ChecksumCRC64NVME"),
    kind(Algorithm::Sha1, "SHA1", "x-amz-checksum-sha1", "ChecksumSHA1"),
    kind(Algorithm::Sha256, "SHA256", "x-amz-checksum-sha256", "ChecksumSHA256"),
];

impl Kind {
    pub(crate) fn of(checksum: &Checksum) -> Option<Self> {
        KINDS.into_iter().find(|kind| kind.algorithm == checksum.algorithm)
    }

    /// The one that this header names.
    pub(crate) fn named(request: &Request, header: &str) -> Result<Option<Self>> {
        let find = |name: &str| {
            let found = KINDS
                .into_iter()
                .find(|kind| [kind.name, kind.header].iter().any(|it| it.eq_ignore_ascii_case(name)));
            found.ok_or_else(|| Failure::not_implemented(format_args!("the checksum {name}")))
        };
        request.header(header).map(find).transpose()
    }

    /// The one whose value is among the headers, and that value.
    pub(crate) fn given(request: &Request) -> Result<Option<(Self, &str)>> {
        let mut given = KINDS.into_iter().filter_map(|kind| Some((kind, request.header(kind.header)?)));
        let first = given.next();
        Code::InvalidRequest.unless(given.next().is_none(), "there is more than one checksum")?;
        Ok(first)
    }

    /// With its bytes.
    pub(crate) fn crc(self) -> Option<(CrcAlgorithm, usize)> {
        match self.algorithm {
            Algorithm::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Algorithm::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Algorithm::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            _ => None,
        }
    }

    /// The checksum of an object from those of its parts. `None`: a part has none of this kind, or they cannot be combined.
    pub(crate) fn combine(self, is_composite: bool, parts: &[&Part]) -> Option<Checksum> {
        let own = |part: &Part| {
            part.checksum.clone().filter(|it| it.algorithm == self.algorithm).map(|it| it.value)
        };
        let value = if is_composite {
            let mut hasher = Hasher::new(self);
            parts.iter().try_for_each(|part| own(part).map(|value| hasher.update(&value)))?;
            hasher.finish()
        } else {
            let (algorithm, bytes) = self.crc()?;
            // The CRC of no data is 0 with all three.
            let crc = parts.iter().try_fold(0, |crc, part| {
                let next = own(part)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
                Some(crc_fast::checksum_combine(algorithm, crc, next, part.size))
            })?;
            low_bytes(crc, bytes)
        };
        Some(make!(Checksum { algorithm: self.algorithm, is_composite, value }))
    }
}

fn low_bytes(crc: u64, bytes: usize) -> Vec<u8> {
    crc.to_be_bytes().into_iter().skip(8 - bytes).collect()
}

enum Hasher {
    Crc(Box<crc_fast::Digest>, usize),
    Sha(Box<Context>),
}

impl Hasher {
    fn new(kind: Kind) -> Self {
        match (kind.crc(), kind.algorithm) {
            (Some((algorithm, bytes)), _) => Self::Crc(crc_fast::Digest::new(algorithm).into(), bytes),
            (None, Algorithm::Sha1) => Self::Sha(Context::new(&SHA1_FOR_LEGACY_USE_ONLY).into()),
            (None, _) => Self::Sha(Context::new(&SHA256).into()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc(crc, _) => crc_fast::Digest::update(crc, bytes),
            Self::Sha(sha) => sha.update(bytes),
        }
    }

    fn finish(self) -> Vec<u8> {
        match self {
            Self::Crc(crc, bytes) => low_bytes(crc_fast::Digest::finalize(&crc), bytes),
            Self::Sha(sha) => sha.finish().as_ref().to_vec(),
        }
    }
}

/// Computes what is stored with data, and compares it with what the client has said.
pub struct Digests {
    md5: Md5,
    hasher: Option<(Kind, Hasher)>,
    expected_md5: Option<Vec<u8>>,
    /// The checksum's text.
    pub(crate) expected: Option<String>,
}

/// What [`Digests`] has found.
#[derive(Clone)]
pub(crate) struct Sums {
    pub md5: [u8; 16],
    pub checksum: Option<Checksum>,
}

impl Sums {
    pub fn data(&self, extent: Extent) -> Data {
        make!(Data { extent, md5: self.md5, checksum: self.checksum.clone() })
    }
}

impl Digests {
    pub(crate) fn new(kind: Option<Kind>) -> Self {
        Self {
            md5: Md5::new(),
            hasher: kind.map(|kind| (kind, Hasher::new(kind))),
            expected_md5: None,
            expected: None,
        }
    }

    /// Expects only what `Content-MD5` says.
    pub(crate) fn of_md5(request: &Request, kind: Option<Kind>) -> Result<Self> {
        let decode = |text| BASE64_STANDARD.decode(text).ok().filter(|md5| md5.len() == 16);
        let invalid = || Code::InvalidDigest.says("Content-MD5 is no MD5 in base64");
        let expected_md5 =
            request.header("content-md5").map(|text| decode(text).ok_or_else(invalid)).transpose()?;
        Ok(Self { expected_md5, ..Self::new(kind) })
    }

    /// Expects what the headers say. The kind is that of the upload, if the data is a part.
    pub fn of(request: &Request, kind: Option<Kind>) -> Result<Self> {
        let given = Kind::given(request)?;
        let named = |header| Kind::named(request, header);
        let announced = given.map(|it| it.0).or(named("x-amz-sdk-checksum-algorithm")?);
        let mut kinds = [kind, announced, named("x-amz-trailer")?, named("x-amz-checksum-algorithm")?]
            .into_iter()
            .flatten();
        let kind = kinds.next();
        Code::InvalidRequest.unless(
            kinds.all(|other| Some(other) == kind),
            "the checksum is of another kind than announced",
        )?;
        Ok(Self { expected: given.map(|it| it.1.to_owned()), ..Self::of_md5(request, kind)? })
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        if let Some((_, hasher)) = &mut self.hasher {
            hasher.update(bytes);
        }
    }

    pub(crate) fn finish(self) -> Result<Sums> {
        let md5: [u8; 16] = self.md5.finalize().into();
        Code::BadDigest
            .unless(self.expected_md5.is_none_or(|it| it == md5), "the data does not fit its Content-MD5")?;
        let checksum =
            self.hasher.map(|(kind, it)| make!(Checksum { algorithm: kind.algorithm, value: it.finish() }));
        let fits =
            self.expected.is_none_or(|expected| checksum.as_ref().is_some_and(|it| text(it, 0) == expected));
        Code::BadDigest.unless(fits, "the data does not fit its checksum")?;
        Ok(Sums { md5, checksum })
    }
}

/// As clients see the checksum of data in this many parts.
pub(crate) fn text(checksum: &Checksum, parts: u32) -> String {
    let text = BASE64_STANDARD.encode(&checksum.value);
    if checksum.is_composite && parts > 0 { format!("{text}-{parts}") } else { text }
}

pub(crate) fn type_of(checksum: &Checksum) -> &'static str {
    if checksum.is_composite { "COMPOSITE" } else { "FULL_OBJECT" }
}

impl Answer {
    pub fn checksum(self, checksum: Option<&Checksum>, parts: u32) -> Self {
        match checksum.and_then(Kind::of).zip(checksum) {
            Some((kind, checksum)) => self.with(kind.header, text(checksum, parts)),
            None => self,
        }
    }
}

impl Xml {
    pub(crate) fn checksum(&mut self, checksum: Option<&Checksum>, parts: u32) -> &mut Self {
        match checksum.and_then(Kind::of).zip(checksum) {
            Some((kind, checksum)) => self.put(kind.element, text(checksum, parts)),
            None => self,
        }
    }

    pub(crate) fn checksum_kind(&mut self, checksum: Option<&Checksum>) -> &mut Self {
        let name = checksum.and_then(Kind::of).map(|kind| kind.name);
        self.maybe("ChecksumAlgorithm", name).maybe("ChecksumType", checksum.map(type_of))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::hex;

    fn sum(kind: Kind, bytes: &[u8]) -> Option<Checksum> {
        let mut digests = Digests::new(Some(kind));
        digests.update(bytes);
        digests.finish().unwrap().checksum
    }

    #[test]
    fn each_gives_its_published_check_value() {
        let found = KINDS.map(|kind| hex(&sum(kind, b"123456789").unwrap().value));
        assert_eq!(
            found[..4],
            ["cbf43926", "e3069283", "ae8b14860a799888", "f7c3bc1d808e04732adf679965ccc34ca7ae3441"]
        );
        assert!(found[4].starts_with("15e2b0d3c33891eb"));
    }

    #[test]
    fn the_crcs_of_parts_combine_to_that_of_the_whole() {
        let data: Vec<u8> = (0..70_000u32).map(|index| (index % 251) as u8).collect();
        for kind in KINDS {
            let pieces = [&data[..1], &data[1..65_537], &data[65_537..], &[]];
            let parts =
                pieces.map(|piece| make!(Part { size: piece.len() as u64, checksum: sum(kind, piece) }));
            assert_eq!(
                kind.combine(false, &parts.each_ref()),
                sum(kind, &data).filter(|_| kind.crc().is_some())
            );
            let sums = parts.iter().flat_map(|part| part.checksum.clone().unwrap().value).collect::<Vec<_>>();
            assert_eq!(kind.combine(true, &parts.each_ref()).unwrap().value, sum(kind, &sums).unwrap().value);
        }
    }
}
