//! `drystone serve`: file systems and NFS, until told to stop.

use super::Global;
use super::fs::OrNone;
use admin::Error;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Leads file systems, and serves those that are exported by NFS.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone serve
  drystone serve --nfs none --portmap none             only for `drystone fs mount`
  drystone serve --nfs 10.0.0.1:12049 --portmap none   beside another NFS server

It serves until SIGTERM or Ctrl-C. Run it on two hosts or more: they take over from each other.")]
pub struct ServeArgs {
    /// Where NFS clients connect, or none [default: port 2049 of all addresses]
    #[arg(long, env = "DRYSTONE_SERVE_NFS", value_name = "IP:PORT|none")]
    nfs: Option<OrNone<SocketAddr>>,
    /// Where NFSv3 clients ask for that port, or none [default: port 111 of all addresses]
    #[arg(long, env = "DRYSTONE_SERVE_PORTMAP", value_name = "IP:PORT|none")]
    portmap: Option<OrNone<SocketAddr>>,
    /// Where mounts and other services connect [default: any port of the address that routes to the cluster]
    #[arg(long, env = "DRYSTONE_SERVE_LISTEN", value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Also serve metrics for Prometheus, at http://IP:PORT/metrics
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Requests to that address need the bearer token in this file
    #[arg(long, env = admin::scrape::TOKEN_VARIABLE, value_name = "FILE")]
    metrics_token_file: Option<PathBuf>,
    /// What this host is called in lists and messages [default: its host name]
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
}

/// Runs the command.
pub fn run(global: &Global, args: ServeArgs) -> Result<(), Error> {
    let mut settings = serve::Settings::default();
    settings.nfs = args.nfs.map_or(settings.nfs, |given| given.0);
    settings.portmap = args.portmap.map_or(settings.portmap, |given| given.0);
    (settings.listen, settings.host) = (args.listen, args.host);
    (settings.metrics, settings.metrics_token_file) = (args.metrics, args.metrics_token_file);
    serve::serve(&global.contact(), &settings, global)
}
