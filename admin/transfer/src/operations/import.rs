//! A disk's bytes become an image, or a stream or a difference of Ceph becomes a snapshot.

use crate::stream::format::{self, Reader, StreamSummary, is_stream};
use crate::stream::rbd::{self, RbdDiff};
use crate::stream::receive::{self, Changes, StreamTarget, Takeover};
use admin_cluster::cluster::Cluster;
use admin_cluster::cluster::names::new_image;
use admin_cluster::context::{Bar, Context, ProgressEvent};
use admin_cluster::data::transfer::{
    self, DEFAULT_DEPTH, ImportSource, InterruptibleReader, OnOverflow, TransferOptions, TransferStats,
    read_full,
};
use admin_cluster::error::StreamError;
use admin_cluster::formats::{ContainerFormat, HEAD_BYTES, VHD_FOOTER_BYTES};
use admin_cluster::operation::fields::{self, DEPTH_MAX};
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Flow, Operation, Outcome, PlanResult, Planned, RequiredRole, done,
    require, validate_in_dry_run,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::ByteSize;
use admin_cluster::{Error, users};
use admin_operations::headroom::{Headroom, JobTarget};
use admin_operations::image::erase;
use clap::Args;
use clap::builder::ArgPredicate;
use client::OpenMode;
use meta::txn::edit::Edit;
use meta::txn::{AdminError, last_word};
use placement::{Image, ImageState};
use schemars::JsonSchema;
use serde::Deserialize;
use std::fs::{File, OpenOptions};
use std::io::{Cursor, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use support_os::Stop;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Import>("image/import").streaming(Flow::In),
    Definition::of::<Abort>("image/abort-import").command("image import"),
];

/// Size of an image that is imported from a pipe without `--size`, until it has to grow. It ends with the
/// size of what came.
const PIPE_SIZE_FIRST_BYTES: u64 = 64 << 20;

/// Makes an image of a disk's bytes, or applies a stream or an rbd diff. Over HTTP the source is the request's body.
#[derive(Clone, Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Import {
    /// The file, or - for standard input.
    #[arg(
        required_unless_present = "cut",
        default_value_if("cut", ArgPredicate::IsPresent, "-"),
        required = false
    )]
    #[serde(skip, default = "context_input")]
    pub source: PathBuf,
    /// Name of the new image (or POOL/NAME), or of the one that an incremental stream is for.
    #[arg(
        required_unless_present = "cut",
        default_value_if("cut", ArgPredicate::IsPresent, ""),
        required = false
    )]
    pub name: String,
    /// The pool of a new image [default: the only one].
    #[arg(long)]
    pub pool: Option<String>,
    /// The pool for the names of a new file system or store [default: with the data].
    #[arg(long, value_name = "POOL")]
    pub names_pool: Option<String>,
    /// Refuse a source that is neither a stream nor an rbd diff, like the empty pipe of an export that has failed.
    #[arg(long, conflicts_with = "raw")]
    #[serde(default)]
    pub stream: bool,
    /// Size of the image [default: the size of what is imported].
    #[arg(long)]
    pub size: Option<ByteSize>,
    /// Bytes that must come: a pipe that is shorter or longer fails.
    #[arg(long, value_name = "SIZE")]
    pub expect: Option<ByteSize>,
    /// Import byte by byte what looks like a stream, an rbd diff, or a qcow2, VMDK, VHDX or compressed file.
    #[arg(long)]
    #[serde(default)]
    pub raw: bool,
    /// First remove what an import of this name left that was cut off.
    #[arg(long)]
    #[serde(default)]
    pub again: bool,
    /// Requests of 1 MiB in flight.
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    #[serde(skip, default = "fields::default_depth")]
    pub depth: u16,
}

fn context_input() -> PathBuf {
    "-".into()
}

impl Import {
    /// The pool of the new image, if the source is to be imported as a disk and not as a stream.
    fn pool_for_disk(&self, opened: &OpenedSource) -> Option<&str> {
        let is_disk = self.raw || !(self.stream || is_stream(&opened.head) || opened.is_rbd_diff());
        if is_disk { self.pool.as_deref() } else { None }
    }

