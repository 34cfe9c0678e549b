//! The service's page for Prometheus.

use crate::lead::Figures;
use crate::nfs::Counts;
use prometheus::TextEncoder;
use prometheus::proto::MetricType::{COUNTER, GAUGE};
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};
use support_metrics::family::{counter, family, gauge, label};

/// Name, help, type and value.
type Series<T> = (&'static str, &'static str, MetricType, fn(&T) -> u64);

const OF_LEADERS: [Series<Figures>; 8] = [
    ("fs_used_bytes", "File data in a file system that this service leads.", GAUGE, |it| it.used_bytes),
    ("fs_free_bytes", "What its quota and its pool allow besides.", GAUGE, |it| it.free_bytes),
    ("fs_files", "Its files and directories.", GAUGE, |it| it.files),
    ("fs_requests_total", "Requests that its leader has answered.", COUNTER, |it| it.requests),
    ("fs_commits_total", "Transactions that its leader has made durable.", COUNTER, |it| it.commits),
    ("fs_waiting_requests", "Requests at its leader that have no answer yet.", GAUGE, |it| it.backlog),
    ("fs_clients", "Mounts, NFSv4.1 clients and gateways that have a lease there.", GAUGE, |it| it.clients),
    ("fs_locks", "Locks that they hold.", GAUGE, |it| it.locks),
];

const OF_STORES: [Series<Figures>; 10] = [
    ("s3_used_bytes", "Objects and uploads in a store that this service leads.", GAUGE, |it| it.used_bytes),
    ("s3_free_bytes", "What its quota and its pool allow besides.", GAUGE, |it| it.free_bytes),
    ("s3_objects", "Its versions and delete markers.", GAUGE, |it| it.files),
    ("s3_buckets", "Its buckets.", GAUGE, |it| it.store.buckets),
    ("s3_uploads", "Its multipart uploads that have not ended.", GAUGE, |it| it.store.usage.uploads),
    ("s3_upload_bytes", "Their parts.", GAUGE, |it| it.store.usage.upload_bytes),
    ("s3_garbage_bytes", "Deleted data and unused addresses that wait to be discarded.", GAUGE, |it| {
        it.store.garbage_bytes
    }),
    ("s3_calls_total", "Calls of gateways that its leader has answered.", COUNTER, |it| it.requests),
    ("s3_commits_total", "Transactions that its leader has made durable.", COUNTER, |it| it.commits),
    ("s3_waiting_calls", "Calls at its leader that have no answer yet.", GAUGE, |it| it.backlog),
];

const OF_PORTS: [Series<s3_http::Figures>; 3] = [
    (
        "s3_received_bytes_total",
        "Bytes of objects that S3 clients have sent to this service.",
        COUNTER,
        |it| it.received_bytes,
    ),
    ("s3_sent_bytes_total", "Bytes of objects that they have got.", COUNTER, |it| it.sent_bytes),
    (
        "s3_cut_downloads_total",
        "Downloads that were cut because their data could not be read.",
        COUNTER,
        |it| it.cut_downloads,
    ),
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

/// What a service has to show, each volume with its name.
#[derive(Default)]
pub(crate) struct Shown<'a> {
    pub file_systems: Vec<(&'a str, Figures)>,
    pub stores: Vec<(&'a str, Figures)>,
    pub ports: Vec<(&'a str, s3_http::Figures)>,
    pub nfs: Option<&'a Counts>,
    pub s3_connections: Option<u64>,
    pub certificate_expires_s: Option<u64>,
}

fn by_name<T>(series: &[Series<T>], of: &str, all: &[(&str, T)]) -> Vec<MetricFamily> {
    let one = |(name, help, kind, value): &Series<T>| {
        family(
            name,
            help,
            *kind,
            all.iter().map(|(it, figures)| metric(*kind, vec![label(of, it)], value(figures))).collect(),
        )
    };
    series.iter().map(one).collect()
}

impl Shown<'_> {
    pub(crate) fn page(&self) -> Result<String, prometheus::Error> {
        let mut all = by_name(&OF_LEADERS, "fs", &self.file_systems);
        all.extend(by_name(&OF_STORES, "store", &self.stores));
        all.extend(by_name(&OF_PORTS, "store", &self.ports));
        let requests = self.ports.iter().flat_map(|(store, figures)| {
            figures.requests.iter().map(move |(operation, status, count)| {
                let labels =
                    vec![label("operation", operation), label("status", status), label("store", store)];
                metric(COUNTER, labels, *count)
            })
        });
        all.push(family(
            "s3_requests_total",
            "S3 requests that this service has answered.",
            COUNTER,
            requests.collect(),
        ));
        let of_nfs =
            OF_NFS.iter().map(|(name, help, kind, value)| (*name, *help, *kind, self.nfs.map(value)));
        for (name, help, kind, value) in of_nfs.chain([
            ("s3_connections", "Connections of S3 clients.", GAUGE, self.s3_connections),
            (
                "s3_certificate_expiry_seconds",
                "When the certificate for S3 ends, since 1970.",
                GAUGE,
                self.certificate_expires_s,
            ),
        ]) {
            all.extend(value.map(|value| family(name, help, kind, vec![metric(kind, Vec::new(), value)])));
        }
        all.retain(|family| !family.get_metric().is_empty());
        TextEncoder::new().encode_to_string(&all)
    }
}
