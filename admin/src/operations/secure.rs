//! An open cluster gets a secret and is closed; the secret is changed. A command only asks for a secret: the leader of the
//! metadata hands it out, also when the command is gone. Nothing here looks at pools or disks.

use super::{ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, fields};
use crate::Error;
use crate::access::{
    AccessStatus, ClientAdmission, ConnectedClients, KEY_RELOAD_TIMEOUT, SecretChangeStatus,
    check_administrator, denial_of, describe_connected, describe_left_out, summarize_clients,
};
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::{Effect, Plan, warning};
use clap::{Args, ValueEnum};
use meta::txn::access::{self, AccessRefusal, reads_access, reads_policy, unfinished_change};
use meta::txn::{Keys, some_of};
use placement::access::Connected;
use placement::key;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::NodeId;
use wire::access::{Clients, Policy};

pub(super) const OPERATIONS: &[Definition] = &[
    Definition::of::<Secure>("cluster/secure"),
    Definition::of::<Close>("cluster/finish-secure").command("cluster secure --finish"),
    Definition::of::<AllowKeyless>("cluster/allow-keyless").command("cluster secure --allow-keyless"),
    Definition::of::<Encrypt>("cluster/encrypt").command("cluster secure"),
    Definition::of::<ChangeSecret>("cluster/new-secret").command("cluster secure --new-secret"),
];

/// A shorter wait is usual, and not told.
const TELL_AFTER: Duration = Duration::from_secs(1);

/// Who is let in after the request.
#[derive(Serialize, JsonSchema)]
pub struct Secured {
    /// Who is let in now.
    #[serde(flatten)]
    pub access: AccessStatus,
    /// Whether this request has changed anything.
    pub changed: bool,
    /// The clients without a key, where those were looked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keyless: Option<Vec<Connected>>,
}

/// How long the nodes may take for a secret.
fn wait_limit(seconds: Option<u32>) -> Duration {
    const DEFAULT_SECS: u32 = 60;
    Duration::from_secs(seconds.unwrap_or(DEFAULT_SECS).into())
}

fn read(cluster: &mut Cluster) -> Result<(Keys, AccessStatus), Error> {
    let keys = cluster.keys(&[reads_access(), vec![key::NODES.to_owned(), key::LIVE.to_owned()]].concat())?;
    let status = AccessStatus::of(&keys, &keys.view()?);
    Ok((keys, status))
}

fn outcome(access: AccessStatus, changed: bool, text: impl Into<String>) -> Outcome<Secured> {
    Outcome::new(Secured { access, changed, keyless: None }, text)
}

/// Waits until no change of the secret is in progress.
fn await_change(
    cluster: &mut Cluster,
    context: &dyn Context,
    limit: Duration,
) -> Result<AccessStatus, Error> {
    let quiet = Deadline::after(TELL_AFTER);
    let mut told = None;
    let mut grace = None;
    cluster.wait_until(limit, |cluster, is_late| {
        let status = match read(cluster) {
            // This command may call with the very secret that is being replaced.
            Err(error) if denial_of(&error).is_some() => {
                let is_over = grace.get_or_insert(Deadline::after(KEY_RELOAD_TIMEOUT)).passed();
                return if is_over { Err(error) } else { Ok(None) };
            }
            read => read?.1,
        };

        grace = None;
        let Some(awaited) = status.secret_change.as_ref().map(SecretChangeStatus::waits_for) else {
            return Ok(Some(status));
        };
        if is_late {
            return Err(Error::timed_out(
                format!("the new secret, which the cluster keeps handing to {awaited}"),
                limit,
            ));
        }

        if quiet.passed() && told.as_ref() != Some(&awaited) {
            context.note(&format!("waiting for {awaited}"));
            told = Some(awaited);
        }
        Ok(None)
    })
}

/// The clients without a key, after those on nodes have had a moment to find the secret.
fn keyless(cluster: &mut Cluster) -> Result<(Vec<Connected>, Option<String>), Error> {
    cluster.wait_until(KEY_RELOAD_TIMEOUT, |cluster, is_late| {
        let callers = ConnectedClients::query(cluster)?;
        let found = callers.other_processes(|client| client.secret.is_none());
        let gap = callers.incomplete_note();
        Ok((is_late || found.is_empty() && gap.is_none()).then_some((found, gap)))
    })
}

/// A warning if services run, and none on a node's host. Only there can one read the secret, which it needs to lead.
fn leaders_left(cluster: &mut Cluster) -> Result<Option<Effect>, Error> {
    let nodes = cluster.list::<placement::Node>(key::NODES)?;
    let services = crate::files::Services::read(cluster)?.services;
    let hosts = Vec::from_iter(services.iter().map(|service| &service.host));
    let is_warned = !hosts.is_empty() && !nodes.iter().any(|node| hosts.contains(&&node.host));
    if !is_warned {
        return Ok(None);
    }

    Ok(Some(warning(format!(
        "no service ({}) runs on a node's host, so none can lead file systems and stores afterwards: \
         start `drystone serve` there first",
        some_of(&hosts)
    ))))
}

