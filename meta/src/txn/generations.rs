//! Replacing an image's contents so that none of its earlier users continues with them.
//!
//! A user whose service is down looks like no user at all, and comes back later with its caches. So each replacement raises the
//! image's *generation*. Clients compare it when they open the image again, and while they have it open.

use super::snapshots::{self, LayerError};
use super::{AdminError, Keys, TxnBuilder, image_of};
use placement::{Hold, Program, key};
use wire::control::MetaRequest;
use wire::{HoldNumber, ImageId, Layer, SessionId};

/// Adds the start of the next generation to a transaction. It needs to know `key::generation`.
pub fn raise(keys: &Keys, id: ImageId, change: MetaRequest) -> Result<MetaRequest, AdminError> {
    let generation: u64 = keys.get(&key::generation(id))?.unwrap_or(0);

    let mut txn = TxnBuilder::new(keys);
    txn.include(change);
    txn.put(key::generation(id), &(generation + 1))?;
    Ok(txn.finish())
}

/// What a rollback does if the image has a holder that is alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LiveHolder {
    Refuse,
    Fence,
}

/// Rolls an image back and fences its users. It needs `snapshots::reads`.
pub fn roll_back(
    keys: &Keys,
    id: ImageId,
    layer: Layer,
    holder: LiveHolder,
) -> Result<MetaRequest, AdminError> {
    let hold_key = key::hold(id);
    let alive_key = key::holder_alive(id);
    if holder == LiveHolder::Refuse && keys.contains(&alive_key) {
        return Err(LayerError::InUse(image_of(keys, id)?.name).into());
    }

    // The rollback is planned as if nobody held the image. Its comparison of the holder's key is then replaced by the true one.
    let mut unheld = keys.clone();
    unheld.items.retain(|key, _| !key.starts_with(&hold_key));
    let mut txn = TxnBuilder::new(keys);
    txn.include(snapshots::roll_back(&unheld, id, layer)?);
    txn.compares.retain(|compare| *compare != unheld.unchanged(alive_key.clone()));
    txn.require_unchanged(alive_key.clone());

    let last = keys.get::<Hold>(&hold_key)?;
    if holder == LiveHolder::Fence || last.as_ref().is_some_and(|hold| !hold.free) {
        txn.put(hold_key, &fencing_hold(last))?;
        txn.delete(alive_key);
    }
    raise(keys, id, txn.finish())
}

/// The hold of a holder that is dead from the start. Nodes refuse the former holder's changes for good, and those of clients before 0.11.0
/// that share the image until somebody opens it again. Other clients name their generation.
fn fencing_hold(last: Option<Hold>) -> Hold {
    let session = SessionId(0);
    match last {
        Some(last) => Hold { number: HoldNumber(last.number.0 + 1), free: false, session, ..last },
        None => {
            let program =
                Program { host: String::new(), pid: 0, program: "drystone snap rollback".to_owned() };
            Hold { number: HoldNumber(1), free: false, since_ms: 0, session, program }
        }
    }
}
