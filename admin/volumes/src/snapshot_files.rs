//! Reads one file or object from a volume's snapshot. That needs no leader, changes nothing, and works on a standby and in the trash.

use crate::leader::printable;
use crate::master_key::MasterKeySource;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Bar, Context, ProgressEvent};
use admin_cluster::data::lost::LossFinder;
use admin_cluster::data::source::ExportSource;
use admin_cluster::data::transfer::{TransferOptions, read_range};
use admin_cluster::error::{at, doing};
use admin_operations::offline::{self, LOOKUP_LIMIT};
use files_gateway::lookup::{DirectoryEntry, ENTRIES_MAX, FileMap, Found, LookUp, Piece};
use placement::Image;
use placement::files::Kind;
use placement::layers::Snapshot;
use s3_crypto::{DataKey, KeyRing, PackageSpan};
use schemars::JsonSchema;
use serde::Serialize;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::ops::Range;
use std::path::Path;
use support_os::Stop;

/// How many packages of an encrypted object are read and opened at once.
const PACKAGES_AT_ONCE: u64 = 128;

/// What was found under a path.
#[derive(Serialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Fetched {
    /// A file or an object, which was copied.
    File {
        /// Its length in bytes.
        size_bytes: u64,
    },
    /// A directory, a bucket or a folder, which is only listed.
    Directory {
        /// Its entries, in the order of their names.
        entries: Vec<ListedEntry>,
        /// Whether it has more entries than are listed.
        more: bool,
    },
}

/// An entry of a directory.
#[derive(Serialize, JsonSchema)]
pub struct ListedEntry {
    /// Its name. That of a directory ends with a slash.
    pub name: String,
    /// Its length in bytes. Null for a directory.
    pub size_bytes: Option<u64>,
    /// When it was last written, in milliseconds since 1970. Null for a bucket or a folder.
    pub modified_ms: Option<u64>,
}

impl From<DirectoryEntry> for ListedEntry {
    fn from(entry: DirectoryEntry) -> Self {
        let slash = if entry.size.is_none() { "/" } else { "" };
        Self { name: printable(&entry.name) + slash, size_bytes: entry.size, modified_ms: entry.modified_ms }
    }
}

/// A path in a volume's snapshot.
pub struct SnapshotPath<'a> {
    pub image: &'a Image,
    pub kind: Kind,
    pub snapshot: &'a Snapshot,
    /// In a store that is `BUCKET/KEY`.
    pub path: &'a [u8],
}

impl SnapshotPath<'_> {
    /// Copies a file into the new file `target`, or else to the context's output. Lists a directory.
    pub fn fetch(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        target: Option<&Path>,
        keys: &MasterKeySource,
    ) -> Result<Fetched, Error> {
        // While the snapshot is open, nothing prunes it.
        let source = ExportSource::of_snapshot(cluster, self.image, self.snapshot, None)?;
        let fetched = self.fetch_from(&source, cluster, context, target, keys);
        source.finish(cluster, fetched)
    }

    fn fetch_from(
        &self,
        source: &ExportSource,
        cluster: &mut Cluster,
        context: &dyn Context,
        target: Option<&Path>,
        keys: &MasterKeySource,
    ) -> Result<Fetched, Error> {
        let map = match self.look_up(cluster, 0)? {
            Found::File(map) => map,
            Found::Directory(entries) => {
                let more = entries.len() > ENTRIES_MAX;
                let entries = entries.into_iter().take(ENTRIES_MAX).map(ListedEntry::from).collect();
                return Ok(Fetched::Directory { entries, more });
            }
            Found::Other(kind) => return Err(self.refusal(format!("it is a {}", printable(kind.as_bytes())))),
            Found::Nothing => return Err(Error::not_found("path", self.label())),
        };
        let size_bytes = map.size;
        let key = self.open_key(cluster, context, &map, keys)?;

        let file = match target {
            Some(path) => support_os::paths::create_private(path).map_err(at("create", path))?,
            None => context.output().map_err(doing("write the data"))?,
        };
        let bar = context.bar("reading", Some(size_bytes));
        let stop = context.stop()?;
        let output = Output { file, is_new_file: target.is_some(), position: 0, bar: &bar };
        let copied = Copier { path: self, source, cluster, stop: &stop, key, output }.copy(map);
        bar.report(ProgressEvent::End);

        // A part of the file must not pass for the whole.
        if let Some(path) = target.filter(|_| copied.is_err())
            && let Err(why) = std::fs::remove_file(path)
        {
            context.note(&format!("{} is incomplete, and cannot be removed: {why}", path.display()));
        }
        copied.map(|()| Fetched::File { size_bytes })
    }

    fn spec(&self) -> String {
        format!("{}@{}", self.image.name, self.snapshot.name)
    }

    fn label(&self) -> String {
        format!("{}:{}", self.spec(), printable(self.path))
    }

    fn refusal(&self, why: impl Into<String>) -> Error {
        Error::refused(format!("get {}", self.label()), why.into())
    }

    fn look_up(&self, cluster: &mut Cluster, from: u64) -> Result<Found, Error> {
        let look_up: LookUp = match self.kind {
            Kind::FileSystem => files_gateway::lookup::look_up,
            Kind::Store => s3_gateway::look_up,
        };
        let found =
            offline::read(cluster, &self.spec(), LOOKUP_LIMIT, |device| look_up(device, self.path, from))?;

        // The database was opened by a name. The addresses of another volume would give another file's bytes.
        if cluster.image(&self.image.name)?.id != self.image.id {
            return Err(Error::Changed { what: format!("image {}", self.image.name) });
        }
        Ok(found)
    }

    fn open_key(
        &self,
        cluster: &Cluster,
        context: &dyn Context,
        map: &FileMap,
        keys: &MasterKeySource,
    ) -> Result<Option<DataKey>, Error> {
        let Some(encryption) = &map.encryption else { return Ok(None) };

        let store_keys = offline::read(cluster, &self.spec(), LOOKUP_LIMIT, s3_gateway::store_keys_on)?;
        let ring = KeyRing { given: keys.read(context)?, store_keys };
        ring.open(&encryption.sealed_key).map(Some).map_err(|why| self.refusal(why))
    }
}

