//! Subscriptions at nodes before 0.12.0, which take few prefixes.

use super::Control;

/// Prefixes that a node without `FLAG_DIFFERENCES` takes.
const OLD_PREFIXES_MAX: usize = 64;

impl Control {
    /// Whether the connection leads to such a node, and more prefixes are wanted than it takes.
    pub(super) fn exceeds_bound_of_old_node(&self) -> bool {
        !self.meta.accepts_differences() && self.wanted.len() > OLD_PREFIXES_MAX
    }
}
