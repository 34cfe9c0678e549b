//! `drystone demo`: what Drystone does, shown on this machine in two minutes.

use super::{Global, Table, output};
use admin_cluster::Error;
use admin_cluster::context::Context;
use admin_cluster::units::{ByteSize, Wait};
use clap::Args;
use demo::story::{self, Audience, Report, Run, Settings};
use indicatif::{ProgressBar, ProgressStyle};
use std::path::PathBuf;

/// The demonstration.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone demo
  drystone demo --keep          leaves the cluster running, with a link to its page; Ctrl-C ends it
  drystone demo --json          what it measured as JSON; what happens meanwhile is told on standard error

Needs fio and about 8 GiB in the directory for temporary files.")]
pub struct DemoArgs {
    /// Leave the cluster running afterwards, until Ctrl-C
    #[arg(long)]
    pub keep: bool,
    /// Where the disks' files are made [default: the directory for temporary files]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Size of the image
    #[arg(long, value_name = "SIZE", default_value = "2GiB")]
    pub image_size: ByteSize,
    /// How long each fio run takes; 0 measures nothing
    #[arg(long, value_name = "TIME", default_value = "4s")]
    pub duration: Wait,
    /// The fio engine [default: libdrystone_fio.so as built or installed with this program; without one fio uses NBD]
    #[arg(long, value_name = "FILE")]
    pub engine: Option<PathBuf>,
}

/// The terminal. With `--json`, standard output is for the data alone.
struct Screen {
    json: bool,
    bar: ProgressBar,
}

impl Screen {
    fn print(&self, text: &str) -> Result<(), Error> {
        if self.json {
            output::aside(text);
            return Ok(());
        }
        output::line(text)
    }
}

impl Audience for Screen {
    fn line(&self, text: &str) -> Result<(), Error> {
        if self.bar.is_finished() { self.print(text) } else { self.bar.suspend(|| self.print(text)) }
    }

    fn busy(&self, doing: Option<String>) {
        if let Some(doing) = doing {
            self.bar.set_message(doing);
        }
        self.bar.tick();
    }

    fn idle(&self) {
        self.bar.finish_and_clear();
    }

    fn measured(&self, runs: &[Run]) -> Result<(), Error> {
        let table = Table::of(runs)
            .with("RUN", |run| run.run)
            .with(">IOPS", |run| format!("{:.0}", run.iops))
            .with(">MB/s", |run| format!("{:.0}", run.bytes_per_second / 1e6))
            .with(">p50 us", |run| format!("{:.0}", run.p50_us))
            .with(">p99 us", |run| format!("{:.0}", run.p99_us))
            .with(">CPU us/op", |run| format!("{:.1}", run.cpu_us_per_operation));
        self.line(&format!("\n{}\n", table.text()))
    }

    fn kept(&self, report: &Report) -> Result<(), Error> {
        if self.json { output::json(report) } else { Ok(()) }
    }
}

/// Runs the command. Its last line says how it ended, after everything that is said of an error.
pub fn run(
    global: &Global,
    DemoArgs { keep, dir, image_size, duration, engine }: DemoArgs,
) -> Result<(), Error> {
    let style = ProgressStyle::with_template("{spinner} {msg} {elapsed}")
        .unwrap_or_else(|_| ProgressStyle::default_spinner());
    let screen = Screen { json: global.json, bar: ProgressBar::no_length().with_style(style) };
    let settings = Settings { keep, dir, image_size, seconds: duration.seconds_u32(), engine };
    let mut report = Report::default();
    let outcome = global.stop().and_then(|stop| story::run(&settings, &screen, stop, &mut report));
    if let Err(error) = &outcome {
        output::report(error);
        report.error = Some(error.to_string().lines().next().unwrap_or("?").to_owned());
    }

    // One document: that of a cluster which is kept has been printed when it was ready.
    if global.json && report.cluster.is_none() {
        output::json(&report)?;
    }

    match report.error {
        None => screen.print("demo: ok"),
        Some(why) => screen.print(&format!("demo: FAILED: {why}")).and(Err(Error::Reported)),
    }
}
