//! Hosts are invited to join the cluster, get its secret, and are admitted.

use admin_cluster::Error;
use admin_cluster::access::{denial_of, new_secret};
use admin_cluster::cluster::{Cluster, DEFAULT_CONTROL_PORT, Validity, decode};
use admin_cluster::context::Context;
use admin_cluster::operation::fields::{OrNone, SecretText};
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::standalone::loopback_warning;
use admin_cluster::state::ClusterState;
use admin_cluster::units::{Count, Expiry, Seconds, typed};
use clap::Args;
use meta::date::date;
use meta::txn::AdminError;
use meta::txn::join::{self, Applicant, Grant, HostIdentity, JoinError, Token};
use meta::txn::votes::Roster;
use placement::access::ACCESS;
use placement::key;
use placement::layout::Location;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use std::net::SocketAddr;
use wire::NodeId;
use wire::access::{Denial, NodeSecrets, Policy};
use wire::query::Query;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<IssueToken>("cluster/token"),
    Definition::of::<Admit>("cluster/admit").command("cluster join HOST"),
];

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
    let items = cluster.first_page(Query::Secrets.key()).map_err(explained)?.items;
    // The parser's complaint could quote a secret.
    let secrets = items.first().and_then(|item| decode(item).ok());
    Ok(secrets.ok_or_else(|| AdminError::Damaged(Query::Secrets.key().to_owned()))?)
}

/// Makes a token with which a host joins.
#[derive(Debug, Default, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IssueToken {
    /// How long it lasts, like 2h or 7d; or its last day, like 2031-04-05; or never [default: 1d].
    #[arg(long = "expires", value_name = "TIME", value_parser = Expiry::of_permission)]
    #[serde(default, deserialize_with = "typed::end_of_permission")]
    #[schemars(with = "Option<typed::TextOrNumber>")]
    pub ttl: Option<Expiry>,
    /// How many hosts it admits; `none` is not a limit [default: none].
    #[arg(long, value_name = "N|none", value_parser = parse_uses)]
    pub uses: Option<OrNone<Count>>,
}

fn parse_uses(text: &str) -> Result<OrNone<Count>, String> {
    match text.parse()? {
        OrNone(Some(Count(0))) => Err("give at least one use, or none for no limit".to_owned()),
        uses => Ok(uses),
    }
}

impl IssueToken {
    fn uses_max(&self) -> Option<u32> {
        let Count(uses) = self.uses?.0?;
        Some(u32::try_from(uses).unwrap_or(u32::MAX))
    }
}

/// A new token.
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
    const ROLE: RequiredRole = RequiredRole::Administrator;
    /// A node that is up.
    type Subject = SocketAddr;
    type Reply = Invitation;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(self.uses_max() != Some(0), "make a token for no host", "give at least one use")?;
        let current = ClusterState::read(cluster)?;
        let live = current.view.nodes().values().find(|node| current.is_up(node.id));
        let contact = live.ok_or_else(|| Error::refused("set this host up", "no node is up"))?.control;

        let plan =
            Plan::with("make a token".into(), ["whoever has it can make a host a node of this cluster"]);
        Ok(Planned::Proceed(contact, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, contact: SocketAddr) -> ApplyResult<Self> {
        let has_secret = cluster.value::<Policy>(ACCESS)?.is_some();
        let token = Token::new(cluster.id()?, has_secret, new_secret()?);

        let now = cluster.clock()?;
        let Validity { since_ms, expires_ms } =
            self.ttl.unwrap_or(Expiry::After(TOKEN_TTL.0)).validity(now)?;
        let lasts_ms = expires_ms.map(|ms| ms - since_ms);
        let grant = Grant {
            expires_ms: expires_ms.unwrap_or(u64::MAX),
            lasts_ms,
            uses_left: self.uses_max(),
            verifier: token.verifier(),
        };

        cluster
            .apply("the tokens", &[key::JOIN_TOKENS.to_owned()], |keys| join::issue(keys, token, grant))?;

        let text = join_line(contact, token);
        let validity = match expires_ms {
            Some(ms) => format!("is valid until {}", date(ms)),
            None => "never expires".to_owned(),
        };

        let mut notes = vec![format!("the token {validity}")];
        if contact.ip().is_loopback() {
            notes.push(loopback_warning("the addresses in node.toml"));
        }
        Ok(Outcome { reply: Invitation { expires_ms, join: text.clone(), token }, text, notes })
    }
}

/// Gives a host its node's number, and counts that as a use of its token.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Admit {
    /// Its name as a failure domain.
    #[arg(long)]
    pub host: String,
    /// Its control address, as `IP:PORT`.
    #[arg(skip = SocketAddr::from(([0; 4], DEFAULT_CONTROL_PORT)))]
    pub control: SocketAddr,
    /// The token that admits it.
    #[arg(skip)]
    pub token: SecretText,
    /// The number that it asks for.
    #[arg(long)]
    pub id: Option<NodeId>,
    /// The nodes of this cluster whose disks it brings.
    #[arg(skip)]
    #[serde(skip)]
    pub disk_owners: Vec<NodeId>,
    /// Its rack, room and site.
    #[arg(skip)]
    #[serde(skip)]
    pub labels: Location,
}

/// A host that was admitted.
#[derive(Serialize, JsonSchema)]
pub struct Admitted {
    /// Its node's number.
    pub node: NodeId,
}

impl Admit {
    fn applicant(&self) -> Result<Applicant, Error> {
        Ok(Applicant {
            identity: HostIdentity { host: self.host.clone(), control: self.control },
            token: self.token.0.parse::<Token>().map_err(AdminError::from)?,
            number: self.id,
            disk_owners: self.disk_owners.clone(),
            labels: self.labels.clone(),
        })
    }

    /// The number that the host would get now, or why it would get none.
    pub fn expected_node(&self, cluster: &mut Cluster) -> Result<NodeId, Error> {
        let applicant = self.applicant()?;
        let roster = Roster::of(&cluster.voters()?.members);
        let now_ms = cluster.clock()?.date_ms;

        let keys = cluster.keys(&join::reads_admit(applicant.token))?;
        let (node, _) = join::admit(&keys, &roster, &applicant, now_ms)?;
        Ok(node)
    }
}

impl Operation for Admit {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Admitted;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let node = self.expected_node(cluster)?;
        Ok(Planned::Proceed((), Plan::new(format!("admit host {}", self.host), format!("it is node {node}"))))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> ApplyResult<Self> {
        let applicant = self.applicant()?;
        let roster = Roster::of(&cluster.voters()?.members);
        let now_ms = cluster.clock()?.date_ms;

        let reads = join::reads_admit(applicant.token);
        let node = cluster
            .change("the list of nodes", &reads, |keys| join::admit(keys, &roster, &applicant, now_ms))?;
        Ok(Outcome::new(Admitted { node }, format!("host {} is node {node}", self.host)))
    }
}
