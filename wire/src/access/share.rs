//! How much of a shared resource one restricted key may hold.
//!
//! A fixed fraction would be too small for a platform that runs a whole cluster with one key. So the threshold is dynamic, as for the
//! buffers of a switch: a key leaves a part of what it holds free. One key alone gets 65 %, a second one 16 %, and a third one 4 %.

use super::Caller;

/// Restricted keys leave this part of the capacity to administrators and nodes.
pub const RESERVE_PART: u64 = 8;
/// Besides, a key leaves this part of what it holds to other keys.
const MARGIN_PART: u64 = 3;

/// Whether a key may hold `used_by_key` while everybody together holds `used_by_all`. Both include what is asked for.
pub fn admits(capacity: u64, used_by_all: u64, used_by_key: u64) -> bool {
    used_by_all + used_by_key / MARGIN_PART + capacity / RESERVE_PART <= capacity
}

/// Like [`admits`], for any caller. `holders` is only read once the resource is scarce.
pub fn admits_caller<'a>(
    caller: &Caller,
    capacity: usize,
    used_by_all: usize,
    holders: impl Iterator<Item = (&'a Caller, usize)>,
) -> bool {
    let Some(name) = restricted_key(caller) else { return true };
    let fits = |used_by_key: usize| admits(capacity as u64, used_by_all as u64, used_by_key as u64);

    let own = holders.filter(|(holder, _)| restricted_key(holder) == Some(name));
    fits(used_by_all) || fits(own.map(|(_, count)| count).sum())
}

/// The name of a caller's key, unless that is an administrator's.
pub fn restricted_key(caller: &Caller) -> Option<&str> {
    match caller {
        Caller::Key(key) if caller.is_restricted() => Some(&key.name),
        _ => None,
    }
}
