//! The service's page for Prometheus.

use crate::lead::LeaderStats;
use crate::nfs::NfsStats;
use prometheus::TextEncoder;
use prometheus::proto::MetricType::{COUNTER, GAUGE};
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};
use support_metrics::family::{broken_invariants, counter, family, gauge, label};

/// A metric, and how its value is read from statistics of the type `T`.
struct Series<T> {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    value: fn(&T) -> u64,
}

const FILE_SYSTEM_SERIES: [Series<LeaderStats>; 9] = [
    Series {
        name: "fs_used_bytes",
        help: "File data in a file system that this service leads.",
        kind: GAUGE,
        value: |stats| stats.used_bytes,
    },
    Series {
        name: "fs_free_bytes",
        help: "What its quota and its pool allow besides.",
        kind: GAUGE,
        value: |stats| stats.free_bytes,
    },
    Series { name: "fs_files", help: "Its files and directories.", kind: GAUGE, value: |stats| stats.files },
    Series {
        name: "fs_requests_total",
        help: "Requests that its leader has answered.",
        kind: COUNTER,
        value: |stats| stats.requests,
    },
    Series {
        name: "fs_commits_total",
        help: "Transactions that its leader has made durable.",
        kind: COUNTER,
        value: |stats| stats.commits,
    },
    Series {
        name: "fs_waiting_requests",
        help: "Requests at its leader that have no answer yet.",
        kind: GAUGE,
        value: |stats| stats.backlog,
    },
    Series {
        name: "fs_clients",
        help: "Mounts, NFSv4.1 clients and gateways that have a lease there.",
        kind: GAUGE,
        value: |stats| stats.clients,
    },
    Series { name: "fs_locks", help: "Locks that they hold.", kind: GAUGE, value: |stats| stats.locks },
    Series {
        name: "fs_leases",
        help: "Cache leases that they hold.",
        kind: GAUGE,
        value: |stats| stats.leases,
    },
];

const STORE_SERIES: [Series<LeaderStats>; 10] = [
    Series {
        name: "s3_used_bytes",
        help: "Objects and uploads in a store that this service leads.",
        kind: GAUGE,
        value: |stats| stats.used_bytes,
    },
    Series {
        name: "s3_free_bytes",
        help: "What its quota and its pool allow besides.",
        kind: GAUGE,
        value: |stats| stats.free_bytes,
    },
    Series {
        name: "s3_objects",
        help: "Its versions and delete markers.",
        kind: GAUGE,
        value: |stats| stats.files,
    },
    Series { name: "s3_buckets", help: "Its buckets.", kind: GAUGE, value: |stats| stats.store.buckets },
    Series {
        name: "s3_uploads",
        help: "Its multipart uploads that have not ended.",
        kind: GAUGE,
        value: |stats| stats.store.usage.uploads,
    },
    Series {
        name: "s3_upload_bytes",
        help: "Their parts.",
        kind: GAUGE,
        value: |stats| stats.store.usage.upload_bytes,
    },
    Series {
        name: "s3_garbage_bytes",
        help: "Deleted data and unused addresses that wait to be discarded.",
        kind: GAUGE,
        value: |stats| stats.store.garbage_bytes,
    },
    Series {
        name: "s3_calls_total",
        help: "Calls of gateways that its leader has answered.",
        kind: COUNTER,
        value: |stats| stats.requests,
    },
    Series {
        name: "s3_commits_total",
        help: "Transactions that its leader has made durable.",
        kind: COUNTER,
        value: |stats| stats.commits,
    },
    Series {
        name: "s3_waiting_calls",
        help: "Calls at its leader that have no answer yet.",
        kind: GAUGE,
        value: |stats| stats.backlog,
    },
];

const S3_PORT_SERIES: [Series<s3_http::EndpointStats>; 3] = [
    Series {
        name: "s3_received_bytes_total",
        help: "Bytes of objects that S3 clients have sent to this service.",
        kind: COUNTER,
        value: |stats| stats.received_bytes,
    },
    Series {
        name: "s3_sent_bytes_total",
        help: "Bytes of objects that they have got.",
        kind: COUNTER,
        value: |stats| stats.sent_bytes,
    },
    Series {
        name: "s3_cut_downloads_total",
        help: "Downloads that were cut because their data could not be read.",
        kind: COUNTER,
        value: |stats| stats.cut_downloads,
    },
];

