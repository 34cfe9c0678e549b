//! What the cluster has to say about a node that exists: whether it would be let in, and whether it may have another name.
//!
//! A cluster that does not answer objects to nothing, because its nodes must be able to start after it was stopped.

use super::{Options, refused, secret};
use crate::config::NodeConfig;
use crate::{Error, check, own_secret};
use admin_cluster::access::denial_of;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Unattended;
use admin_cluster::operation::Operation;
use admin_cluster::operation::fields::SecretText;
use admin_cluster::state::ClusterState;
use admin_operations::join::Admit;
use drystone::KeySource;
use engine_control::ControlError;
use meta::txn::join::Token;
use placement::key;
use wire::access::{Denial, NodeSecrets};

/// Whether the node runs, going by its control port.
pub(super) fn runs(config: &NodeConfig) -> bool {
    check::port(config.control).is_err()
}

/// A client of the node, or else of the other voters.
fn connect(config: &NodeConfig, secret: Option<&NodeSecrets>) -> Option<Cluster> {
    let other_voters = config.voters.iter().filter(|voter| voter.node != config.id);
    let addresses = other_voters.map(|voter| voter.address).chain(runs(config).then_some(config.control));
    let addresses: Vec<String> = addresses.map(|address| address.to_string()).collect();
    if addresses.is_empty() {
        return None;
    }

    let key = secret.and_then(NodeSecrets::key).map_or_else(KeySource::none, KeySource::key);
    secret::impatient(&addresses.join(","), key).ok()
}

/// Why the cluster would not let a node in that is stopped. `renewed` is the secret that it is about to get.
pub(super) fn objection(config: &NodeConfig, renewed: Option<&NodeSecrets>) -> Option<ControlError> {
    if runs(config) {
        return None;
    }

    let own = own_secret::read(config).ok()?;
    let mut cluster = connect(config, renewed.or(own.as_ref()))?;
    match cluster.value::<bool>(&key::removed(config.id)) {
        Ok(mark) => mark.map(|_| ControlError::Removed(config.id)),
        Err(error) => {
            let lacks_secret = own.is_none() && matches!(denial_of(&error), Some(Denial::NoKey));
            lacks_secret.then_some(ControlError::NoSecret)
        }
    }
}

/// Lets a node that was removed register again.
pub(super) fn readmit(host: &Options, config: &NodeConfig, contact: &str, token: Token) -> Result<(), Error> {
    let (mut cluster, _) = secret::enter(host, contact, token)?;
    let admit = Admit {
        host: config.host.clone(),
        control: config.control,
        token: SecretText(token.to_string()),
        id: Some(config.id),
        disk_owners: Vec::new(),
        labels: host.labels.clone(),
    };
    admit.run(&mut cluster, &Unattended)?;
    Ok(())
}

/// Refuses the name of another node's host: the two would become one failure domain.
pub(super) fn check_name(old: &NodeConfig, name: &str) -> Result<(), Error> {
    if name == old.host {
        return Ok(());
    }
    let own = own_secret::read(old).ok().flatten();
    let Some(current) =
        connect(old, own.as_ref()).and_then(|mut cluster| ClusterState::read(&mut cluster).ok())
    else {
        return Ok(());
    };

    match current.view.nodes().values().find(|node| node.id != old.id && node.host == name) {
        Some(other) => Err(refused(format!(
            "the host of node {} is called {name} already, and pools would take the two for one host",
            other.id
        ))),
        None => Ok(()),
    }
}
