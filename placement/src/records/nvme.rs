//! What NVMe drives report of their own health.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The meanings of the bits of `critical_warning`, from the lowest on.
const WARNINGS: [&str; 6] = [
    "its spare capacity is below the threshold",
    "its temperature is out of range",
    "its reliability is degraded",
    "it has become read-only",
    "its power-loss protection has failed",
    "its persistent memory region is unreliable",
];

/// What an NVMe drive reports in its SMART log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct NvmeHealth {
    /// The device that was asked, such as `/dev/nvme0n1`.
    pub device: String,
    /// The part of the rated endurance that is used up, in percent. It can exceed 100.
    pub wear_percent: u8,
    /// The spare capacity that is left, in percent.
    pub spare_percent: u8,
    /// The spare capacity below which the drive warns, in percent.
    pub spare_threshold_percent: u8,
    /// The bits of the log's field Critical Warning. It is 0 for a sound drive.
    pub critical_warning: u8,
}

impl NvmeHealth {
    /// The critical warnings in words, if there are any.
    pub fn warnings(&self) -> Option<String> {
        let set = (0..u8::BITS as usize).filter(|bit| self.critical_warning & 1 << bit != 0);
        let describe = |bit: usize| match WARNINGS.get(bit) {
            Some(meaning) => (*meaning).to_owned(),
            None => format!("bit {bit} of its critical warning is set"),
        };

        let warnings: Vec<String> = set.map(describe).collect();
        (!warnings.is_empty()).then(|| warnings.join(", and "))
    }
}
