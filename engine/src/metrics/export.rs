//! Prometheus families from the counters of all cores of a node.

use super::{
    Cell64, CoreMetrics, LATENCY_BOUNDS_US, OP_CLASSES, OpMetrics, SLICE_BUCKET_SHIFT, SLICE_BUCKETS,
    SliceLatency, SliceMetrics,
};
use crate::pg_state::{PG_FLAGS, PG_STATES};
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};
use std::sync::Arc;
use support_metrics::family::{self, counter, family, gauge, label};
use wire::CoreId;

/// A node's data cores with their counters.
type Cores = [(CoreId, Arc<CoreMetrics>)];

/// See `family::histogram`.
fn histogram(
    labels: Vec<LabelPair>,
    bounds: impl Iterator<Item = f64>,
    counts: &[Cell64],
    sum_ns: &Cell64,
) -> Metric {
    family::histogram(labels, bounds, counts.iter().map(Cell64::get), sum_ns.get() as f64 / 1e9)
}

/// One metric per core and class of operations.
fn per_op(cores: &Cores, make: impl Fn(Vec<LabelPair>, &OpMetrics) -> Vec<Metric>) -> Vec<Metric> {
    let mut all = Vec::new();
    for (core, metrics) in cores {
        for ((_, name), op) in OP_CLASSES.iter().zip(&metrics.ops) {
            all.extend(make(vec![label("core", core), label("op", name)], op));
        }
    }
    all
}

fn per_core(cores: &Cores, make: impl Fn(Vec<LabelPair>, &CoreMetrics) -> Metric) -> Vec<Metric> {
    cores.iter().map(|(core, metrics)| make(vec![label("core", core)], metrics)).collect()
}

fn per_slice(cores: &Cores, make: impl Fn(Vec<LabelPair>, &SliceMetrics) -> Metric) -> Vec<Metric> {
    let slices =
        cores.iter().flat_map(|(core, metrics)| metrics.slices().into_iter().map(move |s| (core, s)));
    slices.map(|(core, slice)| make(vec![label("core", core), label("slice", slice.slice)], &slice)).collect()
}

/// Per slice one for its reads and one for its changes.
fn slice_latencies(cores: &Cores) -> Vec<Metric> {
    let bounds = || (0..SLICE_BUCKETS).map(|nth| (1u64 << (SLICE_BUCKET_SHIFT as usize + nth)) as f64 / 1e9);
    let of = |op: &'static str, latency: fn(&SliceMetrics) -> &SliceLatency| {
        per_slice(cores, move |mut labels, slice| {
            labels.push(label("op", op));
            let latency = latency(slice);
            histogram(labels, bounds(), &latency.buckets, &latency.sum_ns)
        })
    };
    [of("read", |slice| &slice.read_latency), of("change", |slice| &slice.change_latency)].concat()
}

fn results(labels: Vec<LabelPair>, op: &OpMetrics) -> Vec<Metric> {
    [("ok", &op.ok), ("retry", &op.retry), ("error", &op.error)]
        .into_iter()
        .map(|(result, cell)| {
            let mut labels = labels.clone();
            labels.push(label("result", result));
            counter(labels, cell.get() as f64)
        })
        .collect()
}

/// Reads one number of a core.
type CoreNumber = fn(&CoreMetrics) -> u64;
/// Reads one number of a slice.
type SliceNumber = fn(&SliceMetrics) -> u64;

