//! The parts of a service that listen: NFS, S3, the API and metrics. One that cannot start, or that ends, is reported and tried again.

use crate::nfs_server::NfsServer;
use crate::s3_meter::Meter;
use crate::s3_ports::PortRules;
use crate::s3_server::{S3Server, ServedStores};
use crate::{Settings, client_error};
use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use meta::view::View;
use reactor::{Backoff, Framing, Mono, Token};
use serve_election::PartFailure;
use std::net::SocketAddr;
use std::thread::JoinHandle;
use support_http::Tls;
use support_metrics::http::Http;
use support_os::supervised::{SupervisedThread, ThreadFailure};
use volume_client::{ClientConfig, EventLoop};

/// How often missing parts are started and certificates are read, in milliseconds.
const RETRY_MS: u64 = 2_000;

pub(crate) type PartThread = JoinHandle<Result<(), Error>>;

pub(crate) fn thread_error(failure: ThreadFailure<Error>) -> Error {
    match failure {
        ThreadFailure::Returned(error) => error,
        other => client_error(other),
    }
}

fn reload_certificate(tls: Option<&Tls>, part: &str, now_s: u64) -> Result<(), String> {
    match tls.map_or(Ok(false), |tls| tls.reload(now_s)) {
        Ok(true) => tracing::info!("{part} has a new certificate"),
        Ok(false) => {}
        Err(why) => return Err(format!("keeps its old {part} certificate until it restarts: {why}")),
    }
    Ok(())
}

/// A server that is restarted whenever it is not running, and its latest failure.
pub(crate) struct Part<T> {
    name: &'static str,
    /// The part runs by default, and nobody has asked for it.
    is_optional: bool,
    pub running: Option<T>,
    /// The threads of its last run. It starts again only when they have ended.
    draining: SupervisedThread<Error>,
    failure: Option<String>,
}

