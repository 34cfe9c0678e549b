//! Metrics of the probes. None has a series for each peer, which would make nodes times nodes of them.

use crate::observe::probes::Probes;
use crate::report::metrics::registered;
use crate::units::NS_PER_S;
use placement::connectivity::LinkFault;
use prometheus::{Gauge, IntGaugeVec, Opts, Registry};

const FAULT_LABELS: [&str; 6] = ["late", "lossy", "flapping", "unresponsive", "no_large_packets", "silent"];

fn label(fault: LinkFault) -> &'static str {
    let [late, lossy, flapping, unresponsive, no_large_packets, silent] = FAULT_LABELS;
    match fault {
        LinkFault::Late { .. } => late,
        LinkFault::Lossy { .. } => lossy,
        LinkFault::Flapping => flapping,
        LinkFault::Unresponsive => unresponsive,
        LinkFault::NoLargePackets { .. } => no_large_packets,
        LinkFault::Silent => silent,
    }
}

pub(crate) struct LinkMetrics {
    faulty: IntGaugeVec,
    round_trip: Gauge,
}

impl LinkMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let faulty =
            Opts::new("drystone_links_faulty", "Other nodes to which this node's link has this fault.");
        let round_trip = Opts::new(
            "drystone_links_round_trip_max_seconds",
            "Round-trip time of this node's probes to the live node that answers them slowest.",
        );
        Ok(Self {
            faulty: registered(registry, IntGaugeVec::new(faulty, &["fault"])?)?,
            round_trip: registered(registry, Gauge::with_opts(round_trip)?)?,
        })
    }

    pub(crate) fn set(&self, probes: &Probes) {
        for name in FAULT_LABELS {
            let count = probes.report().peers.values().filter(|entry| label(entry.fault) == name).count();
            self.faulty.with_label_values(&[name]).set(count as i64);
        }

        self.round_trip.set(probes.slowest_round_trip_ns() as f64 / NS_PER_S as f64);
    }
}
