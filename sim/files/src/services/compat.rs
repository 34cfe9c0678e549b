//! A service of release 0.7.0, as the others meet it. It takes whatever is free, without probes or a look at its carrier, and never
//! gives way. It is not under test, so it reaches the metadata without delay.

use super::PERCENT;
use super::machine::Environment;
use placement::files::{ADDRESS_HOLDER, service_key};
use placement::key;
use serde_json::json;
use serve_election::{Host, LEASE_MS};
use wire::control::MetaRequest;

pub fn step(env: &mut Environment<'_>) {
    let session = env.machine.session;
    let record = json!(env.machine.record(&env.shared.volumes)).to_string();
    let metadata = &mut env.shared.metadata;
    metadata.execute(env.shared.now, MetaRequest::LeaseKeep { lease: session.0, ttl_ms: LEASE_MS });
    if metadata.items.get(&service_key(session)).is_none_or(|item| item.value != record) {
        metadata.put(service_key(session), record, Some(session.0));
    }

    let can_hold = env.machine.may_add && (env.machine.nfs.is_some() || env.machine.s3.is_some());
    let wanted = env.shared.address.filter(|address| can_hold && address.is_ipv4());
    let is_holder = metadata.lease_of(ADDRESS_HOLDER) == Some(session.0);
    match wanted {
        Some(address) if is_holder => env.machine.add(address, env.shared.now),
        Some(_) if metadata.lease_of(ADDRESS_HOLDER).is_none() => {
            metadata.put(ADDRESS_HOLDER.to_owned(), json!(session).to_string(), Some(session.0));
        }
        None if is_holder => metadata.delete(ADDRESS_HOLDER),
        _ => env.remove_address(),
    }

    for (image, volume) in env.shared.volumes.clone() {
        let is_free = env.shared.metadata.lease_of(&key::holder_alive(image)).is_none();
        if volume.options.stopped {
            env.stop_leader(image);
        } else if is_free && env.machine.may_lead && env.shared.rng.chance(20 * PERCENT) {
            env.machine.leaders.entry(image).or_default();
        }
    }
}