const CORE_COUNTERS: &[(&str, &str, CoreNumber)] = &[
    ("fenced_connections_total", "Connections closed because a newer one of their session came.", |m| {
        m.fenced.get()
    }),
    ("stale_epochs_total", "Requests refused because of an older epoch.", |m| m.stale_epochs.get()),
    (
        "unknown_epochs_total",
        "Requests refused because no record knows their epoch: forged, or misled.",
        |m| m.unknown_epochs.get(),
    ),
    ("resent_operations_total", "Sub-operations sent again after a reconnection.", |m| m.resent.get()),
    ("recognised_changes_total", "Changes sent again that had been carried out already.", |m| {
        m.recognised.get()
    }),
    ("lost_memories_total", "PGs that began to serve when nobody knew which changes had been made.", |m| {
        m.memory_lost.get() + m.memory_lost_in_part.get()
    }),
    ("compared_by_digest_total", "Members found equal to their primary by their digests.", |m| {
        m.compared_by_digest.get()
    }),
    (
        "compared_by_history_total",
        "Members whose differences all stood in the histories of recent changes.",
        |m| m.compared_by_history.get(),
    ),
    ("compared_by_list_total", "Members whose objects had to be listed for comparing.", |m| {
        m.compared_by_list.get()
    }),
    ("digest_mismatches_total", "Members whose digests did not fit their lists: a bug, or damage.", |m| {
        m.digest_mismatches.get()
    }),
    ("taken_over_objects_total", "Objects taken over from a member with a newer state.", |m| {
        m.taken_over.get()
    }),
    ("gone_back_total", "Copies in sync that lacked what others have: disks gone back in time.", |m| {
        m.gone_back.get()
    }),
    ("recovered_objects_total", "Object copies made equal to their primary.", |m| m.recovered_objects.get()),
    ("recovered_bytes_total", "Bytes sent to make object copies equal.", |m| m.recovered_bytes.get()),
    ("repaired_objects_total", "Bad own copies rewritten from another member.", |m| m.repaired.get()),
    ("scrubs_total", "Scrubs of a placement group that went through.", |m| m.scrubs.get()),
    ("scrubbed_objects_total", "Objects whose copies a scrub compared.", |m| m.scrubbed_objects.get()),
    ("scrub_errors_total", "Copies that a scrub found bad or different.", |m| m.scrub_errors.get()),
    ("out_of_sync_total", "Members reported as out of sync.", |m| m.out_of_sync.get()),
    ("compacted_bytes_total", "Bytes that compaction has moved between layers.", |m| m.compacted_bytes.get()),
    ("snapshot_copy_reads_total", "Reads of snapshots answered as a member.", |m| {
        m.snapshot_copy_reads.get()
    }),
    (
        "client_verified_reads_total",
        "Large reads that a client on this host has asked to verify alone.",
        |m| m.client_verified_reads.get(),
    ),
    ("near_reads_total", "Reads of images answered as a member, for clients on this host.", |m| {
        m.near_reads.get()
    }),
    ("shard_reads_total", "Reads of images in coded pools answered from the own shard.", |m| {
        m.shard_reads.get()
    }),
    ("decoded_blocks_total", "Blocks computed from parity, because their shard was away or bad.", |m| {
        m.decoded_blocks.get()
    }),
    ("joined_writes_total", "Writes in coded pools that became one version with an earlier one.", |m| {
        m.joined_writes.get()
    }),
    ("undone_changes_total", "Changes in coded pools that were undone because a member had no room.", |m| {
        m.undone_changes.get()
    }),
    ("copy_reads_refused_total", "Reads that a member has left to the primary.", |m| {
        m.copy_reads_refused.get()
    }),
    ("throttled_ops_total", "Client operations that have waited for their image's window.", |m| {
        m.throttled.get()
    }),
    ("purged_tombstones_total", "Tombstones purged.", |m| m.purged.get()),
    ("erased_strays_total", "Objects erased that placement groups had left behind.", |m| m.erased.get()),
];

const CORE_GAUGES: &[(&str, &str, CoreNumber)] = &[
    ("client_operations", "Client operations in flight.", |m| m.client_ops.get()),
    (
        "client_operations_waiting",
        "Client operations waiting for another one, a recovery or an activation.",
        |m| m.client_ops_waiting.get(),
    ),
    ("sub_operations", "Sub-operations in flight as a member.", |m| m.sub_ops.get()),
    ("connections", "Connections accepted and open.", |m| m.connections.get()),
    ("peers_up", "Peers connected.", |m| m.peers_up.get()),
    ("pgs_followed", "Placement groups followed as a member.", |m| m.pgs_followed.get()),
    ("strays_pending", "1 while what placement groups have left behind is looked for and erased.", |m| {
        m.strays_pending.get()
    }),
    ("missing_objects", "Object copies still to be recovered.", |m| m.missing.get()),
    ("buffer_used_bytes", "Buffer memory in use.", |m| m.buffer_used_bytes.get()),
    ("buffer_size_bytes", "Buffer memory in all.", |m| m.buffer_bytes.get()),
];