/// Lists the clients without a key. An open cluster gets a secret first, which only the command can do.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Secure {
    /// Fail if the nodes need more seconds for a secret. The cluster continues all the same [default: 60].
    #[arg(long, value_name = "SECONDS")]
    pub wait: Option<u32>,
}

impl Operation for Secure {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    /// Whether the cluster is open.
    type Subject = bool;
    type Reply = Secured;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let (_, status) = read(cluster)?;
        if status.clients != ClientAdmission::Open {
            let what = "the cluster has a secret already";
            if context.is_dry_run() {
                return Ok(Planned::unchanged(outcome(status, false, what)));
            }

            return Ok(Planned::Proceed(
                false,
                Plan::with(what.into(), ["the clients without a key are listed"]),
            ));
        }

        let effects = [
            "every node keeps it in the file `secret` of its data_dir, and nodes accept only each other",
            "clients without a key are let in as before, until `drystone cluster secure --finish`",
            "only root on a node, or an administrator's key, can make keys and tokens; earlier tokens admit no host",
            "no node can go back to a version without keys",
        ];

        let effects = effects.map(Effect::from).into_iter().chain(leaders_left(cluster)?);
        Ok(Planned::Confirm(true, Plan::with("give the cluster a secret".into(), effects)))
    }

    fn check(&self, cluster: &mut Cluster, is_open: &bool) -> Result<(), Error> {
        if !is_open {
            return Ok(());
        }

        let ConnectedClients { silent, old, down, .. } = ConnectedClients::query(cluster)?;
        if !old.is_empty() {
            return Err(AccessRefusal::OldNodes(old).into());
        }

        let missing = [down, silent].concat();
        if !missing.is_empty() {
            return Err(AccessRefusal::Down(missing).into());
        }
        Ok(())
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, is_open: bool) -> ApplyResult<Self> {
        let changed = is_open
            && match cluster.apply("who is let in", &reads_access(), access::secure) {
                // Somebody else was faster.
                Err(Error::Plan(meta::txn::AdminError::Exists { .. })) => false,
                Err(error) => return Err(error),
                Ok(()) => true,
            };
        let status = await_change(cluster, context, wait_limit(self.wait))?;
        if status.clients == ClientAdmission::Keys {
            return Ok(outcome(status, changed, "the cluster is closed: only clients with a key are let in"));
        }

        let (found, gap) = keyless(cluster)?;
        let list = match found.as_slice() {
            [] => "No client without a key is connected now.".to_owned(),
            all => format!(
                "Connected without a key:\n  {}",
                Vec::from_iter(all.iter().map(describe_connected)).join("\n  ")
            ),
        };

        let text = format!(
            "The cluster has a secret, and lets clients with and without a key in.\n{list}\nNext, as root on a node:\n\
             1. for each client, also those that run only now and then: `drystone key create NAME --output FILE`\n\
             2. put that file on the client's host as /etc/drystone/client.key\n\
             3. `drystone cluster secure` lists who is left; then `drystone cluster secure --finish`"
        );
        let reply = Secured { access: status, changed, keyless: Some(found) };
        Ok(Outcome { reply, text, notes: Vec::from_iter(gap) })
    }
}

/// A change of the policy of a cluster with a secret.
#[derive(Clone, Copy)]
pub struct PolicyChange {
    store: fn(&mut Policy),
    /// What holds afterwards, in a sentence.
    result: &'static str,
}

impl PolicyChange {
    fn plan(self, cluster: &mut Cluster) -> Result<Planned<Self, Secured>, Error> {
        check_administrator(cluster)?;
        let (keys, status) = read(cluster)?;

        let before = access::policy(&keys)?;
        let mut after = before;
        (self.store)(&mut after);
        if after == before {
            return Ok(Planned::unchanged(outcome(status, false, self.result)));
        }
        Ok(Planned::Confirm(self, Plan::with("change how clients are let in".into(), [self.result])))
    }

    fn apply(self, cluster: &mut Cluster) -> Result<Outcome<Secured>, Error> {
        cluster.apply("who is let in", &reads_policy(), |keys| access::change_policy(keys, self.store))?;

        let (_, status) = read(cluster)?;
        Ok(outcome(status, true, self.result))
    }
}

/// Says who would be locked out of a closed cluster.
fn obstacle(cluster: &mut Cluster) -> Result<Option<String>, Error> {
    let (clients, gap) = keyless(cluster)?;
    if clients.is_empty() {
        return Ok(gap);
    }
    Ok(Some(format!("these clients have no key: {}", summarize_clients(&clients))))
}

