//! A stream from one image of a cluster into another. A thread with a client of its own writes it into a pipe.

use super::claim::Claim;
use super::format::Reader;
use super::receive;
use super::send::OutgoingStream;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::{Bar, ProgressEvent};
use admin_cluster::data::source::ExportSource;
use admin_cluster::data::transfer::{InterruptibleReader, OnLost, TransferOptions};
use admin_cluster::error::{StreamError, doing};
use admin_cluster::own_snapshots::temporary_name;
use admin_cluster::periodic::PeriodicThread;
use client::OpenMode;
use meta::space::available_below;
use meta::txn::forecast::NodeReports;
use meta::txn::reads_map;
use placement::layers::Snapshot;
use placement::{Image, ImagePools};
use std::io::{PipeReader, PipeWriter};
use std::os::fd::OwnedFd;
use std::time::Duration;
use support_os::Stop;
use support_os::process::spawn_thread;

/// How often the room in the target's pool is checked.
const ROOM_CHECK_EVERY: Duration = Duration::from_secs(1);

/// A snapshot to copy within one cluster.
#[derive(Clone)]
pub(super) struct LocalStream {
    pub image: Image,
    pub snapshot: Snapshot,
    pub base: Option<Snapshot>,
    /// The offset in the image up to which the target has the stream already.
    pub from: u64,
}

impl LocalStream {
    /// Applies the stream to a claimed image. The new snapshot gets a temporary name. The copy fails when the pool reaches
    /// `backfillfull`, because the remaining space is reserved for clients.
    pub fn apply(
        &self,
        cluster: &mut Cluster,
        claim: &mut Claim,
        pace: TransferOptions<'_>,
    ) -> Result<(), Error> {
        let no_room = || Error::NoRoom {
            what: format!("copy image {}", self.image.name),
            why: "the pool is full up to backfillfull".to_owned(),
        };
        if is_backfillfull(cluster, claim.image.pools())? {
            return Err(no_room());
        }

        let stop_writer = Stop::never();
        let _watcher = watch_room(cluster.contact.clone(), claim.image.pools(), stop_writer.clone())?;

        let (input, output) = std::io::pipe().map_err(doing("make a pipe"))?;
        let writer = spawn_thread("writer", {
            let stream = self.clone();
            let contact = cluster.contact.clone();
            let stop = stop_writer.clone();
            move || stream.write(&contact, output, &stop)
        })?;

        let applied = read_into(cluster, claim, input, pace);
        let is_full = stop_writer.is_requested();
        stop_writer.request();
        let written = writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));

        // A truncated stream only means that the writer has stopped, so its reason is reported instead.
        match applied {
            Err(Error::Stream(StreamError::Truncated(_))) if is_full => Err(no_room()),
            Err(Error::Stream(StreamError::Truncated(_))) => written.and(applied),
            _ => applied,
        }
    }

    fn write(&self, contact: &Contact, mut output: PipeWriter, stop: &Stop) -> Result<(), Error> {
        let cluster = &mut contact.connect()?;
        let base = self.base.as_ref();
        let source = ExportSource::of_snapshot(cluster, &self.image, &self.snapshot, base)?;

        let written = OutgoingStream::find(cluster, &source, base, self.from, stop).and_then(|mut stream| {
            stream.header.snapshot.name = temporary_name("move")?;
            // The end of the move brings all options along.
            stream.header.settings = None;
            stream.write(cluster, &mut output, &mut OnLost::Fail, TransferOptions::new(&Bar::hidden(), stop))
        });
        source.finish(cluster, written)?;
        Ok(())
    }
}

fn read_into(
    cluster: &mut Cluster,
    claim: &mut Claim,
    input: PipeReader,
    pace: TransferOptions<'_>,
) -> Result<(), Error> {
    let mut input = InterruptibleReader(OwnedFd::from(input).into());
    // The client has to answer its node while the writer scans, or it would stop counting as a user.
    let mut idle = || {
        pace.stop.check()?;
        cluster.id().map(drop)
    };
    let mut reader = Reader::new(&mut input, &mut idle)?;
    pace.bar.report(ProgressEvent::Restart);

    let mut open = cluster.open_exactly(&claim.image, OpenMode::Import)?;
    let applied = receive::apply(cluster, claim, &mut open, &mut reader, None, pace);
    cluster.close(open);

    applied?;
    Ok(())
}

/// Asks for a stop when the pool has no room left.
fn watch_room(contact: Contact, pools: ImagePools, stop: Stop) -> Result<PeriodicThread, Error> {
    // The watcher connects when it first asks: most streams are short.
    let step = move |watcher: &mut Option<Cluster>| {
        // The check is only a precaution, so one that fails is just repeated at the next step.
        if watcher.is_none() {
            *watcher = contact.connect().ok();
        }
        if let Some(cluster) = watcher
            && let Ok(true) = is_backfillfull(cluster, pools)
        {
            stop.request();
        }
    };
    PeriodicThread::start("room", ROOM_CHECK_EVERY, || Ok(None), step)
}

pub fn is_backfillfull(cluster: &mut Cluster, pools: ImagePools) -> Result<bool, Error> {
    Ok(room_in(cluster, pools)?.contains(&0))
}

/// The bytes that each of these pools takes until it reaches `backfillfull`, that of the data first. A pool of which no slice is up has
/// no limit here, since its requests fail by themselves.
pub fn room_in(cluster: &mut Cluster, pools: ImagePools) -> Result<Vec<u64>, Error> {
    let keys = cluster.keys(&admin_cluster::state::without_images(reads_map()))?;
    let view = &keys.view()?;
    let reports = NodeReports::of(&keys)?;

    let percent = view.settings().backfillfull_percent;
    let room_of = |pool| available_below(percent, view, view.pools().get(&pool)?, reports.slices());
    Ok(pools.iter().map(|pool| room_of(pool).unwrap_or(u64::MAX)).collect())
}
