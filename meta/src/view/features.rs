//! Which features the cluster may use.

use super::View;
use placement::{Feature, Unsupported};

impl View {
    /// Refuses a feature while a node lacks it.
    pub fn require(&self, feature: Feature) -> Result<(), Unsupported> {
        self.nodes.values().try_for_each(|node| node.require(feature, self.live.get(&node.id)))
    }
}
