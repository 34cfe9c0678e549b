//! An open cluster gets a secret and is closed; the secret is changed. A command only asks for a secret: the leader of the
//! metadata hands it out, also when the command is gone. Nothing here looks at pools or disks.

use super::{Applied, Next, Operation, Outcome, Planned};
use crate::Error;
use crate::access::{
    AccessStatus, Callers, Changing, LetIn, TAKING_LIMIT, check_administrator, denial_of, described,
    left_out, some_clients,
};
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::{Effect, Plan, warning};
use meta::txn::access::{self, AccessRefusal, reads_access, reads_policy, unfinished_change};
use meta::txn::{Keys, some_of};
use placement::access::Connected;
use placement::key;
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::NodeId;
use wire::access::{Clients, Policy};

/// A shorter wait is usual, and not told.
const TELL_AFTER: Duration = Duration::from_secs(1);

/// The reply.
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
    let (quiet, mut told, mut patience) = (Deadline::after(TELL_AFTER), None, None);
    cluster.wait_until(limit, |cluster, is_late| {
        let status = match read(cluster) {
            // This command may call with the very secret that is being replaced.
            Err(error) if denial_of(&error).is_some() => {
                let is_over = patience.get_or_insert(Deadline::after(TAKING_LIMIT)).passed();
                return if is_over { Err(error) } else { Ok(None) };
            }
            read => read?.1,
        };
        patience = None;
        let Some(awaited) = status.secret_change.as_ref().map(Changing::waits_for) else {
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
    cluster.wait_until(TAKING_LIMIT, |cluster, is_late| {
        let callers = Callers::ask(cluster)?;
        let (found, gap) = (callers.others(|one| one.secret.is_none()), callers.gap());
        Ok((is_late || found.is_empty() && gap.is_none()).then_some((found, gap)))
    })
}

/// A warning if services run, and none on a node's host. Only there can one read the secret, which it needs to lead.
fn leaders_left(cluster: &mut Cluster) -> Result<Option<Effect>, Error> {
    let (nodes, services) =
        (cluster.list::<placement::Node>(key::NODES)?, crate::files::Services::read(cluster)?.services);
    let hosts = Vec::from_iter(services.iter().map(|service| &service.host));
    let is_warned = !hosts.is_empty() && !nodes.iter().any(|node| hosts.contains(&&node.host));
    Ok(is_warned.then(|| {
        warning(format!(
            "no service ({}) runs on a node's host, so none can lead file systems and stores afterwards: \
             start `drystone serve` there first",
            some_of(&hosts)
        ))
    }))
}

/// Gives an open cluster a secret, and lets clients with and without a key in. In any other it only reports.
#[derive(Debug)]
pub struct Secure {
    /// How long the nodes may take.
    pub wait: Duration,
}

impl Operation for Secure {
    /// Whether the cluster is open.
    type Subject = bool;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        match read(cluster)?.1 {
            status if status.clients == LetIn::Open => {}
            status if context.is_dry_run() => {
                return Ok(Next::Nothing(outcome(status, false, "the cluster has a secret already")));
            }
            _ => return Ok(Next::Apply(false)),
        }
        let effects = [
            "every node keeps it in the file `secret` of its data_dir, and nodes accept only each other",
            "clients without a key are let in as before, until `drystone cluster secure --finish`",
            "only root on a node, or an administrator's key, can make keys and tokens; earlier tokens admit no host",
            "no node can go back to a version without keys",
        ];
        let effects = effects.map(Effect::from).into_iter().chain(leaders_left(cluster)?);
        Ok(Next::Ask(true, Plan::with("give the cluster a secret".into(), effects)))
    }

    fn check(&self, cluster: &mut Cluster, is_open: &bool) -> Result<(), Error> {
        if !is_open {
            return Ok(());
        }
        let Callers { silent, old, down, .. } = Callers::ask(cluster)?;
        match [down, silent].concat() {
            _ if !old.is_empty() => Err(AccessRefusal::OldNodes(old).into()),
            missing if !missing.is_empty() => Err(AccessRefusal::Down(missing).into()),
            _ => Ok(()),
        }
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, is_open: bool) -> Applied<Self> {
        let changed = is_open
            && match cluster.apply("who is let in", &reads_access(), access::secure) {
                // Somebody else was faster.
                Err(Error::Plan(meta::txn::AdminError::Exists { .. })) => false,
                result => result.map(|()| true)?,
            };
        let status = await_change(cluster, context, self.wait)?;
        if status.clients == LetIn::Keys {
            return Ok(outcome(status, changed, "the cluster is closed: only clients with a key are let in"));
        }
        let (found, gap) = keyless(cluster)?;
        let list = match found.as_slice() {
            [] => "No client without a key is connected now.".to_owned(),
            all => format!(
                "Connected without a key:\n  {}",
                Vec::from_iter(all.iter().map(described)).join("\n  ")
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

/// Changes the policy of a cluster with a secret.
#[derive(Clone, Copy, Debug)]
pub enum SetPolicy {
    /// Only clients with a key are let in.
    Close {
        /// Also while some have none.
        force: bool,
    },
    /// Those without a key are let in again.
    AllowKeyless,
    /// Data connections are encrypted, or not.
    Encrypt(bool),
}

impl SetPolicy {
    fn store(self, policy: &mut Policy) {
        match self {
            Self::Close { .. } => policy.clients = Clients::Keys,
            Self::AllowKeyless => policy.clients = Clients::Both,
            Self::Encrypt(on) => policy.encrypt = on,
        }
    }

    fn result(self) -> &'static str {
        match self {
            Self::Close { .. } => "the cluster is closed: only clients with a key are let in",
            Self::AllowKeyless => "clients without a key are let in, and may read and change every image",
            Self::Encrypt(true) => "data connections with a key are encrypted",
            Self::Encrypt(false) => "data connections are not encrypted",
        }
    }
}

/// Who would be locked out of a closed cluster.
fn obstacle(cluster: &mut Cluster) -> Result<Option<String>, Error> {
    let (found, gap) = keyless(cluster)?;
    Ok((!found.is_empty()).then(|| format!("these clients have no key: {}", some_clients(&found))).or(gap))
}

impl Operation for SetPolicy {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        check_administrator(cluster)?;
        let (keys, status) = read(cluster)?;
        let before = access::policy(&keys)?;
        let mut after = before;
        self.store(&mut after);
        if after == before {
            return Ok(Next::Nothing(outcome(status, false, self.result())));
        }
        let mut effects = vec![Effect::from(self.result())];
        match self {
            Self::Close { force: true } => effects.extend(obstacle(cluster)?.map(warning)),
            Self::Close { .. } if unfinished_change(&keys)?.is_some_and(|change| change.again) => {
                return Err(AccessRefusal::Unfinished.into());
            }
            _ => {}
        }
        Ok(Next::Ask((), Plan::with("change how clients are let in".into(), effects)))
    }

    fn check(&self, cluster: &mut Cluster, (): &()) -> Result<(), Error> {
        let Self::Close { force: false } = self else { return Ok(()) };
        obstacle(cluster)?.map_or(Ok(()), |why| Err(AccessRefusal::InUse(why).into()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let store = |policy: &mut Policy| self.store(policy);
        cluster.apply("who is let in", &reads_policy(), |keys| access::change_policy(keys, store))?;
        Ok(outcome(read(cluster)?.1, true, self.result()))
    }
}

/// Replaces the cluster's secret, or waits for the change that is in progress.
#[derive(Debug)]
pub struct ChangeSecret {
    /// Nodes that are down are not waited for.
    pub without_missing: bool,
    /// How long the nodes may take.
    pub wait: Duration,
}

impl Operation for ChangeSecret {
    /// Whether there is something to write.
    type Subject = bool;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        check_administrator(cluster)?;
        let keys = read(cluster)?.0;
        access::policy(&keys)?;
        let (running, view) = (unfinished_change(&keys)?, keys.view()?);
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
        effects.extend((!down.is_empty()).then(|| match self.without_missing || leaves_out {
            true => warning(left_out(&down)),
            false => warning(format!("the old secret holds until node(s) {} are up again", some_of(&down))),
        }));
        Ok(Next::Ask(
            running.is_none() || self.without_missing && !leaves_out,
            Plan::with(what.into(), effects),
        ))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, writes: bool) -> Applied<Self> {
        if writes {
            cluster.apply("the secret", &reads_access(), |keys| {
                access::ask_for_secret(keys, self.without_missing)
            })?;
        }
        let status = await_change(cluster, context, self.wait)?;
        let notes = Vec::from_iter(status.left_out_note());
        Ok(Outcome { notes, ..outcome(status, writes, "the cluster has a new secret") })
    }
}