const SLICE_COUNTERS: &[(&str, &str, SliceNumber)] = &[
    ("slice_writes_total", "Changes given to the slice's store.", |m| m.writes.get()),
    ("slice_reads_total", "Reads given to the slice's store.", |m| m.reads.get()),
    ("slice_corrupt_reads_total", "Reads that met a bad checksum.", |m| m.corrupt.get()),
    ("slice_failures_total", "Operations that failed on the device.", |m| m.failures.get()),
    ("slice_discarded_bytes_total", "Free space that the device has been told of.", |m| {
        m.discarded_bytes.get()
    }),
    ("slice_device_operations_total", "Operations that the device has ended.", |m| m.device_ops.get()),
    ("slice_device_read_bytes_total", "Bytes asked from the device.", |m| m.device_read_bytes.get()),
    ("slice_device_written_bytes_total", "Bytes given to the device.", |m| m.device_written_bytes.get()),
    ("slice_map_misses_total", "Device reads for block maps that were not in memory.", |m| {
        m.map_misses.get()
    }),
    ("slice_sequential_read_bytes_total", "Data that was read in order.", |m| m.ordered_bytes.get()),
    (
        "slice_sequential_read_pieces_total",
        "Pieces that data read in order lay in: 8 to 256 for a MiB.",
        |m| m.ordered_pieces.get(),
    ),
    ("slice_moved_bytes_total", "Data moved within the slice to bring order back.", |m| m.moved_bytes.get()),
    ("slice_visited_slots_total", "Entries of the index that listings and counts have looked at.", |m| {
        m.visited_slots.get()
    }),
];

/// In nanoseconds.
const SLICE_TIMES: &[(&str, &str, SliceNumber)] = &[
    ("slice_device_wait_seconds_total", "Time that device operations took, each from begin to end.", |m| {
        m.device_wait_ns.get()
    }),
    ("slice_background_seconds_total", "Time of a hard disk that background work has had.", |m| {
        m.background_ns.get()
    }),
    ("slice_device_busy_seconds_total", "Time in which a device operation was in flight.", |m| {
        m.device_busy_ns.get()
    }),
];

const SLICE_GAUGES: &[(&str, &str, SliceNumber)] = &[
    ("slice_open", "1 while the slice serves.", |m| m.open.get()),
    ("slice_size_bytes", "Bytes the slice can hold.", |m| m.size_bytes.get()),
    ("slice_used_bytes", "Bytes in use.", |m| m.used_bytes.get()),
    ("slice_objects", "Objects on the slice.", |m| m.objects.get()),
    ("slice_memory_bytes", "Memory of the slice's index and block maps.", |m| m.memory_bytes.get()),
    ("slice_memory_needed_bytes", "Memory with which all its block maps fit.", |m| {
        m.memory_needed_bytes.get()
    }),
    ("slice_hard_disk", "1 if the slice's disk is shared as a hard disk.", |m| m.hard_disk.get()),
    ("slice_front_size_bytes", "Bytes that a hard disk's front has for new writes.", |m| m.front_bytes.get()),
    ("slice_front_used_bytes", "Bytes of the front in use.", |m| m.front_used_bytes.get()),
    ("slice_front_objects", "Objects that wait to be written back.", |m| m.front_objects.get()),
    ("slice_memory_budget_bytes", "The slice's share of node.memory.", |m| m.memory_budget_bytes.get()),
    ("slice_scattered_objects", "Objects that wait to be written again in order.", |m| {
        m.scattered_objects.get()
    }),
];

