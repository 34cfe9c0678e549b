//! Which features the cluster may use, and which it does use.

use super::View;
use placement::{Feature, Unsupported};

impl View {
    /// Refuses a feature while a node lacks it.
    pub fn require(&self, feature: Feature) -> Result<(), Unsupported> {
        self.nodes.values().try_for_each(|node| node.require(feature, self.live.get(&node.id)))
    }

    /// Whether no node prevents the use of a feature.
    pub fn supports(&self, feature: Feature) -> bool {
        self.require(feature).is_ok()
    }

    /// The flags that another node's hello must have: those of the features in use.
    pub fn required_hello_bits(&self) -> u8 {
        Feature::hello_bits(Feature::ALL.iter().copied().filter(|feature| self.uses(*feature)))
    }

    /// Whether a feature with a hello bit is in use.
    fn uses(&self, feature: Feature) -> bool {
        match feature {
            Feature::Snapshots => !self.layers.images.is_empty(),
            Feature::ErasureCodes => self.pools().values().any(|pool| pool.code.is_some()),
            Feature::Layout => self.layout_matters(),
            Feature::Splits => self.splits.all().next().is_some(),
            Feature::NamesPools => !self.names_pools().is_empty(),
            // Only clients ask for it.
            Feature::Differences => false,
            _ => {
                // A feature with a bit needs an arm that says when it keeps nodes out.
                reactor::invariant::holds(feature.hello_bit() == 0);
                false
            }
        }
    }
}
