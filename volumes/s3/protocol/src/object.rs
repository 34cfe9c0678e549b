//! Versions, uploads and parts.

use crate::{Error, StoredVersion};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The numbers of versions and uploads that a client may name.
const VALID_IDS: std::ops::Range<u64> = 1..1 << 60;

/// A name and a value.
pub type Tag = (String, String);

/// A version of an object. Later ones have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct VersionId(pub u64);

/// A multipart upload. Later ones have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct UploadId(pub u64);

impl VersionId {
    /// The version of objects that are put while versioning is not enabled.
    pub const NULL: Self = Self(0);
}

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NULL { f.write_str("null") } else { UploadId(self.0).fmt(f) }
    }
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for VersionId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text == "null" {
            return Ok(Self::NULL);
        }

        let UploadId(number) = text.parse()?;
        Ok(Self(number))
    }
}

impl FromStr for UploadId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let number = u64::from_str_radix(text, 16).map_err(|_| Error::Invalid)?;
        let id = Self(number);

        // Each id has only one spelling.
        if !VALID_IDS.contains(&number) || id.to_string() != text {
            return Err(Error::Invalid);
        }
        Ok(id)
    }
}

/// The MD5 of the data, or of the MD5s of its parts. Its text has no quotes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Etag {
    pub md5: [u8; 16],
    /// The number of parts, or 0 for an object that was put at once.
    pub parts: u32,
}

impl fmt::Display for Etag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.md5))?;
        if self.parts > 0 {
            write!(f, "-{}", self.parts)?;
        }
        Ok(())
    }
}

/// The algorithm of a [`Checksum`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Algorithm {
    Crc32,
    Crc32c,
    #[default]
    Crc64Nvme,
    Sha1,
    Sha256,
}

/// The checksum that a client has asked for.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Checksum {
    pub algorithm: Algorithm,
    /// The checksum covers the checksums of the parts, and not the data.
    pub is_composite: bool,
    /// The value is big-endian. It is empty while an upload is incomplete.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
}

/// Who can end a retention early.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum LockMode {
    /// Users with the right to bypass governance can.
    #[default]
    Governance,
    /// No user of S3 can.
    Compliance,
}

/// Protects a version from deletion until a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Retention {
    pub mode: LockMode,
    pub until_ms: u64,
}

/// The metadata that a client supplies for an object.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Details {
    /// The headers that are returned with the object. Their names are in lower case.
    pub headers: Vec<(String, Vec<u8>)>,
    pub tags: Vec<Tag>,
    pub retention: Option<Retention>,
    /// `None` if a legal hold was never set.
    pub legal_hold: Option<bool>,
}

impl Details {
    /// The header with the label of the storage class, unless that is `STANDARD`.
    pub const STORAGE_CLASS: &str = "x-amz-storage-class";
    /// An internal header with the object's key, which is sealed with a store key or with the client's.
    pub const SEALED_KEY: &str = "sealed key";
    /// An internal header without a value: the object has the canned ACL `public-read`.
    pub const PUBLIC_READ: &str = "public read";

    /// Internal headers have a space in their names, so no client can send them and no gateway can return them.
    pub fn is_internal(header: &str) -> bool {
        header.contains(' ')
    }

    pub fn has_internal_headers(&self) -> bool {
        self.headers.iter().any(|(name, _)| Self::is_internal(name))
    }

    pub fn header(&self, wanted: &str) -> Option<&[u8]> {
        let (_, value) = self.headers.iter().find(|(name, _)| name == wanted)?;
        Some(value)
    }

    /// Replaces a header, or removes it if there is no value.
    pub fn set_header(&mut self, name: &str, value: Option<&[u8]>) {
        self.headers.retain(|(other, _)| other != name);
        self.headers.extend(value.map(|value| (name.to_owned(), value.to_vec())));
    }

    pub fn is_encrypted(&self) -> bool {
        self.header(Self::SEALED_KEY).is_some()
    }

    pub fn is_public(&self) -> bool {
        self.header(Self::PUBLIC_READ).is_some()
    }

