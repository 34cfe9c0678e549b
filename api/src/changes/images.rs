//! Images, snapshots and the trash.

use crate::route::{Ended, Flow, Route, perform};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::data::stream::keep::Keep;
use admin::data::stream::remote;
use admin::data::stream::replicate::Report;
use admin::data::transfer::DEFAULT_DEPTH;
use admin::error::doing;
use admin::family::Period;
use admin::operations::snapshot::Which;
use admin::operations::{
    Name, Removal, RequiredRole, clone, export, image, import, relocate, require, resize, send, snapshot,
    trash,
};
use admin::units::{ByteSize, Lifetime, Seconds, TimeOfDay};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;
use wire::access::Key;

/// How long `image/send` waits for data to move, unless the request says it.
const SEND_TIMEOUT: Seconds = Seconds(15 * 60);

/// Makes a new image from a snapshot, at once.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CloneImage {
    /// `IMAGE@SNAPSHOT`.
    snapshot: String,
    /// The clone's name.
    name: String,
    /// Its pool, unless that is the source's.
    pool: Option<String>,
    /// Its size, if it is to be larger than the source.
    size: Option<ByteSize>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Copies a snapshot, or an image as it is now, to an independent image.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CopyImage {
    /// `IMAGE` or `IMAGE@SNAPSHOT`.
    source: String,
    /// The copy's name.
    name: String,
    /// Its pool, unless that is the source's.
    pool: Option<String>,
    /// Its size, if it is to be larger than the source.
    size: Option<ByteSize>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// End at once: the copy is usable, and a clone until all its data has followed.
    #[serde(default)]
    no_wait: bool,
}

/// Makes an image of the disk in the request's body, or applies the stream there.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Import {
    /// The image.
    name: String,
    /// The pool of a new image.
    pool: Option<String>,
    /// The body must be a stream.
    #[serde(default)]
    stream: bool,
    /// The image's size, unless it is that of the body.
    size: Option<ByteSize>,
    /// Bytes that must come.
    expect: Option<ByteSize>,
    /// Take the body byte by byte, whatever it looks like.
    #[serde(default)]
    raw: bool,
    /// First remove what an import of this name has left.
    #[serde(default)]
    again: bool,
}

/// Answers the bytes of an image or a snapshot, or a stream of it.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Export {
    /// `IMAGE` or `IMAGE@SNAPSHOT`.
    name: String,
    /// A full stream in place of a raw disk.
    #[serde(default)]
    stream: bool,
    /// A stream of what differs from this snapshot.
    since: Option<String>,
    /// The byte of the image at which a stream continues.
    resume: Option<u64>,
    /// Answer zeroes for lost blocks. The task's result lists them.
    #[serde(default)]
    skip_lost: bool,
}

/// Brings an image's copy on another cluster up to date. It takes an administrator's key.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SendImage {
    /// `IMAGE`, or `IMAGE@SNAPSHOT` if none is to be taken.
    image: String,
    /// Control addresses of the target, separated by commas.
    to: String,
    /// A key of the target, if that is closed.
    to_key: Option<String>,
    /// The image's name on the target, unless it is the same.
    #[serde(rename = "as")]
    name: Option<String>,
    /// The pool of a new image on the target.
    pool: Option<String>,
    /// Hourly snapshots that the target keeps.
    hourly: Option<u32>,
    daily: Option<u32>,
    weekly: Option<u32>,
    monthly: Option<u32>,
    /// Another period.
    every: Option<Lifetime>,
    /// The snapshots of that period that the target keeps, or without one the newest.
    keep: Option<u32>,
    /// Give up when no data has moved for this long: 15 minutes by default.
    timeout: Option<Seconds>,
    /// Have the target read all of the new backup, and repair what it has lost.
    #[serde(default)]
    verify: bool,
}

/// Removes snapshots. One that has clones stays hidden.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RemoveSnapshots {
    /// Each as `IMAGE@SNAPSHOT`.
    snapshots: Vec<String>,
    /// Also while somebody reads them.
    #[serde(default)]
    force: bool,
}