/// Everything the data cores of a node count, ready for `prometheus::TextEncoder`.
pub fn families(cores: &Cores) -> Vec<MetricFamily> {
    let mut out = vec![
        family(
            "operations_total",
            "Operations answered, by result.",
            MetricType::COUNTER,
            per_op(cores, results),
        ),
        family(
            "operation_bytes_total",
            "Payload of operations that succeeded.",
            MetricType::COUNTER,
            per_op(cores, |labels, op| vec![counter(labels, op.bytes.get() as f64)]),
        ),
        family(
            "operation_duration_seconds",
            "Time from arrival to answer of operations that succeeded.",
            MetricType::HISTOGRAM,
            per_op(cores, |labels, op| {
                let bounds = LATENCY_BOUNDS_US.iter().map(|us| *us as f64 / 1e6);
                vec![histogram(labels, bounds, &op.latency.buckets, &op.latency.sum_ns)]
            }),
        ),
        family(
            "slice_operation_duration_seconds",
            "Time from an operation's arrival until the slice had carried it out, as primary or as member.",
            MetricType::HISTOGRAM,
            slice_latencies(cores),
        ),
        family(
            "pgs",
            "Placement groups this node is primary of, by state.",
            MetricType::GAUGE,
            pg_states(cores),
        ),
        family(
            "pgs_flagged",
            "Placement groups this node is primary of and that are misplaced, inconsistent or have unfound objects.",
            MetricType::GAUGE,
            pg_flags(cores),
        ),
        family::broken_invariants(),
    ];
    for (name, help, number) in CORE_COUNTERS {
        let metrics = per_core(cores, |labels, core| counter(labels, number(core) as f64));
        out.push(family(name, help, MetricType::COUNTER, metrics));
    }
    for (name, help, number) in CORE_GAUGES {
        let metrics = per_core(cores, |labels, core| gauge(labels, number(core) as f64));
        out.push(family(name, help, MetricType::GAUGE, metrics));
    }
    for (name, help, number) in SLICE_COUNTERS {
        let metrics = per_slice(cores, |labels, slice| counter(labels, number(slice) as f64));
        out.push(family(name, help, MetricType::COUNTER, metrics));
    }
    for (name, help, number) in SLICE_TIMES {
        let metrics = per_slice(cores, |labels, slice| counter(labels, number(slice) as f64 / 1e9));
        out.push(family(name, help, MetricType::COUNTER, metrics));
    }
    for (name, help, number) in SLICE_GAUGES {
        let metrics = per_slice(cores, |labels, slice| gauge(labels, number(slice) as f64));
        out.push(family(name, help, MetricType::GAUGE, metrics));
    }
    // A family without samples is refused by the encoder.
    out.retain(|family| !family.get_metric().is_empty());
    out
}

fn pg_states(cores: &Cores) -> Vec<Metric> {
    let mut all = Vec::new();
    for (core, metrics) in cores {
        for ((state, _), cell) in PG_STATES.iter().zip(&metrics.pg_states) {
            all.push(gauge(vec![label("core", core), label("state", state.name())], cell.get() as f64));
        }
    }
    all
}

fn pg_flags(cores: &Cores) -> Vec<Metric> {
    let mut all = Vec::new();
    for (core, metrics) in cores {
        for (flag, cell) in PG_FLAGS.iter().zip(&metrics.pg_flags) {
            all.push(gauge(vec![label("core", core), label("flag", flag.name())], cell.get() as f64));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus::{Encoder, TextEncoder};
    use reactor::Mono;
    use wire::{SliceId, Status};

    #[test]
    fn the_text_names_every_family_once_with_help_and_type() {
        let metrics = CoreMetrics::new(&[SliceId(7)]);
        metrics.op(super::super::OpClass::Write).done(Status::Ok, 4096, Mono(0), Mono(15_000));
        metrics.op(super::super::OpClass::Write).done(Status::Ok, 4096, Mono(0), Mono(9_000_000_000));
        for ns in [0, 16_384, 16_385, 32_768, 1 << 33, (1 << 33) + 1, u64::MAX] {
            metrics.slice(SliceId(7)).change_latency.record(ns);
        }
        let cores = [(CoreId(0), Arc::new(metrics))];
        let mut text = Vec::new();
        TextEncoder::new().encode(&families(&cores), &mut text).unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(text.contains(
            "drystone_operation_duration_seconds_bucket{core=\"0\",op=\"write\",le=\"0.00002\"} 1"
        ));
        assert!(
            text.contains(
                "drystone_operation_duration_seconds_bucket{core=\"0\",op=\"write\",le=\"+Inf\"} 2"
            )
        );
        assert!(text.contains("drystone_operations_total{core=\"0\",op=\"write\",result=\"ok\"} 2"));
        assert!(text.contains("drystone_slice_open{core=\"0\",slice=\"7\"} 0"));
        for (le, count) in [("0.000016384", 2), ("0.000032768", 4), ("8.589934592", 5), ("+Inf", 7)] {
            let labels = format!("core=\"0\",slice=\"7\",op=\"change\",le=\"{le}\"");
            let line = format!("drystone_slice_operation_duration_seconds_bucket{{{labels}}} {count}");
            assert!(text.contains(&line), "{line}: {text}");
        }
        for line in text.lines().filter(|line| line.starts_with("# TYPE")) {
            let mut words = line.split_whitespace().skip(2);
            let (name, kind) = (words.next().unwrap(), words.next().unwrap());
            assert_eq!(name.ends_with("_total"), kind == "counter", "{line}");
            assert_eq!(text.matches(&format!("# HELP {name} ")).count(), 1, "{line}");
        }
    }
}
