//! What is done with the images of this host, as its service counts it.

use crate::service::pages_socket;
use admin_cluster::standalone::start_attach;
use admin_cluster::{Error, scrape};
use admin_reports::rates::Rates;
use client::ImageUsage;
use serde::Serialize;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use support_os::deadline::Stopwatch;
use wire::ImageId;

/// An image in use.
#[derive(Serialize)]
pub struct Line {
    /// Its name.
    pub image: String,
    /// Its handles.
    pub connections: u32,
    /// Reads and writes.
    #[serde(flatten)]
    pub rates: Rates,
    /// Operations that have failed since the last look.
    pub failures: u64,
    /// Operations in flight.
    pub under_way: u32,
    /// The age of the oldest of those.
    pub oldest_ms: f64,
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
            rates: Rates::from_work(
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

/// Turns the counters of a service into rates.
pub struct Meter {
    pages: PathBuf,
    before: Vec<ImageUsage>,
    since: Stopwatch,
}

impl Meter {
    /// Takes a first look at the service at this socket.
    pub fn start(socket: &Path) -> Result<Self, Error> {
        let pages = pages_socket(socket);
        Ok(Self { before: look(&pages)?, pages, since: Stopwatch::start() })
    }

    /// What was done since the last look.
    pub fn sample(&mut self) -> Result<Vec<Line>, Error> {
        let now = look(&self.pages)?;
        let lines = lines(&now, &self.before, self.since.elapsed().as_secs_f64());
        (self.before, self.since) = (now, Stopwatch::start());
        Ok(lines)
    }
}

/// Whether it is certain that no service runs at this socket.
pub fn is_stopped(socket: &Path) -> bool {
    UnixStream::connect(pages_socket(socket))
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

/// Whether the service at this socket has a client of an image.
pub(crate) fn is_open(socket: &Path, image: &str) -> Result<bool, Error> {
    Ok(look(&pages_socket(socket))?.iter().any(|usage| usage.name == image && usage.handles > 0))
}

fn look(pages: &Path) -> Result<Vec<ImageUsage>, Error> {
    let page =
        UnixStream::connect(pages).and_then(|stream| scrape::page_from_stream(stream, "drystone", "/images"));
    let page = page.map_err(|source| {
        Error::refused(
            format!("ask `drystone attach` at {}", pages.display()),
            format!("{source}; does it run? `{}` starts it", start_attach()),
        )
    })?;
    Ok(serde_json::from_str(&page)?)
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
        assert_eq!(lines[0].rates.reads.p99_ms.map(|ms| format!("{ms:.2}")).as_deref(), Some("1.02"));
    }
}
