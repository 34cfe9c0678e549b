//! The service's page for Prometheus.

use crate::leading::Figures;
use crate::nfs::Counts;
use engine::metrics::family::{counter, family, gauge, label};
use prometheus::TextEncoder;
use prometheus::proto::MetricType::{COUNTER, GAUGE};
use prometheus::proto::{LabelPair, Metric, MetricType};

/// Name, help, type and value.
type Series<T> = (&'static str, &'static str, MetricType, fn(&T) -> u64);

const OF_LEADERS: [Series<Figures>; 8] = [
    ("fs_used_bytes", "File data in a file system that this service leads.", GAUGE, |it| it.space.used_bytes),
    ("fs_free_bytes", "What its quota and its pool allow besides.", GAUGE, |it| it.space.free_bytes),
    ("fs_files", "Its files and directories.", GAUGE, |it| it.space.files),
    ("fs_requests_total", "Requests that its leader has answered.", COUNTER, |it| it.requests),
    ("fs_commits_total", "Transactions that its leader has made durable.", COUNTER, |it| it.commits),
    ("fs_waiting_requests", "Requests at its leader that have no answer yet.", GAUGE, |it| it.backlog as u64),
    ("fs_clients", "Mounts, NFSv4.1 clients and gateways that have a lease there.", GAUGE, |it| {
        it.clients as u64
    }),
    ("fs_locks", "Locks that they hold.", GAUGE, |it| it.locks),
];

const OF_NFS: [Series<Counts>; 6] = [
    ("nfs_connections", "Connections of NFS clients.", GAUGE, |it| it.connections),
    ("nfs_clients", "NFSv4.1 clients with a lease.", GAUGE, |it| it.clients),
    ("nfs_requests_total", "NFS requests of both versions.", COUNTER, |it| it.requests.iter().sum()),
    ("nfs_refused_total", "NFS requests and connections that were refused.", COUNTER, |it| it.refused),
    ("nfs_read_bytes_total", "Bytes that NFS clients have read.", COUNTER, |it| it.read_bytes),
    ("nfs_written_bytes_total", "Bytes that NFS clients have written.", COUNTER, |it| it.written_bytes),
];

fn metric(kind: MetricType, labels: Vec<LabelPair>, value: u64) -> Metric {
    if kind == COUNTER { counter(labels, value as f64) } else { gauge(labels, value as f64) }
}

pub(crate) fn page(leaders: &[(String, Figures)], nfs: Option<&Counts>) -> Result<String, prometheus::Error> {
    let of_leaders = OF_LEADERS.iter().filter(|_| !leaders.is_empty()).map(|(name, help, kind, value)| {
        let all = leaders.iter().map(|(fs, figures)| metric(*kind, vec![label("fs", fs)], value(figures)));
        family(name, help, *kind, all.collect())
    });
    let of_nfs = OF_NFS.iter().filter_map(|(name, help, kind, value)| {
        Some(family(name, help, *kind, vec![metric(*kind, Vec::new(), value(nfs?))]))
    });
    TextEncoder::new().encode_to_string(&of_leaders.chain(of_nfs).collect::<Vec<_>>())
}
