//! A stream from one image of a cluster into another. A thread with a client of its own writes it into a pipe.

use super::background::Background;
use super::claim::Claim;
use super::format::Reader;
use super::receive;
use super::send::Outgoing;
use super::source::{Source, temporary_name};
use crate::Error;
use crate::cluster::{Cluster, Contact};
use crate::context::{Bar, Step, Unattended};
use crate::data::transfer::{OnLost, Pace, Polled};
use crate::error::{StreamError, doing};
use client::OpenMode;
use meta::space::available_below;
use meta::txn::forecast::Reports;
use meta::txn::reads_map;
use placement::Image;
use placement::layers::Snapshot;
use std::io::{PipeReader, PipeWriter};
use std::os::fd::OwnedFd;
use std::time::Duration;
use support_os::Stop;
use support_os::process::thread;
use wire::PoolId;

/// How often the room in the target's pool is checked.
const ROOM_CHECK_EVERY: Duration = Duration::from_secs(1);

/// What is to be copied.
#[derive(Clone)]
pub(super) struct LocalStream {
    pub image: Image,
    pub snapshot: Snapshot,
    pub base: Option<Snapshot>,
    /// The byte of the image up to which the target has it already.
    pub from: u64,
}

impl LocalStream {
    /// Applies it to a claimed image. The new snapshot gets a temporary name. It fails at `backfillfull`: the rest is for clients.
    pub fn apply(&self, cluster: &mut Cluster, claim: &mut Claim, pace: Pace<'_>) -> Result<(), Error> {
        let no_room = || Error::NoRoom {
            what: format!("copy image {}", self.image.name),
            why: "the pool is full up to backfillfull".to_owned(),
        };
        if is_backfillfull(cluster, claim.image.pool)? {
            return Err(no_room());
        }
        let stop_writer = Stop::never();
        let _watcher = watch_room(cluster.contact.clone(), claim.image.pool, stop_writer.clone())?;

        let (input, output) = std::io::pipe().map_err(doing("make a pipe"))?;
        let writer = thread("writer", {
            let stream = self.clone();
            let contact = cluster.contact.clone();
            let stop = stop_writer.clone();
            move || stream.write(&contact, output, &stop)
        })?;

        let applied = read_into(cluster, claim, input, pace);
        let is_full = stop_writer.asked();
        stop_writer.ask();
        let written = writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));

        match applied {
            Err(Error::Stream(StreamError::Truncated(_))) if is_full => Err(no_room()),
            Err(Error::Stream(StreamError::Truncated(_))) => written.and(applied),
            _ => applied,
        }
    }

    fn write(&self, contact: &Contact, mut output: PipeWriter, stop: &Stop) -> Result<(), Error> {
        let cluster = &mut contact.connect()?;
        let base = self.base.as_ref();
        let source = Source::of_snapshot(cluster, &self.image, &self.snapshot, base)?;

        let written = Outgoing::find(cluster, &source, base, self.from, stop).and_then(|mut stream| {
            stream.header.snapshot.name = temporary_name("move")?;
            stream.write(cluster, &mut output, &mut OnLost::Fail, Pace::new(&Bar::hidden(), stop))
        });
        source.close(&Unattended, cluster, written).map(drop)
    }
}

fn read_into(
    cluster: &mut Cluster,
    claim: &mut Claim,
    input: PipeReader,
    pace: Pace<'_>,
) -> Result<(), Error> {
    let mut input = Polled(OwnedFd::from(input).into());
    // The client has to answer its node while the writer scans, or it would stop counting as a user.
    let mut idle = || {
        pace.stop.check()?;
        cluster.id().map(drop)
    };
    let mut reader = Reader::new(&mut input, &mut idle)?;
    pace.bar.tell(Step::Restart);

    let mut open = cluster.open_exactly(&claim.image, OpenMode::Import)?;
    let applied = receive::apply(cluster, claim, &mut open, &mut reader, None, pace);
    cluster.close(open);
    applied.map(drop)
}

/// Asks for a stop when the pool has no room left.
fn watch_room(contact: Contact, pool: PoolId, stop: Stop) -> Result<Background, Error> {
    // The watcher connects when it first asks: most streams are short.
    let step = move |watcher: &mut Option<Cluster>| {
        *watcher = watcher.take().or_else(|| contact.connect().ok());
        if watcher.as_mut().is_some_and(|watcher| matches!(is_backfillfull(watcher, pool), Ok(true))) {
            stop.ask();
        }
    };
    Background::start("room", ROOM_CHECK_EVERY, || Ok(None), step)
}

fn is_backfillfull(cluster: &mut Cluster, pool: PoolId) -> Result<bool, Error> {
    let keys = cluster.keys(&reads_map())?;
    let view = &keys.view()?;
    let reports = Reports::of(&keys)?;

    let percent = view.settings().backfillfull_percent;
    Ok(view.pools().get(&pool).and_then(|pool| available_below(percent, view, pool, reports.slices()))
        == Some(0))
}
