//! `drystone report`: one file for a bug report.

use super::{Global, VERSION, output};
use admin_cluster::Error;
use admin_cluster::error::at;
use admin_cluster::units::{ByteSize, Seconds};
use admin_cluster::words::shell_word;
use admin_reports::audit::Since;
use meta::date::HOUR_S;
use node::report::{self, MissingSection, Options, Report};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What the report covers, and where it goes.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone report
  drystone report node3.txt --since 7d
  drystone report - | less

It has the cluster's versions, layout, problems and links, and this host's configuration and logs. It lists
what it cannot get. Secrets, contents, and the names of files and objects are left out.")]
pub struct ReportArgs {
    /// The file to write, or - for standard output [default: drystone-report-DATE-TIME.txt]
    file: Option<PathBuf>,
    /// Take the logs from this time on, like 2h, 7d, 2031-04-05 or '2031-04-05 18:00 UTC'
    #[arg(long, value_name = "TIME", default_value = "1d")]
    since: Since,
    /// Go without what has not answered after this time
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = Seconds::at_most::<HOUR_S>)]
    timeout: Seconds,
    /// Also take this log, of a service that neither systemd nor `drystone start` runs; may be repeated
    #[arg(long = "log", value_name = "FILE")]
    log_files: Vec<PathBuf>,
    /// Replace the file if it exists
    #[arg(long)]
    overwrite: bool,
}

#[derive(serde::Serialize)]
struct Written<'a> {
    file: String,
    bytes: usize,
    missing: &'a [MissingSection],
}

/// Runs the command.
pub fn run(global: &Global, args: ReportArgs) -> Result<(), Error> {
    let options = Options {
        version: VERSION,
        contact: global.contact(),
        since: args.since,
        timeout: Duration::from_secs(args.timeout.0),
        log_files: args.log_files,
    };
    options.check()?;

    let path = args.file.unwrap_or_else(report::default_file_name);
    if path == Path::new("-") {
        return output::line(Report::collect(&options).text.trim_end());
    }

    let mut file = report::create_file(&path, args.overwrite)?;
    let Report { text, missing } = Report::collect(&options);
    file.write_all(text.as_bytes()).map_err(at("write", &path))?;

    let mut lines = vec![format!(
        "wrote {} ({}): read it before you send it",
        shell_word(&path),
        ByteSize(text.len() as u64)
    )];
    for alike in missing.chunk_by(|one, next| one.why == next.why) {
        let sections = Vec::from_iter(alike.iter().map(|one| one.section.as_str()));
        lines.push(format!("it lacks {}: {}", sections.join(", "), alike[0].why));
    }
    global.either(
        &Written { file: path.display().to_string(), bytes: text.len(), missing: &missing },
        &lines.join("\n"),
    )
}
