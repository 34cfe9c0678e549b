//! Replacing an image's contents so that none of its earlier users continues with them.
//!
//! A user whose service is down looks like no user at all, and comes back later with its caches. So each replacement raises the
//! image's *generation*. Clients compare it when they open the image again, and while they have it open.

use super::snapshots::{self, LayerError};
use super::{AdminError, Draft, Keys, image_of};
use placement::{Hold, Program, key};
use wire::control::MetaRequest;
use wire::{HoldNumber, ImageId, Layer, SessionId};

/// Adds the start of the next generation to a transaction. It needs to know `key::generation`.
pub fn raise(keys: &Keys, id: ImageId, change: MetaRequest) -> Result<MetaRequest, AdminError> {
    let mut draft = Draft::new(keys);
    draft.include(change);
    draft.put(key::generation(id), &(keys.get::<u64>(&key::generation(id))?.unwrap_or(0) + 1))?;
    Ok(draft.finish())
}

/// Rolls an image back and fences its users. Without `force` a holder that lives prevents it. It needs `snapshots::reads`.
pub fn roll_back(keys: &Keys, id: ImageId, layer: Layer, force: bool) -> Result<MetaRequest, AdminError> {
    let (hold_key, alive_key) = (key::hold(id), key::holder_alive(id));
    if !force && keys.items.contains_key(&alive_key) {
        return Err(LayerError::InUse(image_of(keys, id)?.name).into());
    }
    let mut unheld = keys.clone();
    unheld.items.retain(|key, _| !key.starts_with(&hold_key));
    let mut draft = Draft::new(keys);
    draft.include(snapshots::roll_back(&unheld, id, layer)?);
    draft.compares.retain(|compare| *compare != unheld.unchanged(alive_key.clone()));
    draft.rely_on(alive_key.clone());
    let last = keys.get::<Hold>(&hold_key)?;
    if force || last.as_ref().is_some_and(|hold| !hold.free) {
        // A holder that is dead from the start. Nodes refuse the former holder's changes for good, and those of clients that
        // share the image until somebody opens it again.
        let nobody = || Program { host: String::new(), pid: 0, program: "drystone snap rollback".to_owned() };
        let (number, since_ms, program) =
            last.map_or_else(|| (0, 0, nobody()), |hold| (hold.number.0, hold.since_ms, hold.program));
        let number = HoldNumber(number + 1);
        draft.put(hold_key, &Hold { number, free: false, since_ms, session: SessionId(0), program })?;
        draft.delete(alive_key);
    }
    raise(keys, id, draft.finish())
}
