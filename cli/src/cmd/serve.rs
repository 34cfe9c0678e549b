//! `drystone serve`: file systems, NFS, S3 and the API, until told to stop. `console`: a link to its page.

use super::{Global, values};
use admin_cluster::Error;
use admin_cluster::operation::fields::OrNone;
use admin_cluster::units::Seconds;
use placement::files::Network;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

/// Leads file systems and stores, and serves them by NFS and S3.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone serve
  drystone serve --nfs none --portmap none             only for S3 and `drystone fs mount`
  drystone serve --s3-cert s3.crt --s3-cert-key s3.key   S3 with TLS
  drystone serve --nfs 10.0.0.1:12049 --portmap none   beside another NFS server

It serves until SIGTERM or Ctrl-C. Run it on two hosts or more: they take over from each other.")]
#[command(mut_args = values::unset_if_blank)]
pub struct ServeArgs {
    /// Where NFS clients connect, or none [default: port 2049 of all addresses]
    #[arg(long, env = "DRYSTONE_SERVE_NFS", value_name = "IP:PORT|none", value_parser = values::address_or_none)]
    nfs: Option<OrNone<SocketAddr>>,
    /// Where NFSv3 clients ask for that port, or none [default: port 111 of all addresses]
    #[arg(long, env = "DRYSTONE_SERVE_PORTMAP", value_name = "IP:PORT|none", value_parser = values::address_or_none)]
    portmap: Option<OrNone<SocketAddr>>,
    /// Of this host's users, let only root and the one who runs the service connect to NFS, whatever the exports say
    #[arg(long)]
    nfs_owner_only: bool,
    /// Where S3 clients connect, at the port of each store, or none [default: all addresses]
    #[arg(long, env = "DRYSTONE_SERVE_S3", value_name = "IP|none", value_parser = values::ip_or_none)]
    s3: Option<OrNone<IpAddr>>,
    /// Speak S3 only over TLS, with the certificate and its chain in this PEM file; it is read again when it changes
    #[arg(long, env = "DRYSTONE_SERVE_S3_CERT", value_name = "FILE", requires = "s3_key")]
    s3_cert: Option<PathBuf>,
    /// The private key of that certificate, in a PEM file
    #[arg(long = "s3-cert-key", env = "DRYSTONE_SERVE_S3_KEY", value_name = "FILE", requires = "s3_cert")]
    s3_key: Option<PathBuf>,
    /// Encrypt objects on request with the master key in this file, which `drystone s3 master-key create` makes; it is read again when it changes
    #[arg(long, env = "DRYSTONE_SERVE_S3_MASTER_KEY", value_name = "FILE")]
    s3_master_key: Option<PathBuf>,
    /// Append a line of JSON for each S3 request to this file
    #[arg(long, env = "DRYSTONE_SERVE_S3_ACCESS_LOG", value_name = "FILE")]
    s3_access_log: Option<PathBuf>,
    /// Believe X-Forwarded-For and X-Forwarded-Proto from the proxy at this address or in this network, or from none; may be repeated
    #[arg(long, env = "DRYSTONE_SERVE_S3_TRUSTED_PROXY", value_name = "NETWORK|none")]
    #[arg(value_delimiter = ',', value_parser = values::network_or_none)]
    s3_trusted_proxy: Option<Vec<OrNone<Network>>>,
    /// Threads that answer S3 [default: by the number of cores]
    #[arg(long, env = "DRYSTONE_SERVE_S3_THREADS", value_name = "N")]
    s3_threads: Option<NonZeroU16>,
    /// Where the HTTP API and its page are answered, or none [default: 127.0.0.1:7790, if that is free]
    #[arg(long, env = "DRYSTONE_SERVE_API", value_name = "IP:PORT|none", value_parser = values::address_or_none)]
    api: Option<OrNone<SocketAddr>>,
    /// Speak it only over TLS, with the certificate and its chain in this PEM file; it is read again when it changes
    #[arg(long, env = "DRYSTONE_SERVE_API_CERT", value_name = "FILE", requires = "api_key")]
    api_cert: Option<PathBuf>,
    /// The private key of that certificate, in a PEM file
    #[arg(long = "api-cert-key", env = "DRYSTONE_SERVE_API_KEY", value_name = "FILE", requires = "api_cert")]
    api_key: Option<PathBuf>,
    /// Answer it beyond loopback without TLS: keys cross the network in the clear
    #[arg(long, env = "DRYSTONE_SERVE_API_WITHOUT_TLS", conflicts_with = "api_cert")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new())]
    api_without_tls: bool,
    /// A name by which its clients reach this host; may be repeated
    #[arg(long, env = "DRYSTONE_SERVE_API_HOST", value_name = "NAME", value_delimiter = ',', value_parser = values::trimmed)]
    api_host: Vec<String>,
    /// Where mounts and other services connect [default: any port of the address that routes to the cluster]
    #[arg(long, env = "DRYSTONE_SERVE_LISTEN", value_name = "IP:PORT", value_parser = values::address)]
    listen: Option<SocketAddr>,
    /// Also serve metrics for Prometheus, at http://IP:PORT/metrics
    #[arg(long, value_name = "IP:PORT", value_parser = values::address)]
    metrics: Option<SocketAddr>,
    /// Requests to that address need the bearer token in this file
    #[arg(long, env = admin_cluster::scrape::TOKEN_VARIABLE, value_name = "FILE")]
    metrics_token_file: Option<PathBuf>,
    /// Migrate volumes to a newer format once no older service was seen for this long [default: 10m]
    #[arg(long, env = "DRYSTONE_SERVE_MIGRATE_AFTER", value_name = "TIME")]
    migrate_after: Option<Seconds>,
    /// Keep this many idle leaders; a service with fewer leaders also takes volumes that nobody uses [default: 64]
    #[arg(long, env = "DRYSTONE_SERVE_WARM_LEADERS", value_name = "COUNT")]
    warm_leaders: Option<u8>,
    /// A leader counts as idle when it has not been used for this long [default: 5m]
    #[arg(long, env = "DRYSTONE_SERVE_IDLE_AFTER", value_name = "TIME")]
    idle_after: Option<Seconds>,
    /// What this host is called in lists and messages [default: its host name]
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Only check these settings and the files that they name
    #[arg(long)]
    check: bool,
}

