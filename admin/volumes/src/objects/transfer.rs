//! Streams an object's data from or to a file. A pipe may block for long, so a thread of its own serves the file, while the
//! caller's thread keeps the gateway's connections and reservations alive.

use super::batch::unless_present;
use super::{ObjectLookup, ObjectPath, ObjectSummary};
use crate::master_key::MasterKeySource;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Bar, Context, ProgressEvent};
use admin_cluster::error::{at, doing};
use admin_cluster::operation::{ApplyResult, Operation, Outcome, PlanResult, Planned, RequiredRole, require};
use admin_cluster::plan::Plan;
use admin_cluster::units::ByteSize;
use clap::Args;
use md5::{Digest, Md5};
use meta::txn::AdminError;
use placement::files::Kind;
use s3_crypto::{DataKey, KeyWrapper};
use s3_gateway::{KeyError, ObjectWriter};
use s3_protocol::{
    Condition, Details, ENCRYPTION, Entry, Error as Refusal, Etag, ObjectData, Op, PART_BYTES_MAX,
    StoredVersion, VersionId, Versioning,
};
use schemars::JsonSchema;
use serde::Deserialize;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use support_os::Stop;
use support_os::process::spawn_thread;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

const CHUNK_BYTES: usize = 256 << 10;
const QUEUED_CHUNKS_MAX: usize = 4;
/// How often a transfer looks whether it is cancelled.
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);
const CONTENT_TYPE_BYTES_MAX: usize = 255;

fn standard_stream() -> PathBuf {
    "-".into()
}

/// Runs a transfer until it ends or is cancelled.
fn run<T>(
    store: &Store,
    stop: &Stop,
    work: impl AsyncFnOnce(s3_gateway::Store) -> Result<T, Error>,
) -> Result<T, Error> {
    store.client.block_on(async |gateway| {
        let mut work = pin!(work(gateway));
        loop {
            let slice = timeout(CANCEL_INTERVAL, &mut work).await;
            // Ctrl-C also ends the program that feeds a pipe, which must not pass for the end of the data.
            stop.check()?;
            if let Ok(result) = slice {
                return result;
            }
        }
    })
}

/// The data of an upload, with the length and the digest of what has arrived.
struct Source {
    /// An empty chunk is the end.
    chunks: mpsc::Receiver<io::Result<Vec<u8>>>,
    size: u64,
    md5: Md5,
}

/// Reads a file on another thread.
fn read_in_background(file: File) -> Result<Source, Error> {
    let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
    spawn_thread("object-source", move || {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            let result = (&file).take(CHUNK_BYTES as u64).read_to_end(&mut chunk);

            let is_last = !matches!(result, Ok(1..));
            if sender.blocking_send(result.map(|_| chunk)).is_err() || is_last {
                return;
            }
        }
    })?;
    Ok(Source { chunks, size: 0, md5: Md5::new() })
}

/// Stores an object of at most 5 GiB. Over HTTP its data is the request's body.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Put {
    /// The file, or - for standard input.
    #[serde(skip, default = "standard_stream")]
    pub source: PathBuf,
    #[command(flatten)]
    #[serde(flatten)]
    pub path: ObjectPath,
    /// The data's exact length. Nothing is stored if another amount arrives.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| text.parse().map(|ByteSize(bytes)| bytes))]
    pub size: Option<u64>,
    /// The media type that S3's clients get with the object.
    #[arg(long, value_name = "TYPE")]
    pub content_type: Option<String>,
    /// Fail if the object exists.
    #[arg(long)]
    #[serde(default)]
    pub no_replace: bool,
    /// With --no-replace, succeed all the same if the object has exactly this data, so that an upload can be repeated. The size must be known.
    #[arg(long, requires = "no_replace")]
    #[serde(default)]
    pub accept_identical: bool,
    #[command(flatten)]
    #[serde(skip)]
    pub keys: MasterKeySource,
}

pub struct PlannedUpload {
    found: ObjectLookup,
    size: Option<u64>,
    /// The object may have this data already, so the data is only compared.
    is_comparison: bool,
}

/// The key of a new object, and its sealed form.
struct NewKey {
    key: DataKey,
    sealed: Vec<u8>,
}

