//! The ports and domains of stores: each has one owner.
//!
//! Clients continue using the port of a tenant's store after that has lost it. So the port is *held back* from other tenants while the
//! store is in the trash, and for [`HOLD_BACK_MS`] after it was removed or given another port.

use super::files::{FilesRefusal, Port, split_volume_name};
use super::images::{self, options_of};
use super::{AdminError, Keys, TxnBuilder, image_of};
use crate::s3_endpoint::{Claimant, DomainOwners, EndpointSettings, S3_ENDPOINT, includes};
use crate::selection::ImageSet;
use placement::files::{FsOptions, Kind, STORE_PORT};
use placement::layers::{self, ImageOptions};
use placement::tenants::tenant_in;
use placement::{Image, key};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;
use wire::control::MetaRequest;

/// Key of the list of [`ReleasedPort`]s, the oldest first. No tenant sees it.
pub const RELEASED_PORTS: &str = "/s3-released-ports";
/// How long a port that a tenant has released is held back.
pub const HOLD_BACK_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// How many released ports are remembered.
const RELEASED_PORTS_MAX: usize = 256;
/// A tenant who changes ports all the time must not use up those of the others.
const RELEASED_PORTS_PER_TENANT: usize = 8;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ReleasedPort {
    port: u16,
    tenant: String,
    released_ms: u64,
}

/// What it takes to give a store a port or a domain. The first key vouches for the others.
pub fn reads() -> Vec<String> {
    let mut reads = [key::NEXT_ID, S3_ENDPOINT, RELEASED_PORTS].map(str::to_owned).to_vec();
    reads.extend([layers::OPTIONS, key::IMAGES].map(|table| ImageSet::Volumes.in_table(table)));
    reads
}

/// Lets only one of two transactions that give out ports or domains succeed. Restricted keys may write this key.
pub(super) fn guard(keys: &Keys, txn: &mut TxnBuilder<'_>) -> Result<(), AdminError> {
    let next_id: placement::NextId = keys.get(key::NEXT_ID)?.unwrap_or_default();
    txn.put(key::NEXT_ID.to_owned(), &next_id)
}

pub fn settings(keys: &Keys) -> Result<EndpointSettings, AdminError> {
    Ok(keys.get(S3_ENDPOINT)?.unwrap_or_default())
}

/// A damaged list must not keep a store from being removed.
fn released_ports(keys: &Keys, now_ms: u64) -> Vec<ReleasedPort> {
    let mut released: Vec<ReleasedPort> = keys.get(RELEASED_PORTS).ok().flatten().unwrap_or_default();
    released.retain(|entry| now_ms < entry.released_ms.saturating_add(HOLD_BACK_MS));
    released
}

/// The ports that are held back from the store with this image name.
pub fn held_back_ports(keys: &Keys, image_name: &str, now_ms: u64) -> Result<BTreeSet<u16>, AdminError> {
    let is_other = |tenant: &str| tenant_in(image_name) != Some(tenant);

    let released = released_ports(keys, now_ms).into_iter().filter(|entry| is_other(&entry.tenant));
    let mut ports: BTreeSet<u16> = released.map(|entry| entry.port).collect();
    for options in keys.all::<ImageOptions>(layers::OPTIONS)? {
        if options.trashed.is_some_and(|trashed| tenant_in(&trashed.name).is_some_and(is_other)) {
            ports.extend(options.fs.port);
        }
    }
    Ok(ports)
}

/// The prefixes that [`remove_image`] reads.
pub fn reads_remove_image(image: ImageId) -> Vec<String> {
    [images::reads_remove(image), vec![RELEASED_PORTS.to_owned()]].concat()
}

/// Removes an image. If it is a tenant's store, its port is held back.
pub fn remove_image(keys: &Keys, image: ImageId, now_ms: u64) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    txn.include(images::remove(keys, image)?);
    txn.include(release_port(keys, image, now_ms)?);
    Ok(txn.finish())
}

/// The addition to a transaction by which a store loses its port. Reads [`RELEASED_PORTS`], the image and its options.
pub(super) fn release_port(keys: &Keys, store: ImageId, now_ms: u64) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    let options = options_of(keys, store)?;
    let Some(port) = options.fs.port else { return Ok(txn.finish()) };

    let name = match options.trashed {
        Some(trashed) => trashed.name,
        None => image_of(keys, store)?.name,
    };
    let Some(tenant) = tenant_in(&name) else { return Ok(txn.finish()) };

    let mut released = released_ports(keys, now_ms);
    released.retain(|entry| entry.port != port);
    released.push(ReleasedPort { port, tenant: tenant.to_owned(), released_ms: now_ms });
    if let Some(surplus) = surplus(&released) {
        released.remove(surplus);
    }

    txn.put(RELEASED_PORTS.to_owned(), &released)?;
    Ok(txn.finish())
}

/// The entry to drop if a bound is exceeded: the oldest of the tenant that has the most.
fn surplus(released: &[ReleasedPort]) -> Option<usize> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for entry in released {
        *counts.entry(&entry.tenant).or_default() += 1;
    }

    let most = counts.values().max()?;
    if *most <= RELEASED_PORTS_PER_TENANT && released.len() <= RELEASED_PORTS_MAX {
        return None;
    }
    released.iter().position(|entry| counts.get(entry.tenant.as_str()) == Some(most))
}

/// The ports of all other stores outside the trash, and the shared one.
fn taken_ports(keys: &Keys, store: ImageId) -> Result<BTreeSet<u16>, AdminError> {
    let mut others = keys.all::<ImageOptions>(layers::OPTIONS)?;
    others.retain(|other| other.image != store && other.trashed.is_none());
    Ok(others.iter().filter_map(|other| other.fs.port).chain(settings(keys)?.port).collect())
}

