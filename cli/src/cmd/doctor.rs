//! `drystone doctor`: is this host set up for Drystone and RDMA?

use super::{Global, Table};
use admin_cluster::units::ByteSize;
use clap::Args;
use clap::builder::RangedU64ValueParser;
use node::Error;
use node::config::DEFAULT_BUFFER_BYTES;
use node::doctor::{self, Finding, FindingLevel};
use serde::Serialize;
use std::path::PathBuf;

/// What the node on this host will be like.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone doctor                 as the user that the node runs as
  drystone doctor --cores 8       for a node with `cores = 8`
  drystone doctor --json | jq '.findings[] | select(.verdict == \"problem\")'

It changes nothing. The exit code is 1 when there is a problem; a note is something to know or to do better.")]
pub struct DoctorArgs {
    /// Data cores of the node [default: as in the configuration, or about one for each drive]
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
    let findings = doctor::this_host(args.config.as_deref(), args.cores, args.buffer_bytes)?;
    let problems = doctor::problems(&findings);
    global.either(&Report { problems, findings: &findings }, &text(&findings))?;
    if problems > 0 { Err(Error::Unfit { problems }) } else { Ok(()) }
}

/// One line for each finding, and below those that are not as they should be why it matters and what to do.
fn text(findings: &[Finding]) -> String {
    let verdict = |finding: &Finding| match finding.verdict {
        FindingLevel::Ok => "ok",
        FindingLevel::Note => "note",
        FindingLevel::Problem => "PROBLEM",
    };

    let text = Table::of(findings)
        .with("", verdict)
        .with("CHECK", |one| one.check)
        .with("FOUND", |one| &one.found)
        .text();
    let mut lines = Vec::new();

    // The first line is the headings.
    for (line, finding) in text.lines().skip(1).zip(findings) {
        lines.push(line.to_owned());
        lines.extend(finding.why.map(|why| format!("           why: {why}")));
        lines.extend(finding.fix.iter().map(|fix| format!("           fix: {fix}")));
    }
    lines.join("\n")
}
