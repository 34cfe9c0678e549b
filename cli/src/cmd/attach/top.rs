//! `drystone attach top`: what is done with the images of this host, again and again.

use crate::cmd::Global;
use crate::output::{self, Table, or_dash};
use admin::deadline::Stopwatch;
use admin::units::ByteSize;
use admin::{Error, scrape};
use clap::Args;
use client::{ImageUsage, Work};
use host::service::{SOCKET, pages_socket};
use serde::Serialize;
use std::io::IsTerminal;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;
use wire::ImageId;

/// Puts the cursor at the top of an empty screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// How often, and of which service.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone attach top
  drystone --json attach top --rounds 1 | jq .

P99 is the time within which 99 of 100 operations have ended. OLDEST is how long the oldest operation has been in flight.")]
pub struct TopArgs {
    /// Seconds between two polls
    #[arg(long, value_name = "SECONDS", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub interval: u64,
    /// Stop after this many polls
    #[arg(long, value_name = "N")]
    pub rounds: Option<u64>,
    /// The service's unix socket
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
}

/// Operations of one kind, per second.
#[derive(Serialize)]
struct Rate {
    operations: f64,
    bytes: f64,
    p99_ms: Option<f64>,
}

/// An image in use.
#[derive(Serialize)]
struct Line {
    image: String,
    connections: u32,
    reads: Rate,
    writes: Rate,
    failures: u64,
    under_way: u32,
    oldest_ms: f64,
}

fn rate(now: &Work, before: Option<&Work>, seconds: f64) -> Rate {
    // What is new since the last look; an image that was opened meanwhile began at nothing.
    let new = now.since(before.unwrap_or(&Work::default()));
    Rate {
        operations: new.operations as f64 / seconds,
        bytes: new.bytes as f64 / seconds,
        p99_ms: new.within_ns(0.99).map(|ns| ns as f64 / 1e6),
    }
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
        Line {
            image: image.name.clone(),
            connections: image.handles,
            reads: rate(&usage.reads, former.map(|former| &former.reads), seconds),
            writes: rate(&usage.writes, former.map(|former| &former.writes), seconds),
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
    let clears = !global.json && std::io::stdout().is_terminal();
    let (mut before, mut since) = (look()?, Stopwatch::start());
    for _ in 0..args.rounds.unwrap_or(u64::MAX) {
        std::thread::park_timeout(Duration::from_secs(args.interval));
        let (now, seconds) = (look()?, since.elapsed().as_secs_f64());
        since = Stopwatch::start();
        let lines = lines(&now, &before, seconds);
        before = now;
        if global.json {
            output::json_line(&lines)?;
        } else {
            output::line(&format!("{}{}", if clears { CLEAR } else { "" }, table(&lines)))?;
        }
    }
    Ok(())
}

fn table(lines: &[Line]) -> String {
    if lines.is_empty() {
        return "no image is in use".to_owned();
    }
    let ms = |ms: f64| if ms < 10.0 { format!("{ms:.2}ms") } else { format!("{ms:.0}ms") };
    Table::of(lines)
        .with("IMAGE", |line| &line.image)
        .with(">CONN", |line| line.connections)
        .with(">READS/S", |line| format!("{:.0}", line.reads.operations))
        .with(">BYTES/S", |line| ByteSize(line.reads.bytes as u64))
        .with(">P99", |line| or_dash(line.reads.p99_ms.map(ms)))
        .with(">WRITES/S", |line| format!("{:.0}", line.writes.operations))
        .with(">BYTES/S", |line| ByteSize(line.writes.bytes as u64))
        .with(">P99", |line| or_dash(line.writes.p99_ms.map(ms)))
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
        assert_eq!(lines(&[timed], &[image(1, 100)], 2.0)[0].reads.operations, 50.0);
        let lines = lines(&[image(1, 300), image(2, 10)], &[image(1, 100)], 2.0);
        let rates: Vec<f64> = lines.iter().map(|line| line.reads.operations).collect();
        assert_eq!(rates, [100.0, 5.0]);
        let text = table(&lines);
        assert!(text.contains("vm1") && text.contains("1.02ms"), "{text}");
        assert_eq!(table(&[]), "no image is in use");
    }
}
