//! The service with its pages: metrics for Prometheus, and the images in use for `drystone attach top`.

use crate::record::Store;
use attach_nbd::Attach;
use client::{ImageUsage, Usage, Work, class_end_ns};
use drystone::KeySource;
use prometheus::TextEncoder;
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};
use reactor::{ConnId, Env, Event, Service, Token};
use support_metrics::family::{broken_invariants, counter, family, gauge, histogram, label};
use support_metrics::http::{Http, Page};
use wire::pages::{BearerToken, HEALTHY};

/// The listener for pages beside the service's socket. Who may connect to it may use every image, and needs no bearer token.
pub const PAGES: Token = Token(0xa9 << 56);
/// The listener for pages over TCP.
pub const METRICS: Token = Token(0xa9 << 56 | 1);

/// The service, and whoever asks how it is.
pub struct Front {
    /// The service itself.
    pub attach: Attach,
    http: Http,
    key: KeySource,
}

impl Front {
    /// Around a service, with the token that requests over TCP need.
    pub fn new(attach: Attach, token: Option<BearerToken>) -> Self {
        Self { attach, http: Http::new(token), key: KeySource::default() }
    }

    /// The images in use on this host: by NBD, by vhost-user, and by ublk.
    fn usages(&self) -> Vec<ImageUsage> {
        merged([self.attach.usages(), attach_devices::usages(), Store::of_host().usages()].concat())
    }

    fn answer(&mut self, env: &mut dyn Env, conn: ConnId, wanted: Page) {
        let (kind, page) = match wanted {
            Page::Metrics | Page::SummedMetrics => {
                let mut families = families(&self.usages());
                families.push(broken_invariants());
                let text = TextEncoder::new().encode_to_string(&families);
                ("text/plain; version=0.0.4; charset=utf-8", text.map_err(|error| error.to_string()))
            }
            Page::Images => {
                let text = serde_json::to_string(&self.usages());
                ("application/json", text.map_err(|error| error.to_string()))
            }
            Page::Health => ("text/plain; charset=utf-8", Ok(HEALTHY.1.to_owned())),
            Page::Links => {
                return self.http.answer(env, conn, 404, "text/plain", "nodes have this page\n");
            }
        };
        match page {
            Ok(page) => self.http.answer(env, conn, 200, kind, &page),
            Err(why) => self.http.answer(env, conn, 500, "text/plain; charset=utf-8", &why),
        }
    }
}

impl AsMut<Attach> for Front {
    fn as_mut(&mut self) -> &mut Attach {
        &mut self.attach
    }
}

impl Service for Front {
    fn start(&mut self, env: &mut dyn Env) {
        self.attach.start(env);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Accepted { conn, token: PAGES, .. } => self.http.accept_trusted(env, conn),
            Event::Accepted { conn, token: METRICS, .. } => self.http.accept(env, conn),
            Event::Bytes { conn, bytes } if self.http.has(conn) => {
                let key = self.key.now(self.attach.client().cluster());
                self.http.set_secret(key.map(|key| key.secret()));
                if let Some(wanted) = self.http.bytes(env, conn, bytes.as_slice()) {
                    self.answer(env, conn, wanted);
                }
            }
            Event::Closed { conn, .. } if self.http.closed(conn) => {}
            other => self.attach.event(env, other),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.http.on_tick(env);
        self.attach.flush(env);
    }

    fn awaits_reply(&self) -> bool {
        self.attach.awaits_reply()
    }

    fn finished(&self) -> bool {
        self.attach.finished()
    }
}

/// One entry for each name: Prometheus refuses a page that has a series twice.
fn merged(mut images: Vec<ImageUsage>) -> Vec<ImageUsage> {
    images.sort_by(|one, other| one.name.cmp(&other.name));
    images.dedup_by(|next, kept| {
        if next.name == kept.name {
            kept.usage.add(&next.usage);
            kept.handles += next.handles;
            kept.under_way += next.under_way;
            kept.oldest_ns = kept.oldest_ns.max(next.oldest_ns);
        }
        next.name == kept.name
    });
    images
}

