//! A node, put together: disks, metadata region, cores with their transports and services.
//!
//! `crate::layout` decides which core owns which slice and where it runs, `metrics` publishes what the loops count
//! about themselves, `assemble` builds the cores' plans, and `run` here keeps the process alive until it is
//! told to stop.

mod assemble;
mod ballast;
mod disk_watch;
mod drive_health;
mod flatten;
mod jobs;
mod late;
pub(crate) mod memo;
mod memory;
mod metrics;
mod missing;
mod port_traffic;

mod region;
mod room;
mod stamp;
mod startup_disks;

use crate::config::NodeConfig;
use crate::metadata_backup::{DivergedFiles, Keeper};
use crate::{Error, check};
use admin_cluster::context::Context;
use admin_cluster::error::at;
use admin_cluster::scrape::NodeAddresses;
use assemble::Assembled;
pub(crate) use assemble::{locked_besides_buffers, meta_file};
use engine::ToControl;
use engine_control::{Awaited, Phase, StatusInner};
use late::Opener;
use reactor::backend::{LaunchError, Running, open_files};
use stamp::Stamper;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::notify::{self, Notifier};
use support_os::paths::write_atomically;
use wire::{CONTROL_CORE, CoreId};

/// How long a clean stop may take before the process ends anyway: the control core gives the data cores
/// two seconds and the metadata group one.
const STOP_LIMIT: Duration = Duration::from_secs(8);
/// How often the control core's progress is looked at until the node is registered.
const STARTING_POLL: Duration = Duration::from_millis(5);
/// How often a registered node is looked at.
const RUNNING_POLL: Duration = Duration::from_millis(100);

/// How a core ended.
type Ended = (CoreId, Result<(), LaunchError>);

/// Waits for the ends of cores in a thread of its own, so that the main thread can wait for several things.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
fn watch_cores(mut running: Running) -> std::io::Result<Receiver<Ended>> {
    let (tell, ended) = channel();
    std::thread::Builder::new().name("watch".into()).spawn(move || {
        while let Some(end) = running.wait_any() {
            if tell.send(end).is_err() {
                return;
            }
        }
    })?;
    Ok(ended)
}

/// Runs a node until it is told to stop or cannot continue. `is_told_to_stop` says so once for each time.
pub fn run(
    config: &NodeConfig,
    port_file: Option<&Path>,
    context: &dyn Context,
    is_told_to_stop: &mut dyn FnMut() -> bool,
) -> Result<(), Error> {
    let failed = |why: String| Error::cannot_run(config.id, why);
    // For the work that the node does as a client of its own cluster.
    drystone::KeySource::own_node(crate::secrets::path(&config.data_dir)).use_in_this_process();
    let Assembled { plans, status, late, disks, mut missing, mut memory, mut secrets } =
        assemble::assemble(config)?;
    disks.iter().for_each(ballast::keep_for_disk);
    let running = reactor::backend::launch(plans).map_err(|error| failed(error.to_string()))?;
    if let Err(error) = open_files::count_other_files() {
        tracing::warn!(%error, "open files cannot be counted, so clients may use a part of the reserve");
    }
    let poster = running.poster(CONTROL_CORE).ok_or_else(|| failed("it has no control core".into()))?;
    for disk in disks {
        late.opened.note(&disk);
        disk_watch::watch(&disk, poster.clone());
    }
    let is_for_data =
        |ip| config.cluster_network.map_or(ip == config.control.ip(), |network| network.contains(ip));
    port_traffic::watch(is_for_data, &status, poster.clone());
    let mut keeper = Keeper::new(config.id, &config.data_dir, late.opened.clone());
    let mut opener = Opener::new(late, poster.clone());
    let mut stamper = Stamper::new(config);
    let mut workers = jobs::Workers::default();
    let mut notifier = Notifier::default();
    let ended = watch_cores(running).map_err(|error| failed(format!("cannot watch its cores: {error}")))?;
    let mut ready = false;
    let mut lacking = check::lacking_address(config);
    let mut diverged = DivergedFiles::new(&config.data_dir);
    let mut stopping: Option<Deadline> = None;
    let mut end: Option<Ended> = None;
    loop {
        let now = status.get();
        opener.look(&now.wanted_disks);
        stamper.look(&now);
        memory.look();
        secrets.look(&now, &status);
        // A request that does not arrive is made again.
        keeper.look(&status, |request| drop(poster.post(Box::new(request))));
        diverged.poll(&status);
        workers.poll(config, &now);
        match (&now.phase, end.take()) {
            (Phase::Failed(error), _) => return Err(failed(error.to_string())),
            (_, Some((_, Err(error)))) => return Err(failed(error.to_string())),
            (Phase::Stopped, _) => break,
            (_, Some((core, Ok(())))) if stopping.is_none() => {
                return Err(failed(format!("core {core} ended by itself")));
            }
            (Phase::Registered, None) if !ready => {
                missing::look_for(missing.drain(..), config.id, now.control.unwrap_or(config.control));

                // Whoever restarts one node after the other must not continue while a disk is still being opened.
                ready = !matches!(now.awaited, Some(Awaited::Slices { .. }));
                if ready {
                    // The metadata has been loaded through a second copy of all of it.
                    reactor::backend::release_free_memory();
                    announce(config, &now, port_file, context)?;
                }
            }
            _ => {}
        }
        lacking = lacking.and_then(|_| check::lacking_address(config));
        match (&lacking, &now.awaited) {
            _ if stopping.is_some() => {}
            (Some(lacking), _) => notifier.report_waiting(lacking.clone()),
            (None, Some(awaited)) => notifier.report_waiting(awaited.to_string()),
            (None, None) if ready => notifier.report_serving(&now.missing_disks),
            (None, None) => {}
        }
        if is_told_to_stop() {
            if stopping.is_some() {
                return Err(failed("it was told twice to stop".into()));
            }
            tracing::info!(node = %config.id, "told to stop");
            notify::report_stopping();
            stopping = Some(Deadline::after(STOP_LIMIT));
            if poster.post(Box::new(ToControl::Stop)).is_err() {
                return Err(failed("the control core does not listen any more".into()));
            }
        }
        if stopping.is_some_and(|deadline| deadline.passed()) {
            return Err(failed(format!("it did not stop within {} s", STOP_LIMIT.as_secs())));
        }
        let patient = ready && stopping.is_none();
        match ended.recv_timeout(if patient { RUNNING_POLL } else { STARTING_POLL }) {
            Ok(news) => end = Some(news),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break, // every core has ended, each in order
        }
    }
    keeper.finish();

    // The others end now; what they have to say still counts.
    let deadline = stopping.unwrap_or_else(|| Deadline::after(STOP_LIMIT));
    while let Ok((_, result)) = ended.recv_timeout(deadline.remaining()) {
        result.map_err(|error| failed(error.to_string()))?;
    }
    Ok(())
}

/// Tells whoever started the node that it serves, and where.
fn announce(
    config: &NodeConfig,
    now: &StatusInner,
    port_file: Option<&Path>,
    context: &dyn Context,
) -> Result<(), Error> {
    let addresses = NodeAddresses {
        node: config.id,
        control: now.control.unwrap_or(config.control),
        http: now.http.unwrap_or(config.http),
    };
    let text = serde_json::to_string(&addresses).map_err(admin_cluster::Error::from)?;
    if let Some(path) = port_file {
        write_atomically(path, text.as_bytes()).map_err(at("write", path))?;
    }
    Ok(context.announce(&format!("ready {text}"))?)
}
