//! The parts of a service that listen: NFS, S3, the API and metrics. One that cannot start, or that ends, is reported and tried again.

use crate::answering::Answering;
use crate::exporting::Exporting;
use crate::{Settings, failed};
use admin::Error;
use admin::cluster::Contact;
use admin::files::ReservedPorts;
use files_gateway::{EventLoop, Setup};
use meta::view::View;
use placement::files::FsOptions;
use reactor::{Framing, Mono, Token};
use serve_election::PartFailure;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread::JoinHandle;
use support_http::Tls;
use support_metrics::http::Http;
use wire::ImageId;

/// How often missing parts are started and certificates are read, in milliseconds.
const RETRY_MS: u64 = 2_000;

pub(crate) type PartThread = JoinHandle<Result<(), Error>>;

/// Waits for all threads, and returns the first error.
pub(crate) fn join_all(threads: impl IntoIterator<Item = PartThread>) -> Result<(), Error> {
    let mut result = Ok(());
    for thread in threads {
        result = result.and(thread.join().unwrap_or_else(|_| Err(failed("a thread has panicked"))));
    }
    result
}

pub(crate) struct Part<T> {
    name: &'static str,
    pub running: Option<T>,
    /// The threads of its last run. It starts again only when they have ended.
    draining: Vec<PartThread>,
    failure: Option<String>,
}

impl<T> Part<T> {
    fn new(name: &'static str) -> Self {
        Self { name, running: None, draining: Vec::new(), failure: None }
    }

    fn report(&mut self, sentence: String) {
        if self.failure.as_ref() != Some(&sentence) {
            tracing::warn!("this service {sentence}");
        }
        self.failure = Some(sentence);
    }

    fn fail(&mut self, why: impl std::fmt::Display) {
        self.report(format!("has no {}: {why}", self.name));
    }

    fn ensure_started(&mut self, start: impl FnOnce() -> Result<T, Error>) {
        if self.running.is_some() || !self.draining.iter().all(JoinHandle::is_finished) {
            return;
        }
        // The error of the last run is on record for one pause.
        match join_all(self.draining.drain(..)).and_then(|()| start()) {
            Ok(running) => {
                self.running = Some(running);
                if self.failure.take().is_some() {
                    tracing::info!("{} has started", self.name);
                }
            }
            Err(error) => self.fail(error),
        }
    }

    fn stop(&mut self, stop: fn(T) -> Vec<PartThread>) {
        self.draining.extend(self.running.take().into_iter().flat_map(stop));
    }

    fn reap(&mut self, has_ended: fn(&T) -> bool, stop: fn(T) -> Vec<PartThread>) {
        if self.running.as_ref().is_some_and(has_ended) {
            self.stop(stop);
            self.fail("its thread has ended");
        }
    }

    /// Files that cannot be used are reported while the old certificate still serves, since the next start would fail.
    fn reload(&mut self, now_s: u64, tls: fn(&T) -> Option<&Tls>) {
        match self.running.as_ref().and_then(tls).map(|tls| tls.reload(now_s)) {
            Some(Ok(is_new)) => {
                self.failure = None;
                if is_new {
                    tracing::info!("{} has a new certificate", self.name);
                }
            }
            Some(Err(why)) => {
                self.report(format!("keeps its old {} certificate until it restarts: {why}", self.name))
            }
            None => {}
        }
    }

    fn failure(&self, is_optional: bool) -> Option<PartFailure> {
        Some(PartFailure { sentence: self.failure.clone()?, is_optional })
    }
}

pub(crate) struct Parts {
    pub nfs: Part<Exporting>,
    pub s3: Part<Answering>,
    pub api: Part<api::Server>,
    pub metrics: Part<Http>,
    contact: Contact,
    settings: Settings,
    retry_at: Mono,
}

fn start_metrics(station: &mut EventLoop, at: SocketAddr, settings: &Settings) -> Result<Http, Error> {
    // The token comes first: without it the port must stay closed.
    let token = settings.metrics_token_file.as_deref().map(admin::scrape::read_token).transpose()?;
    let bound = station.with(|_, env| env.listen(at, Framing::Raw, Token(0)));
    bound.map_err(|error| Error::refused(format!("listen at {at}"), error.to_string()))?;
    Ok(Http::new(token))
}

