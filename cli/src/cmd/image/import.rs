//! `drystone image import`: a disk's bytes become an image, or a stream becomes a snapshot.

use super::{DEFAULT_DEPTH, DEPTH_MAX, erase, last_word, moved_line};
use crate::cmd::Global;
use crate::output;
use admin::cluster::Cluster;
use admin::context::{Bar, Context, Step, Stop};
use admin::data::stream::format::{self, Reader, Summary, is_stream};
use admin::data::stream::receive::{self, Target};
use admin::data::transfer::{self, Beyond, Import, Moved, Pace, Polled, Source, read_full};
use admin::formats::{Format, HEAD_BYTES, VHD_FOOTER_BYTES};
use admin::units::ByteSize;
use admin::{Error, users};
use clap::Args;
use clap::builder::ArgPredicate;
use client::OpenMode;
use placement::{Image, ImageState};
use std::fs::{File, OpenOptions};
use std::io::{Cursor, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

/// Size of an image that is imported from a pipe without `--size`, until it has to grow. It ends with the
/// size of what came.
const PIPE_SIZE_FIRST_BYTES: u64 = 64 << 20;

/// An import.
#[derive(Args, Clone, Debug)]
pub struct ImportArgs {
    /// The file, or - for standard input
    #[arg(
        required_unless_present = "cut",
        default_value_if("cut", ArgPredicate::IsPresent, "-"),
        required = false
    )]
    pub source: PathBuf,
    /// Name of the new image (or POOL/NAME), or of the one that an incremental stream is for
    #[arg(
        required_unless_present = "cut",
        default_value_if("cut", ArgPredicate::IsPresent, ""),
        required = false
    )]
    pub name: String,
    /// The pool of a new image
    #[arg(long)]
    pub pool: Option<String>,
    /// Refuse a source that is not a stream, like the empty pipe of an export that has failed
    #[arg(long, conflicts_with = "raw")]
    pub stream: bool,
    /// Only print where a stream into this image that was cut off goes on, for `export --resume`; 0 without one,
    /// or if it was not the stream of SNAPSHOT
    #[arg(long, value_name = "IMAGE[@SNAPSHOT]", group = "cut", conflicts_with = "source")]
    pub resume_point: Option<String>,
    /// Only give up a stream into this image that was cut off: the image is as it was before
    #[arg(long, value_name = "IMAGE", group = "cut", conflicts_with = "source")]
    pub abort: Option<String>,
    /// Size of the image [default: the size of what is imported]
    #[arg(long)]
    pub size: Option<ByteSize>,
    /// Bytes that must come: a pipe that ends earlier, or goes on, fails
    #[arg(long, value_name = "SIZE")]
    pub expect: Option<ByteSize>,
    /// Import byte by byte what looks like a stream, or a qcow2, VMDK, VHDX or compressed file
    #[arg(long, requires = "pool")]
    pub raw: bool,
    /// First remove what an import of this name left that was cut off
    #[arg(long)]
    pub again: bool,
    /// Requests of 1 MiB under way
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    pub depth: u16,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &ImportArgs) -> Result<(), Error> {
    if let Some(name) = &args.resume_point {
        return output::json(&receive::resume_point(cluster, name)?);
    }
    if let Some(name) = &args.abort {
        receive::abort(cluster, name)?;
        return global.done(&format!("import into image {name} given up"));
    }
    let (pool, name) = admin::cluster::names::new_image(&args.name, args.pool.as_deref())?;
    // Refuses an image of that name in another pool.
    receive::existing(cluster, &args.name)?;
    let args = &ImportArgs { name: name.to_owned(), pool: pool.map(str::to_owned), ..args.clone() };
    let stop = global.stop()?;
    let opened = open_source(&args.source, &stop)?;
    match &args.pool {
        Some(pool) if args.raw || !(args.stream || is_stream(&opened.head)) => {
            import_disk(global, cluster, args, pool, opened, stop)
        }
        _ => import_stream(global, cluster, args, opened.source, &stop),
    }
}

/// `drystone image verify`, which needs no cluster.
pub(super) fn verify(global: &Global, path: &Path) -> Result<(), Error> {
    let stop = global.stop()?;
    let mut source: Box<dyn Read> = match open_source(path, &stop)?.source {
        Source::Stream(pipe) => pipe,
        Source::Sparse(file) => Box::new(file),
    };
    let summary = format::verify(&mut source, &mut || stop.check())?;
    let Summary { header, stream_bytes, data_bytes, zero_bytes } = &summary;
    let mut lines = vec![
        format!("snapshot   {:?}, taken {}", header.snapshot.name, control::date::date(header.created_ms)),
        header.base.as_ref().map_or("builds on  nothing: it is a full stream".into(), |base| {
            format!("builds on  {:?}", base.name)
        }),
        format!("image      {}", ByteSize(header.disk_bytes)),
        format!("holds      {} of data, {} of zeroes", ByteSize(*data_bytes), ByteSize(*zero_bytes)),
    ];
    lines.extend((header.from > 0).then(|| format!("resumes    at byte {} of the image", header.from)));
    lines.push(format!("all {stream_bytes} bytes match their checksums"));
    global.either(&summary, &lines.join("\n"))
}

