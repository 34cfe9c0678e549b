//! A disk's bytes become an image, or a stream becomes a snapshot.

use super::image::erase;
use super::{Applied, Next, Operation, Outcome, Planned, done};
use crate::cluster::Cluster;
use crate::cluster::names::new_image;
use crate::context::{Bar, Context, Step};
use crate::data::stream::format::{self, Reader, Summary, is_stream};
use crate::data::stream::receive::{self, Target};
use crate::data::transfer::{self, Beyond, Moved, Pace, Polled, Source, read_full};
use crate::formats::{Format, HEAD_BYTES, VHD_FOOTER_BYTES};
use crate::units::ByteSize;
use crate::{Error, users};
use client::OpenMode;
use meta::txn::edit::Edit;
use meta::txn::last_word;
use placement::{Image, ImageState};
use schemars::JsonSchema;
use serde::Deserialize;
use std::fs::{File, OpenOptions};
use std::io::{Cursor, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use support_os::Stop;

/// Size of an image that is imported from a pipe without `--size`, until it has to grow. It ends with the
/// size of what came.
const PIPE_SIZE_FIRST_BYTES: u64 = 64 << 20;

/// Makes an image of a disk's bytes, or applies a stream.
#[derive(Clone, Debug)]
pub struct Import {
    /// A file, device or pipe; `-` is the context's input.
    pub source: PathBuf,
    /// The image, or `pool/name`.
    pub name: String,
    /// The pool of a new image.
    pub pool: Option<String>,
    /// The source must be a stream.
    pub stream: bool,
    /// The image's size, unless it is the source's.
    pub size: Option<ByteSize>,
    /// Bytes that must come.
    pub expect: Option<ByteSize>,
    /// Take the source byte by byte, whatever it looks like.
    pub raw: bool,
    /// First remove what an import of this name has left.
    pub again: bool,
    /// Requests in flight.
    pub depth: u16,
}

impl Operation for Import {
    type Subject = Self;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let (pool, name) = match cluster.means_volume(&self.name)? {
            true => (self.pool.as_deref(), self.name.as_str()),
            false => new_image(&self.name, self.pool.as_deref())?,
        };
        // Refuses an image of that name in another pool.
        if let Some(image) = receive::existing(cluster, &self.name)? {
            cluster.check_right(Edit::Nothing { image: image.id })?;
        }
        Ok(Next::Apply(Self { name: name.to_owned(), pool: pool.map(str::to_owned), ..self.clone() }))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, args: Self) -> Applied<Self> {
        let stop = context.stop()?;
        let opened = open_source(context, &args.source, &stop)?;
        match &args.pool {
            Some(pool) if args.raw || !(args.stream || is_stream(&opened.head)) => {
                import_disk(context, cluster, &args, pool, opened, stop)
            }
            _ => import_stream(context, cluster, &args, opened.source, &stop),
        }
    }
}

/// Gives up a stream that was cut off: the image is as it was before.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Abort {
    /// The image.
    pub name: String,
}

impl Operation for Abort {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        Ok(Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        receive::abort(cluster, &self.name)?;
        done(format!("import into image {} given up", self.name))
    }
}

fn import_stream(
    context: &dyn Context,
    cluster: &mut Cluster,
    args: &Import,
    source: Source,
    stop: &Stop,
) -> Applied<Import> {
    let idle = &mut || Ok(stop.check()?);
    let mut source: Box<dyn Read> = match source {
        Source::Stream(pipe) => pipe,
        // A file can be verified before anything is written.
        Source::Sparse(mut file) => {
            format::verify(&mut file, idle)?;
            file.rewind().map_err(|source| Error::io("read the stream", source))?;
            Box::new(file)
        }
    };
    let mut reader = Reader::new(&mut source, idle)?;
    if args.size.or(args.expect).is_some() {
        return Err(Error::refused("import a stream", "it has its own size: leave out --size and --expect"));
    }
    if args.again {
        remove_leftover(context, cluster, &args.name, stop)?;
    }
    let bar = context.image_bar("importing", reader.header.size_bytes());
    let pace = Pace { depth: args.depth.into(), bar: &bar, stop, patience: None };
    let target = Target { name: &args.name, pool: args.pool.as_deref(), sent: None };
    let moved = receive::receive(context, cluster, &mut reader, target, pace).map(|received| received.moved);
    bar.tell(Step::End);
    let what = format!("snapshot {}@{} imported", args.name, reader.header.snapshot.name);
    moved.map(|moved| Outcome::new(moved, moved.sentence(&what)))
}

