//! Sums the nodes' reports into one sample.

use super::{
    IMAGES_MAX, ImageRates, MissingNode, MissingReason, NodeRates, Rate, RateMetric, RateSample, Rates,
    sort_busiest_first,
};
use client::Work;
use meta::rates::{Counts, LoadReport};
use std::collections::BTreeMap;
use wire::{ImageId, NodeId};

const NS_PER_MS: f64 = 1e6;
const NS_PER_SECOND: f64 = 1e9;

/// A node's report, or the reason why there is none.
pub(super) struct NodeReply {
    pub node: NodeId,
    pub host: String,
    pub report: Result<LoadReport, MissingReason>,
}

/// Sums the work of several nodes, each of which has measured over its own interval.
#[derive(Default)]
pub(super) struct RateSum {
    operations_per_second: f64,
    bytes_per_second: f64,
    /// The plain total, from which the latencies are taken.
    work: Work,
}

impl RateSum {
    pub(super) fn add(&mut self, work: &Work, seconds: f64) {
        self.operations_per_second += work.operations as f64 / seconds;
        self.bytes_per_second += work.bytes as f64 / seconds;
        self.work.add(work);
    }

    pub(super) fn rate(&self) -> Rate {
        let mean_ms = match self.work.operations {
            0 => None,
            operations => Some(self.work.total_ns as f64 / operations as f64 / NS_PER_MS),
        };
        let p99_ms = quantile_ns(&self.work, 0.99).map(|ns| ns / NS_PER_MS);

        Rate { operations: self.operations_per_second, bytes: self.bytes_per_second, mean_ms, p99_ms }
    }
}

/// Estimates a quantile of the latency by linear interpolation within a bucket of the histogram. The last bucket has no upper
/// bound, so its lower bound stands for it.
fn quantile_ns(work: &Work, quantile: f64) -> Option<f64> {
    let mut rank = work.operations as f64 * quantile;
    let mut lower_ns = 0.0;

    for (bucket, &count) in work.classes.iter().enumerate() {
        let count = count as f64;
        let upper_ns = client::class_end_ns(bucket).map_or(lower_ns, |ns| ns as f64);
        if count > 0.0 && rank <= count {
            return Some(lower_ns + (upper_ns - lower_ns) * rank / count);
        }

        rank -= count;
        lower_ns = upper_ns;
    }
    None
}

fn work_from_counts(counts: &Counts) -> Work {
    let (bytes, total_ns, histogram) = counts;

    let mut work = Work { bytes: *bytes, total_ns: *total_ns, ..Work::default() };
    for (bucket, &count) in work.classes.iter_mut().zip(histogram) {
        *bucket = count;
        work.operations = work.operations.saturating_add(count);
    }
    work
}

#[derive(Default)]
struct LoadSum {
    reads: RateSum,
    writes: RateSum,
}

impl LoadSum {
    fn add(&mut self, load: &[Counts; 2], seconds: f64) {
        let [reads, writes] = load;
        self.reads.add(&work_from_counts(reads), seconds);
        self.writes.add(&work_from_counts(writes), seconds);
    }

    fn rates(&self) -> Rates {
        Rates { reads: self.reads.rate(), writes: self.writes.rate() }
    }
}

struct ImageLoad {
    name: String,
    pool: String,
    load: LoadSum,
}

pub(super) fn aggregate(replies: impl IntoIterator<Item = NodeReply>) -> RateSample {
    let mut sample = RateSample::default();
    let mut cluster_load = LoadSum::default();
    let mut images: BTreeMap<ImageId, ImageLoad> = BTreeMap::new();

    for NodeReply { node, host, report } in replies {
        let report = match report {
            Ok(report) => report,
            Err(reason) => {
                sample.missing.push(MissingNode { node, name: host, why: reason });
                continue;
            }
        };
        let Some(span_ns) = report.span_ns else {
            sample.missing.push(MissingNode { node, name: host, why: MissingReason::New });
            continue;
        };

        let seconds = span_ns.max(1) as f64 / NS_PER_SECOND;
        sample.seconds = sample.seconds.max(seconds);
        sample.own_images_only |= !report.is_whole;
        cluster_load.add(&report.load, seconds);

        let mut node_load = LoadSum::default();
        node_load.add(&report.load, seconds);
        sample.nodes.push(NodeRates { node, name: host, seconds, rates: node_load.rates() });

        for image in report.images {
            let empty = ImageLoad { name: image.name, pool: image.pool, load: LoadSum::default() };
            images.entry(image.id).or_insert(empty).load.add(&image.load, seconds);
        }
    }

    sample.rates = cluster_load.rates();
    sample.images = busiest_images(images);
    sample
}

