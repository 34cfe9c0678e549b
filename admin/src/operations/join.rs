//! Hosts are invited to join the cluster, get its secret, and are admitted.

use super::{Applied, Next, Operation, Outcome, Planned, require};
use crate::Error;
use crate::access::{denial_of, new_secret};
use crate::cluster::{Cluster, DEFAULT_CONTROL_PORT, decode};
use crate::context::Context;
use crate::state::ClusterState;
use crate::units::{End, Seconds, typed};
use meta::date::date;
use meta::txn::AdminError;
use meta::txn::join::{self, Applicant, Grant, JoinError, Token};
use meta::txn::votes::Roster;
use placement::access::{ACCESS, ASK_SECRETS};
use placement::key;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use std::net::SocketAddr;
use wire::NodeId;
use wire::access::{Denial, NodeSecrets, Policy};

/// How long a token lasts unless the request says it.
pub const TOKEN_TTL: Seconds = Seconds(24 * 3600);

/// The command with which a host joins.
pub fn join_line(contact: SocketAddr, token: Token) -> String {
    let contact =
        if contact.port() == DEFAULT_CONTROL_PORT { contact.ip().to_string() } else { contact.to_string() };
    format!("drystone cluster join {contact} --token {token} --disk /dev/disk/by-id/DISK")
}

/// What it means to a host that joins when the cluster refuses it.
pub fn explained(error: Error) -> Error {
    let refusal = match denial_of(&error) {
        Some(Denial::NoKey) => JoinError::NeedsSecret,
        Some(Denial::UnknownKey | Denial::BadProof) => JoinError::Unknown,
        Some(Denial::NoRight) => JoinError::UsedUp,
        Some(Denial::OtherCluster | Denial::OpenCluster) => JoinError::OtherCluster(None),
        _ => return error,
    };
    AdminError::from(refusal).into()
}

/// The cluster's secret, for a client whose key is a token.
pub fn fetch_secrets(cluster: &mut Cluster) -> Result<NodeSecrets, Error> {
    let (items, _) = cluster.range_part(ASK_SECRETS).map_err(explained)?;
    // The parser's complaint could quote a secret.
    let secrets = items.first().and_then(|item| decode(item).ok());
    Ok(secrets.ok_or_else(|| AdminError::Damaged(ASK_SECRETS.to_owned()))?)
}

/// Makes a token.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IssueToken {
    /// When it expires, unless after a day.
    #[serde(default, deserialize_with = "typed::end_of_permission")]
    #[schemars(with = "Option<typed::Typed>")]
    pub ttl: Option<End>,
    /// How many hosts it admits, unless any number.
    pub uses: Option<u32>,
}

/// The reply.
#[derive(Serialize, JsonSchema)]
pub struct Invitation {
    /// When the token expires.
    pub expires_ms: Option<u64>,
    /// The command with which a host joins.
    pub join: String,
    /// The token.
    #[serde(serialize_with = "as_text")]
    #[schemars(with = "String")]
    pub token: Token,
}

fn as_text<S: Serializer>(token: &Token, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(token)
}

impl Operation for IssueToken {
    /// A node that is up.
    type Subject = SocketAddr;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        require(self.uses != Some(0), "make a token for no host", "give at least one use")?;
        let current = ClusterState::read(cluster)?;
        let live = current.view.nodes().values().find(|node| current.is_up(node.id));
        Ok(Next::Apply(live.ok_or_else(|| Error::refused("set this host up", "no node is up"))?.control))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, contact: SocketAddr) -> Applied<Self> {
        let has_secret = cluster.value::<Policy>(ACCESS)?.is_some();
        let (token, now) = (Token::new(cluster.id()?, has_secret, new_secret()?), cluster.clock()?);
        let (since_ms, expires_ms) = self.ttl.unwrap_or(End::After(TOKEN_TTL.0)).span(now)?;
        let lasts_ms = expires_ms.filter(|_| now.counts_down).map(|ms| ms - since_ms);
        let grant = Grant {
            expires_ms: expires_ms.unwrap_or(u64::MAX),
            lasts_ms,
            uses_left: self.uses,
            verifier: token.verifier(),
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

/// Gives a host its node's number, and counts that as a use of its token.
#[derive(Debug)]
pub struct Admit(pub Applicant);

/// The reply.
#[derive(Serialize, JsonSchema)]
pub struct Admitted {
    /// The number.
    pub node: NodeId,
}

impl Admit {
    /// The number that the host would get now, or why it would get none.
    pub fn foresee(&self, cluster: &mut Cluster) -> Result<NodeId, Error> {
        let (roster, now_ms) = circumstances(cluster)?;
        Ok(join::admit(&cluster.keys(&join::reads_admit(self.0.token))?, &roster, &self.0, now_ms)?.0)
    }
}

/// Who votes, and the cluster's date.
fn circumstances(cluster: &mut Cluster) -> Result<(Roster, u64), Error> {
    Ok((Roster::of(&cluster.voters()?.members), cluster.clock()?.date_ms))
}

impl Operation for Admit {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        self.foresee(cluster).map(|_| Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let ((roster, now_ms), reads) = (circumstances(cluster)?, join::reads_admit(self.0.token));
        let node = cluster
            .change("the list of nodes", &reads, |keys| join::admit(keys, &roster, &self.0, now_ms))?;
        Ok(Outcome::new(Admitted { node }, format!("host {} is node {node}", self.0.identity.host)))
    }
}
