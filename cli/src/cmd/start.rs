//! `drystone start`: a cluster of one host in a directory, and the lines with which it is used.

use super::s3::inside::read_secret;
use super::{Global, values};
use admin_cluster::Error;
use admin_cluster::error::doing;
use admin_cluster::units::ByteSize;
use admin_cluster::words::shell_word;
use clap::{Args, value_parser};
use meta::txn::quoted;
use standalone::endpoints::{Endpoints, NbdEndpoint, NfsEndpoint, S3Endpoint};
use standalone::options::{Credentials, Options, SECRET_VARIABLE};
use std::io::Write;
use std::net::IpAddr;
use std::path::PathBuf;

/// Where the cluster lives and listens.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone start ~/drystone-data
  drystone start ~/drystone-data --size 500GiB
  drystone start ~/drystone-data --address 10.0.0.1     other hosts can use it, and join it

The first start creates a cluster with an image, a file system and an S3 store. It needs no root, and
serves until Ctrl-C. Later starts have the same data, address and ports.")]
#[command(mut_args = values::unset_if_blank)]
pub struct StartArgs {
    /// The cluster's directory: a new or empty one, or that of an earlier start
    dir: PathBuf,
    /// Size of a new cluster's sparse disk file [default: half of the free space, at most 100GiB]
    #[arg(long, value_name = "SIZE", conflicts_with = "disks")]
    size: Option<ByteSize>,
    /// A blank disk for a new cluster, in place of that file; may be repeated
    #[arg(long = "disk", value_name = "PATH")]
    disks: Vec<PathBuf>,
    /// Destroy what is on those disks, if the cluster is new
    #[arg(long = "overwrite", requires = "disks")]
    force: bool,
    /// Where the node, NFS and S3 listen; the console stays on loopback [at first: 127.0.0.1]
    #[arg(long, value_name = "IP", value_parser = node::config::ip_address)]
    address: Option<IpAddr>,
    /// Port for commands and other nodes [at first: 7700, or a free one]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    control_port: Option<u16>,
    /// Port for NFS [at first: 2049, or a free one]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    nfs_port: Option<u16>,
    /// Port for S3 [at first: 9000, or a free one]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    s3_port: Option<u16>,
    /// Port for the console and the HTTP API [at first: 7790, or a free one]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    api_port: Option<u16>,
    /// Where S3 listens at this start, such as 0.0.0.0 in a container [default: where the node does]
    #[arg(long, env = "DRYSTONE_START_S3_ADDRESS", value_name = "IP")]
    s3_address: Option<IpAddr>,
    /// The S3 access key, in place of the one that was given before; its secret is in DRYSTONE_START_SECRET_KEY [at first: a random one]
    #[arg(long, env = "DRYSTONE_START_ACCESS_KEY", value_name = "ID")]
    access_key: Option<String>,
    /// Read that secret from this file instead
    #[arg(long, env = "DRYSTONE_START_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Create this bucket unless it exists; may be repeated [at first: bucket1]
    #[arg(long = "bucket", env = "DRYSTONE_START_BUCKETS", value_name = "NAME")]
    #[arg(value_delimiter = ',', value_parser = values::trimmed)]
    buckets: Vec<String>,
}

fn given_credentials(global: &Global, args: &StartArgs) -> Result<Option<Credentials>, Error> {
    let refused = |why: String| Err(Error::refused("use the given S3 key", why));

    let in_variable = std::env::var(SECRET_VARIABLE).ok().map(|secret| secret.trim().to_owned());
    let in_variable = in_variable.filter(|secret| !secret.is_empty());

    let secret = match (in_variable, &args.secret_file) {
        (Some(_), Some(_)) => return refused(format!("give either {SECRET_VARIABLE} or --secret-file")),
        (None, Some(file)) => Some(read_secret(global, Some(file))?),
        (in_variable, None) => in_variable,
    };

    match (args.access_key.clone(), secret) {
        (Some(access_key), Some(secret_key)) => Ok(Some(Credentials { access_key, secret_key })),
        (Some(_), None) => {
            refused(format!("its secret is missing: set {SECRET_VARIABLE}, or give --secret-file"))
        }
        (None, Some(_)) => {
            refused("its id is missing: set DRYSTONE_START_ACCESS_KEY, or give --access-key".to_owned())
        }
        (None, None) => Ok(None),
    }
}

/// Runs the command.
pub fn run(global: &Global, args: StartArgs) -> Result<(), node::Error> {
    let mut service_flags = vec!["--verbose".to_owned(); global.verbose.into()];
    service_flags.extend(global.transport.map(|choice| format!("--transport={choice}")));

    let options = Options {
        program: std::env::current_exe().map_err(doing("find this program"))?,
        service_flags,
        // The services continue if nobody reads this any more.
        show_log: |line| drop(std::io::stderr().write_all(line)),
        credentials: given_credentials(global, &args)?,
        dir: args.dir,
        disks: args.disks,
        force: args.force,
        size: args.size,
        address: args.address,
        control_port: args.control_port,
        nfs_port: args.nfs_port,
        s3_port: args.s3_port,
        api_port: args.api_port,
        s3_address: args.s3_address,
        buckets: args.buckets.into_iter().filter(|name| !name.is_empty()).collect(),
    };
    standalone::run(&options, global, &|endpoints| {
        global.remark(endpoints.warnings.iter().map(|warning| format!("warning: {warning}")));
        global.either(endpoints, &instructions(endpoints)).inspect_err(|_| {
            cli_output::aside("error: the cluster stops, because its endpoints cannot be printed");
        })
    })
}

/// No line changes data, so all are safe to paste after any start.
fn instructions(endpoints: &Endpoints) -> String {
    let mut heading = format!("Drystone is running in {}.", shell_word(&endpoints.dir));
    for pool in &endpoints.single_copy_pools {
        heading += &format!("\nPool {pool} keeps one copy: its data is lost if the disk fails.");
    }

    let mut sections = vec![heading];
    if let Some(link) = &endpoints.console {
        sections
            .push(format!("Console (the link logs in once; `drystone console` prints another):\n  {link}"));
    }
    sections.push(format!(
        "In another terminal, load the cluster's address and keys first:\n  . {}\n  drystone status",
        shell_word(&endpoints.env_file)
    ));

    sections.extend(endpoints.s3.as_ref().map(s3_section));
    if let Some(NfsEndpoint { name, mount, url }) = &endpoints.file_system {
        sections.push(format!("File system \"{name}\":\n  sudo {mount}\n  nfs-ls {}", quoted(url)));
    }
    if let Some(NbdEndpoint { name, size_bytes, url, qemu }) = &endpoints.image {
        sections.push(format!(
            "Virtual disk \"{name}\", {size}:\n  qemu-img info {url}\n  qemu-system-x86_64 -m 2G {qemu}\n  \
             drystone attach show {name} --memory 2G    # faster flags for QEMU",
            size = ByteSize(*size_bytes),
            url = quoted(url)
        ));
    }

    sections.push("Ctrl-C stops it. The same command starts it again, with all data.".to_owned());
    sections.join("\n\n")
}

fn s3_section(s3: &S3Endpoint) -> String {
    let heading = format!("S3 store \"{}\", at {}", s3.store, s3.endpoint);
    if s3.access_key.is_none() {
        return format!("{heading}, has no saved key: see `drystone s3 key create --help`.");
    }

    let bucket = s3.bucket.as_deref().unwrap_or_default();
    format!(
        "{heading}:\n  rclone ls drystone:{bucket}\n  aws --endpoint-url {} s3 ls s3://{bucket}",
        quoted(&s3.endpoint)
    )
}
