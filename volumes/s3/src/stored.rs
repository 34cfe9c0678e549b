//! The records in a store's blobs. They are encoded by position, and **never change**.
//!
//! Each has the name of the protocol's type that it stores, and is a type of its own. So a message can change without touching what
//! is stored, and a field that is added there does not compile here until somebody decides how it is kept. A later version of a
//! record follows it in the same blob, where earlier releases do not look. If they must not overlook it, it needs an incompatible
//! `volume::Migration`.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A value that has a stored form.
pub(crate) trait Record: Sized {
    type Stored: Serialize + DeserializeOwned;

    fn store(&self) -> Self::Stored;
    fn load(stored: Self::Stored) -> Self;
}

pub(crate) fn encode(value: &impl Record) -> volume::Result<Vec<u8>> {
    Ok(volume::codec::encode(&value.store())?)
}

pub(crate) fn decode<T: Record>(bytes: &[u8]) -> Option<T> {
    volume::codec::decode(bytes).map(T::load)
}

/// Declares stored forms, and their conversions field by field.
///
/// `impl` implements [`Record`] from two expressions. The other rules use it: `unchanged` for types that are stored as they are,
/// `numbers` for ids, and `enum` and `struct` for copies of the protocol's types.
macro_rules! stored {
    (impl $own:ty => $stored:ty, |$value:ident| $store:expr, $load:expr) => {
        impl Record for $own {
            type Stored = $stored;

            fn store(&self) -> $stored {
                let $value = self;
                $store
            }

            fn load($value: $stored) -> Self {
                $load
            }
        }
    };
    (unchanged $($own:ty),*) => { $(stored!(impl $own => $own, |value| value.to_owned(), value);)* };
    (numbers $($name:ident),*) => { $(stored!(impl s3_protocol::$name => u64, |id| id.0, Self(id));)* };
    ($(enum $name:ident { $($variant:ident),* })*) => {$(
        #[derive(Serialize, Deserialize)]
        pub(crate) enum $name { $($variant),* }

        stored!(impl s3_protocol::$name => $name, |value|
            match value { $(Self::$variant => $name::$variant),* },
            match value { $($name::$variant => Self::$variant),* });
    )*};
    ($(struct $name:ident { $($field:ident: $kind:ty),* $(,)? })*) => {$(
        #[derive(Serialize, Deserialize)]
        pub(crate) struct $name { $($field: $kind),* }

        stored!(impl s3_protocol::$name => $name, |value|
            $name { $($field: value.$field.store()),* },
            Self { $($field: Record::load(value.$field)),* });
    )*};
}

stored!(unchanged bool, u8, u32, u64, [u8; 16], String);
stored!(numbers BucketId, VersionId, UploadId);

stored! {
    enum Algorithm { Crc32, Crc32c, Crc64Nvme, Sha1, Sha256 }
    enum LockMode { Governance, Compliance }
    enum Versioning { Off, Enabled, Suspended }
}

stored! {
    // The column `facts` has an ETag and an optional checksum. The bytes of a storage class may follow.
    struct Etag { md5: [u8; 16], parts: u32 }
    struct Checksum { algorithm: Algorithm, is_composite: bool, value: Vec<u8> }

    // The column `details`. A number may follow: `ObjectRow::retained_since_ms`.
    struct Details {
        headers: Vec<(String, Vec<u8>)>,
        tags: Vec<(String, String)>,
        retention: Option<Retention>,
        legal_hold: Option<bool>,
    }
    struct Retention { mode: LockMode, until_ms: u64 }

    // The table `buckets`.
    struct Bucket {
        id: u64,
        name: String,
        owner: String,
        created_ms: u64,
        versioning: Versioning,
        is_lockable: bool,
        default_retention: Option<DefaultRetention>,
        quota: Quota,
        usage: Usage,
    }
    struct DefaultRetention { mode: LockMode, count: u32, is_years: bool }
    struct Quota { bytes: Option<u64>, objects: Option<u64> }
    struct Usage { objects: u64, bytes: u64, uploads: u64, upload_bytes: u64 }

    // The table `rules` has lists of these.
    struct Rule {
        id: String,
        prefix: String,
        tags: Vec<(String, String)>,
        size_above: Option<u64>,
        size_below: Option<u64>,
        expire_days: Option<u32>,
        expire_at_ms: Option<u64>,
        removes_lone_markers: bool,
        old_days: Option<u32>,
        old_kept: u32,
        abort_days: Option<u32>,
    }

    // The table `completed` has an entry and its outcome.
    struct Entry {
        key: String,
        version: u64,
        upload: Option<u64>,
        is_latest: bool,
        is_marker: bool,
        size: u64,
        modified_ms: u64,
        etag: Etag,
        checksum: Option<Checksum>,
    }
    struct StoredVersion { version: u64, modified_ms: u64, expiry: Option<Expiry> }
    struct Expiry { at_ms: u64, rule: String }
}

impl<T: Record> Record for Option<T> {
    type Stored = Option<T::Stored>;

    fn store(&self) -> Self::Stored {
        self.as_ref().map(T::store)
    }

    fn load(stored: Self::Stored) -> Self {
        stored.map(T::load)
    }
}

impl<T: Record> Record for Vec<T> {
    type Stored = Vec<T::Stored>;

    fn store(&self) -> Self::Stored {
        self.iter().map(T::store).collect()
    }

    fn load(stored: Self::Stored) -> Self {
        stored.into_iter().map(T::load).collect()
    }
}

impl<A: Record, B: Record> Record for (A, B) {
    type Stored = (A::Stored, B::Stored);

    fn store(&self) -> Self::Stored {
        (self.0.store(), self.1.store())
    }

    fn load((first, second): Self::Stored) -> Self {
        (A::load(first), B::load(second))
    }
}
