//! `drystone top`: what clients do with the cluster, again and again. `attach top` shares the loop and the columns.

use super::{Columns, Global, Table, or_dash, output};
use admin_cluster::Error;
use admin_cluster::units::{ByteSize, Seconds};
use admin_reports::rates::{RateMeter, RateMetric, RateSample, Rates};
use clap::Args;
use meta::date::HOUR_S;
use serde::Serialize;
use std::io::IsTerminal;
use std::time::Duration;

/// Puts the cursor at the top of an empty screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// How often.
#[derive(Args, Debug)]
pub struct Rounds {
    /// The time between two polls
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = Seconds::at_most::<HOUR_S>)]
    pub interval: Seconds,
    /// Stop after this many polls
    #[arg(short = 'n', long, value_name = "N")]
    pub rounds: Option<u64>,
}

impl Rounds {
    /// Shows what `poll` finds after each interval: as a line of JSON, or as text that replaces the last one on a terminal.
    pub fn show<T: Serialize>(
        &self,
        global: &Global,
        mut poll: impl FnMut() -> Result<T, Error>,
        text: impl Fn(&T) -> String,
    ) -> Result<(), Error> {
        let is_terminal = std::io::stdout().is_terminal();
        for round in 0..self.rounds.unwrap_or(u64::MAX) {
            std::thread::park_timeout(Duration::from_secs(self.interval.0));
            let found = poll()?;
            match (global.json, is_terminal, round) {
                (true, ..) => output::json_line(&found)?,
                (false, true, _) => output::line(&format!("{CLEAR}{}", text(&found)))?,
                (false, false, 0) => output::line(&text(&found))?,
                (false, false, _) => output::line(&format!("\n{}", text(&found)))?,
            }
        }
        Ok(())
    }
}

/// A duration as a cell.
pub fn ms(ms: f64) -> String {
    if ms < 10.0 { format!("{ms:.2}ms") } else { format!("{ms:.0}ms") }
}

/// Adds the columns of reads and writes.
pub fn with_rates<'a, T>(mut table: Columns<'a, T>, of: fn(&T) -> &Rates) -> Columns<'a, T> {
    for (heading, is_read) in [(">READS/S", true), (">WRITES/S", false)] {
        let rate = |item: &T| if is_read { of(item).reads } else { of(item).writes };
        table = table
            .with(heading, |item| format!("{:.0}", rate(item).operations))
            .with(">BYTES/S", |item| ByteSize(rate(item).bytes as u64))
            .with(">MEAN", |item| or_dash(rate(item).mean_ms.map(ms)))
            .with(">P99", |item| or_dash(rate(item).p99_ms.map(ms)));
    }
    table
}

/// How often, and how much.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone top
  drystone top --sort bytes --limit 5
  drystone --json top --rounds 1 | jq .images

The nodes count, in pieces of at most 128 KiB. Latency is their part, without the client's network.
P99 is the time within which 99 of 100 operations have ended.")]
pub struct TopArgs {
    /// How often.
    #[command(flatten)]
    pub rounds: Rounds,
    /// What makes an image or a node busy: operations or bytes
    #[arg(long, value_name = "MEASURE", default_value = "operations")]
    pub sort: RateMetric,
    /// Show this many of the busiest images. The table of nodes is as long at most
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub limit: u8,
}

/// Runs the command.
pub fn run(global: &Global, args: &TopArgs) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let mut meter = RateMeter::default();
    meter.sample(&mut cluster)?;
    let poll = || {
        let mut sample = meter.sample(&mut cluster)?;
        sample.sort(args.sort);
        sample.images.truncate(args.limit.into());
        Ok(sample)
    };
    args.rounds.show(global, poll, |sample| text(sample, args))
}

fn text(sample: &RateSample, args: &TopArgs) -> String {
    let mut nodes =
        Vec::from_iter(sample.nodes.iter().map(|one| (format!("{} {}", one.node, one.name), one.rates)));
    if nodes.len() > args.limit.into() {
        nodes.sort_by(|a, b| b.1.total(args.sort).total_cmp(&a.1.total(args.sort)));
        nodes.truncate(args.limit.into());
    }

    let total = match sample.missing.len() {
        0 => "all".to_owned(),
        missing => format!("{} of {}", sample.nodes.len(), sample.nodes.len() + missing),
    };

    nodes.insert(0, (total, sample.rates));
    let mut parts = vec![with_rates(Table::of(&nodes).with("NODE", |line| &line.0), |line| &line.1).text()];
    parts.push(match sample.images.as_slice() {
        [] => "no image was read or written".to_owned(),
        images => with_rates(Table::of(images).with("IMAGE", |line| &line.image), |line| &line.rates).text(),
    });

    let mut notes = Vec::from_iter(sample.missing.iter().map(|node| format!("left out: {node}")));
    if notes.len() > args.limit.into() {
        let more = notes.split_off(args.limit.into()).len();
        notes.push(format!("left out: {more} more"));
    }
    if sample.own_images_only {
        notes.push("only the images of this key are counted".to_owned());
    }

    if !notes.is_empty() {
        parts.push(notes.join("\n"));
    }
    parts.join("\n\n")
}