fn import_disk(
    context: &dyn Context,
    cluster: &mut Cluster,
    args: &Import,
    pool: &str,
    opened: Opened,
    stop: Stop,
) -> Applied<Import> {
    if let Some(kind) = placement::files::Kind::of(&args.name) {
        let (noun, command) = (kind.noun(), kind.command());
        let why = format!(
            "that is the name of a {noun}: make it with `drystone {command} create`, and copy files into it"
        );
        return Err(Error::refused(format!("import a disk as {}", args.name), why));
    }
    if !args.raw {
        check_raw(&opened, args, pool)?;
    }
    let expect = match (args.expect, opened.length) {
        (Some(ByteSize(expect)), Some(length)) if expect != length => {
            let (got, expect) = (ByteSize(length).exact(), ByteSize(expect).exact());
            return Err(Error::Length { got, expect });
        }
        (expect, length) => length.or(expect.map(|size| size.0)),
    };
    let size = match (args.size, expect) {
        (Some(size), Some(length)) if size.0 < length => {
            return Err(Error::refused(
                format!("import {}", args.source.display()),
                format!("it has {length} bytes, more than --size {size}: give more, or leave it out"),
            ));
        }
        (size, length) => size.or(length.map(ByteSize)).map(|size| size.for_image().0),
    };
    if args.again {
        remove_leftover(context, cluster, &args.name, &stop)?;
    }
    // A pipe does not say how much will come: the image grows with it.
    let image = begin(cluster, args, pool, size.unwrap_or(PIPE_SIZE_FIRST_BYTES))?;
    let bar = context.bar("importing", expect.or(size));
    let beyond = if size.is_some() { Beyond::Refuse } else { Beyond::Grow(&image) };
    let import = transfer::Import { source: opened.source, expect, beyond };
    let pace = Pace { depth: args.depth.into(), bar: &bar, stop: &stop, patience: None };
    let imported = fill(cluster, &image, import, size, pace);
    bar.tell(Step::End);
    match imported {
        Ok(moved) => {
            let mut outcome = Outcome::new(moved, moved.sentence(&format!("image {} imported", args.name)));
            let length = ByteSize(expect.unwrap_or(moved.total_bytes));
            let added = length.for_image().0 - length.0;
            if added > 0 && args.size.is_none() {
                // Who looks for something at the very end, as for a second partition table, should know.
                outcome.notes.push(format!(
                    "the image is padded with {added} zero bytes: the source ends within a sector"
                ));
            }
            Ok(outcome)
        }
        Err(error) => {
            let note = match remove_failed(cluster, &image) {
                Ok(()) => format!("image {} was removed again", args.name),
                Err(why) => format!(
                    "what was imported of image {} is still there, and nobody can open it ({why}): `drystone image \
                     rm {}` removes it",
                    args.name,
                    last_word(&args.name)
                ),
            };
            tracing::warn!("{note}");
            Err(error)
        }
    }
}

/// Creates the image, which nobody else can open until it is filled. Where what was cut off has the name, the error says
/// how to continue.
fn begin(cluster: &mut Cluster, args: &Import, pool: &str, size_bytes: u64) -> Result<Image, Error> {
    let begin = Edit::BeginImport { pool: pool.to_owned(), name: args.name.clone(), size_bytes };
    let exists = match cluster.edit(begin) {
        Err(Error::Plan(exists @ meta::txn::AdminError::Exists { .. })) => exists,
        result => return result,
    };
    match cluster.image(&args.name) {
        Ok(image) if image.state() != ImageState::Ready => Err(Error::refused(
            format!("import image {}", args.name),
            format!("there is one that is {}: --again removes it first if that was cut off", image.state()),
        )),
        _ => Err(exists.into()),
    }
}

fn fill(
    cluster: &mut Cluster,
    image: &Image,
    import: transfer::Import<'_>,
    size: Option<u64>,
    pace: Pace<'_>,
) -> Result<Moved, Error> {
    let open = cluster.open(&image.name, OpenMode::Import)?;
    let moved = transfer::import(cluster, open, import, pace)?;
    // Nothing was written past the end of a pipe: the record alone becomes smaller.
    let size = ByteSize(moved.total_bytes.max(size.unwrap_or(1))).for_image().0;
    cluster.edit::<Image>(Edit::FinishImport { image: image.clone(), size_bytes: size })?;
    Ok(moved)
}

