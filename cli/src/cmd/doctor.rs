//! `drystone doctor`: is this host set up for Drystone and RDMA?

use super::Global;
use crate::output::{self, Table};
use admin::units::ByteSize;
use clap::Args;
use clap::builder::RangedU64ValueParser;
use node::Error;
use node::config::{self, ConfigFile, DEFAULT_BUFFER_BYTES, NodeSection};
use node::doctor::{self, Finding, Host, Verdict};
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
    #[arg(long, value_parser = RangedU64ValueParser::<u16>::new().range(1..=u64::from(node::config::CORES_MAX)))]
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

/// Runs the command.
pub fn run(global: &Global, args: &DoctorArgs) -> Result<(), Error> {
    let node = node(args.config.as_deref())?;
    let buffers =
        node.buffer_bytes.filter(|_| args.buffer_bytes == DEFAULT_BUFFER_BYTES).unwrap_or(args.buffer_bytes);
    let host = doctor::host(args.cores.or(node.cores), buffers.0, node.disks.unwrap_or_default());
    let mut findings = doctor::examine(&Host { memory: node.memory.map(|size| size.0), ..host });
    findings.extend(config::find(args.config.as_deref()).iter().flat_map(|path| doctor::configuration(path)));
    let problems = doctor::problems(&findings);
    match global.json {
        true => output::json(&Report { problems, findings: &findings })?,
        false => print(&findings)?,
    }
    if problems > 0 { Err(Error::Unfit { problems }) } else { Ok(()) }
}

/// The node's configuration, as far as it can be found.
fn node(config: Option<&Path>) -> Result<NodeSection, Error> {
    let file = match config {
        Some(path) => ConfigFile::read(path)?,
        // Whoever asks may not be allowed to read it, and much can be said without.
        None => ConfigFile::read(&config::default_path()).unwrap_or_default(),
    };
    Ok(file.node)
}

/// One line for each finding, and below those that are not as they should be why it matters and what to do.
fn print(findings: &[Finding]) -> Result<(), Error> {
    let verdict = |finding: &Finding| match finding.verdict {
        Verdict::Ok => "ok",
        Verdict::Note => "note",
        Verdict::Problem => "PROBLEM",
    };
    let text = Table::of(findings)
        .with("", verdict)
        .with("CHECK", |one| one.check)
        .with("FOUND", |one| &one.found)
        .text();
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
