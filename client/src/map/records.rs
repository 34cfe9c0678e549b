//! Keeps a table of parsed records in step with their keys.

use placement::FromJson;
use std::collections::BTreeMap;
use wire::Revision;
use wire::control::KeyValue;

/// Applies a key's new value, or without one its deletion. A value that cannot be parsed changes nothing: a newer cluster may write
/// what this client does not know.
pub(super) fn update<K: Ord, T: FromJson, V>(
    table: &mut BTreeMap<K, V>,
    key: K,
    item: Option<&KeyValue>,
    entry_of: impl FnOnce(T, Revision) -> V,
) {
    let Some(item) = item else {
        table.remove(&key);
        return;
    };
    if let Ok(record) = T::from_json(&item.value) {
        table.insert(key, entry_of(record, item.mod_revision));
    }
}