const NFS_SERIES: [Series<NfsStats>; 6] = [
    Series {
        name: "nfs_connections",
        help: "Connections of NFS clients.",
        kind: GAUGE,
        value: |stats| stats.connections,
    },
    Series {
        name: "nfs_clients",
        help: "NFSv4.1 clients with a lease.",
        kind: GAUGE,
        value: |stats| stats.clients,
    },
    Series {
        name: "nfs_requests_total",
        help: "NFS requests of both versions.",
        kind: COUNTER,
        value: |stats| stats.requests,
    },
    Series {
        name: "nfs_refused_total",
        help: "NFS requests and connections that were refused.",
        kind: COUNTER,
        value: |stats| stats.refused,
    },
    Series {
        name: "nfs_read_bytes_total",
        help: "Bytes that NFS clients have read.",
        kind: COUNTER,
        value: |stats| stats.read_bytes,
    },
    Series {
        name: "nfs_written_bytes_total",
        help: "Bytes that NFS clients have written.",
        kind: COUNTER,
        value: |stats| stats.written_bytes,
    },
];

fn metric(kind: MetricType, labels: Vec<LabelPair>, value: u64) -> Metric {
    if kind == COUNTER { counter(labels, value as f64) } else { gauge(labels, value as f64) }
}

pub(crate) struct VolumeStats<'a, T> {
    pub name: &'a str,
    pub stats: T,
}

/// The values of all metrics at one moment. What a service does not run stays empty.
#[derive(Default)]
pub(crate) struct MetricsSnapshot<'a> {
    pub file_systems: Vec<VolumeStats<'a, LeaderStats>>,
    pub stores: Vec<VolumeStats<'a, LeaderStats>>,
    pub ports: Vec<VolumeStats<'a, s3_http::EndpointStats>>,
    pub nfs: Option<NfsStats>,
    pub s3_connections: Option<u64>,
    pub certificate_expires_s: Option<u64>,
}

/// A family for each series, with a metric for each volume.
fn per_volume<T>(
    all_series: &[Series<T>],
    label_name: &str,
    volumes: &[VolumeStats<'_, T>],
) -> Vec<MetricFamily> {
    let mut families = Vec::new();
    for series in all_series {
        let mut metrics = Vec::new();
        for volume in volumes {
            let labels = vec![label(label_name, volume.name)];
            metrics.push(metric(series.kind, labels, (series.value)(&volume.stats)));
        }
        families.push(family(series.name, series.help, series.kind, metrics));
    }
    families
}

fn unlabelled(name: &str, help: &str, kind: MetricType, value: u64) -> MetricFamily {
    family(name, help, kind, vec![metric(kind, Vec::new(), value)])
}

impl MetricsSnapshot<'_> {
    /// Encodes the values in the text format of Prometheus.
    pub(crate) fn encode(&self) -> Result<String, prometheus::Error> {
        let mut families = per_volume(&FILE_SYSTEM_SERIES, "fs", &self.file_systems);
        families.extend(per_volume(&STORE_SERIES, "store", &self.stores));
        families.extend(per_volume(&S3_PORT_SERIES, "store", &self.ports));
        families.push(self.s3_requests());
        families.push(broken_invariants());

        if let Some(stats) = &self.nfs {
            for series in &NFS_SERIES {
                families.push(unlabelled(series.name, series.help, series.kind, (series.value)(stats)));
            }
        }
        if let Some(connections) = self.s3_connections {
            families.push(unlabelled("s3_connections", "Connections of S3 clients.", GAUGE, connections));
        }
        if let Some(expires_s) = self.certificate_expires_s {
            let help = "When the certificate for S3 ends, since 1970.";
            families.push(unlabelled("s3_certificate_expiry_seconds", help, GAUGE, expires_s));
        }

        // The encoder refuses a family without metrics.
        families.retain(|family| !family.get_metric().is_empty());
        TextEncoder::new().encode_to_string(&families)
    }

    fn s3_requests(&self) -> MetricFamily {
        let mut metrics = Vec::new();
        for store in &self.ports {
            for (operation, status, count) in &store.stats.requests {
                let labels =
                    vec![label("operation", operation), label("status", status), label("store", store.name)];
                metrics.push(metric(COUNTER, labels, *count));
            }
        }
        family("s3_requests_total", "S3 requests that this service has answered.", COUNTER, metrics)
    }
}