/// Takes a file's bytes in order.
struct Output<'a> {
    file: File,
    /// It can have holes, unlike a pipe.
    is_new_file: bool,
    position: u64,
    bar: &'a Bar,
}

impl Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.position += bytes.len() as u64;
        self.bar.report(ProgressEvent::Position(self.position));
        self.file.write_all(bytes)
    }

    /// Fills in zeroes up to this offset.
    fn skip_to(&mut self, offset: u64) -> io::Result<()> {
        let gap = offset.saturating_sub(self.position);
        self.position += gap;

        if self.is_new_file && gap > 0 {
            self.file.set_len(self.position)?;
            self.file.seek(io::SeekFrom::End(0)).map(drop)
        } else {
            io::copy(&mut io::repeat(0).take(gap), &mut self.file).map(drop)
        }
    }

    fn finish(mut self, size: u64) -> io::Result<()> {
        self.skip_to(size)?;
        if self.is_new_file { self.file.sync_all() } else { Ok(()) }
    }
}

struct Copier<'a> {
    path: &'a SnapshotPath<'a>,
    source: &'a ExportSource,
    cluster: &'a mut Cluster,
    stop: &'a Stop,
    key: Option<DataKey>,
    output: Output<'a>,
}

impl Copier<'_> {
    fn copy(mut self, mut map: FileMap) -> Result<(), Error> {
        loop {
            self.copy_pieces(&map)?;
            let Some(next) = map.next else { break };
            let Found::File(rest) = self.path.look_up(self.cluster, next)? else {
                return Err(Error::Changed { what: self.path.label() });
            };
            map = rest;
        }
        self.output.finish(map.size).map_err(doing("write the data"))
    }

    fn lost(&self) -> Error {
        self.path.refusal("a part of it is lost here: try another point")
    }

    fn copy_pieces(&mut self, map: &FileMap) -> Result<(), Error> {
        let mut addresses = Vec::new();
        for Piece { len, address, .. } in &map.pieces {
            let address = address.ok_or_else(|| self.lost())?;
            addresses.push(address..address + len);
        }
        self.require_stored(addresses.clone())?;

        for (index, (piece, addresses)) in map.pieces.iter().zip(addresses).enumerate() {
            self.output.skip_to(piece.offset).map_err(doing("write the data"))?;
            match map.encryption.as_ref().and_then(|encryption| encryption.parts.get(index)) {
                Some(part) => self.decrypt(*part, addresses)?,
                None => {
                    let bar = Bar::hidden();
                    let pace = TransferOptions::new(&bar, self.stop);
                    read_range(self.cluster, self.source.open, addresses, pace, |bytes| {
                        self.output.write(bytes)
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Data that the cluster has given up reads as zeroes, which must not pass for the file's.
    fn require_stored(&mut self, mut addresses: Vec<Range<u64>>) -> Result<(), Error> {
        addresses.sort_by_key(|range| range.start);

        let mut finder = LossFinder::new(self.cluster, self.source.view(), self.stop)?;
        for range in addresses {
            if !finder.lost_at(self.cluster, range)?.is_empty() {
                return Err(self.lost());
            }
        }
        Ok(())
    }

    /// Copies one part. `addresses` begin where its ciphertext does, and have the length of its data.
    fn decrypt(&mut self, part: u32, addresses: Range<u64>) -> Result<(), Error> {
        let key = self.key.as_ref().ok_or_else(|| self.path.refusal("its key is unknown"))?;
        let size = addresses.end - addresses.start;
        let bar = Bar::hidden();

        let mut rest = PackageSpan { part, size, wanted: 0..size };
        while !rest.wanted.is_empty() {
            let packages = rest.split_off_front(PACKAGES_AT_ONCE);
            let stored = packages.stored_range();
            let stored = addresses.start + stored.start..addresses.start + stored.end;

            let mut bytes = Vec::new();
            let pace = TransferOptions::new(&bar, self.stop);
            read_range(self.cluster, self.source.open, stored, pace, |read| bytes.write_all(read))?;

            let data = packages.open(key, &mut bytes).map_err(|why| self.path.refusal(why.to_string()))?;
            self.output.write(&bytes[data]).map_err(doing("write the data"))?;
        }
        Ok(())
    }
}
