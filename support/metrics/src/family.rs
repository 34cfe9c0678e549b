//! Families of metrics from numbers that were counted elsewhere.

use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};

/// A label.
pub fn label(name: &str, value: impl ToString) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name.to_owned());
    pair.set_value(value.to_string());
    pair
}

/// Metrics of one name, which gets our prefix.
pub fn family(name: &str, help: &str, kind: MetricType, metrics: Vec<Metric>) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(format!("drystone_{name}"));
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(metrics);
    family
}

/// A number that only rises.
pub fn counter(labels: Vec<LabelPair>, value: f64) -> Metric {
    let mut counter = Counter::default();
    counter.set_value(value);
    let mut metric = Metric::from_label(labels);
    metric.set_counter(counter);
    metric
}

/// A number.
pub fn gauge(labels: Vec<LabelPair>, value: f64) -> Metric {
    let mut gauge = Gauge::default();
    gauge.set_value(value);
    let mut metric = Metric::from_label(labels);
    metric.set_gauge(gauge);
    metric
}

/// Counts up to each bound, in seconds, and one more of what is longer.
pub fn histogram(
    labels: Vec<LabelPair>,
    bounds: impl Iterator<Item = f64>,
    mut counts: impl Iterator<Item = u64>,
    sum_s: f64,
) -> Metric {
    let mut total = 0;
    let mut buckets = Vec::new();
    // Bounds first: the count behind the last one must not be taken for nothing.
    for (bound, count) in bounds.zip(&mut counts) {
        total += count;
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(bound);
        bucket.set_cumulative_count(total);
        buckets.push(bucket);
    }
    total += counts.sum::<u64>();
    let mut histogram = Histogram::default();
    histogram.set_bucket(buckets);
    histogram.set_sample_count(total);
    histogram.set_sample_sum(sum_s);
    let mut metric = Metric::from_label(labels);
    metric.set_histogram(histogram);
    metric
}

/// The counter of this process's bugs, which every page has.
pub fn broken_invariants() -> MetricFamily {
    let help = "States that cannot be, and were met: bugs. The log names the place.";
    let count = counter(Vec::new(), reactor::invariant::broken() as f64);
    family("broken_invariants_total", help, MetricType::COUNTER, vec![count])
}
