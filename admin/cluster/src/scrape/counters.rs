//! Sums counters from the nodes' metrics pages, for the benchmark and the tests.

/// Sums over the data cores of all nodes.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct DataCoreCounters {
    /// The number of `io_uring_enter` calls.
    pub enters: f64,
    /// How often their loops went to sleep.
    pub parks: f64,
    /// The number of heap allocations.
    pub allocations: f64,
}

impl DataCoreCounters {
    /// Adds the counters on one node's metrics page.
    pub fn add(&mut self, page: &str) {
        self.enters += data_core_sum(page, "drystone_loop_enters_total");
        self.parks += data_core_sum(page, "drystone_loop_parks_total");
        self.allocations += data_core_sum(page, "drystone_heap_allocations_total");
    }

    /// The increase since an earlier reading.
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            enters: self.enters - earlier.enters,
            parks: self.parks - earlier.parks,
            allocations: self.allocations - earlier.allocations,
        }
    }
}

/// Sums a metric family over all data cores. The control core is left out.
pub fn data_core_sum(page: &str, family: &str) -> f64 {
    page.lines().filter_map(|line| data_core_value(line, family)).sum()
}

/// Parses a data core's line of the form `family{labels} number`. Any other line gives `None`.
fn data_core_value(line: &str, family: &str) -> Option<f64> {
    let (labels, value) = line.strip_prefix(family)?.strip_prefix('{')?.split_once("} ")?;
    if labels.contains("core=\"control\"") {
        return None;
    }
    value.trim().parse().ok()
}