/// Runs the command.
pub fn run(global: &Global, args: ServeArgs) -> Result<(), Error> {
    let mut settings = serve::Settings::default();
    settings.nfs = args.nfs.map_or(settings.nfs, |given| given.0);
    if args.nfs_owner_only {
        settings.nfs_local_users = serve::LocalUsers::Owner;
    }
    settings.portmap = args.portmap.map_or(settings.portmap, |given| given.0);
    settings.s3 = args.s3.map_or(settings.s3, |given| given.0);
    settings.s3_cert = args.s3_cert;
    settings.s3_key = args.s3_key;
    settings.s3_master_key = args.s3_master_key;
    settings.s3_access_log = args.s3_access_log;
    settings.s3_trusted_proxies =
        args.s3_trusted_proxy.map(|given| given.into_iter().filter_map(|proxy| proxy.0).collect());
    settings.s3_threads = args.s3_threads.map(|count| count.get().into());
    settings.listen = args.listen;
    settings.host = args.host;
    settings.metrics = args.metrics;
    settings.metrics_token_file = args.metrics_token_file;
    settings.migrate_after =
        args.migrate_after.map_or(settings.migrate_after, |delay| Duration::from_secs(delay.0));
    settings.warm_leaders = args.warm_leaders.map_or(settings.warm_leaders, usize::from);
    settings.idle_after = args.idle_after.map_or(settings.idle_after, |delay| Duration::from_secs(delay.0));
    let api = api::Settings {
        certificate: args.api_cert.zip(args.api_key),
        without_tls: args.api_without_tls,
        s3_master_key: settings.s3_master_key.clone(),
        hosts: args.api_host.into_iter().filter(|name| !name.is_empty()).collect(),
        listen: args.api.and_then(|given| given.0),
    };
    settings.api = args.api.is_none_or(|given| given.0.is_some()).then_some(api);

    if args.check {
        serve::check(&settings)?;
        return global.done("the settings are valid");
    }
    serve::serve(&global.contact(), &settings, global)
}

/// Which service.
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  drystone console
Run it on a host with `drystone serve`. The page then has the rights of this command's key.
From another host, forward the port first: ssh -L 7790:127.0.0.1:7790 HOST")]
#[command(mut_args = values::unset_if_blank)]
pub struct ConsoleArgs {
    /// Where the service answers its API [default: that of the only service on this host]
    #[arg(long, env = "DRYSTONE_CONSOLE_API", value_name = "IP:PORT", value_parser = values::address)]
    api: Option<SocketAddr>,
}

/// Runs `console`.
pub fn console(global: &Global, args: &ConsoleArgs) -> Result<(), Error> {
    let link = api::console::request_link(&mut global.connect()?, args.api)?;
    global.either(&link, &link.url)?;
    global.remark([format!("it logs in once, within {}", Seconds(link.expires_s))]);
    global.remark(link.why_not.iter().map(|why| format!("the page changes nothing: {why}")));
    Ok(())
}