    /// For a dry run: checks the start of the source, and returns whether it is known to be a disk. A pipe is left unread.
    fn inspect_source(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<bool, Error> {
        let is_pipe = self.source.metadata().is_ok_and(|file| file.file_type().is_fifo());
        if is_pipe || self.source == context_input() {
            return Ok(self.raw);
        }

        let opened = open_source(context, &self.source, &Stop::never())?;
        if let Some(pool) = self.pool_for_disk(&opened) {
            check_disk(self, pool, &opened)?;
            image_bytes(self, expected_bytes(self, &opened)?)?;
            return Ok(true);
        }

        check_not_foreign(&opened, self)?;
        let is_rbd_diff = opened.is_rbd_diff();
        if let ImportSource::Sparse(mut file) = opened.source {
            let stop = Stop::never();
            let changes = open_changes(cluster, &mut file, is_rbd_diff, &self.name, &stop)?;
            check_stream_flags(self)?;

            let target = StreamTarget {
                name: &self.name,
                pool: self.pool.as_deref(),
                names_pool: self.names_pool.as_deref(),
                sent: None,
            };
            receive::dry_run(cluster, changes.header(), target, &context.stop()?)?;
        }
        Ok(false)
    }

    fn effect_on_existing(&self) -> &'static str {
        if self.again {
            "what an import of this name has left is removed first"
        } else {
            "the image exists: only a stream that builds on one of its snapshots is taken"
        }
    }

    fn effect_on_new(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<String, Error> {
        match &self.pool {
            Some(pool) if !self.name.contains('/') => {
                let size_bytes = self.size.or(self.expect).unwrap_or(ByteSize(1)).for_image().0;
                let begin = Edit::BeginImport { pool: pool.clone(), name: self.name.clone(), size_bytes };
                validate_in_dry_run(cluster, context, &begin)?;
                Ok(format!(
                    "it is a new image in pool {pool}, which nobody can open until all of it is there"
                ))
            }
            _ => Ok("it is a new image, which nobody can open until all of it is there".to_owned()),
        }
    }
}

impl Operation for Import {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Self;
    type Reply = TransferStats;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        require(!(self.raw && self.stream), "import byte by byte", "leave stream out")?;

        let (pool, name) = if cluster.means_volume(&self.name)? {
            (self.pool.as_deref(), self.name.as_str())
        } else {
            new_image(&self.name, self.pool.as_deref())?
        };

        receive::check_names_pool(cluster, name, self.names_pool.as_deref())?;
        let mut resolved = Self { name: name.to_owned(), pool: pool.map(str::to_owned), ..self.clone() };

        // Refuses an image of that name in another pool.
        let existing = receive::find_image(cluster, &self.name)?;

        // An image that exists takes only streams, and those need no pool.
        let is_new = existing.as_ref().is_none_or(|image| self.again && image.state() != ImageState::Ready);
        if is_new || self.raw {
            match cluster.pool_or_only(pool, &format!("import {name} as a new image")) {
                Ok(pool) => resolved.pool = Some(pool),
                // What was cut off may be an incremental stream.
                Err(Error::Refused { .. }) if existing.is_some() && !self.raw => {}
                Err(error) => return Err(error),
            }
        }

        let is_disk = context.is_dry_run() && resolved.inspect_source(cluster, context)?;
        let effect = match existing {
            Some(image) => {
                cluster.check_right(Edit::Nothing { image: image.id })?;
                // A real run finds this out in `begin`, which has advice on how to continue.
                if is_disk && !self.again {
                    return Err(AdminError::Exists { kind: "image", name: self.name.clone() }.into());
                }
                self.effect_on_existing().to_owned()
            }
            None => resolved.effect_on_new(cluster, context)?,
        };