impl<T> Part<T> {
    fn new(name: &'static str) -> Self {
        let draining = SupervisedThread::new(name, Backoff::constant(RETRY_MS), Mono(0));
        Self { name, is_optional: false, running: None, draining, failure: None }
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

    fn ensure_started(&mut self, now: Mono, start: impl FnOnce() -> Result<T, Error>) {
        // The error of the last run stays on record until the next attempt.
        if self.draining.poll(now)
            && let Some(why) = self.draining.failure().map(ToString::to_string)
        {
            self.fail(why);
        }
        if self.running.is_some() || !self.draining.is_due(now) {
            return;
        }

        match start() {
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
        if let Some(server) = self.running.take() {
            self.draining.adopt(stop(server));
        }
    }

    fn reap(&mut self, has_ended: fn(&T) -> bool, stop: fn(T) -> Vec<PartThread>) {
        if self.running.as_ref().is_some_and(has_ended) {
            self.stop(stop);
            self.fail("its thread has ended");
        }
    }

    /// Reports the files that cannot be used while what was read before still serves, since the next start would fail.
    fn reload_files(&mut self, reload: impl FnOnce(&T, &str) -> Result<(), String>) {
        match self.running.as_ref().map(|running| reload(running, self.name)) {
            Some(Ok(())) => self.failure = None,
            Some(Err(sentence)) => self.report(sentence),
            None => {}
        }
    }

    fn failure(&self) -> Option<PartFailure> {
        Some(PartFailure { sentence: self.failure.clone()?, is_optional: self.is_optional })
    }
}

pub(crate) struct Parts {
    pub nfs: Part<NfsServer>,
    pub s3: Part<S3Server>,
    pub api: Part<api::Server>,
    pub metrics: Part<Http>,
    contact: Contact,
    settings: Settings,
    retry_at: Mono,
}

fn start_metrics(
    event_loop: &mut EventLoop,
    address: SocketAddr,
    settings: &Settings,
) -> Result<Http, Error> {
    // The token comes first: without it the port must stay closed.
    let token = settings.metrics_token_file.as_deref().map(admin_cluster::scrape::read_token).transpose()?;

    let bound = event_loop.with(|_, env| env.listen(address, Framing::Raw, Token(0)));
    bound.map_err(|error| Error::refused(format!("listen at {address}"), error.to_string()))?;
    Ok(Http::new(token))
}

/// Whether two sockets cannot both be bound.
fn addresses_conflict(a: SocketAddr, b: SocketAddr) -> bool {
    let has_wildcard = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && (a.ip() == b.ip() || has_wildcard)
}

/// A part that kept trying a node's address would get it while that node restarts.
fn check_no_node_conflict(view: &View, address: SocketAddr) -> Result<(), Error> {
    for node in view.nodes().values() {
        let mut node_addresses = node.data_addresses().chain(&node.http).chain([&node.control]);
        if node_addresses.any(|used| addresses_conflict(*used, address)) {
            let why = format!("node {} needs that port", node.id);
            return Err(Error::refused(format!("listen at {address}"), why));
        }
    }
    Ok(())
}

fn stop_api(server: api::Server) -> Vec<PartThread> {
    vec![server.stop()]
}

impl Parts {
    /// The service's key as it is now. It has none in an open cluster.
    pub(crate) fn key(&self, cluster: Option<wire::ClusterId>) -> Option<wire::access::Key> {
        self.contact.key.now(cluster)
    }

    /// Refuses flags that no retry can make right.
    pub(crate) fn new(contact: &Contact, settings: &Settings) -> Result<Self, Error> {
        let mut api_part = Part::new("API");
        if let Some(api) = &settings.api {
            api.check()?;
            api_part.is_optional = api.listen.is_none() && api.certificate.is_none();
        }

        Ok(Self {
            nfs: Part::new("NFS"),
            s3: Part::new("S3"),
            api: api_part,
            metrics: Part::new("metrics"),
            contact: contact.clone(),
            settings: settings.clone(),
            retry_at: Mono(0),
        })
    }

    /// Notices the parts that have ended. Periodically it also reloads certificates, and starts the parts that do not run.
    pub(crate) fn maintain(&mut self, event_loop: &mut EventLoop, setup: &ClientConfig, view: &View) {
        self.nfs.reap(NfsServer::has_ended, NfsServer::stop);
        self.s3.reap(S3Server::has_ended, S3Server::stop);
        self.api.reap(api::Server::has_ended, stop_api);

        let now = event_loop.mono();
        if now < self.retry_at {
            return;
        }
        self.retry_at = now.plus_ms(RETRY_MS);

        let now_s = support_os::deadline::wall_ms() / 1000;
        self.s3.reload_files(|s3, name| {
            reload_certificate(s3.config.tls.as_ref(), name, now_s).and(s3.check_files())
        });
        self.api.reload_files(|api, name| reload_certificate(api.tls(), name, now_s));

        self.start_missing(event_loop, setup, view, now);
    }

    fn start_missing(&mut self, event_loop: &mut EventLoop, setup: &ClientConfig, view: &View, now: Mono) {
        let settings = &self.settings;

        if let Some(address) = settings.nfs {
            self.nfs.ensure_started(now, || {
                check_no_node_conflict(view, address)?;
                NfsServer::start(setup.clone(), address, settings.portmap, settings.nfs_local_users)
            });
        }

        if let Some(ip) = settings.s3 {
            self.s3.ensure_started(now, || S3Server::new(ip, settings));
        }

        if let Some(api) = &settings.api {
            self.api.ensure_started(now, || {
                check_no_node_conflict(view, api.address())?;
                api::Server::start(&self.contact, api)
            });
        }

        if let Some(address) = settings.metrics {
            self.metrics.ensure_started(now, || {
                check_no_node_conflict(view, address)?;
                start_metrics(event_loop, address, settings)
            });
        }
    }

    pub(crate) fn reconcile_stores(
        &mut self,
        view: &View,
        rules: &PortRules,
        meter: &mut Meter,
        setup: &ClientConfig,
    ) {
        if let Some(s3) = &mut self.s3.running
            && let Err(error) = s3.reconcile(ServedStores::of(view), rules, meter, setup)
        {
            self.s3.stop(S3Server::stop);
            self.s3.fail(error);
        }
    }

    /// The configured ports, including those of parts that do not run: a store must not take them meanwhile.
    pub(crate) fn ports(&self) -> Vec<u16> {
        let Settings { nfs, portmap, metrics, api, .. } = &self.settings;
        let portmap = if nfs.is_some() { *portmap } else { None };
        let api = api.as_ref().map(api::Settings::address);

        [*nfs, portmap, *metrics, api].into_iter().flatten().map(|address| address.port()).collect()
    }

    pub(crate) fn failures(&self) -> impl Iterator<Item = PartFailure> {
        let failures = [self.nfs.failure(), self.s3.failure(), self.api.failure(), self.metrics.failure()];
        failures.into_iter().flatten()
    }

    pub(crate) fn close_api(&mut self) {
        self.api.stop(stop_api);
    }

    /// Returns whether NFS has no unstable writes and no delegations left.
    pub(crate) fn drain_nfs(&self) -> bool {
        self.nfs.running.as_ref().is_none_or(NfsServer::drain)
    }

    /// Closes S3's ports, and waits until NFS has closed its connections.
    pub(crate) fn close_gateways(&mut self) -> Result<(), Error> {
        self.s3.stop(S3Server::stop);
        self.nfs.stop(NfsServer::stop);
        self.nfs.draining.join().map_err(thread_error)
    }

    /// Waits for the requests that were in flight when the parts were closed.
    pub(crate) fn drain(mut self) -> Result<(), Error> {
        self.s3.draining.join().and(self.api.draining.join()).map_err(thread_error)
    }
}
