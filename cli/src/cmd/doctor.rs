//! `drystone doctor`: is this host set up for Drystone and RDMA?

use super::Global;
use crate::config::{self, ConfigFile, DEFAULT_BUFFER_BYTES, NodeSection, host_allows_locking};
use crate::doctor::{self, Finding, Host, Verdict};
use crate::error::CliError;
use crate::output::{self, Table};
use crate::systemd;
use crate::units::ByteSize;
use clap::Args;
use clap::builder::RangedU64ValueParser;
use reactor::backend::allowed_cpus;
use rustix::fs::{Access, access};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// What the node on this host will be like.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone doctor                 as the user that the node runs as
  drystone doctor --cores 8       for a node with `cores = 8`
  drystone doctor --json | jq '.findings[] | select(.verdict == \"problem\")'

It changes nothing. The exit code is 1 when there is a problem; a note is something to know or to do better.")]
pub struct DoctorArgs {
    /// Data cores of the node [default: as in the configuration, or one for each CPU]
    #[arg(long, value_parser = RangedU64ValueParser::<u16>::new().range(1..=u64::from(crate::config::CORES_MAX)))]
    pub cores: Option<u16>,
    /// Buffers of each core
    #[arg(long, value_name = "SIZE", default_value_t = DEFAULT_BUFFER_BYTES)]
    pub buffer_bytes: ByteSize,
    /// The node's configuration file, which names its disks [default: /etc/drystone/node.toml, if it is there]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// All findings, for programs.
#[derive(Serialize)]
struct Report<'a> {
    problems: usize,
    findings: &'a [Finding],
}

/// This host, for a node like that.
pub(super) fn host(cores: Option<u16>, buffer_bytes: u64, disks: Vec<PathBuf>) -> Host {
    let cpus = u16::try_from(allowed_cpus().len().max(1)).unwrap_or(u16::MAX);
    Host {
        root: "/".into(),
        memlock: systemd::property("LimitMEMLOCK")
            .map_or_else(host_allows_locking, |limit| limit.parse().ok()),
        cores: cores.unwrap_or(cpus),
        buffer_bytes,
        memory: None,
        memory_max: systemd::property("MemoryMax").and_then(|limit| limit.parse().ok()),
        disks,
        rdma_built: cfg!(feature = "rdma"),
        may_use,
    }
}

/// Runs the command.
pub fn run(global: &Global, args: &DoctorArgs) -> Result<(), CliError> {
    let node = node(args.config.as_deref())?;
    let buffers =
        node.buffer_bytes.filter(|_| args.buffer_bytes == DEFAULT_BUFFER_BYTES).unwrap_or(args.buffer_bytes);
    let host = host(args.cores.or(node.cores), buffers.0, node.disks.unwrap_or_default());
    let mut findings = doctor::examine(&Host { memory: node.memory.map(|size| size.0), ..host });
    findings.extend(config::find(args.config.as_deref()).iter().flat_map(|path| doctor::configuration(path)));
    let problems = doctor::problems(&findings);
    match global.json {
        true => output::json(&Report { problems, findings: &findings })?,
        false => print(&findings)?,
    }
    if problems > 0 { Err(CliError::Unfit { problems }) } else { Ok(()) }
}

/// The node's configuration, as far as it can be found.
fn node(config: Option<&Path>) -> Result<NodeSection, CliError> {
    let file = match config {
        Some(path) => ConfigFile::read(path)?,
        // Whoever asks may not be allowed to read it, and much can be said without.
        None => ConfigFile::read(&config::default_path()).unwrap_or_default(),
    };
    Ok(file.node)
}

fn may_use(path: &Path) -> bool {
    access(path, Access::READ_OK | Access::WRITE_OK).is_ok()
}

/// One line for each finding, and below those that are not as they should be why it matters and what to do.
fn print(findings: &[Finding]) -> Result<(), CliError> {
    let mut table = Table::new(&["", "CHECK", "FOUND"]);
    for finding in findings {
        let verdict = match finding.verdict {
            Verdict::Ok => "ok",
            Verdict::Note => "note",
            Verdict::Problem => "PROBLEM",
        };
        table.row([verdict.to_owned(), finding.check.to_owned(), finding.found.clone()]);
    }
    let text = table.text();
    // The first line is the headings.
    for (line, finding) in text.lines().skip(1).zip(findings) {
        output::line(line)?;
        for (what, text) in [("why", finding.why), ("fix", finding.fix.as_deref())] {
            if let Some(text) = text {
                output::line(&format!("           {what}: {text}"))?;
            }
        }
    }
    Ok(())
}
