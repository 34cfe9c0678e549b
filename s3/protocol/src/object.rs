//! Versions, uploads and parts.

use crate::{Error, Stored};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A name and a value.
pub type Tag = (String, String);

/// A version of an object. Later ones have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct VersionId(pub u64);

/// A multipart upload. Later ones have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct UploadId(pub u64);

impl VersionId {
    /// What is put while versioning is not enabled.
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
        if text == "null" { Ok(Self::NULL) } else { text.parse().map(|UploadId(number)| Self(number)) }
    }
}

impl FromStr for UploadId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let number = u64::from_str_radix(text, 16).ok().filter(|number| (1..1 << 60).contains(number));
        number.map(Self).filter(|id| id.to_string() == text).ok_or(Error::Invalid)
    }
}

/// The MD5 of the data, or of the MD5s of its parts. Its text has no quotes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Etag {
    /// The digest.
    pub md5: [u8; 16],
    /// 0: it was put at once.
    pub parts: u32,
}

impl fmt::Display for Etag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.md5))?;
        if self.parts > 0 { write!(f, "-{}", self.parts) } else { Ok(()) }
    }
}

/// Of a checksum.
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
    /// See there.
    pub algorithm: Algorithm,
    /// It is over the checksums of the parts, and not over the data.
    pub is_composite: bool,
    /// Big-endian. An upload has none yet.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
}

/// Who can end a retention early.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum LockMode {
    /// Whoever has the right to bypass it.
    #[default]
    Governance,
    /// No user of S3.
    Compliance,
}

/// A version cannot be deleted before a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Retention {
    /// See there.
    pub mode: LockMode,
    /// That time.
    pub until_ms: u64,
}

/// What a client says about an object besides its data.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Details {
    /// The headers that come back with it, by their names in lower case.
    pub headers: Vec<(String, Vec<u8>)>,
    /// Its tags.
    pub tags: Vec<Tag>,
    /// See there.
    pub retention: Option<Retention>,
    /// `None`: it was never set.
    pub legal_hold: Option<bool>,
}

/// A change of a version that leaves its data and its time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Replaces its tags.
    Tags(Vec<Tag>),
    /// Replaces its retention. The flag bypasses governance.
    Retention(Option<Retention>, bool),
    /// Sets or ends its legal hold.
    LegalHold(bool),
}

/// A line of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    /// Its key.
    pub key: String,
    /// See there.
    pub version: VersionId,
    /// Of an upload, or of the upload that a version was.
    pub upload: Option<UploadId>,
    /// No version of its key is newer.
    pub is_latest: bool,
    /// It is a delete marker.
    pub is_marker: bool,
    /// Its bytes.
    pub size: u64,
    /// When it was put, or when an upload began.
    pub modified_ms: u64,
    /// See there.
    pub etag: Etag,
    /// See there.
    pub checksum: Option<Checksum>,
}

/// Where a version's data lies. Only gateways read it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Content {
    /// The version's number, which `null` has too.
    pub number: u64,
    /// Unless it has parts.
    pub address: u64,
}

/// When lifecycle will delete a version.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Expiry {
    /// The time.
    pub at_ms: u64,
    /// The rule's id.
    pub rule: String,
}

/// A version, or a delete marker.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Object {
    /// See there.
    pub entry: Entry,
    /// See there.
    pub details: Details,
    /// See there.
    pub content: Content,
    /// See there.
    pub expiry: Option<Expiry>,
}

/// A multipart upload.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Upload {
    /// Its size is that of its parts so far. Once it is complete, this is the version that it became.
    pub entry: Entry,
    /// Those of the object to come.
    pub details: Details,
    /// When it will be aborted, if a rule says so.
    pub expiry: Option<Expiry>,
    /// It is complete. That is remembered for a day.
    pub outcome: Option<Stored>,
}

/// A part of an upload, or of the version that it became.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Part {
    /// As the client has numbered it.
    pub number: u32,
    /// Where it begins in the version.
    pub offset: u64,
    /// Its bytes.
    pub size: u64,
    /// Where they lie. A part that replaces it has another address.
    pub address: u64,
    /// When it was put.
    pub modified_ms: u64,
    /// See there.
    pub etag: Etag,
    /// See there.
    pub checksum: Option<Checksum>,
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Match {
    /// `*`.
    Any,
    /// One of these ETags, without quotes.
    OneOf(Vec<String>),
}

impl Match {
    /// Whether a version with this ETag is meant.
    pub fn fits(&self, etag: Etag) -> bool {
        match self {
            Self::Any => true,
            Self::OneOf(texts) => texts.contains(&etag.to_string()),
        }
    }
}

/// What has to hold of the version that a change replaces or deletes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Condition {
    /// It is there, and fits.
    pub matches: Option<Match>,
    /// It is not there, or does not fit.
    pub matches_not: Option<Match>,
    /// It has this size.
    pub size: Option<u64>,
    /// It was put in this second since 1970.
    pub modified_s: Option<u64>,
}

impl Condition {
    /// `NoSuchKey` if it needs a version and there is none. A delete marker is none.
    pub fn check(&self, found: Option<&Entry>) -> Result<(), Error> {
        let Some(entry) = found.filter(|entry| !entry.is_marker) else {
            let needs_one = self.matches.is_some() || self.size.is_some() || self.modified_s.is_some();
            return if needs_one { Err(Error::NoSuchKey) } else { Ok(()) };
        };
        let holds = self.matches.as_ref().is_none_or(|it| it.fits(entry.etag))
            && self.matches_not.as_ref().is_none_or(|it| !it.fits(entry.etag))
            && self.size.is_none_or(|size| size == entry.size)
            && self.modified_s.is_none_or(|second| second == entry.modified_ms / 1000);
        if holds { Ok(()) } else { Err(Error::PreconditionFailed) }
    }
}