/// Lets only clients with a key in.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Close {
    /// Also while clients without a key are connected: they are cut off.
    #[arg(long, requires = "finish", conflicts_with_all = ["allow_keyless", "encrypt", "new_secret"])]
    #[serde(default)]
    pub force: bool,
}

impl Operation for Close {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PolicyChange;
    type Reply = Secured;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let change = PolicyChange {
            store: |policy| policy.clients = Clients::Keys,
            result: "the cluster is closed: only clients with a key are let in",
        };

        let mut planned = change.plan(cluster)?;
        let Planned::Confirm(_, plan) = &mut planned else { return Ok(planned) };

        if self.force {
            plan.extend(obstacle(cluster)?.map(warning));
        } else if unfinished_change(&cluster.keys(&reads_access())?)?.is_some_and(|change| change.again) {
            return Err(AccessRefusal::Unfinished.into());
        }
        Ok(planned)
    }

    fn check(&self, cluster: &mut Cluster, _: &PolicyChange) -> Result<(), Error> {
        if !self.force
            && let Some(why) = obstacle(cluster)?
        {
            return Err(AccessRefusal::InUse(why).into());
        }
        Ok(())
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, change: PolicyChange) -> ApplyResult<Self> {
        change.apply(cluster)
    }
}

/// Lets clients without a key in again. The API goes on refusing them.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AllowKeyless {}

impl Operation for AllowKeyless {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PolicyChange;
    type Reply = Secured;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let change = PolicyChange {
            store: |policy| policy.clients = Clients::Both,
            result: "clients without a key are let in, and may read and change every image",
        };
        change.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, change: PolicyChange) -> ApplyResult<Self> {
        change.apply(cluster)
    }
}

#[derive(Clone, Copy, Debug, ValueEnum, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Switch {
    On,
    Off,
}

/// Has data connections encrypted, or not.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Encrypt {
    /// Encrypt data connections, too.
    #[arg(long, group = "step")]
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "Switch")]
    pub encrypt: Option<Switch>,
}

impl Operation for Encrypt {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PolicyChange;
    type Reply = Secured;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let change = match fields::given(&self.encrypt, "encrypt")? {
            Switch::On => PolicyChange {
                store: |policy| policy.encrypt = true,
                result: "data connections with a key are encrypted",
            },
            Switch::Off => PolicyChange {
                store: |policy| policy.encrypt = false,
                result: "data connections are not encrypted",
            },
        };
        change.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, change: PolicyChange) -> ApplyResult<Self> {
        change.apply(cluster)
    }
}

/// Replaces the cluster's secret, or waits for the change that is in progress.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeSecret {
    /// Do not wait for nodes that are down: they have to join again.
    #[arg(long, requires = "new_secret", conflicts_with_all = ["finish", "allow_keyless", "encrypt"])]
    #[serde(default)]
    pub without_missing: bool,
    /// Fail if the nodes need more seconds for a secret. The cluster continues all the same [default: 60].
    #[arg(long, value_name = "SECONDS")]
    pub wait: Option<u32>,
}

impl Operation for ChangeSecret {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    /// Whether there is something to write.
    type Subject = bool;
    type Reply = Secured;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        check_administrator(cluster)?;
        let keys = read(cluster)?.0;
        access::policy(&keys)?;
        let running = unfinished_change(&keys)?;
        let view = keys.view()?;
        let (up, down): (Vec<NodeId>, _) =
            view.nodes().keys().partition(|node| view.live().contains_key(node));
        let leaves_out = running.is_some_and(|change| change.without_missing);
        let (what, effect) = match running {
            Some(_) => ("finish the change of the secret that is in progress", "no further secret is drawn"),
            None => (
                "change the cluster's secret",
                "clients' keys and tokens hold; copies of a node's secret do not",
            ),
        };

        let mut effects = vec![Effect::from(effect), format!("node(s) {} get it now", some_of(&up)).into()];
        if !down.is_empty() {
            effects.push(if self.without_missing || leaves_out {
                warning(describe_left_out(&down))
            } else {
                warning(format!("the old secret holds until node(s) {} are up again", some_of(&down)))
            });
        }

        let writes = running.is_none() || (self.without_missing && !leaves_out);
        Ok(Planned::Confirm(writes, Plan::with(what.into(), effects)))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, writes: bool) -> ApplyResult<Self> {
        if writes {
            cluster.apply("the secret", &reads_access(), |keys| {
                access::ask_for_secret(keys, self.without_missing)
            })?;
        }

        let status = await_change(cluster, context, wait_limit(self.wait))?;
        let notes = Vec::from_iter(status.left_out_note());
        Ok(Outcome { notes, ..outcome(status, writes, "the cluster has a new secret") })
    }
}