/// A part that kept trying a node's address would get it while that node restarts.
fn check_not_a_nodes(view: &View, at: SocketAddr) -> Result<(), Error> {
    let overlaps = |own: &SocketAddr| {
        own.port() == at.port()
            && (own.ip() == at.ip() || own.ip().is_unspecified() || at.ip().is_unspecified())
    };
    for node in view.nodes().values() {
        if node.cores.iter().chain(&node.http).chain([&node.control]).any(overlaps) {
            return Err(Error::refused(
                format!("listen at {at}"),
                format!("node {} needs that port", node.id),
            ));
        }
    }
    Ok(())
}

fn stop_api(server: api::Server) -> Vec<PartThread> {
    vec![server.stop()]
}

impl Parts {
    /// Refuses flags that no retry can make right.
    pub(crate) fn new(contact: &Contact, settings: &Settings) -> Result<Self, Error> {
        if let Some(api) = &settings.api {
            api.check()?;
        }
        Ok(Self {
            nfs: Part::new("NFS"),
            s3: Part::new("S3"),
            api: Part::new("API"),
            metrics: Part::new("metrics"),
            contact: contact.clone(),
            settings: settings.clone(),
            retry_at: Mono(0),
        })
    }

    pub(crate) fn maintain(&mut self, station: &mut EventLoop, setup: &Setup, view: &View) {
        self.nfs.reap(Exporting::has_ended, Exporting::stop);
        self.s3.reap(Answering::has_ended, Answering::stop);
        self.api.reap(api::Server::has_ended, stop_api);

        let now = station.mono();
        if now < self.retry_at {
            return;
        }
        self.retry_at = now.plus_ms(RETRY_MS);
        let now_s = support_os::deadline::wall_ms() / 1000;
        self.s3.reload(now_s, |s3| s3.tls.as_ref());
        self.api.reload(now_s, api::Server::tls);

        let settings = &self.settings;
        if let Some(at) = settings.nfs {
            self.nfs.ensure_started(|| {
                check_not_a_nodes(view, at)?;
                Exporting::start(setup.clone(), at, settings.portmap)
            });
        }
        if let Some(ip) = settings.s3 {
            self.s3.ensure_started(|| Answering::new(ip, settings));
        }
        if let Some(api) = &settings.api {
            self.api.ensure_started(|| {
                check_not_a_nodes(view, api.address())?;
                api::Server::start(&self.contact, api)
            });
        }
        if let Some(at) = settings.metrics {
            self.metrics.ensure_started(|| {
                check_not_a_nodes(view, at)?;
                start_metrics(station, at, settings)
            });
        }
    }

    pub(crate) fn follow_stores(
        &mut self,
        stores: &BTreeMap<ImageId, FsOptions>,
        reserved: &ReservedPorts,
        setup: &Setup,
    ) {
        if let Some(s3) = &mut self.s3.running
            && let Err(error) = s3.follow(stores, reserved, setup)
        {
            self.s3.stop(Answering::stop);
            self.s3.fail(error);
        }
    }

    /// Also those of parts that do not run: a store must not take them meanwhile.
    pub(crate) fn ports(&self) -> Vec<u16> {
        let Settings { nfs, portmap, metrics, api, .. } = &self.settings;
        let all = [*nfs, nfs.and(*portmap), *metrics, api.as_ref().map(api::Settings::address)];
        all.into_iter().flatten().map(|at| at.port()).collect()
    }

    pub(crate) fn failures(&self) -> Vec<PartFailure> {
        let is_api_default =
            self.settings.api.as_ref().is_some_and(|api| api.listen.is_none() && api.certificate.is_none());
        let all = [
            self.nfs.failure(false),
            self.s3.failure(false),
            self.api.failure(is_api_default),
            self.metrics.failure(false),
        ];
        all.into_iter().flatten().collect()
    }

    pub(crate) fn close_api(&mut self) {
        self.api.stop(stop_api);
    }

    /// Closes S3's ports, and waits until NFS has closed its connections.
    pub(crate) fn close_gateways(&mut self) -> Result<(), Error> {
        self.s3.stop(Answering::stop);
        self.nfs.stop(Exporting::stop);
        join_all(self.nfs.draining.drain(..))
    }

    /// Waits for the requests that were in flight when the parts were closed.
    pub(crate) fn drain(self) -> Result<(), Error> {
        join_all(self.s3.draining.into_iter().chain(self.api.draining))
    }
}
