//! `drystone start`: a cluster of one host that lives in a directory and needs no root.
//!
//! It is an ordinary cluster. `host` founds it as `cluster create` does, `supervisor` stands in for systemd, `provision` creates
//! the first resources with the usual operations, and `endpoints` says how clients reach them. Every step can be repeated, so a
//! start that was killed is completed by the next one.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod directory;
pub mod endpoints;
mod host;
mod logs;
mod missing;
pub mod options;
mod ports;
mod provision;
mod relocation;
mod retry;
mod s3_access;
mod space;
mod supervisor;

use admin_cluster::cluster::Contact;
use admin_cluster::context::Context;
use directory::Directory;
use drystone::KeySource;
use endpoints::Endpoints;
use host::Host;
use node::Error;
use options::Options;
use space::SpaceMonitor;
use std::time::Duration;
use supervisor::Supervisor;

/// How often the services and the free space are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Is called once, when clients can connect.
pub type OnReady<'a> = &'a dyn Fn(&Endpoints) -> Result<(), admin_cluster::Error>;

/// Creates the cluster unless it exists, and runs it until the context stops it.
pub fn run(options: &Options, context: &dyn Context, on_ready: OnReady<'_>) -> Result<(), Error> {
    let stop = context.stop()?;
    options.validate()?;
    host::prepare_io_uring()?;

    let mut directory = Directory::open(&options.dir)?;
    let choice_lock = if directory.state.provisioned { None } else { ports::lock_choice(options, &stop) };
    stop.check()?;

    let host = Host::prepare(&mut directory, options, context)?;
    let mut space = SpaceMonitor::new(directory.disk_file())?;
    space.check(context);

    let mut supervisor = Supervisor::new(&directory, options);
    supervisor.start_node(&stop)?;
    let contact = Contact {
        cluster: Some(host.config.control.to_string()),
        key: KeySource::file(node::secrets::path(&host.config.data_dir)),
        ..Contact::default()
    };
    let mut cluster = contact.connect()?;

    provision::prepare_store_port(&mut cluster, &host, options)?;
    supervisor.start_gateways(&host, &stop)?;
    provision::run(&mut cluster, &mut directory, &host, options, context, &stop)?;

    let endpoints = Endpoints::wait_for(&mut cluster, &directory, &host, options, &stop)?;
    drop(choice_lock);
    drop(cluster);
    endpoints.write_env_file(&directory, &host, &options.program)?;
    on_ready(&endpoints)?;

    while !stop.is_requested() {
        supervisor.restart_exited(context)?;
        space.check(context);
        std::thread::park_timeout(POLL_INTERVAL);
    }
    Ok(supervisor.stop()?)
}
