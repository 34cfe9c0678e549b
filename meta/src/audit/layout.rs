//! What a transaction does to racks, classes and weights.

use super::Deed;
use super::reading::Reading;
use crate::txn::Source;
use crate::txn::layout::factor;
use placement::layout::{self, DiskTraits, Level, Location, Spread, Weight};
use placement::{Pool, key};

/// What is recorded of a value that has changed; an empty text if it is gone.
fn changed(old: Option<&String>, new: Option<&String>) -> Option<String> {
    (old != new).then(|| new.cloned().unwrap_or_default())
}

impl<S: Source> Reading<'_, S> {
    pub(super) fn location(&mut self, name: &str) -> Option<Deed> {
        let old: Location = self.before(name).unwrap_or_default();
        let new: Location = if self.deletes(name) { Location::new() } else { self.put(name)? };
        let deed = self.of_node("changed", key::parse_node(name)?);
        let with =
            |deed: Deed, level: Level| deed.with(level.word(), changed(old.get(&level), new.get(&level)));
        Some(Level::ALL.into_iter().fold(deed, with))
    }

    pub(super) fn traits(&mut self, name: &str) -> Option<Deed> {
        let (old, new): (DiskTraits, DiskTraits) = (self.before(name).unwrap_or_default(), self.put(name)?);
        let action = match (old.weight == Weight::NONE, new.weight == Weight::NONE) {
            (false, true) => "drained",
            (true, false) => "undrained",
            _ => "changed",
        };
        let deed = Deed::new(action, "disk", name.strip_prefix(layout::DISKS)?);
        let deed = deed.with("class", changed(old.class.as_ref(), new.class.as_ref()));
        Some(deed.with("weight", (old.weight != new.weight).then(|| factor(new.weight))))
    }

    /// Adds what the transaction does to a pool's spread.
    pub(super) fn with_spread(&mut self, deed: Deed, pool: &Pool) -> Deed {
        let name = layout::pool_key(pool.id);
        let Some(new) = self.put::<Spread>(&name) else { return deed };
        let old: Spread = self.before(&name).unwrap_or_default();
        self.claim(&name);
        let (domain, most) = crate::txn::spread::Domain::of(pool, &new);
        let moves = (old.level, old.per_domain) != (new.level, new.per_domain);
        deed.with("classes", (old.classes != new.classes).then(|| new.classes.join(",")))
            .with("primary_class", changed(old.primary_class.as_ref(), new.primary_class.as_ref()))
            .with("failure_domain", moves.then_some(domain))
            .with("per_domain", moves.then_some(most))
    }

    /// The same where the pool's own record stays.
    pub(super) fn spread(&mut self, name: &str) -> Option<Deed> {
        self.put::<Spread>(name)?;
        let pool: Pool = self.before(&key::pool(name.strip_prefix(layout::POOLS)?.parse().ok()?))?;
        Some(self.with_spread(Deed::new("changed", "pool", &pool.name), &pool))
    }
}