/// The port that a store would get. A number may be one that is held back: only an administrator gets that far with it.
pub(super) fn find_port(
    keys: &Keys,
    store: &Image,
    wanted: Port,
    now_ms: u64,
) -> Result<Option<u16>, AdminError> {
    let settings = settings(keys)?;
    let taken = taken_ports(keys, store.id)?;

    match wanted {
        Port::None => Ok(None),
        Port::FirstFree => {
            let held_back = held_back_ports(keys, &store.name, now_ms)?;
            let is_free = |port: &u16| !taken.contains(port) && !held_back.contains(port);
            let port = match settings.tenant_ports.range() {
                Some(mut range) => range.find(is_free).ok_or(FilesRefusal::NoPortInRange)?,
                None => (STORE_PORT..=u16::MAX).find(is_free).ok_or(FilesRefusal::NoPort)?,
            };
            Ok(Some(port))
        }
        Port::Number(port) if settings.port == Some(port.get()) => {
            Err(FilesRefusal::PortShared(port.get()).into())
        }
        Port::Number(port) if taken.contains(&port.get()) => Err(FilesRefusal::PortTaken(port.get()).into()),
        Port::Number(port) => Ok(Some(port.get())),
    }
}

/// The stores outside the trash, each with its name and its options.
fn stores(keys: &Keys) -> Result<Vec<(ImageId, String, FsOptions)>, AdminError> {
    let mut stores = Vec::new();
    // A damaged record of another image must not keep this store from getting a domain.
    for image in keys.names(key::IMAGES).filter_map(|name| keys.get::<Image>(name).ok().flatten()) {
        if let Some((Kind::Store, name)) = split_volume_name(&image.name) {
            stores.push((image.id, name.to_owned(), options_of(keys, image.id)?.fs));
        }
    }
    Ok(stores)
}

/// Why a store cannot have each of these domains, for those that it cannot have.
fn refused_domains(
    keys: &Keys,
    store: ImageId,
    domains: &[String],
) -> Result<BTreeMap<String, FilesRefusal>, AdminError> {
    let settings = settings(keys)?;
    let stores = stores(keys)?;
    let claimants = stores.iter().map(|(store, name, options)| Claimant {
        store: *store,
        name,
        domains: &options.domains,
    });
    let owners = DomainOwners::new(&settings, claimants);

    let mut refused = BTreeMap::new();
    for domain in domains {
        if settings.domain.as_ref().is_some_and(|base| includes(domain, base)) {
            refused.insert(domain.clone(), FilesRefusal::DomainShared(domain.clone()));
        } else if owners.rival(store, domain).is_some() {
            refused.insert(domain.clone(), FilesRefusal::DomainTaken(domain.clone()));
        }
    }
    Ok(refused)
}

/// Refuses new domains that are not free. A store may keep those that it has.
pub(super) fn check_domains(keys: &Keys, store: ImageId, domains: &[String]) -> Result<(), AdminError> {
    let present = options_of(keys, store)?.fs.domains;
    let added = Vec::from_iter(domains.iter().filter(|domain| !present.contains(domain)).cloned());
    if added.is_empty() {
        return Ok(());
    }

    refused_domains(keys, store, &added)?.pop_first().map_or(Ok(()), |(_, refusal)| Err(refusal.into()))
}

/// Takes the port and the domains that others have got meanwhile from a store that leaves the trash.
pub(super) fn drop_taken(keys: &Keys, store: ImageId, options: &mut FsOptions) -> Result<(), AdminError> {
    let taken = taken_ports(keys, store)?;
    options.port = options.port.filter(|port| !taken.contains(port));

    let refused = refused_domains(keys, store, &options.domains)?;
    options.domains.retain(|domain| !refused.contains_key(domain));
    Ok(())
}

/// Replaces the settings, unless a store has the new port or includes the new base domain. Reads [`reads`].
pub fn set_endpoint(keys: &Keys, new: &EndpointSettings) -> Result<MetaRequest, AdminError> {
    let old = settings(keys)?;
    let new_port = new.port.filter(|_| new.port != old.port);
    let new_base = new.domain.as_ref().filter(|_| new.domain != old.domain);

    for (_, name, options) in stores(keys)? {
        if let Some(port) = new_port.filter(|_| options.port == new_port) {
            return Err(FilesRefusal::PortOfStore(port, name).into());
        }
        if let Some(domain) =
            options.domains.iter().find(|domain| new_base.is_some_and(|base| includes(domain, base)))
        {
            return Err(FilesRefusal::DomainOfStore(domain.clone(), name).into());
        }
    }

    let mut txn = TxnBuilder::new(keys);
    guard(keys, &mut txn)?;
    txn.put(S3_ENDPOINT.to_owned(), new)?;
    Ok(txn.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_who_releases_many_ports_pushes_out_only_its_own() {
        let entry = |tenant: &str| ReleasedPort { port: 9000, tenant: tenant.into(), released_ms: 0 };
        let mut released = vec![entry("anna")];
        released.extend(vec![entry("bob"); RELEASED_PORTS_PER_TENANT]);
        assert_eq!(surplus(&released), None);

        released.push(entry("bob"));
        assert_eq!(surplus(&released), Some(1));

        let mut released = Vec::from_iter((0..RELEASED_PORTS_MAX).map(|number| entry(&format!("t{number}"))));
        assert_eq!(surplus(&released), None);

        released.push(entry("t7"));
        assert_eq!(surplus(&released), Some(7));
    }
}
