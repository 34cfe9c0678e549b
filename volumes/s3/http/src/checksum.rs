//! MD5, and S3's five additional checksums.

use crate::details::QuotedEtag;
use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::request::Request;
use crate::response::Response;
use crate::xml::XmlWriter;
use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::CrcAlgorithm;
use md5::{Digest, Md5};
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use s3_protocol::{Algorithm, Checksum, Etag, Extent, ObjectData, Part};

const MD5_BYTES: usize = 16;
/// The part count of data that does not consist of parts.
pub(crate) const NO_PARTS: u32 = 0;

/// A checksum algorithm, with its names in headers and XML.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChecksumKind {
    pub(crate) algorithm: Algorithm,
    pub(crate) name: &'static str,
    pub(crate) header: &'static str,
    pub(crate) element: &'static str,
}

const fn kind(
    algorithm: Algorithm,
    name: &'static str,
    header: &'static str,
    element: &'static str,
) -> ChecksumKind {
    ChecksumKind { algorithm, name, header, element }
}

pub(crate) const KINDS: [ChecksumKind; 5] = [
    kind(Algorithm::Crc32, "CRC32", "x-amz-checksum-crc32", "ChecksumCRC32"),
    kind(Algorithm::Crc32c, "CRC32C", "x-amz-checksum-crc32c", "ChecksumCRC32C"),
    kind(Algorithm::Crc64Nvme, "CRC64NVME", "x-amz-checksum-crc64nvme", "ChecksumCRC64NVME"),
    kind(Algorithm::Sha1, "SHA1", "x-amz-checksum-sha1", "ChecksumSHA1"),
    kind(Algorithm::Sha256, "SHA256", "x-amz-checksum-sha256", "ChecksumSHA256"),
];

/// What the checksum of a multipart object is computed from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChecksumType {
    /// The checksums of its parts.
    Composite,
    /// Its data. Only CRCs can be combined in this way.
    FullObject,
}

impl ChecksumType {
    pub fn of(checksum: &Checksum) -> Self {
        if checksum.is_composite { Self::Composite } else { Self::FullObject }
    }

    pub fn requested(request: &Request) -> Result<Option<Self>> {
        request.parse_header("x-amz-checksum-type", |text| match text {
            "COMPOSITE" => Some(Self::Composite),
            "FULL_OBJECT" => Some(Self::FullObject),
            _ => None,
        })
    }
}

/// A checksum that the client has sent in a header.
#[derive(Clone, Copy)]
pub(crate) struct ChecksumHeader<'a> {
    pub kind: ChecksumKind,
    pub value: &'a str,
}

impl<'a> ChecksumHeader<'a> {
    pub fn find(request: &'a Request) -> Result<Option<Self>> {
        let mut found = None;
        for kind in KINDS {
            if let Some(value) = request.header(kind.header) {
                ensure(found.is_none(), ErrorCode::InvalidRequest, "there is more than one checksum")?;
                found = Some(Self { kind, value });
            }
        }
        Ok(found)
    }
}

#[derive(Clone, Copy)]
struct Crc {
    algorithm: CrcAlgorithm,
    width_bytes: usize,
}

impl Crc {
    fn encode(self, value: u64) -> Vec<u8> {
        value.to_be_bytes().into_iter().skip(size_of::<u64>() - self.width_bytes).collect()
    }
}

impl ChecksumKind {
    pub(crate) fn of(checksum: &Checksum) -> Option<Self> {
        KINDS.into_iter().find(|kind| kind.algorithm == checksum.algorithm)
    }

    /// The algorithm that the value of this header names, if the header is present.
    pub(crate) fn named_in(request: &Request, header: &str) -> Result<Option<Self>> {
        let Some(name) = request.header(header) else { return Ok(None) };

        for kind in KINDS {
            if kind.name.eq_ignore_ascii_case(name) || kind.header.eq_ignore_ascii_case(name) {
                return Ok(Some(kind));
            }
        }
        Err(S3Error::not_implemented(format_args!("the checksum {name}")))
    }

    pub(crate) fn is_crc(self) -> bool {
        self.crc().is_some()
    }

    fn crc(self) -> Option<Crc> {
        match self.algorithm {
            Algorithm::Crc32 => Some(Crc { algorithm: CrcAlgorithm::Crc32IsoHdlc, width_bytes: 4 }),
            Algorithm::Crc32c => Some(Crc { algorithm: CrcAlgorithm::Crc32Iscsi, width_bytes: 4 }),
            Algorithm::Crc64Nvme => Some(Crc { algorithm: CrcAlgorithm::Crc64Nvme, width_bytes: 8 }),
            Algorithm::Sha1 | Algorithm::Sha256 => None,
        }
    }

