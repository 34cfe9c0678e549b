//! Operations, bandwidth and latency of the cluster, of its nodes and of its busiest images.
//!
//! The nodes count, so clients of every kind are included. A [`Meter`] asks them, and makes a [`Sample`] of their reports
//! (`meta::rates`). A service's [`Sampler`] keeps the last hour of samples (`history`), and the last months of used space
//! (`capacity`).

pub mod capacity;
pub mod history;
mod meter;
mod sampler;

pub use meter::Meter;
pub use sampler::Sampler;

use client::Work;
use meta::rates::{Counts, Report};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use wire::{ImageId, NodeId};

/// A sample has this many of the images with the most operations, and as many with the most bytes.
pub const IMAGES_MAX: usize = 128;

/// Operations of one kind.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, JsonSchema)]
pub struct Rate {
    /// Per second.
    pub operations: f64,
    /// Per second.
    pub bytes: f64,
    /// How long they took on average; null without operations.
    pub mean_ms: Option<f64>,
    /// The time within which 99 of 100 ended; null without operations.
    pub p99_ms: Option<f64>,
}

impl Rate {
    /// Of what was done in this time.
    pub fn of(work: &Work, seconds: f64) -> Self {
        let mut sum = Sum::default();
        sum.add(work, seconds);
        sum.rate()
    }
}

/// Work of several nodes, each over its own time.
#[derive(Clone, Copy, Default)]
struct Sum {
    operations: f64,
    bytes: f64,
    work: Work,
}

impl Sum {
    fn add(&mut self, work: &Work, seconds: f64) {
        self.operations += work.operations as f64 / seconds;
        self.bytes += work.bytes as f64 / seconds;
        self.work.add(work);
    }

    fn rate(&self) -> Rate {
        let Self { operations, bytes, work } = *self;
        let mean_ms = (work.operations > 0).then(|| work.total_ns as f64 / work.operations as f64 / 1e6);
        Rate { operations, bytes, mean_ms, p99_ms: within_ns(&work, 0.99).map(|ns| ns / 1e6) }
    }
}

/// The duration within which a share of the operations ended, as if they were spread evenly within their class. The last class
/// has no end, so its start stands for it.
fn within_ns(work: &Work, share: f64) -> Option<f64> {
    let (mut left, mut start) = (work.operations as f64 * share, 0.0);
    for (class, count) in work.classes.iter().map(|count| *count as f64).enumerate() {
        let end = client::class_end_ns(class).map_or(start, |ns| ns as f64);
        if count > 0.0 && left <= count {
            return Some(start + (end - start) * left / count);
        }
        (left, start) = (left - count, end);
    }
    None
}

fn work((bytes, total_ns, counts): &Counts) -> Work {
    let mut work = Work { bytes: *bytes, total_ns: *total_ns, ..Work::default() };
    work.classes.iter_mut().zip(counts).for_each(|(class, count)| *class = *count);
    Work { operations: work.classes.iter().copied().fold(0, u64::saturating_add), ..work }
}

/// Reads and writes. Discards count as writes without bytes.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, JsonSchema)]
pub struct Rates {
    /// Reads.
    pub reads: Rate,
    /// Writes.
    pub writes: Rate,
}

impl Rates {
    /// Of what was done in this time.
    pub fn of(reads: &Work, writes: &Work, seconds: f64) -> Self {
        Self { reads: Rate::of(reads, seconds), writes: Rate::of(writes, seconds) }
    }

    /// Reads and writes together.
    pub fn by(&self, order: Order) -> f64 {
        match order {
            Order::Operations => self.reads.operations + self.writes.operations,
            Order::Bytes => self.reads.bytes + self.writes.bytes,
        }
    }
}

impl From<[Sum; 2]> for Rates {
    fn from([reads, writes]: [Sum; 2]) -> Self {
        Self { reads: reads.rate(), writes: writes.rate() }
    }
}

/// What makes an image busy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Order {
    /// Operations per second.
    #[default]
    Operations,
    /// Bytes per second.
    Bytes,
}

impl std::str::FromStr for Order {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "operations" => Ok(Self::Operations),
            "bytes" => Ok(Self::Bytes),
            _ => Err("images are sorted by 'operations' or 'bytes'".to_owned()),
        }
    }
}

/// What one node has done for clients.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct NodeRates {
    /// Its number.
    pub node: NodeId,
    /// Its host.
    pub name: String,
    /// The time that its rates cover.
    pub seconds: f64,
    /// Its rates.
    #[serde(flatten)]
    pub rates: Rates,
}

/// What all nodes have done for one image.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
pub struct ImageRates {
    /// Its name.
    pub image: String,
    /// Its number.
    pub id: ImageId,
    /// The name of its pool.
    pub pool: String,
    /// Its rates.
    #[serde(flatten)]
    pub rates: Rates,
}

/// Why a node is left out of a sample.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Absence {
    /// Its lease has ended.
    Down,
    /// It is up, and did not answer in time.
    Unreachable,
    /// It runs a release before 0.7.0.
    Old,
    /// It has answered for the first time: its rates come with the next sample.
    New,
}

/// A node that is left out of a sample.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct MissingNode {
    /// Its number.
    pub node: NodeId,
    /// Its host.
    pub name: String,
    /// Why.
    pub why: Absence,
}

impl fmt::Display for MissingNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.why {
            Absence::Down => "is down",
            Absence::Unreachable => "does not answer",
            Absence::Old => "runs a release before 0.7.0",
            Absence::New => "has only just answered",
        };
        write!(f, "node {} ({}) {why}", self.node, self.name)
    }
}