/// Removes all snapshots of an image.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PurgeSnapshots {
    image: String,
    /// Also while somebody reads them.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OneSnapshot {
    /// `IMAGE@SNAPSHOT`.
    snapshot: String,
}

/// Has the cluster take and remove snapshots regularly. Periods that are not named stay as they are, and 0 ends one.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Schedule {
    image: String,
    /// Hourly snapshots to keep.
    hourly: Option<u32>,
    daily: Option<u32>,
    weekly: Option<u32>,
    monthly: Option<u32>,
    /// Another period.
    every: Option<Lifetime>,
    /// Snapshots of that period to keep.
    keep: Option<u32>,
    /// The time of day from which all periods count, as `HH:MM` in UTC.
    at: Option<TimeOfDay>,
    /// End the schedule.
    #[serde(default)]
    off: bool,
}

/// Removes an image from the trash for good.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RemoveEntry {
    /// Its former name, or `trash/NUMBER`.
    entry: String,
}

/// See [`Period::to_keep`].
fn periods(
    usual: [Option<u32>; 4],
    every: Option<Lifetime>,
    keep: Option<u32>,
) -> Result<BTreeMap<u64, u32>, Error> {
    require(every.is_none() || keep.is_some(), "use that period", "every needs keep")?;
    Ok(Period::to_keep(usual, every, keep))
}

fn schedule(it: Schedule) -> Result<snapshot::Schedule, Error> {
    let periods = periods([it.hourly, it.daily, it.weekly, it.monthly], it.every, it.keep)?;
    require(it.every.is_some() || it.keep.is_none(), "change the schedule", "keep needs every")?;
    require(!it.off || periods.is_empty() && it.at.is_none(), "end the schedule", "give off by itself")?;
    Ok(snapshot::Schedule { image: it.image, periods, at: it.at, off: it.off })
}