    /// Computes an object's checksum from those of its parts. Returns `None` if a part has no checksum of this kind, or if
    /// they cannot be combined.
    pub(crate) fn combine(self, checksum_type: ChecksumType, parts: &[&Part]) -> Option<Checksum> {
        let value = match checksum_type {
            ChecksumType::Composite => self.hash_checksums(parts)?,
            ChecksumType::FullObject => self.combine_crcs(parts)?,
        };
        let is_composite = checksum_type == ChecksumType::Composite;
        Some(Checksum { algorithm: self.algorithm, is_composite, value })
    }

    fn hash_checksums(self, parts: &[&Part]) -> Option<Vec<u8>> {
        let mut hasher = Hasher::new(self);
        for part in parts {
            hasher.update(self.value_in(part)?);
        }
        Some(hasher.finish())
    }

    fn combine_crcs(self, parts: &[&Part]) -> Option<Vec<u8>> {
        let crc = self.crc()?;

        // The CRC of no data is 0 with all three algorithms.
        let mut combined = 0;
        for part in parts {
            let big_endian = self.value_in(part)?;
            let part_crc = big_endian.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
            combined = crc_fast::checksum_combine(crc.algorithm, combined, part_crc, part.size);
        }
        Some(crc.encode(combined))
    }

    fn value_in(self, part: &Part) -> Option<&[u8]> {
        match &part.checksum {
            Some(checksum) if checksum.algorithm == self.algorithm => Some(&checksum.value),
            _ => None,
        }
    }
}

enum Hasher {
    Crc(Box<crc_fast::Digest>, Crc),
    Sha(Box<Context>),
}

impl Hasher {
    fn new(kind: ChecksumKind) -> Self {
        match (kind.crc(), kind.algorithm) {
            (Some(crc), _) => Self::Crc(crc_fast::Digest::new(crc.algorithm).into(), crc),
            (None, Algorithm::Sha1) => Self::Sha(Context::new(&SHA1_FOR_LEGACY_USE_ONLY).into()),
            (None, _) => Self::Sha(Context::new(&SHA256).into()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc(digest, _) => crc_fast::Digest::update(digest, bytes),
            Self::Sha(sha) => sha.update(bytes),
        }
    }

    fn finish(self) -> Vec<u8> {
        match self {
            Self::Crc(digest, crc) => crc.encode(crc_fast::Digest::finalize(&digest)),
            Self::Sha(sha) => sha.finish().as_ref().to_vec(),
        }
    }
}

/// The digests of a whole body, which match all that the client has sent.
#[derive(Clone)]
pub(crate) struct VerifiedDigests {
    pub md5: [u8; MD5_BYTES],
    pub checksum: Option<Checksum>,
}

impl VerifiedDigests {
    pub fn data(&self, extent: Extent) -> ObjectData {
        ObjectData { extent, md5: self.md5, checksum: self.checksum.clone() }
    }

    pub fn etag(&self) -> QuotedEtag {
        QuotedEtag(Etag { md5: self.md5, parts: NO_PARTS })
    }

    pub fn response(&self) -> Response {
        Response::ok().header("etag", self.etag()).checksum(self.checksum.as_ref(), NO_PARTS)
    }
}

/// Computes the digests that are stored with data, and compares them with those that the client has sent.
pub struct Digests {
    md5: Md5,
    hasher: Option<(ChecksumKind, Hasher)>,
    expected_md5: Option<Vec<u8>>,
    /// The client's checksum, in base64.
    pub(crate) expected_checksum: Option<String>,
}

impl Digests {
    pub(crate) fn new(kind: Option<ChecksumKind>) -> Self {
        Self {
            md5: Md5::new(),
            hasher: kind.map(|kind| (kind, Hasher::new(kind))),
            expected_md5: None,
            expected_checksum: None,
        }
    }

    /// Expects only what `Content-MD5` says.
    pub(crate) fn from_content_md5(request: &Request, kind: Option<ChecksumKind>) -> Result<Self> {
        let Some(text) = request.header("content-md5") else { return Ok(Self::new(kind)) };

        match BASE64_STANDARD.decode(text) {
            Ok(md5) if md5.len() == MD5_BYTES => Ok(Self { expected_md5: Some(md5), ..Self::new(kind) }),
            _ => Err(ErrorCode::InvalidDigest.error("Content-MD5 is not an MD5 in base64")),
        }
    }