/// Removes what an import left that was cut off, and nothing else.
fn remove_leftover(
    context: &dyn Context,
    cluster: &mut Cluster,
    name: &str,
    stop: &Stop,
) -> Result<(), Error> {
    if receive::unfinished(cluster, name)?.is_some() {
        return receive::abort(cluster, name);
    }
    let image = match cluster.image(name) {
        Ok(image) if image.state() != ImageState::Ready => image,
        Ok(_) | Err(Error::NotFound { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    if image.state() == ImageState::Importing {
        users::check_importable(cluster, &image)?;
    }
    let bar = context.image_bar("removing what was left", image.size_bytes);
    // By a client of its own: deletions that are left in flight must not be taken for the import's operations.
    erase(&mut cluster.contact.connect()?, &image, Pace::new(&bar, stop))?;
    bar.tell(Step::End);
    Ok(())
}

fn remove_failed(cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    if cluster.is_busy() {
        // The cluster does not serve now, and erases the data when it does.
        return cluster.forget_image(image);
    }
    let (bar, keep_going) = (Bar::hidden(), Stop::never());
    match erase(cluster, image, Pace::new(&bar, &keep_going)) {
        // Somebody was faster.
        Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Reads all of a stream and checks it, without a cluster.
pub fn verify(context: &dyn Context, path: &Path) -> Result<Summary, Error> {
    let stop = context.stop()?;
    let mut source: Box<dyn Read> = match open_source(context, path, &stop)?.source {
        Source::Stream(pipe) => pipe,
        Source::Sparse(file) => Box::new(file),
    };
    format::verify(&mut source, &mut || Ok(stop.check()?))
}

/// What is imported.
struct Opened {
    /// All of its bytes.
    source: Source,
    /// Known for files and block devices.
    length: Option<u64>,
    /// How it begins.
    head: Vec<u8>,
    /// How a file ends.
    tail: Vec<u8>,
}

fn check_raw(opened: &Opened, args: &Import, pool: &str) -> Result<(), Error> {
    let Some(format) = Format::of(&opened.head).or(Format::of_tail(&opened.tail)) else { return Ok(()) };
    let pipe = args.source.as_os_str() == "-";
    Err(Error::NotRaw {
        file: if pipe { "what comes from the pipe".to_owned() } else { args.source.display().to_string() },
        format,
        convert: format.convert((!pipe).then_some(&args.source), &args.name, pool),
    })
}

/// Opens a source, and looks at how it begins.
fn open_source(context: &dyn Context, path: &Path, stop: &Stop) -> Result<Opened, Error> {
    if path.as_os_str() == "-" {
        let failed = |source| Error::io("read standard input", source);
        return open_stream(context.input().map_err(failed)?, None, stop);
    }
    let failed = |source| Error::io(format!("open {}", path.display()), source);
    let mut file = OpenOptions::new().read(true).open(path).map_err(failed)?;
    let meta = file.metadata().map_err(failed)?;
    if meta.is_file() {
        let part = |at: u64, len: usize| -> Result<Vec<u8>, Error> {
            let mut bytes = vec![0; len];
            let got = file.read_at(&mut bytes, at).map_err(failed)?;
            bytes.truncate(got);
            Ok(bytes)
        };
        let head = part(0, HEAD_BYTES)?;
        let tail = part(meta.len().saturating_sub(VHD_FOOTER_BYTES), VHD_FOOTER_BYTES as usize)?;
        return Ok(Opened { source: Source::Sparse(file), length: Some(meta.len()), head, tail });
    }
    if meta.file_type().is_block_device() {
        let length =
            file.seek(SeekFrom::End(0)).and_then(|end| file.rewind().map(|()| end)).map_err(failed)?;
        return open_stream(file, Some(length), stop);
    }
    if meta.is_dir() {
        return Err(failed(std::io::ErrorKind::IsADirectory.into()));
    }
    open_stream(file, None, stop)
}

/// Looks at the start of a stream, which is then read as if nobody had.
fn open_stream(file: File, length: Option<u64>, stop: &Stop) -> Result<Opened, Error> {
    let mut stream = Polled(file);
    let mut head = vec![0; HEAD_BYTES];
    let got = read_full(&mut stream, &mut head, stop)?;
    head.truncate(got);
    let source = Source::Stream(Box::new(Cursor::new(head.clone()).chain(stream)));
    Ok(Opened { source, length, head, tail: Vec::new() })
}
