//! How a host comes by the cluster's secret.

use super::{ANSWER_MS, Options};
use crate::config::NodeConfig;
use crate::{Error, own_secret, secrets};
use admin_cluster::access::denial_of;
use admin_cluster::cluster::{Cluster, Contact};
use admin_operations::join::{explained, fetch_secrets};
use drystone::KeySource;
use meta::txn::AdminError;
use meta::txn::join::{JoinError, Token};
use placement::access::ACCESS;
use wire::access::{Denial, Key, NodeSecrets, Policy};

fn contact(nodes: &str, key: KeySource) -> Contact {
    Contact { cluster: Some(nodes.to_owned()), key, ..Contact::default() }
}

/// A client of nodes that may well be down.
pub(super) fn impatient(nodes: &str, key: KeySource) -> Result<Cluster, admin_cluster::Error> {
    let contact = contact(nodes, key);
    contact.connect_with(
        &contact.addresses()?,
        client::Options { admin_timeout_ms: ANSWER_MS, ..Default::default() },
    )
}

fn fetch(nodes: &str, token: Key) -> Result<NodeSecrets, admin_cluster::Error> {
    fetch_secrets(&mut contact(nodes, KeySource::key(token)).connect()?)
}

/// For a host that is not a node yet: a client that may admit it, and the secret if the cluster has one.
pub(super) fn enter(
    host: &Options,
    nodes: &str,
    token: Token,
) -> Result<(Cluster, Option<NodeSecrets>), Error> {
    let secret = match token {
        Token::Open { .. } => None,
        Token::Secret(key) => Some(match fetch(nodes, key) {
            // A join that was cut off may have used the token up, and has left the secret.
            Err(error @ admin_cluster::Error::Plan(AdminError::Join(JoinError::UsedUp))) => {
                let left = secrets::read(&secrets::path(&host.directory())).ok().flatten();
                left.filter(|left| token.is_of(left.cluster)).ok_or(error)?
            }
            fetched => fetched?,
        }),
    };
    let key =
        secret.as_ref().and_then(|own| own.key().or_else(|| Some(Key::new(own.cluster, *own.held.last()?))));
    let mut cluster = contact(nodes, key.map_or_else(KeySource::none, KeySource::key)).connect()?;
    cluster.value::<Policy>(ACCESS).map_err(explained)?;
    Ok((cluster, secret))
}

/// For a node: the secret, if it has lost it or was left out of a change. A node that lacks nothing needs neither a valid
/// token nor a cluster that answers.
pub(super) fn renewed(
    config: &NodeConfig,
    nodes: &str,
    token: Option<Token>,
) -> Result<Option<NodeSecrets>, Error> {
    let has_one = own_secret::read(config).is_ok_and(|own| own.is_some());
    let is_left_out = || {
        let key = if has_one { KeySource::file(own_secret::path(config)) } else { KeySource::none() };
        match impatient(nodes, key).and_then(|mut cluster| cluster.value::<Policy>(ACCESS)) {
            Ok(policy) => policy.is_some() && !has_one,
            Err(error) => matches!(denial_of(&error), Some(Denial::NoKey | Denial::UnknownKey)),
        }
    };
    match token {
        Some(Token::Secret(key)) if !has_one || is_left_out() => Ok(Some(fetch(nodes, key)?)),
        None | Some(Token::Open { .. }) if is_left_out() => {
            Err(AdminError::from(JoinError::NeedsSecret).into())
        }
        _ => Ok(None),
    }
}
