//! The schedule by which snapshots of an image are taken and kept.

use crate::units::{Lifetime, Seconds, TimeOfDay};
use meta::date::{DAY_S, HOUR_S, MONTH_S, WEEK_S};
use placement::layers::ImageOptions;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// One rule of a snapshot schedule.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Period")]
pub struct ScheduleRule {
    /// The time between two snapshots, in seconds.
    period_s: u64,
    /// How many of these snapshots are kept.
    keep: u32,
    /// The time of day from which the periods count, in seconds after midnight UTC. Absent if none was set.
    #[serde(skip_serializing_if = "Option::is_none")]
    at_s: Option<u32>,
}

impl ScheduleRule {
    /// All rules of an image's schedule, the shortest period first.
    pub fn all(options: &ImageOptions) -> Vec<Self> {
        options
            .schedule
            .iter()
            .map(|(&period_s, &keep)| Self { period_s, keep, at_s: options.at_s })
            .collect()
    }

    /// Maps each period, in seconds, to the number of snapshots to keep. `standard_counts` are for hours, days, weeks and
    /// months. `every` and `keep` together add a custom period.
    pub fn retention_by_period(
        standard_counts: [Option<u32>; 4],
        every: Option<Lifetime>,
        keep: Option<u32>,
    ) -> BTreeMap<u64, u32> {
        let mut retention = BTreeMap::new();
        for (period_s, count) in [HOUR_S, DAY_S, WEEK_S, MONTH_S].into_iter().zip(standard_counts) {
            if let Some(count) = count {
                retention.insert(period_s, count);
            }
        }

        if let Some(period) = every
            && let Some(count) = keep
        {
            retention.insert(period.0, count);
        }
        retention
    }

    pub fn describe_all(rules: &[Self]) -> String {
        let Some(first) = rules.first() else { return "no schedule".into() };

        let mut parts = Vec::new();
        for rule in rules {
            parts.push(format!("every {} (keeps {})", Seconds(rule.period_s), rule.keep));
        }
        // All rules of a schedule have the same time of day.
        if let Some(at_s) = first.at_s {
            parts.push(format!("from {} UTC", TimeOfDay(at_s)));
        }
        parts.join(", ")
    }
}
