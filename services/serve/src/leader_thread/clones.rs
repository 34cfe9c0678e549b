//! Tells the nodes where a cloned volume's own addresses begin. A volume never uses an address twice, so without that they would keep a
//! whiteout for all that it has ever held.

use super::LeaderLoop;
use crate::lead::Lead;
use meta::txn::{Keys, clones};
use placement::layers::{LAYERS, key_of};
use reactor::Mono;

/// The interval of the attempts, which can lose to a snapshot or meet full metadata.
const MARK_RETRY_MS: u64 = 5_000;

impl<L: Lead> LeaderLoop<'_, L> {
    /// Any later next address would be right too, so the mark may be late.
    pub(super) fn mark_clone(&mut self, now: Mono) -> volume::Result {
        let is_due = self.mark_at.is_some_and(|due| due <= now);
        let Some(leader) = self.leader.as_ref().filter(|leader| is_due && !leader.is_read_only()) else {
            return Ok(());
        };
        let from = leader.next_address()?;
        self.mark_at = Some(now.plus_ms(MARK_RETRY_MS));

        let image = self.task.plan.image;
        let mut event_loop = self.pump.event_loop.borrow_mut();
        let Ok(items) = event_loop.read_keys(&key_of(LAYERS, image), 1) else { return Ok(()) };
        let mut keys = Keys::default();
        keys.extend(items);

        if let Ok(Some(txn)) = clones::mark_own_addresses(&keys, image, from) {
            event_loop.with(|client, env| client.meta(env, txn));
        } else {
            self.mark_at = None;
        }
        Ok(())
    }
}