fn import_stream(
    global: &Global,
    cluster: &mut Cluster,
    args: &ImportArgs,
    source: Source,
    stop: &Stop,
) -> Result<(), Error> {
    let idle = &mut || stop.check();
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
        remove_leftover(global, cluster, &args.name, stop)?;
    }
    let bar = global.bar("importing", Some(reader.header.size_bytes()));
    let pace = Pace { depth: args.depth.into(), bar: &bar, stop, patience: None };
    let target = Target { name: &args.name, pool: args.pool.as_deref(), sent: None };
    let moved = receive::receive(global, cluster, &mut reader, target, pace).map(|received| received.moved);
    bar.tell(Step::End);
    moved_line(global, &format!("snapshot {}@{} imported", args.name, reader.header.snapshot.name), moved?)
}

fn import_disk(
    global: &Global,
    cluster: &mut Cluster,
    args: &ImportArgs,
    pool: &str,
    opened: Opened,
    stop: Stop,
) -> Result<(), Error> {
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
        remove_leftover(global, cluster, &args.name, &stop)?;
    }
    // A pipe does not say how much will come: the image grows with it.
    let image = begin(cluster, args, pool, size.unwrap_or(PIPE_SIZE_FIRST_BYTES))?;
    let bar = match expect.or(size) {
        Some(bytes) => global.bar("importing", Some(bytes)),
        None => global.bar("importing", None),
    };
    let beyond = if size.is_some() { Beyond::Refuse } else { Beyond::Grow(&image) };
    let import = Import { source: opened.source, expect, beyond };
    let pace = Pace { depth: args.depth.into(), bar: &bar, stop: &stop, patience: None };
    let imported = fill(cluster, &image, import, size, pace);
    bar.tell(Step::End);
    match imported {
        Ok(moved) => {
            moved_line(global, &format!("image {} imported", args.name), moved)?;
            let length = ByteSize(expect.unwrap_or(moved.total_bytes));
            let added = length.for_image().0 - length.0;
            if added > 0 && args.size.is_none() && !global.json {
                // Who looks for something at the very end, as for a second partition table, should know.
                output::aside(&format!(
                    "the image is padded with {added} zero bytes: the source ends within a sector"
                ));
            }
            Ok(())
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

/// Creates the image. Where what was cut off has the name, the error says how to go on.
fn begin(cluster: &mut Cluster, args: &ImportArgs, pool: &str, size_bytes: u64) -> Result<Image, Error> {
    let exists = match cluster.begin_import(&args.name, pool, size_bytes) {
        Err(Error::Plan(exists @ control::admin::AdminError::Exists { .. })) => exists,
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
    import: Import<'_>,
    size: Option<u64>,
    pace: Pace<'_>,
) -> Result<Moved, Error> {
    let open = cluster.open(&image.name, OpenMode::Import)?;
    let moved = transfer::import(cluster, open, import, pace)?;
    // Nothing was written behind the end of a pipe: the record alone becomes smaller.
    let size = ByteSize(moved.total_bytes.max(size.unwrap_or(1))).for_image().0;
    cluster.finish_import(image, size)?;
    Ok(moved)
}

/// Removes what an import left that was cut off, and nothing else.
fn remove_leftover(global: &Global, cluster: &mut Cluster, name: &str, stop: &Stop) -> Result<(), Error> {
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
    let bar = global.bar("removing what was left", Some(image.size_bytes));
    // By a client of its own: deletions that are left under way must not be taken for the import's operations.
    erase(&mut global.connect()?, &image, super::pace(&bar, stop))?;
    bar.tell(Step::End);
    Ok(())
}

fn remove_failed(cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    if cluster.is_busy() {
        // The cluster does not serve now, and erases the data when it does.
        return cluster.forget_image(image);
    }
    let (bar, keep_going) = (Bar::hidden(), Stop::never());
    match erase(cluster, image, super::pace(&bar, &keep_going)) {
        // Somebody was faster.
        Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// What is imported.
struct Opened {
    source: Source,
    /// Known for files and block devices.
    length: Option<u64>,
    /// How it begins.
    head: Vec<u8>,
    /// How a file ends.
    tail: Vec<u8>,
}

fn check_raw(opened: &Opened, args: &ImportArgs, pool: &str) -> Result<(), Error> {
    let Some(format) = Format::of(&opened.head).or(Format::of_tail(&opened.tail)) else { return Ok(()) };
    let pipe = args.source.as_os_str() == "-";
    Err(Error::NotRaw {
        file: if pipe { "what comes from the pipe".to_owned() } else { args.source.display().to_string() },
        format,
        convert: format.convert((!pipe).then_some(&args.source), &args.name, pool),
    })
}

fn open_source(path: &Path, stop: &Stop) -> Result<Opened, Error> {
    if path.as_os_str() == "-" {
        let failed = |source| Error::io("read standard input", source);
        let pipe = std::io::stdin().as_fd().try_clone_to_owned().map_err(failed)?;
        return open_stream(pipe.into(), None, stop);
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
