//! The page `/metrics/summed`: what a node counts for each data core, added up. Its size follows the disks, and not the cores.

use crate::family::label;
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

const CORE: &str = "core";
const SLICE: &str = "slice";
/// The value of `core` that is kept, and the one that stands for all others.
const CONTROL_CORE: &str = "control";
const DATA_CORES: &str = "data";
/// The value of `slice` in a sum.
const ALL_SLICES: &str = "all";
/// An alert compares this with what one core may have.
const KEPT_BY_CORE: &str = "drystone_loop_stalls_total";

/// Adds up a family's series of data cores. Those of single slices stay, but for histograms, which are most of a page.
pub fn sum_cores(family: &mut MetricFamily) {
    let kind = family.get_field_type();
    let is_peak = family.name().contains("_max");
    let has_slices = family.get_metric().iter().flat_map(Metric::get_label).any(|pair| pair.name() == SLICE);
    if family.name() == KEPT_BY_CORE || (has_slices && kind != MetricType::HISTOGRAM) {
        return;
    }

    let mut sums: BTreeMap<Vec<String>, Metric> = BTreeMap::new();
    for mut metric in family.take_metric() {
        let labels: Vec<LabelPair> = metric.get_label().iter().map(summed_label).collect();
        let values = labels.iter().map(|pair| pair.value().to_owned()).collect();
        metric.set_label(labels);

        match sums.entry(values) {
            Entry::Vacant(entry) => drop(entry.insert(metric)),
            Entry::Occupied(mut entry) => add(entry.get_mut(), &metric, kind, is_peak),
        }
    }
    family.set_metric(sums.into_values().collect());
}

fn summed_label(pair: &LabelPair) -> LabelPair {
    match pair.name() {
        CORE if pair.value() != CONTROL_CORE => label(CORE, DATA_CORES),
        SLICE => label(SLICE, ALL_SLICES),
        _ => pair.clone(),
    }
}

fn add(sum: &mut Metric, other: &Metric, kind: MetricType, is_peak: bool) {
    let labels = sum.get_label().to_vec();
    match kind {
        MetricType::COUNTER => {
            *sum = crate::family::counter(
                labels,
                sum.get_counter().get_value() + other.get_counter().get_value(),
            );
        }
        MetricType::GAUGE => {
            let values = [sum.get_gauge().get_value(), other.get_gauge().get_value()];
            let value = if is_peak { values[0].max(values[1]) } else { values[0] + values[1] };
            *sum = crate::family::gauge(labels, value);
        }
        MetricType::HISTOGRAM => add_histogram(sum, other),
        // Nodes have no others.
        _ => {}
    }
}

/// The histograms of one family have the same bounds.
fn add_histogram(sum: &mut Metric, other: &Metric) {
    let own = sum.get_histogram();
    let other = other.get_histogram();

    let mut buckets = own.get_bucket().to_vec();
    for (bucket, more) in buckets.iter_mut().zip(other.get_bucket()) {
        bucket.set_cumulative_count(bucket.cumulative_count() + more.cumulative_count());
    }

    let mut histogram = prometheus::proto::Histogram::default();
    histogram.set_bucket(buckets);
    histogram.set_sample_count(own.get_sample_count() + other.get_sample_count());
    histogram.set_sample_sum(own.get_sample_sum() + other.get_sample_sum());
    sum.set_histogram(histogram);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::{counter, family, gauge, histogram};

    fn summed(
        name: &str,
        kind: MetricType,
        metric: impl Fn(Vec<LabelPair>) -> Metric,
        slices: bool,
    ) -> Vec<String> {
        let labels =
            |core: &str| [label(CORE, core)].into_iter().chain(slices.then(|| label(SLICE, core))).collect();
        let mut family =
            family(name, "help", kind, ["0", "1", "control"].map(|core| metric(labels(core))).to_vec());
        sum_cores(&mut family);

        let text = prometheus::TextEncoder::new().encode_to_string(&[family]).unwrap();
        text.lines()
            .filter(|line| line.contains(r#""data""#) || line.contains(r#"core="1""#))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn data_cores_are_added_up_and_slices_stay() {
        let count = |labels| counter(labels, 3.0);
        assert_eq!(
            summed("a_total", MetricType::COUNTER, count, false),
            [r#"drystone_a_total{core="data"} 6"#]
        );
        assert_eq!(
            summed("a_total", MetricType::COUNTER, count, true),
            [r#"drystone_a_total{core="1",slice="1"} 3"#]
        );

        let level = |labels| gauge(labels, 3.0);
        assert_eq!(summed("b", MetricType::GAUGE, level, false), [r#"drystone_b{core="data"} 6"#]);
        assert_eq!(summed("b_max", MetricType::GAUGE, level, false), [r#"drystone_b_max{core="data"} 3"#]);

        let times = |labels| histogram(labels, [1.0].into_iter(), [2, 1].into_iter(), 0.5);
        let lines = summed("c", MetricType::HISTOGRAM, times, true);
        let values: Vec<_> = lines.iter().filter_map(|line| line.rsplit(' ').next()).collect();
        assert_eq!(values, ["4", "6", "1", "6"], "{lines:?}");
    }
}
