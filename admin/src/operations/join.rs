//! Hosts are invited to join the cluster.

use super::{Applied, Next, Operation, Outcome, Planned};
use crate::Error;
use crate::cluster::{Cluster, DEFAULT_CONTROL_PORT};
use crate::context::Context;
use crate::state::ClusterState;
use crate::units::{End, Seconds};
use meta::admin::join::{self, Grant, Token};
use meta::date::date;
use placement::key;
use serde::{Serialize, Serializer};
use std::net::SocketAddr;
use wire::ClusterId;

/// How long a token lasts unless the request says it.
pub const TOKEN_TTL: Seconds = Seconds(24 * 3600);

/// The command with which a host joins.
pub fn join_line(contact: SocketAddr, token: Token) -> String {
    let contact =
        if contact.port() == DEFAULT_CONTROL_PORT { contact.ip().to_string() } else { contact.to_string() };
    format!("drystone cluster join {contact} --token {token} --disk /dev/disk/by-id/DISK")
}

/// A random token.
pub fn new_token(cluster: ClusterId) -> Result<Token, Error> {
    Ok(Token::new(cluster, crate::system::random_u128()? as u64))
}

/// Makes a token.
#[derive(Debug, Default)]
pub struct IssueToken {
    /// When it expires, unless after [`TOKEN_TTL`].
    pub ttl: Option<End>,
    /// How many hosts it admits, unless any number.
    pub uses: Option<u32>,
}

/// The reply.
#[derive(Serialize)]
#[non_exhaustive]
pub struct Invitation {
    /// When the token expires.
    pub expires_ms: Option<u64>,
    /// The command with which a host joins.
    pub join: String,
    /// The token.
    #[serde(serialize_with = "as_text")]
    pub token: Token,
}

fn as_text<S: Serializer>(token: &Token, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(token)
}

impl Operation for IssueToken {
    /// A node that is up.
    type Subject = SocketAddr;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let current = ClusterState::read(cluster)?;
        let live = current.view.nodes().values().find(|node| current.is_up(node.id));
        Ok(Next::Apply(live.ok_or_else(|| Error::refused("set this host up", "no node is up"))?.control))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, contact: SocketAddr) -> Applied<Self> {
        let (token, now) = (new_token(cluster.id()?)?, cluster.clock()?);
        let (since_ms, expires_ms) = self.ttl.unwrap_or(End::After(TOKEN_TTL.0)).span(now)?;
        let lasts_ms = expires_ms.filter(|_| now.counts_down).map(|ms| ms - since_ms);
        let grant = Grant {
            expires_ms: expires_ms.unwrap_or(u64::MAX),
            lasts_ms,
            uses_left: self.uses,
            verifier: None,
        };
        cluster
            .apply("the tokens", &[key::JOIN_TOKENS.to_owned()], |keys| join::issue(keys, token, grant))?;

        let text = join_line(contact, token);
        let end = expires_ms.map_or("never expires".into(), |ms| format!("is valid until {}", date(ms)));
        Ok(Outcome {
            reply: Invitation { expires_ms, join: text.clone(), token },
            text,
            notes: vec![format!("the token {end}")],
        })
    }
}