impl ObjectLookup {
    /// Creates a key if the bucket encrypts by default.
    fn create_key(&self, source: &MasterKeySource, context: &dyn Context) -> Result<Option<NewKey>, Error> {
        if self.reply.document(ENCRYPTION).is_none() {
            return Ok(None);
        }

        let masters = source.read(context)?;
        let created = self.store.client.block_on(async |gateway| -> Result<NewKey, KeyError> {
            let store_key = gateway.current_store_key(&masters).await?;
            let key = DataKey::generate()?;
            Ok(NewKey { sealed: key.seal(KeyWrapper::Store(&store_key))?, key })
        });
        created.map(Some).map_err(|why| self.store.key_error(why))
    }

    /// Opens the object's key if it has one.
    fn open_key(&self, source: &MasterKeySource, context: &dyn Context) -> Result<Option<DataKey>, Error> {
        let sealed = self.reply.object.as_ref().and_then(|object| object.details.header(Details::SEALED_KEY));
        let Some(sealed) = sealed else { return Ok(None) };

        let masters = source.read(context)?;
        let opened =
            self.store.client.block_on(async |gateway| gateway.open_data_key(sealed, &masters).await);
        opened.map(Some).map_err(|why| self.store.key_error(why))
    }
}

/// Data that is written, and not yet visible.
struct StagedData {
    writer: ObjectWriter,
    size: u64,
    md5: [u8; 16],
    sealed_key: Option<Vec<u8>>,
}

impl PlannedUpload {
    /// The leader checks the quotas at the commit. This spares the transfer, and bounds what is staged.
    fn check_fits(&self, size: u64) -> Result<(), Error> {
        require(size <= PART_BYTES_MAX, "upload more than 5 GiB at once", "use an S3 client")?;
        self.found.check_room(size)
    }

    /// Reads the next chunk, and refuses data of another length than was announced. An empty chunk is the end.
    async fn receive(&self, source: &mut Source, bar: &Bar) -> Result<Vec<u8>, Error> {
        let chunk = source.chunks.recv().await.ok_or(Error::Interrupted)?.map_err(doing("read the data"))?;
        source.size += chunk.len() as u64;
        source.md5.update(&chunk);

        let size = source.size;
        if let Some(expected) = self.size
            && (size > expected || (chunk.is_empty() && size < expected))
        {
            let why = format!("{size} bytes came, but its size is {expected}");
            return Err(Error::refused(format!("store {}", self.found.label()), why));
        }

        bar.report(ProgressEvent::Position(size));
        Ok(chunk)
    }

    /// Reads all data, and stores none.
    async fn etag_of(&self, mut source: Source, bar: &Bar) -> Result<Etag, Error> {
        while !self.receive(&mut source, bar).await?.is_empty() {}
        Ok(Etag { md5: source.md5.finalize().into(), parts: 0 })
    }

    async fn stage(
        &self,
        gateway: s3_gateway::Store,
        mut source: Source,
        key: Option<NewKey>,
        bar: &Bar,
    ) -> Result<StagedData, Error> {
        let failed = |why| self.found.store.error_for(why);
        let (key, sealed_key) = key.map(|new| (new.key, new.sealed)).unzip();
        let mut writer =
            gateway.writer_with_key(self.size.unwrap_or(PART_BYTES_MAX), key, 0).await.map_err(failed)?;

        loop {
            let chunk = self.receive(&mut source, bar).await?;
            if chunk.is_empty() {
                return Ok(StagedData {
                    writer,
                    size: source.size,
                    md5: source.md5.finalize().into(),
                    sealed_key,
                });
            }

            self.check_fits(source.size)?;
            writer.write(&chunk).await.map_err(failed)?;
        }
    }
}

fn exists(found: &ObjectLookup) -> Error {
    AdminError::Exists { kind: "object", name: found.label() }.into()
}

impl Put {
    fn known_size(&self) -> Result<Option<u64>, Error> {
        if self.source == standard_stream() {
            return Ok(self.size);
        }

        let metadata = self.source.metadata().map_err(at("read", &self.source))?;
        require(!metadata.is_dir(), "upload a directory", "name a file, or use an S3 client")?;
        Ok(self.size.or(metadata.is_file().then_some(metadata.len())))
    }