    pub fn set_public(&mut self, is_public: bool) {
        self.set_header(Self::PUBLIC_READ, is_public.then_some(&[]));
    }
}

/// A change of a version's metadata. Its data and its modification time stay.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VersionChange {
    /// Replaces its tags.
    Tags(Vec<Tag>),
    /// Replaces its retention. The flag bypasses governance.
    Retention(Option<Retention>, bool),
    /// Sets or ends its legal hold.
    LegalHold(bool),
    /// Gives it the canned ACL `public-read`, or `private`.
    PublicRead(bool),
}

/// A version, delete marker or upload, as a listing shows it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    pub key: String,
    pub version: VersionId,
    /// The id of the upload, or of the upload that created this version.
    pub upload: Option<UploadId>,
    /// No version of its key is newer.
    pub is_latest: bool,
    /// The entry is a delete marker.
    pub is_marker: bool,
    pub size: u64,
    /// When the version was put, or when the upload began.
    pub modified_ms: u64,
    pub etag: Etag,
    pub checksum: Option<Checksum>,
}

/// Where a version's data lies. Only gateways read it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DataLocation {
    /// The version's internal number. The version `null` has one too.
    pub number: u64,
    /// The [`Placement`](crate::Placement) of the data. If the version has parts, it only says whether they are encrypted.
    pub address: u64,
}

/// When lifecycle will delete a version.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Expiry {
    pub at_ms: u64,
    /// The rule's id.
    pub rule: String,
}

/// A version, or a delete marker.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Object {
    pub entry: Entry,
    pub details: Details,
    pub content: DataLocation,
    pub expiry: Option<Expiry>,
}

/// A multipart upload.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Upload {
    /// The entry's size is that of the parts so far. Once the upload is complete, this is the version that it became.
    pub entry: Entry,
    /// The metadata that the object will get.
    pub details: Details,
    /// When a lifecycle rule will abort the upload.
    pub expiry: Option<Expiry>,
    /// The result of the upload's completion, which is remembered for a day.
    pub outcome: Option<StoredVersion>,
}

/// A part of an upload, or of the version that it became.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Part {
    /// The number that the client has given the part.
    pub number: u32,
    /// The position of the part's first byte in the version.
    pub offset: u64,
    pub size: u64,
    /// The [`Placement`](crate::Placement) of the data. A part that replaces this one has another address.
    pub address: u64,
    pub modified_ms: u64,
    pub etag: Etag,
    pub checksum: Option<Checksum>,
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EtagMatch {
    /// The wildcard `*`.
    Any,
    /// One of these ETags, without quotes.
    OneOf(Vec<String>),
}

impl EtagMatch {
    pub fn matches(&self, etag: Etag) -> bool {
        match self {
            Self::Any => true,
            Self::OneOf(texts) => texts.contains(&etag.to_string()),
        }
    }
}

/// The preconditions on the version that a change replaces or deletes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Condition {
    /// `If-Match`: the version exists, and its ETag matches.
    pub matches: Option<EtagMatch>,
    /// `If-None-Match`: the version does not exist, or its ETag does not match.
    pub matches_not: Option<EtagMatch>,
    /// The version has this size.
    pub size: Option<u64>,
    /// The version was put in this second since 1970.
    pub modified_s: Option<u64>,
}

impl Condition {
    /// Fails with `NoSuchKey` if the condition needs a version and there is none. A delete marker counts as none.
    pub fn check(&self, current: Option<&Entry>) -> Result<(), Error> {
        let Some(entry) = current.filter(|entry| !entry.is_marker) else {
            let needs_version = self.matches.is_some() || self.size.is_some() || self.modified_s.is_some();
            return if needs_version { Err(Error::NoSuchKey) } else { Ok(()) };
        };

        let holds = self.matches.as_ref().is_none_or(|etags| etags.matches(entry.etag))
            && self.matches_not.as_ref().is_none_or(|etags| !etags.matches(entry.etag))
            && self.size.is_none_or(|size| size == entry.size)
            && self.modified_s.is_none_or(|second| second == entry.modified_ms / 1000);
        if holds { Ok(()) } else { Err(Error::PreconditionFailed) }
    }
}