        Ok(Planned::Proceed(resolved, Plan::new(format!("import {}", self.name), effect)))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, request: Self) -> ApplyResult<Self> {
        let stop = context.stop()?;
        let opened = open_source(context, &request.source, &stop)?;

        match request.pool_for_disk(&opened) {
            Some(pool) => import_disk(context, cluster, &request, pool, opened, stop),
            None => import_stream(context, cluster, &request, opened, &stop),
        }
    }
}

/// Gives up a stream that was cut off: the image is as it was before.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Abort {
    /// The image.
    #[arg(long = "cancel")]
    pub name: String,
    /// Also while the import is still connected, as when its sender has died. It is fenced.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
}

impl Operation for Abort {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = ();
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let name = &self.name;
        cluster.image_to_change(name)?;
        if receive::unfinished(cluster, name)?.is_none() {
            return Err(StreamError::NotReceiving(name.clone()).into());
        }

        let plan =
            Plan::with(format!("give up the import into image {name}"), ["the image is as it was before"]);
        Ok(Planned::Proceed((), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> ApplyResult<Self> {
        let takeover = if self.force { Takeover::Force } else { Takeover::IfIdle };
        receive::abort(cluster, &self.name, takeover).map_err(|mut error| {
            if let Error::InUse { why, .. } = &mut error {
                why.may_force = !self.force;
            }
            error
        })?;
        done(format!("import into image {} given up", self.name))
    }
}

fn check_stream_flags(request: &Import) -> Result<(), Error> {
    if request.size.or(request.expect).is_some() {
        return Err(Error::refused("import a stream", "it has its own size: leave out --size and --expect"));
    }
    Ok(())
}

/// Names a known format that was meant for an existing image, or was announced as a stream.
fn check_not_foreign(opened: &OpenedSource, request: &Import) -> Result<(), Error> {
    match ContainerFormat::from_header(&opened.head) {
        Some(ContainerFormat::Foreign { .. }) => {
            check_raw(opened, request, request.pool.as_deref().unwrap_or_default())
        }
        _ => Ok(()),
    }
}

/// Reads the header of a stream or a difference that is meant for the image of this name.
fn open_changes<'a>(
    cluster: &mut Cluster,
    source: &'a mut dyn Read,
    is_rbd_diff: bool,
    name: &str,
    stop: &Stop,
) -> Result<Box<dyn Changes + 'a>, Error> {
    if is_rbd_diff {
        return Ok(Box::new(RbdDiff::open(cluster, source, name, stop)?));
    }
    Ok(Box::new(Reader::new(source, &mut || Ok(stop.check()?))?))
}

fn import_stream(
    context: &dyn Context,
    cluster: &mut Cluster,
    request: &Import,
    opened: OpenedSource,
    stop: &Stop,
) -> ApplyResult<Import> {
    check_not_foreign(&opened, request)?;
    let is_rbd_diff = opened.is_rbd_diff();

    let mut data_bytes = None;
    let mut source: Box<dyn Read> = match opened.source {
        ImportSource::Stream(pipe) => pipe,
        // A file can be verified before anything is written.
        ImportSource::Sparse(mut file) => {
            data_bytes = Some(if is_rbd_diff {
                rbd::verify(&mut file, stop)?
            } else {
                format::verify(&mut file, &mut || Ok(stop.check()?))?.data_bytes
            });
            file.rewind().map_err(|source| Error::io("read the stream", source))?;
            Box::new(file)
        }
    };

    let mut changes = open_changes(cluster, &mut source, is_rbd_diff, &request.name, stop)?;
    check_stream_flags(request)?;
    if request.again {
        remove_leftover(context, cluster, &request.name, stop)?;
    }
    if let Some(bytes) = data_bytes {
        require_room_for_stream(cluster, request, bytes)?;
    }

    let bar = context.image_bar("importing", changes.header().size_bytes());
    let options = TransferOptions { depth: request.depth.into(), bar: &bar, stop, timeout: None };
    let target = StreamTarget {
        name: &request.name,
        pool: request.pool.as_deref(),
        names_pool: request.names_pool.as_deref(),
        sent: None,
    };
    let received = receive::receive(context, cluster, changes.as_mut(), target, options);
    bar.report(ProgressEvent::End);
    let stats = received?.moved;

    let what = format!("snapshot {}@{} imported", request.name, changes.header().snapshot.name);
    Ok(Outcome::new(stats, stats.summary(&what)))
}