/// The rates between two looks.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Sample {
    /// The longest time that a node's rates cover.
    pub seconds: f64,
    /// Of all nodes but the missing ones.
    #[serde(flatten)]
    pub rates: Rates,
    /// The key is a user's: all figures are of its images only.
    pub own_images_only: bool,
    /// By node.
    pub nodes: Vec<NodeRates>,
    /// The busiest images, most operations first.
    pub images: Vec<ImageRates>,
    /// The nodes that are left out.
    pub missing: Vec<MissingNode>,
}

/// A node, its host, and what it said.
type Answer = (NodeId, String, Result<Report, Absence>);

impl Sample {
    fn of(answers: impl IntoIterator<Item = Answer>) -> Self {
        let (mut sample, mut total) = (Self::default(), [Sum::default(); 2]);
        let mut images: BTreeMap<ImageId, (String, String, [Sum; 2])> = BTreeMap::new();
        for (node, name, answer) in answers {
            let timed = answer.and_then(|report| Ok((report.span_ns.ok_or(Absence::New)?, report)));
            let (seconds, report) = match timed {
                Ok((span_ns, report)) => (span_ns.max(1) as f64 / 1e9, report),
                Err(why) => {
                    sample.missing.push(MissingNode { node, name, why });
                    continue;
                }
            };
            let add = |sums: &mut [Sum; 2], load: &[Counts; 2]| {
                sums.iter_mut().zip(load).for_each(|(sum, counts)| sum.add(&work(counts), seconds));
            };
            add(&mut total, &report.load);
            let [reads, writes] = report.load.each_ref().map(work);
            sample.nodes.push(NodeRates { node, name, seconds, rates: Rates::of(&reads, &writes, seconds) });
            sample.seconds = sample.seconds.max(seconds);
            sample.own_images_only |= !report.is_whole;
            for one in report.images {
                let (.., sums) = images.entry(one.id).or_insert((one.name, one.pool, Default::default()));
                add(sums, &one.load);
            }
        }
        sample.rates = total.into();
        let rates = |(id, (image, pool, sums)): (ImageId, (String, String, [Sum; 2]))| ImageRates {
            image,
            id,
            pool,
            rates: sums.into(),
        };
        sample.images = images.into_iter().map(rates).collect();
        sample.sort(Order::Bytes);
        let others = sample.images.split_off(IMAGES_MAX.min(sample.images.len()));
        let most_bytes = std::mem::replace(&mut sample.images, others);
        sample.sort(Order::Operations);
        sample.images.truncate(IMAGES_MAX);
        sample.images.extend(most_bytes);
        sample.sort(Order::Operations);
        sample
    }

    /// Puts the busiest image first.
    pub fn sort(&mut self, order: Order) {
        self.images.sort_by(|a, b| b.rates.by(order).total_cmp(&a.rates.by(order)).then(a.id.cmp(&b.id)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meta::rates::ImageReport;

    /// Reads that took between 64 and 128 microseconds each.
    fn reads(count: u64, bytes: u64) -> [Counts; 2] {
        [(bytes, count * 100_000, vec![0, 0, count]), Counts::default()]
    }

    fn report(seconds: u64, images: impl IntoIterator<Item = (u64, u64, u64)>) -> Result<Report, Absence> {
        let image = |(id, count, bytes)| ImageReport {
            id: ImageId(id),
            load: reads(count, bytes),
            ..Default::default()
        };
        let (span_ns, images) = (Some(seconds * 1_000_000_000), images.into_iter().map(image).collect());
        Ok(Report { span_ns, is_whole: true, load: reads(100, 4000), images, ..Report::default() })
    }

    fn sample(answers: Vec<Result<Report, Absence>>) -> Sample {
        Sample::of((1..).zip(answers).map(|(node, answer)| (NodeId(node), format!("h{node}"), answer)))
    }

    #[test]
    fn each_node_counts_by_its_own_time_and_the_silent_ones_are_named() {
        let (one, two) = (report(1, [(7, 30, 0), (8, 35, 0)]), report(2, [(7, 20, 0)]));
        let sample = sample(vec![one, two, Ok(Report::default()), Err(Absence::Old)]);
        let Rate { operations, bytes, mean_ms, p99_ms } = sample.rates.reads;
        assert_eq!((operations, bytes, mean_ms), (150.0, 6000.0, Some(0.1)));
        assert!((p99_ms.unwrap() - 0.12736).abs() < 1e-9, "{p99_ms:?}");
        assert_eq!(sample.rates.writes, Rate::default());
        let images = Vec::from_iter(sample.images.iter().map(|one| (one.id.0, one.rates.reads.operations)));
        assert_eq!(images, [(7, 40.0), (8, 35.0)]);
        assert_eq!(Vec::from_iter(sample.missing.iter().map(|one| one.why)), [Absence::New, Absence::Old]);
    }

    #[test]
    fn the_busiest_by_either_measure_stay() {
        let mut sample = sample(vec![report(1, (1..=1000).map(|n| (n, n, 2000 - n)))]);
        assert_eq!((sample.images.len(), sample.images[0].id.0), (2 * IMAGES_MAX, 1000));
        sample.sort(Order::Bytes);
        assert_eq!(sample.images[0].id.0, 1);
    }

    #[test]
    fn operations_that_hang_have_a_percentile_too() {
        let mut work = Work { operations: 1, ..Work::default() };
        work.classes[client::CLASSES - 1] = 1;
        assert_eq!(Rate::of(&work, 1.0).p99_ms, Some(8388.608));
    }
}
