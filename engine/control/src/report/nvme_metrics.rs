//! The health of this node's NVMe drives, for Prometheus.

use crate::observe::stats::Stats;
use placement::{Disk, NvmeHealth};
use prometheus::proto::{MetricFamily, MetricType};
use support_metrics::family::{family, gauge, label};

struct NvmeGauge {
    name: &'static str,
    help: &'static str,
    value: fn(&NvmeHealth) -> f64,
}

const GAUGES: [NvmeGauge; 4] = [
    NvmeGauge {
        name: "nvme_wear_ratio",
        help: "The part of a drive's rated endurance that is used up. It can exceed 1.",
        value: |health| ratio(health.wear_percent),
    },
    NvmeGauge {
        name: "nvme_spare_ratio",
        help: "The part of a drive's spare capacity that is left.",
        value: |health| ratio(health.spare_percent),
    },
    NvmeGauge {
        name: "nvme_spare_threshold_ratio",
        help: "The spare capacity below which a drive warns.",
        value: |health| ratio(health.spare_threshold_percent),
    },
    NvmeGauge {
        name: "nvme_critical_warning",
        help: "The bits of a drive's critical warning; 0 for a sound drive.",
        value: |health| health.critical_warning.into(),
    },
];

fn ratio(percent: u8) -> f64 {
    f64::from(percent) / 100.0
}

/// A disk whose health is unknown has no samples.
pub(crate) fn families(disks: &[Disk], stats: &Stats) -> Vec<MetricFamily> {
    let mut families = Vec::new();
    for NvmeGauge { name, help, value } in GAUGES {
        let sample = |disk: &Disk| {
            let health = stats.drive_health(disk.uuid)?;
            let labels = vec![label("device", &health.device), label("disk", disk.uuid)];
            Some(gauge(labels, value(health)))
        };

        let samples: Vec<_> = disks.iter().filter_map(sample).collect();
        if !samples.is_empty() {
            families.push(family(name, help, MetricType::GAUGE, samples));
        }
    }
    families
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::DiskUuid;

    #[test]
    fn only_the_nodes_disks_with_a_known_health_have_samples() {
        let disks = [1, 2].map(|id| Disk { uuid: DiskUuid(id), path: String::new(), slices: Vec::new() });
        let mut stats = Stats::default();
        stats.set_drive_health(DiskUuid(3), NvmeHealth::default());
        assert!(families(&disks, &stats).is_empty());

        let device = "/dev/nvme0n1".to_owned();
        let health = NvmeHealth {
            device,
            wear_percent: 112,
            spare_percent: 97,
            spare_threshold_percent: 10,
            critical_warning: 4,
        };
        stats.set_drive_health(DiskUuid(2), health);

        let families = families(&disks, &stats);
        let samples = families.iter().flat_map(|family| family.get_metric());
        assert_eq!(
            Vec::from_iter(samples.map(|sample| sample.get_gauge().get_value())),
            [1.12, 0.97, 0.1, 4.0]
        );
    }
}