    fn open(&self, context: &dyn Context) -> io::Result<File> {
        if self.source == standard_stream() {
            context.input()
        } else {
            File::options().read(true).open(&self.source)
        }
    }

    /// The object that is in the way, if it has this data and that is accepted.
    fn identical_object(&self, found: &ObjectLookup, etag: Etag) -> Result<Entry, Error> {
        let present = if self.accept_identical { found.sibling(None)? } else { None };
        present.map(|object| object.entry).filter(|entry| entry.etag == etag).ok_or_else(|| exists(found))
    }

    fn commit(
        &self,
        found: &ObjectLookup,
        StagedData { writer, size, md5, sealed_key }: StagedData,
    ) -> Result<Entry, Error> {
        let etag = Etag { md5, parts: 0 };
        let mut details = Details::default();
        details.set_header("content-type", self.content_type.as_deref().map(str::as_bytes));
        details.set_header(Details::SEALED_KEY, sealed_key.as_deref());

        let put = |extent| Op::Put {
            name: found.name.clone(),
            data: ObjectData { extent, md5, checksum: None },
            details,
            condition: if self.no_replace { unless_present() } else { Condition::default() },
        };

        match found.store.client.block_on(async |_| writer.commit(put).await) {
            Ok(StoredVersion { version, modified_ms, .. }) => Ok(Entry {
                key: found.name.key.clone(),
                version,
                is_latest: true,
                size,
                modified_ms,
                etag,
                ..Entry::default()
            }),
            // An earlier attempt may have ended while this one ran.
            Err(Refusal::PreconditionFailed) => self.identical_object(found, etag),
            Err(why) => Err(found.store.error_for(why)),
        }
    }
}

impl Operation for Put {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = PlannedUpload;
    type Reply = ObjectSummary;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        if let Some(text) = &self.content_type {
            let is_valid = text.len() <= CONTENT_TYPE_BYTES_MAX
                && text.contains('/')
                && text.chars().all(|c| c == ' ' || c.is_ascii_graphic());
            require(is_valid, "use that content type", "write it like image/png")?;
        }

        let store = Store::to_change(cluster, self.path.store.as_deref(), "put an object into")?;
        let found = self.path.look_up(store, None)?;
        let size = self.known_size()?;

        // The ETag of an object that came in parts says nothing of its data as a whole.
        let may_be_identical = found.entry().is_ok_and(|old| Some(old.size) == size && old.etag.parts == 0);
        let is_comparison = self.no_replace && self.accept_identical && may_be_identical;
        let upload = PlannedUpload { found, size, is_comparison };
        if is_comparison {
            let what = format!("compare the data with {}", upload.found.label());
            return Ok(Planned::Proceed(upload, Plan::with(what, ["it exists, and stays as it is"])));
        }
        upload.check_fits(size.unwrap_or(0))?;

        let found = &upload.found;
        let mut plan =
            Plan::with(format!("store {}", found.label()), ["it appears when all its data has arrived"]);
        match found.entry() {
            Err(_) => {}
            Ok(_) if self.no_replace => return Err(exists(found)),
            Ok(old) if found.bucket.versioning == Versioning::Enabled || old.version != VersionId::NULL => {
                plan.extend(["the present object stays as an old version"]);
            }
            Ok(old) => plan.warn(format!("the present object of {} is replaced", ByteSize(old.size))),
        }
        Ok(Planned::Proceed(upload, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        upload: PlannedUpload,
    ) -> ApplyResult<Self> {
        let found = &upload.found;
        let source = read_in_background(self.open(context).map_err(at("read", &self.source))?)?;
        let stop = context.stop()?;

        if upload.is_comparison {
            let bar = context.bar("comparing", upload.size);
            let etag = run(&found.store, &stop, async |_| upload.etag_of(source, &bar).await);
            bar.report(ProgressEvent::End);

            let entry = self.identical_object(found, etag?)?;
            return Ok(Outcome::new(entry.into(), format!("{} has this data already", found.label())));
        }

        let key = found.create_key(&self.keys, context)?;
        let bar = context.bar("uploading", upload.size);
        let staged = run(&found.store, &stop, async |gateway| upload.stage(gateway, source, key, &bar).await);
        bar.report(ProgressEvent::End);

        // The caller's key may have lost its right meanwhile. That is also the better reason for a transfer that has failed.
        let permitted =
            cluster.volume_to_change(Kind::Store, &found.store.name).map_err(|error| match error {
                Error::Admin { source, .. } => {
                    Error::Admin { what: format!("store {}", found.label()), source }
                }
                other => other,
            });
        let stored = permitted.and(staged).and_then(|staged| self.commit(found, staged));
        found.store.client.release();

        let entry = stored?;
        let text = format!("{} stored: {}", found.label(), ByteSize(entry.size));
        Ok(Outcome::new(entry.into(), text))
    }
}

/// Copies an object out of its bucket. Over HTTP its data is the answer's body.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Get {
    #[command(flatten)]
    #[serde(flatten)]
    pub path: ObjectPath,
    /// A new file, or - for standard output.
    #[serde(skip, default = "standard_stream")]
    pub target: PathBuf,
    /// The version [default: the latest].
    #[arg(long = "version-id", value_name = "ID")]
    pub version: Option<String>,
    #[command(flatten)]
    #[serde(skip)]
    pub keys: MasterKeySource,
}