fn send(it: SendImage, cluster: &mut Cluster, context: &dyn Context) -> Result<Ended, Error> {
    RequiredRole::Administrator.check(cluster)?;
    admin::cluster::addresses(&it.to)?;
    // The receiver is a process of its own, which finds the target's key in a file. Without one it has none.
    let file = |text: String| {
        let key = text.parse::<Key>().map_err(|why| Error::refused("use to_key", why.to_string()))?;
        let file = tempfile::NamedTempFile::new()
            .and_then(|mut file| file.write_all(key.reveal().as_bytes()).map(|()| file));
        file.map_err(doing("hand the target's key over"))
    };
    let key_file = it.to_key.map(file).transpose()?;
    let route = remote::Route::To(it.to, key_file.as_ref().map(|file| file.path().to_owned()));
    let periods = periods([it.hourly, it.daily, it.weekly, it.monthly], it.every, it.keep)?;
    let keep = Keep { last: it.keep.filter(|_| it.every.is_none()).unwrap_or(0), periods };
    let (timeout, depth) = (Duration::from_secs(it.timeout.unwrap_or(SEND_TIMEOUT).0), DEFAULT_DEPTH);
    let job = send::SendImage {
        spec: it.image,
        route,
        name: it.name,
        pool: it.pool,
        keep,
        timeout,
        verify: it.verify,
        dry_run: false,
        depth,
    };
    perform(job.into(), cluster, context)
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::plain::<image::Create>("image/create", "image create <name>"),
        Route::plain::<resize::Resize>("image/resize", "image resize <name>"),
        Route::plain::<image::Rename>("image/rename", "image rename <name> <new_name>"),
        Route::plain::<image::Label>("image/label", "image label <name> <set>"),
        Route::plain::<image::Limit>("image/set", "image set <name>")
            .saying("Limits what each client may do with an image. 0 removes a limit."),
        Route::plain::<image::Remove>("image/rm", "image rm <name>")
            .saying("Removes an image with its snapshots."),
        Route::plain::<image::Admit>("image/admit", "attach admit <name>"),
        Route::change(
            "image/clone",
            "image clone <snapshot> <name>",
            |CloneImage { snapshot, name, pool, size, labels }| {
                Ok(clone::Create {
                    snapshot,
                    to: clone::Destination { name, pool, size, labels: Vec::from_iter(labels) },
                })
            },
        ),
        Route::change(
            "image/copy",
            "image copy <source> <name>",
            |CopyImage { source, name, pool, size, labels, no_wait }| {
                let to = clone::Destination { name, pool, size, labels: Vec::from_iter(labels) };
                Ok(clone::Duplicate { source, to, wait: !no_wait })
            },
        ),
        Route::plain::<relocate::MoveImage>("image/move", "image move <name>"),
        Route::plain::<relocate::AbortMove>("image/abort-move", "image move --abort <name>"),
        Route::plain::<clone::Flatten>("image/flatten", "image flatten <name>"),
        Route::plain::<clone::CancelFlatten>("image/cancel-flatten", "image flatten --cancel <name>"),
        Route::change(
            "image/import",
            "image import <-> <name>",
            |Import { name, pool, stream, size, expect, raw, again }| {
                require(
                    !raw || pool.is_some() && !stream,
                    "import byte by byte",
                    "give a pool, and leave stream out",
                )?;
                Ok(import::Import {
                    source: "-".into(),
                    name,
                    pool,
                    stream,
                    size,
                    expect,
                    raw,
                    again,
                    depth: DEFAULT_DEPTH,
                })
            },
        )
        .flowing(Flow::In),
        Route::plain::<import::Abort>("image/abort-import", "image import name=--abort"),
        Route::change(
            "image/export",
            "image export <name> <->",
            |Export { name, stream, since, resume, skip_lost }| {
                require(
                    resume.is_none() || stream || since.is_some(),
                    "resume an export",
                    "only a stream can be resumed",
                )?;
                Ok(export::Export {
                    name,
                    target: Some("-".into()),
                    stream,
                    since,
                    resume,
                    force: false,
                    skip_lost,
                    depth: DEFAULT_DEPTH,
                })
            },
        )
        .flowing(Flow::Out),
        Route::composed::<_, Report>(
            "image/send",
            (Name::SendImage, "image send <image> to_key=--to-key-file:FILE"),
            send,
        ),
        Route::plain::<send::ForgetSends>("image/forget-sends", "image send --forget <image>"),
        Route::plain::<snapshot::Create>("snap/create", "snap create <snapshots>"),
        Route::change("snap/rm", "snap rm <snapshots>", |RemoveSnapshots { snapshots, force }| {
            Ok(snapshot::Remove { which: Which::Named(snapshots), force })
        }),
        Route::change("snap/purge", "snap purge <image>", |PurgeSnapshots { image, force }| {
            Ok(snapshot::Remove { which: Which::AllOf(image), force })
        }),
        Route::plain::<snapshot::Rename>("snap/rename", "snap rename <snapshot> <new_name>"),
        Route::change("snap/protect", "snap protect <snapshot>", |OneSnapshot { snapshot }| {
            Ok(snapshot::Protect { snapshot, protected: true })
        })
        .saying("Keeps a snapshot and its image from being removed."),
        Route::change("snap/unprotect", "snap unprotect <snapshot>", |OneSnapshot { snapshot }| {
            Ok(snapshot::Protect { snapshot, protected: false })
        })
        .saying("Allows a snapshot to be removed again."),
        Route::plain::<snapshot::RollBack>("snap/rollback", "snap rollback <snapshot>"),
        Route::change("snap/schedule", "snap schedule <image>", schedule),
        Route::plain::<trash::Move>("trash/move", "trash move <name>"),
        Route::plain::<trash::Restore>("trash/restore", "trash restore <entry> <name>"),
        Route::composed::<_, Removal>(
            "trash/rm",
            (Name::RemoveImage, "trash rm <entry>"),
            |RemoveEntry { entry }, cluster, context| {
                let name = trash::find(cluster, &entry)?.image.name;
                perform(image::Remove { name, force: true }.into(), cluster, context)
            },
        ),
        Route::plain::<trash::Purge>("trash/purge", "trash purge"),
    ]
}
