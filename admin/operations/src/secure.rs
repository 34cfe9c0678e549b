//! An open cluster gets a secret and is closed; the secret is changed. A command only asks for a secret: the leader of the
//! metadata hands it out, also when the command is gone. Nothing here looks at pools or disks.

use admin_cluster::Error;
use admin_cluster::access::{
    AccessStatus, ClientAdmission, ConnectedClients, KEY_RELOAD_TIMEOUT, SecretChangeStatus,
    check_administrator, denial_of, describe_connected, describe_left_out, summarize_clients,
};
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, fields,
};
use admin_cluster::plan::{Plan, warning};
use admin_cluster::units::Wait;
use clap::{Args, ValueEnum};
use meta::txn::access::{self, AccessRefusal, reads_access, reads_policy, unfinished_change};
use meta::txn::{Keys, listed, plural, some_of};
use placement::access::Connected;
use placement::key;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::NodeId;
use wire::access::{Clients, Policy};

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Secure>("cluster/secure"),
    Definition::of::<Close>("cluster/finish-secure").command("cluster secure --finish"),
    Definition::of::<AllowKeyless>("cluster/allow-keyless").command("cluster secure --allow-keyless"),
    Definition::of::<Encrypt>("cluster/encrypt").command("cluster secure"),
    Definition::of::<ChangeSecret>("cluster/new-secret").command("cluster secure --new-secret"),
];

/// A shorter wait is usual, and is not reported.
const REPORT_AFTER: Duration = Duration::from_secs(1);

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
fn wait_limit(wait: Option<Wait>) -> Duration {
    const DEFAULT: Wait = Wait(60);
    Duration::from_secs(wait.unwrap_or(DEFAULT).seconds_u32().into())
}

fn read_access(cluster: &mut Cluster) -> Result<(Keys, AccessStatus), Error> {
    let mut prefixes = reads_access();
    prefixes.extend([key::NODES.to_owned(), key::LIVE.to_owned()]);

    let keys = cluster.keys(&prefixes)?;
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
    let quiet_period = Deadline::after(REPORT_AFTER);
    let mut last_reported = None;
    let mut reload_deadline = None;

    cluster.wait_until(limit, |cluster, is_late| {
        let status = match read_access(cluster) {
            // This command may call with the very secret that is being replaced.
            Err(error) if denial_of(&error).is_some() => {
                let is_over = reload_deadline.get_or_insert(Deadline::after(KEY_RELOAD_TIMEOUT)).passed();
                return if is_over { Err(error) } else { Ok(None) };
            }
            Err(error) => return Err(error),
            Ok((_, status)) => status,
        };

        reload_deadline = None;
        let Some(awaited) = status.secret_change.as_ref().map(SecretChangeStatus::waits_for) else {
            return Ok(Some(status));
        };
        if is_late {
            return Err(Error::timed_out(
                format!("the new secret, which the cluster keeps handing to {awaited}"),
                limit,
            ));
        }

        if quiet_period.passed() && last_reported.as_ref() != Some(&awaited) {
            context.note(&format!("waiting for {awaited}"));
            last_reported = Some(awaited);
        }
        Ok(None)
    })
}

struct KeylessClients {
    clients: Vec<Connected>,
    /// Says why the list may be incomplete.
    incomplete_note: Option<String>,
}

/// The clients without a key, after those on nodes have had a moment to find the secret.
fn find_keyless(cluster: &mut Cluster) -> Result<KeylessClients, Error> {
    cluster.wait_until(KEY_RELOAD_TIMEOUT, |cluster, is_late| {
        let connected = ConnectedClients::query(cluster)?;
        let clients = connected.other_processes(|client| client.secret.is_none());
        let incomplete_note = connected.incomplete_note();

        let all_have_keys = clients.is_empty() && incomplete_note.is_none();
        if !all_have_keys && !is_late {
            return Ok(None);
        }
        Ok(Some(KeylessClients { clients, incomplete_note }))
    })
}

fn describe_keyless(clients: &[Connected]) -> String {
    if clients.is_empty() {
        return "No client without a key is connected now.".to_owned();
    }

    let lines: Vec<_> = clients.iter().map(describe_connected).collect();
    format!("Connected without a key:\n  {}", lines.join("\n  "))
}