async fn copy_out(
    found: &ObjectLookup,
    gateway: s3_gateway::Store,
    key: Option<DataKey>,
    mut target: File,
) -> Result<(), Error> {
    let failed = |why| found.store.error_for(why);
    let mut reader = gateway.reader_with_key(&found.reply, 0..found.entry()?.size, key).map_err(failed)?;

    let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(QUEUED_CHUNKS_MAX);
    let (report, outcome) = oneshot::channel();
    let mut write_all = move || {
        while let Some(chunk) = chunks.blocking_recv() {
            target.write_all(&chunk)?;
        }
        io::Result::Ok(())
    };
    spawn_thread("object-target", move || report.send(write_all()))?;

    while let Some(chunk) = reader.next().await.map_err(failed)? {
        // If the thread has ended, its outcome says why.
        if sender.send(chunk.as_ref().to_vec()).await.is_err() {
            break;
        }
    }

    drop(sender);
    outcome.await.map_err(|_| Error::Interrupted)?.map_err(doing("write the data"))
}

impl Get {
    /// The target, unless that is standard output.
    pub fn file(&self) -> Option<&Path> {
        (self.target != standard_stream()).then_some(&self.target)
    }
}

impl Operation for Get {
    const ROLE: RequiredRole = RequiredRole::ClientReader;
    type Subject = ObjectLookup;
    type Reply = ObjectSummary;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        if self.file().is_some_and(Path::exists) {
            let what = format!("write to {}", self.target.display());
            require(self.target.is_file(), &what, "name a new file, or - for standard output")?;
            return Err(at("create", &self.target)(io::ErrorKind::AlreadyExists.into()));
        }

        let store = Store::to_read(cluster, self.path.store.as_deref(), "read an object of")?;
        let found = self.path.look_up(store, self.version.as_deref())?;
        // A browser is told of a missing key before its download begins.
        found.open_key(&self.keys, context)?;

        let plan = Plan::new(
            format!("download {}", found.label()),
            format!("it has {}", ByteSize(found.entry()?.size)),
        );
        Ok(Planned::Proceed(found, plan))
    }

    fn apply(&self, _: &mut Cluster, context: &dyn Context, found: ObjectLookup) -> ApplyResult<Self> {
        let key = found.open_key(&self.keys, context)?;
        let stop = context.stop()?;
        let target = self
            .file()
            .map_or_else(|| context.output(), support_os::paths::create_private)
            .map_err(at("create", &self.target))?;

        if let Err(error) =
            run(&found.store, &stop, async |gateway| copy_out(&found, gateway, key, target).await)
        {
            if let Some(path) = self.file()
                && let Err(why) = std::fs::remove_file(path)
            {
                context.note(&format!("{} is incomplete, and cannot be removed: {why}", path.display()));
            }
            return Err(error);
        }
        Ok(Outcome::new(found.entry()?.clone().into(), format!("{} downloaded", found.label())))
    }
}