fn require_room_for_stream(cluster: &mut Cluster, request: &Import, data_bytes: u64) -> Result<(), Error> {
    // Of a stream that was cut off, an unknown part has its space already.
    if receive::unfinished(cluster, &request.name)?.is_some() {
        return Ok(());
    }

    let pool = match (receive::find_image(cluster, &request.name)?, &request.pool) {
        (Some(image), _) => cluster.pool_of(&image)?,
        (None, Some(pool)) => cluster.pool(pool)?,
        (None, None) => return Ok(()),
    };
    JobTarget::import_of(&request.name, &pool).require(
        cluster,
        &format!("import {}", request.name),
        data_bytes,
    )
}

/// Blocks of zeroes are not written, so a file whose allocated size does not fit is read once to count the others.
fn require_room_for_file(
    cluster: &mut Cluster,
    image: &Image,
    file: &mut File,
    stop: &Stop,
) -> Result<(), Error> {
    /// The unit of `st_blocks`.
    const SECTOR_BYTES: u64 = 512;

    let pool = cluster.pool_of(image)?;
    let target = JobTarget::import_of(&image.name, &pool);
    let sectors = file.metadata().map_err(|source| Error::io("read the source", source))?.blocks();
    if Headroom::at(cluster, target)?.shortfall(sectors * SECTOR_BYTES).is_none() {
        return Ok(());
    }

    let data_bytes = transfer::count_data_bytes(file, stop)?;
    target.require(cluster, &format!("import {}", image.name), data_bytes)
}

fn import_disk(
    context: &dyn Context,
    cluster: &mut Cluster,
    request: &Import,
    pool: &str,
    opened: OpenedSource,
    stop: Stop,
) -> ApplyResult<Import> {
    check_disk(request, pool, &opened)?;

    let expect = expected_bytes(request, &opened)?;
    let size = image_bytes(request, expect)?;
    if request.again {
        remove_leftover(context, cluster, &request.name, &stop)?;
    }

    // A pipe does not say how much will come: the image grows with it.
    let image = begin(cluster, request, pool, size.unwrap_or(PIPE_SIZE_FIRST_BYTES))?;
    let bar = context.bar("importing", expect.or(size));
    let beyond = if size.is_some() { OnOverflow::Refuse } else { OnOverflow::Grow(&image) };
    let import = transfer::Import { source: opened.source, expect, beyond };
    let options = TransferOptions { depth: request.depth.into(), bar: &bar, stop: &stop, timeout: None };
    let imported = write_and_finish(cluster, &image, import, size, options);
    bar.report(ProgressEvent::End);

    let stats = imported.inspect_err(|_| clean_up_failure(cluster, &image))?;

    let mut outcome = Outcome::new(stats, stats.summary(&format!("image {} imported", request.name)));
    let length = ByteSize(expect.unwrap_or(stats.total_bytes));
    let added = length.for_image().0 - length.0;
    if added > 0 && request.size.is_none() {
        // Whoever looks for something at the very end, such as a second partition table, should know.
        let note = format!("the image is padded with {added} zero bytes: the source ends within a sector");
        outcome.notes.push(note);
    }
    Ok(outcome)
}

fn check_disk(request: &Import, pool: &str, opened: &OpenedSource) -> Result<(), Error> {
    check_disk_name(&request.name)?;
    if !request.raw {
        check_raw(opened, request, pool)?;
    }
    Ok(())
}

/// Refuses a name that is reserved for a file system or a store.
fn check_disk_name(name: &str) -> Result<(), Error> {
    let Some(kind) = placement::files::Kind::of(name) else { return Ok(()) };

    let noun = kind.noun();
    let command = kind.command();
    let why = format!(
        "that is the name of a {noun}: make it with `drystone {command} create`, and copy files into it"
    );
    Err(Error::refused(format!("import a disk as {name}"), why))
}