/// Reads one number of the operations of a kind.
type Number = fn(&Work) -> u64;

const COUNTERS: [(&str, &str, Number); 3] = [
    ("attached_operations_total", "Operations on an attached image that have ended.", |work| work.operations),
    ("attached_failures_total", "Operations on an attached image that have failed.", |work| work.failed),
    ("attached_bytes_total", "Bytes of operations on an attached image.", |work| work.bytes),
];

/// Everything that is counted, for each image in use.
fn families(images: &[ImageUsage]) -> Vec<MetricFamily> {
    let per_image = |number: fn(&ImageUsage) -> f64| -> Vec<Metric> {
        images.iter().map(|image| gauge(vec![label("image", &image.name)], number(image))).collect()
    };
    let mut all: Vec<MetricFamily> = COUNTERS
        .iter()
        .map(|(name, help, number)| {
            let metrics = per_kind(images, |labels, work| counter(labels, number(work) as f64));
            family(name, help, MetricType::COUNTER, metrics)
        })
        .collect();
    all.push(family(
        "attached_operation_duration_seconds",
        "Time that operations on an attached image took, waiting for limits and for the cluster included.",
        MetricType::HISTOGRAM,
        per_kind(images, |labels, work| {
            let ends = (0..).map_while(class_end_ns).map(|ns| ns as f64 / 1e9);
            histogram(labels, ends, work.classes.iter().copied(), work.total_ns as f64 / 1e9)
        }),
    ));
    all.push(family(
        "attached_connections",
        "Connections of programs that use the image.",
        MetricType::GAUGE,
        per_image(|image| f64::from(image.handles)),
    ));
    all.push(family(
        "attached_oldest_operation_seconds",
        "For how long the oldest operation has been in flight: what a pause of the cluster looks like.",
        MetricType::GAUGE,
        per_image(|image| image.oldest_ns as f64 / 1e9),
    ));
    // A family without samples is refused by the encoder.
    all.retain(|family| !family.get_metric().is_empty());
    all
}

/// One metric per image and kind of operations.
fn per_kind(images: &[ImageUsage], make: impl Fn(Vec<LabelPair>, &Work) -> Metric) -> Vec<Metric> {
    let kinds = |image: &ImageUsage| {
        let Usage { reads, writes, zeroes } = image.usage;
        [("read", reads), ("write", writes), ("zero", zeroes)]
    };
    let all = images.iter().flat_map(|image| kinds(image).map(|(op, work)| (image, op, work)));
    all.map(|(image, op, work)| make(vec![label("image", &image.name), label("op", op)], &work)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::ImageId;

    #[test]
    fn names_stay_text_and_what_is_slow_is_counted() {
        assert!(families(&[]).is_empty());
        let mut usage = Usage::default();
        (usage.reads.operations, usage.reads.total_ns) = (3, 2_500_000_000);
        (usage.reads.classes[0], usage.reads.classes[19]) = (2, 1);
        let name = "a \"b\"\n".to_owned();
        let image = ImageUsage {
            id: ImageId(1),
            name,
            handles: 2,
            usage,
            under_way: 1,
            oldest_ns: 1_500_000_000,
            at_ns: 0,
        };
        let twice = merged(vec![image.clone(), image.clone()]);
        assert!(matches!(&twice[..], [one] if one.handles == 4 && one.usage.reads.operations == 6));
        let text = TextEncoder::new().encode_to_string(&families(&[image])).unwrap();
        for line in [
            "drystone_attached_operations_total{image=\"a \\\"b\\\"\\n\",op=\"read\"} 3",
            "drystone_attached_operation_duration_seconds_bucket{image=\"a \\\"b\\\"\\n\",op=\"read\",le=\"0.000032\"} 2",
            "drystone_attached_operation_duration_seconds_bucket{image=\"a \\\"b\\\"\\n\",op=\"read\",le=\"+Inf\"} 3",
            "drystone_attached_operation_duration_seconds_sum{image=\"a \\\"b\\\"\\n\",op=\"read\"} 2.5",
            "drystone_attached_oldest_operation_seconds{image=\"a \\\"b\\\"\\n\"} 1.5",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }
}
