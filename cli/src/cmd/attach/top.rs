//! `drystone attach top`: what is done with the images of this host, again and again.

use crate::cmd::Global;
use crate::cmd::top::{Rounds, ms, with_rates};
use crate::output::Table;
use admin::deadline::Stopwatch;
use admin::rates::Rates;
use admin::{Error, scrape};
use clap::Args;
use client::ImageUsage;
use host::service::{SOCKET, pages_socket};
use serde::Serialize;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use wire::ImageId;

/// How often, and of which service.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone attach top
  drystone --json attach top --rounds 1 | jq .

P99 is the time within which 99 of 100 operations have ended. OLDEST is how long the oldest operation has been in flight.")]
pub struct TopArgs {
    /// How often.
    #[command(flatten)]
    pub rounds: Rounds,
    /// The service's unix socket
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
}

/// An image in use.
#[derive(Serialize)]
struct Line {
    image: String,
    connections: u32,
    #[serde(flatten)]
    rates: Rates,
    failures: u64,
    under_way: u32,
    oldest_ms: f64,
}

fn lines(now: &[ImageUsage], before: &[ImageUsage], seconds: f64) -> Vec<Line> {
    let former = |id: ImageId| before.iter().find(|image| image.id == id);
    let line = |image: &ImageUsage| {
        let former = former(image.id);
        // Numbers of vhost-user and ublk are a little older than the look.
        let between_ns = former.map_or(0, |former| image.at_ns.saturating_sub(former.at_ns));
        let seconds = if between_ns > 0 { between_ns as f64 / 1e9 } else { seconds };
        let (usage, former) = (&image.usage, former.map(|former| &former.usage));
        let failures = |usage: &client::Usage| usage.reads.failed + usage.writes.failed + usage.zeroes.failed;
        // An image that was opened meanwhile began at nothing.
        let earlier = former.copied().unwrap_or_default();
        Line {
            image: image.name.clone(),
            connections: image.handles,
            rates: Rates::of(
                &usage.reads.since(&earlier.reads),
                &usage.writes.since(&earlier.writes),
                seconds,
            ),
            failures: failures(usage) - former.map_or(0, failures).min(failures(usage)),
            under_way: image.under_way,
            oldest_ms: image.oldest_ns as f64 / 1e6,
        }
    };
    now.iter().map(line).collect()
}

/// Runs the command.
pub fn run(global: &Global, args: &TopArgs) -> Result<(), Error> {
    let look = || -> Result<Vec<ImageUsage>, Error> {
        let path = pages_socket(&args.socket);
        let page = UnixStream::connect(&path).and_then(|stream| scrape::ask(stream, "drystone", "/images"));
        let page = page.map_err(|source| {
            Error::refused(
                format!("ask `drystone attach` at {}", path.display()),
                format!("{source}; does it run? systemctl status drystone-attach"),
            )
        })?;
        Ok(serde_json::from_str(&page)?)
    };
    let (mut before, mut since) = (look()?, Stopwatch::start());
    let poll = || {
        let (now, seconds) = (look()?, since.elapsed().as_secs_f64());
        since = Stopwatch::start();
        let lines = lines(&now, &before, seconds);
        before = now;
        Ok(lines)
    };
    args.rounds.show(global, poll, |lines| table(lines))
}

fn table(lines: &[Line]) -> String {
    if lines.is_empty() {
        return "no image is in use".to_owned();
    }
    let table = Table::of(lines).with("IMAGE", |line| &line.image).with(">CONN", |line| line.connections);
    with_rates(table, |line| &line.rates)
        .with(">FAILED", |line| line.failures)
        .with(">IN FLIGHT", |line| line.under_way)
        .with(">OLDEST", |line| ms(line.oldest_ms))
        .text()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: u64, operations: u64) -> ImageUsage {
        let mut usage = client::Usage::default();
        (usage.reads.operations, usage.reads.bytes, usage.reads.classes[5]) =
            (operations, operations * 4096, operations);
        ImageUsage {
            id: ImageId(id),
            name: format!("vm{id}"),
            handles: 1,
            usage,
            under_way: 0,
            oldest_ns: 0,
            at_ns: 0,
        }
    }

    #[test]
    fn rates_are_of_the_time_between_two_looks() {
        let timed = ImageUsage { at_ns: 4_000_000_000, ..image(1, 300) };
        assert_eq!(lines(&[timed], &[image(1, 100)], 2.0)[0].rates.reads.operations, 50.0);
        let lines = lines(&[image(1, 300), image(2, 10)], &[image(1, 100)], 2.0);
        let rates: Vec<f64> = lines.iter().map(|line| line.rates.reads.operations).collect();
        assert_eq!(rates, [100.0, 5.0]);
        let text = table(&lines);
        assert!(text.contains("vm1") && text.contains("1.02ms"), "{text}");
        assert_eq!(table(&[]), "no image is in use");
    }
}