/// Keeps the busiest images by either metric, so that a caller can sort by both.
fn busiest_images(loads: BTreeMap<ImageId, ImageLoad>) -> Vec<ImageRates> {
    let mut images = Vec::new();
    for (id, ImageLoad { name, pool, load }) in loads {
        images.push(ImageRates { image: name, id, pool, rates: load.rates() });
    }

    sort_busiest_first(&mut images, RateMetric::Bytes);
    if let Some(others) = images.get_mut(IMAGES_MAX..) {
        sort_busiest_first(others, RateMetric::Operations);
    }
    images.truncate(2 * IMAGES_MAX);

    sort_busiest_first(&mut images, RateMetric::Operations);
    images
}

#[cfg(test)]
mod tests {
    use super::*;
    use meta::rates::ImageReport;

    /// Reads that took between 64 and 128 microseconds each.
    fn reads(count: u64, bytes: u64) -> [Counts; 2] {
        [(bytes, count * 100_000, vec![0, 0, count]), Counts::default()]
    }

    fn report(
        seconds: u64,
        images: impl IntoIterator<Item = (u64, u64, u64)>,
    ) -> Result<LoadReport, MissingReason> {
        let image = |(id, count, bytes)| ImageReport {
            id: ImageId(id),
            load: reads(count, bytes),
            ..Default::default()
        };
        let span_ns = Some(seconds * 1_000_000_000);
        let images = images.into_iter().map(image).collect();
        Ok(LoadReport { span_ns, is_whole: true, load: reads(100, 4000), images, ..LoadReport::default() })
    }

    fn sample(reports: Vec<Result<LoadReport, MissingReason>>) -> RateSample {
        aggregate((1..).zip(reports).map(|(id, report)| NodeReply {
            node: NodeId(id),
            host: format!("h{id}"),
            report,
        }))
    }

    #[test]
    fn each_node_counts_by_its_own_time_and_the_silent_ones_are_named() {
        let one = report(1, [(7, 30, 0), (8, 35, 0)]);
        let two = report(2, [(7, 20, 0)]);
        let sample = sample(vec![one, two, Ok(LoadReport::default()), Err(MissingReason::Unreachable)]);
        let Rate { operations, bytes, mean_ms, p99_ms } = sample.rates.reads;
        assert_eq!((operations, bytes, mean_ms), (150.0, 6000.0, Some(0.1)));
        assert!((p99_ms.unwrap() - 0.12736).abs() < 1e-9, "{p99_ms:?}");
        assert_eq!(sample.rates.writes, Rate::default());

        let images =
            Vec::from_iter(sample.images.iter().map(|image| (image.id.0, image.rates.reads.operations)));
        assert_eq!(images, [(7, 40.0), (8, 35.0)]);
        assert_eq!(
            Vec::from_iter(sample.missing.iter().map(|node| node.why)),
            [MissingReason::New, MissingReason::Unreachable]
        );
    }

    #[test]
    fn the_busiest_by_either_measure_stay() {
        let mut sample = sample(vec![report(1, (1..=1000).map(|n| (n, n, 2000 - n)))]);
        assert_eq!((sample.images.len(), sample.images[0].id.0), (2 * IMAGES_MAX, 1000));
        sample.sort(RateMetric::Bytes);
        assert_eq!(sample.images[0].id.0, 1);
    }

    #[test]
    fn operations_that_hang_have_a_percentile_too() {
        let mut work = Work { operations: 1, ..Work::default() };
        work.classes[client::CLASSES - 1] = 1;
        assert_eq!(Rate::from_work(&work, 1.0).p99_ms, Some(8388.608));
    }
}
