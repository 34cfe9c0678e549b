//! What a transaction does to racks, classes and weights.

use super::AuditEvent;
use super::classifier::Classifier;
use crate::txn::Source;
use crate::txn::layout::factor;
use placement::layout::{self, DiskTraits, Level, Location, Spread, Weight};
use placement::{Pool, key};

/// What is recorded of a value that has changed; an empty text if it is gone.
fn changed(old: Option<&String>, new: Option<&String>) -> Option<String> {
    if old == new { None } else { Some(new.cloned().unwrap_or_default()) }
}

impl<S: Source> Classifier<'_, S> {
    pub(super) fn classify_location(&mut self, name: &str) -> Option<AuditEvent> {
        let old: Location = self.old_value(name).unwrap_or_default();
        let new: Location = if self.deletes(name) { Location::new() } else { self.new_value(name)? };

        let mut event = self.node_event("changed", key::parse_node(name)?);
        for level in Level::ALL {
            event = event.with(level.word(), changed(old.get(&level), new.get(&level)));
        }
        Some(event)
    }

    pub(super) fn classify_traits(&mut self, name: &str) -> Option<AuditEvent> {
        let old: DiskTraits = self.old_value(name).unwrap_or_default();
        let new: DiskTraits = self.new_value(name)?;

        let action = match (old.weight == Weight::NONE, new.weight == Weight::NONE) {
            (false, true) => "drained",
            (true, false) => "undrained",
            _ => "changed",
        };
        let event = AuditEvent::new(action, "disk", name.strip_prefix(layout::DISKS)?)
            .with("class", changed(old.class.as_ref(), new.class.as_ref()))
            .with_changed("weight", factor(old.weight), factor(new.weight));
        Some(event)
    }

    /// Adds what the transaction does to a pool's spread.
    pub(super) fn add_spread(&mut self, mut event: AuditEvent, pool: &Pool) -> AuditEvent {
        let spread_key = layout::pool_key(pool.id);
        let Some(new) = self.new_value::<Spread>(&spread_key) else { return event };
        let old: Spread = self.old_value(&spread_key).unwrap_or_default();
        self.claim(&spread_key);

        if old.classes != new.classes {
            event = event.with("classes", new.classes.join(","));
        }
        if old.level != new.level || old.per_domain != new.per_domain {
            let (domain, per_domain) = crate::txn::spread::Domain::of(pool, &new);
            event = event.with("failure_domain", domain).with("per_domain", per_domain);
        }
        if old.rails != new.rails {
            event = event.with("rails", new.rails.unwrap_or(1));
        }
        event.with("primary_class", changed(old.primary_class.as_ref(), new.primary_class.as_ref()))
    }

    /// Classifies a change of the spread that leaves the pool's own record alone.
    pub(super) fn classify_spread(&mut self, name: &str) -> Option<AuditEvent> {
        self.new_value::<Spread>(name)?;
        let id = name.strip_prefix(layout::POOLS)?.parse().ok()?;
        let pool: Pool = self.old_value(&key::pool(id))?;
        Some(self.add_spread(AuditEvent::new("changed", "pool", &pool.name), &pool))
    }
}