/// How many bytes must come, if the source or the request says it.
fn expected_bytes(request: &Import, opened: &OpenedSource) -> Result<Option<u64>, Error> {
    match (request.expect, opened.length) {
        (Some(expect), Some(length)) if expect.0 != length => {
            Err(Error::Length { got: ByteSize(length).exact(), expect: expect.exact() })
        }
        (Some(expect), _) => Ok(Some(expect.0)),
        (None, length) => Ok(length),
    }
}

/// The size of the new image, if that is known before the source has ended.
fn image_bytes(request: &Import, source_bytes: Option<u64>) -> Result<Option<u64>, Error> {
    if let Some(size) = request.size
        && let Some(length) = source_bytes
        && size.0 < length
    {
        let why = format!("it has {length} bytes, more than --size {size}: give more, or leave it out");
        return Err(Error::refused(format!("import {}", request.source.display()), why));
    }

    let size = request.size.or(source_bytes.map(ByteSize));
    Ok(size.map(|size| size.for_image().0))
}

/// Removes the image of a failed import. The result is only logged, as the caller needs the import's own error.
fn clean_up_failure(cluster: &mut Cluster, image: &Image) {
    let name = &image.name;
    match remove_failed(cluster, image) {
        Ok(()) => tracing::warn!("image {name} was removed again"),
        Err(why) => tracing::warn!(
            "what was imported of image {name} is still there, and nobody can open it ({why}): `drystone image \
             rm {}` removes it",
            last_word(name)
        ),
    }
}

/// Creates the image, which nobody else can open until it is filled. If an interrupted import holds the name, the error
/// says how to continue.
fn begin(cluster: &mut Cluster, request: &Import, pool: &str, size_bytes: u64) -> Result<Image, Error> {
    let begin = Edit::BeginImport { pool: pool.to_owned(), name: request.name.clone(), size_bytes };
    let exists = match cluster.edit(begin) {
        Err(Error::Plan(exists @ meta::txn::AdminError::Exists { .. })) => exists,
        result => return result,
    };

    match cluster.image(&request.name) {
        Ok(image) if image.state() != ImageState::Ready => Err(Error::refused(
            format!("import image {}", request.name),
            format!("there is one that is {}: --again removes it first if that was cut off", image.state()),
        )),
        _ => Err(exists.into()),
    }
}

fn write_and_finish(
    cluster: &mut Cluster,
    image: &Image,
    mut import: transfer::Import<'_>,
    size: Option<u64>,
    options: TransferOptions<'_>,
) -> Result<TransferStats, Error> {
    let open = cluster.open_exactly(image, OpenMode::Import)?;
    if let ImportSource::Sparse(file) = &mut import.source {
        require_room_for_file(cluster, image, file, options.stop)?;
    }

    let stats = transfer::import(cluster, open, import, options)?;

    // Nothing was written past the end of a pipe: the record alone becomes smaller.
    let size = ByteSize(stats.total_bytes.max(size.unwrap_or(1))).for_image().0;
    cluster.edit::<Image>(Edit::FinishImport { image: image.clone(), size_bytes: size })?;
    Ok(stats)
}