    /// Expects all that the headers say. If the data is a part, `upload_kind` is the checksum that its upload requires.
    pub fn from_headers(request: &Request, upload_kind: Option<ChecksumKind>) -> Result<Self> {
        let sent = ChecksumHeader::find(request)?;
        let sdk_kind = ChecksumKind::named_in(request, "x-amz-sdk-checksum-algorithm")?;
        let announcements = [
            upload_kind,
            sent.map(|header| header.kind).or(sdk_kind),
            ChecksumKind::named_in(request, "x-amz-trailer")?,
            ChecksumKind::named_in(request, "x-amz-checksum-algorithm")?,
        ];

        let mut kinds = announcements.into_iter().flatten();
        let kind = kinds.next();
        let all_agree = kinds.all(|other| Some(other) == kind);
        ensure(all_agree, ErrorCode::InvalidRequest, "the checksum is of another kind than announced")?;

        let mut digests = Self::from_content_md5(request, kind)?;
        digests.expected_checksum = sent.map(|header| header.value.to_owned());
        Ok(digests)
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        if let Some((_, hasher)) = &mut self.hasher {
            hasher.update(bytes);
        }
    }

    pub(crate) fn finish(self) -> Result<VerifiedDigests> {
        let md5: [u8; MD5_BYTES] = self.md5.finalize().into();
        if let Some(expected) = self.expected_md5 {
            ensure(expected == md5, ErrorCode::BadDigest, "the data does not fit its Content-MD5")?;
        }

        let checksum = self.hasher.map(|(kind, hasher)| Checksum {
            algorithm: kind.algorithm,
            is_composite: false,
            value: hasher.finish(),
        });
        if let Some(expected) = self.expected_checksum {
            let matches = checksum.as_ref().is_some_and(|checksum| encode(checksum, NO_PARTS) == expected);
            ensure(matches, ErrorCode::BadDigest, "the data does not fit its checksum")?;
        }

        Ok(VerifiedDigests { md5, checksum })
    }
}

/// Encodes a checksum for clients. A composite one ends in the number of its parts.
pub(crate) fn encode(checksum: &Checksum, parts: u32) -> String {
    let text = BASE64_STANDARD.encode(&checksum.value);
    if checksum.is_composite && parts > 0 { format!("{text}-{parts}") } else { text }
}

pub(crate) fn type_name(checksum: &Checksum) -> &'static str {
    if checksum.is_composite { "COMPOSITE" } else { "FULL_OBJECT" }
}

impl Response {
    pub fn checksum(self, checksum: Option<&Checksum>, parts: u32) -> Self {
        if let Some(checksum) = checksum
            && let Some(kind) = ChecksumKind::of(checksum)
        {
            return self.header(kind.header, encode(checksum, parts));
        }
        self
    }

    pub fn checksum_type(self, checksum: Option<&Checksum>) -> Self {
        self.optional_header("x-amz-checksum-type", checksum.map(type_name))
    }
}

impl XmlWriter {
    pub(crate) fn checksum(&mut self, checksum: Option<&Checksum>, parts: u32) {
        if let Some(checksum) = checksum
            && let Some(kind) = ChecksumKind::of(checksum)
        {
            self.element(kind.element, encode(checksum, parts));
        }
    }

    pub(crate) fn checksum_algorithm_and_type(&mut self, checksum: Option<&Checksum>) {
        let Some(checksum) = checksum else { return };

        self.optional("ChecksumAlgorithm", ChecksumKind::of(checksum).map(|kind| kind.name));
        self.element("ChecksumType", type_name(checksum));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(kind: ChecksumKind, bytes: &[u8]) -> Option<Checksum> {
        let mut digests = Digests::new(Some(kind));
        digests.update(bytes);
        digests.finish().unwrap().checksum
    }

    #[test]
    fn each_gives_its_published_check_value() {
        let found = KINDS.map(|kind| hex::encode(sum(kind, b"123456789").unwrap().value));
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
            let parts = pieces.map(|piece| Part {
                size: piece.len() as u64,
                checksum: sum(kind, piece),
                ..Part::default()
            });

            let whole = if kind.is_crc() { sum(kind, &data) } else { None };
            assert_eq!(kind.combine(ChecksumType::FullObject, &parts.each_ref()), whole);

            let sums = parts.iter().flat_map(|part| part.checksum.clone().unwrap().value).collect::<Vec<_>>();
            let composite = kind.combine(ChecksumType::Composite, &parts.each_ref()).unwrap();
            assert_eq!(composite.value, sum(kind, &sums).unwrap().value);
        }
    }
}