/// Asks for an open cluster's first secret. Returns false if somebody else was faster.
fn request_first_secret(cluster: &mut Cluster) -> Result<bool, Error> {
    match cluster.apply("who is let in", &reads_access(), access::secure) {
        Ok(()) => Ok(true),
        Err(Error::Plan(meta::txn::AdminError::Exists { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Fails if services run, and none on a node's host. Only there can one read the secret, which it needs to lead.
fn check_leaders_remain(cluster: &mut Cluster, what: &str) -> Result<(), Error> {
    let nodes = cluster.list::<placement::Node>(key::NODES)?;
    let services = admin_cluster::files::Services::read(cluster)?.services;
    let hosts = Vec::from_iter(services.iter().map(|service| &service.host));

    let runs_on_node = nodes.iter().any(|node| hosts.contains(&&node.host));
    if hosts.is_empty() || runs_on_node {
        return Ok(());
    }

    let why = format!(
        "no service ({}) runs on a node's host, so none could lead file systems and stores afterwards: \
         run `systemctl enable --now drystone-serve` there first, or give --force",
        some_of(&hosts)
    );
    Err(Error::refused(what, why))
}

/// Lists the clients without a key. An open cluster gets a secret first, which only the command can do.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Secure {
    /// Fail if the nodes need longer for a secret. The cluster continues all the same [default: 1m].
    #[arg(long, value_name = "TIME")]
    pub wait: Option<Wait>,
    /// Also if no service runs on a node's host, so that none can lead file systems and stores afterwards.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
}

impl Operation for Secure {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    /// Whether the cluster is open.
    type Subject = bool;
    type Reply = Secured;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let (_, status) = read_access(cluster)?;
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

        let plan = Plan::with("give the cluster a secret".into(), effects);
        if !self.force {
            check_leaders_remain(cluster, &plan.what)?;
        }
        Ok(Planned::Confirm(true, plan))
    }

    fn check(&self, cluster: &mut Cluster, is_open: &bool) -> Result<(), Error> {
        if !is_open {
            return Ok(());
        }

        let ConnectedClients { silent, down, .. } = ConnectedClients::query(cluster)?;
        let missing = [down, silent].concat();
        if !missing.is_empty() {
            return Err(AccessRefusal::Down(missing).into());
        }
        Ok(())
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, is_open: bool) -> ApplyResult<Self> {
        let changed = is_open && request_first_secret(cluster)?;
        let status = await_change(cluster, context, wait_limit(self.wait))?;
        if status.clients == ClientAdmission::Keys {
            return Ok(outcome(status, changed, "the cluster is closed: only clients with a key are let in"));
        }

        let KeylessClients { clients, incomplete_note } = find_keyless(cluster)?;
        let list = describe_keyless(&clients);
        let text = format!(
            "The cluster has a secret, and lets clients with and without a key in.\n{list}\nNext, as root on a node:\n\
             1. for each client, also those that run only now and then: `drystone key create NAME --output FILE`\n\
             2. put that file on the client's host as /etc/drystone/client.key\n\
             3. `drystone cluster secure` lists who is left; then `drystone cluster secure --finish`"
        );
        let reply = Secured { access: status, changed, keyless: Some(clients) };
        Ok(Outcome { reply, text, notes: Vec::from_iter(incomplete_note) })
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
        let (keys, status) = read_access(cluster)?;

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

        let (_, status) = read_access(cluster)?;
        Ok(outcome(status, true, self.result))
    }
}

/// Says who would be locked out of a closed cluster.
fn describe_lockout(cluster: &mut Cluster) -> Result<Option<String>, Error> {
    let KeylessClients { clients, incomplete_note } = find_keyless(cluster)?;
    if clients.is_empty() {
        return Ok(incomplete_note);
    }
    Ok(Some(format!("these clients have no key: {}", summarize_clients(&clients))))
}

/// Lets only clients with a key in.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Close {
    /// Also while clients without a key are connected: they are cut off. Without --finish: also if no service can lead afterwards.
    #[arg(long, conflicts_with_all = ["allow_keyless", "encrypt", "new_secret"])]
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
            plan.extend(describe_lockout(cluster)?.map(warning));
        } else if unfinished_change(&cluster.keys(&reads_access())?)?.is_some_and(|change| change.again) {
            return Err(AccessRefusal::Unfinished.into());
        }
        Ok(planned)
    }

    fn check(&self, cluster: &mut Cluster, _: &PolicyChange) -> Result<(), Error> {
        if !self.force
            && let Some(why) = describe_lockout(cluster)?
        {
            return Err(AccessRefusal::InUse(why).into());
        }
        Ok(())
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, change: PolicyChange) -> ApplyResult<Self> {
        change.apply(cluster)
    }
}

/// Lets clients without a key in again. The API continues refusing them.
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
    /// Fail if the nodes need longer for a secret. The cluster continues all the same [default: 1m].
    #[arg(long, value_name = "TIME")]
    pub wait: Option<Wait>,
}

impl Operation for ChangeSecret {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    /// Whether there is something to write.
    type Subject = bool;
    type Reply = Secured;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        check_administrator(cluster)?;
        let (keys, _) = read_access(cluster)?;
        // An open cluster has no policy, and is refused here.
        access::policy(&keys)?;

        let running = unfinished_change(&keys)?;
        let view = keys.view()?;
        let (up, down): (Vec<NodeId>, _) =
            view.nodes().keys().partition(|node| view.live().contains_key(node));
        let already_skips_missing = running.is_some_and(|change| change.without_missing);

        let mut plan = match running {
            Some(_) => Plan::with(
                "finish the change of the secret that is in progress".into(),
                ["no further secret is drawn"],
            ),
            None => Plan::with(
                "change the cluster's secret".into(),
                ["clients' keys and tokens hold; copies of a node's secret do not"],
            ),
        };
        plan.effects.push(format!("it goes to {} now", listed(&up, "node", "nodes")));

        if !down.is_empty() {
            if self.without_missing || already_skips_missing {
                plan.warn(describe_left_out(&down));
            } else {
                plan.warn(format!(
                    "the old secret holds until {} {} up again",
                    listed(&down, "node", "nodes"),
                    plural(down.len(), "is", "are")
                ));
            }
        }

        // A change in progress is only rewritten to make it stop waiting for nodes that are down.
        let needs_write = running.is_none() || (self.without_missing && !already_skips_missing);
        Ok(Planned::Confirm(needs_write, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, needs_write: bool) -> ApplyResult<Self> {
        if needs_write {
            cluster.apply("the secret", &reads_access(), |keys| {
                access::ask_for_secret(keys, self.without_missing)
            })?;
        }

        let status = await_change(cluster, context, wait_limit(self.wait))?;
        let notes = Vec::from_iter(status.left_out_note());
        Ok(Outcome { notes, ..outcome(status, needs_write, "the cluster has a new secret") })
    }
}