/// Removes what an import left that was cut off, and nothing else.
fn remove_leftover(
    context: &dyn Context,
    cluster: &mut Cluster,
    name: &str,
    stop: &Stop,
) -> Result<(), Error> {
    if receive::unfinished(cluster, name)?.is_some() {
        return receive::abort(cluster, name, Takeover::IfIdle);
    }

    let image = match cluster.image(name) {
        Ok(image) if image.state() != ImageState::Ready => image,
        Ok(_) | Err(Error::NotFound { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    if image.standby {
        return Err(Error::Plan(meta::txn::snapshots::LayerError::Standby(image.name).into()));
    }
    if image.state() == ImageState::Importing {
        users::check_importable(cluster, &image)?;
    }

    let bar = context.image_bar("removing what was left", image.size_bytes);
    // This uses a separate client: deletions that are left in flight must not be taken for the import's operations.
    erase(&mut cluster.contact.connect()?, &image, TransferOptions::new(&bar, stop))?;
    bar.report(ProgressEvent::End);
    Ok(())
}

fn remove_failed(cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    if cluster.is_busy() {
        // The cluster does not serve now, and erases the data when it does.
        return cluster.remove_image(image);
    }

    let bar = Bar::hidden();
    let keep_going = Stop::never();
    match erase(cluster, image, TransferOptions::new(&bar, &keep_going)) {
        // Another client may have removed it first.
        Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Reads all of a stream and checks it, without a cluster.
pub fn verify(context: &dyn Context, path: &Path) -> Result<StreamSummary, Error> {
    let stop = context.stop()?;
    let mut source: Box<dyn Read> = match open_source(context, path, &stop)?.source {
        ImportSource::Stream(pipe) => pipe,
        ImportSource::Sparse(file) => Box::new(file),
    };
    format::verify(&mut source, &mut || Ok(stop.check()?))
}

/// What is imported.
struct OpenedSource {
    /// All of its bytes.
    source: ImportSource,
    /// Known for files and block devices.
    length: Option<u64>,
    /// Its first bytes, by which the format is detected.
    head: Vec<u8>,
    /// The last bytes of a regular file, where VHD has its footer.
    tail: Vec<u8>,
}

impl OpenedSource {
    fn is_rbd_diff(&self) -> bool {
        admin_rbd::is_diff(&self.head)
    }
}

fn check_raw(opened: &OpenedSource, request: &Import, pool: &str) -> Result<(), Error> {
    let detected = ContainerFormat::from_header(&opened.head).or(ContainerFormat::from_footer(&opened.tail));
    let Some(format) = detected else { return Ok(()) };

    let path = if request.source.as_os_str() == "-" { None } else { Some(request.source.as_path()) };
    let file = match path {
        Some(path) => path.display().to_string(),
        None => "what comes from the pipe".to_owned(),
    };
    Err(Error::NotRaw { file, format, convert: format.import_advice(path, &request.name, pool) })
}

/// Opens a source, and looks at how it begins.
fn open_source(context: &dyn Context, path: &Path, stop: &Stop) -> Result<OpenedSource, Error> {
    if path.as_os_str() == "-" {
        let failed = |source| Error::io("read standard input", source);
        return open_stream(context.input().map_err(failed)?, None, stop);
    }

    let failed = |source| Error::io(format!("open {}", path.display()), source);
    let mut file = OpenOptions::new().read(true).open(path).map_err(failed)?;
    let meta = file.metadata().map_err(failed)?;
    if meta.is_file() {
        let footer_offset = meta.len().saturating_sub(VHD_FOOTER_BYTES);
        let head = read_up_to(&file, 0, HEAD_BYTES).map_err(failed)?;
        let tail = read_up_to(&file, footer_offset, VHD_FOOTER_BYTES as usize).map_err(failed)?;
        return Ok(OpenedSource { source: ImportSource::Sparse(file), length: Some(meta.len()), head, tail });
    }

    if meta.file_type().is_block_device() {
        let length = file.seek(SeekFrom::End(0)).map_err(failed)?;
        file.rewind().map_err(failed)?;
        return open_stream(file, Some(length), stop);
    }

    if meta.is_dir() {
        return Err(failed(std::io::ErrorKind::IsADirectory.into()));
    }
    open_stream(file, None, stop)
}

fn read_up_to(file: &File, offset: u64, len: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let read = file.read_at(&mut bytes, offset)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Peeks at the start of a stream. The returned source still yields all of its bytes.
fn open_stream(file: File, length: Option<u64>, stop: &Stop) -> Result<OpenedSource, Error> {
    let mut stream = InterruptibleReader(file);
    let mut head = vec![0; HEAD_BYTES];
    let got = read_full(&mut stream, &mut head, stop)?;
    head.truncate(got);

    let source = ImportSource::Stream(Box::new(Cursor::new(head.clone()).chain(stream)));
    Ok(OpenedSource { source, length, head, tail: Vec::new() })
}
