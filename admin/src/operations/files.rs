//! File systems are made, limited, stopped and exported. All else is done to their images, as to those of disks.

use super::{Applied, Next, Operation, Outcome, Planned, done, require};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::error::Described;
use crate::files::{self, ShownFs, called, export_flags, image_name, quota_in_words};
use crate::plan::Plan;
use meta::txn::edit::Edit;
use meta::txn::files::{FsChange, is_same_network, set_address};
use meta::txn::some_of;
use placement::Image;
use placement::files::{ADDRESS, Export, Network};
use schemars::JsonSchema;
use serde::Deserialize;
use wire::ImageId;

/// The file system as it is now. A person is told if its clients would wait.
fn shown(
    cluster: &mut Cluster,
    image: ImageId,
    text: impl FnOnce(&ShownFs) -> String,
) -> Result<Outcome<ShownFs>, Error> {
    let shown = ShownFs::one(cluster, image)?;
    let notes = Vec::from_iter(
        shown.status.unserved_because.iter().map(|why| format!("it cannot be mounted yet: {why}")),
    );
    Ok(Outcome { text: text(&shown), reply: shown, notes })
}

/// The pool of a new volume: the one that is named, or the only one.
pub(super) fn pool_for(
    cluster: &mut Cluster,
    image_name: &str,
    named: Option<&String>,
) -> Result<String, Error> {
    let pools = cluster.pools()?.into_iter().filter(|pool| !pool.removing);
    let why = match (named, &Vec::from_iter(pools.map(|pool| pool.name))[..]) {
        (Some(pool), _) | (None, [pool]) => return Ok(pool.clone()),
        (None, []) => "there is no pool: see `drystone pool create --help`".to_owned(),
        (None, all) => format!("give --pool: there are {}", some_of(all)),
    };
    Err(Error::refused(format!("make {}", called(image_name)), why))
}

/// What a person is told of a volume whose quota has been set below what it has.
pub(super) fn over_quota(used_and_limits: [(Option<u64>, Option<u64>); 2]) -> Option<String> {
    let is_over = used_and_limits.iter().any(|(used, limit)| limit.is_some() && used > limit);
    is_over.then(|| "it has more than that, and takes nothing new".to_owned())
}

/// A limit as operations take it: `None`, which is no limit, becomes 0.
pub fn limit(most: Option<u64>) -> Result<u64, Error> {
    require(most != Some(0), "set a limit of 0", "give at least 1, or none for no limit")?;
    Ok(most.unwrap_or(0))
}

/// Asks before a volume is stopped.
pub(super) fn plan_stop<R>(image: Image, effect: &str) -> Next<Image, R> {
    let plan = Plan::new(format!("stop {}", called(&image.name)), effect.to_owned());
    Next::Ask(image, plan)
}

/// Stops a volume, and says who else keeps it open.
pub(super) fn stop(cluster: &mut Cluster, image: &Image) -> Result<Vec<String>, Error> {
    cluster.change_file_system(image.id, FsChange::Stopped(true))?;
    let others = files::wait_until_closed(cluster, image)?;
    Ok(others.iter().map(|user| format!("it stays open: {}", Described(user))).collect())
}

/// Asks before a volume is started that has come as a copy.
pub(super) fn plan_start<R>(cluster: &mut Cluster, image: Image) -> Result<Next<Image, R>, Error> {
    let options = cluster.options(image.id)?;
    if options.fs.stopped && options.copy_of.is_some() {
        let effect = "it is a copy, and changes from now on: `drystone image send` continues only after a rollback to \
                      its last backup. A clone leaves it as it is";
        let plan = Plan::new(format!("start {}", called(&image.name)), effect.to_owned());
        return Ok(Next::Ask(image, plan));
    }
    Ok(Next::Apply(image))
}

/// Makes an empty file system.
#[derive(Debug, Default)]
pub struct Create {
    /// Its name.
    pub name: String,
    /// Its pool, unless there is only one.
    pub pool: Option<String>,
    /// The most that its files may take.
    pub quota_bytes: Option<u64>,
    /// The most files and directories.
    pub quota_files: Option<u64>,
    /// Its labels.
    pub labels: Vec<(String, String)>,
}

impl Create {
    pub(super) fn edit(&self, pool: String) -> Edit {
        let (name, labels) = (image_name(&self.name), self.labels.clone());
        Edit::CreateFileSystem { pool, name, labels, bytes: self.quota_bytes, files: self.quota_files }
    }
}

impl Operation for Create {
    type Subject = String;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        pool_for(cluster, &image_name(&self.name), self.pool.as_ref()).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, pool: String) -> Applied<Self> {
        let Image { id, .. } = cluster.edit(self.edit(pool))?;
        shown(cluster, id, |new| format!("file system {} created in pool {}", new.name, new.status.pool_name))
    }
}

/// Limits a file system. `None` leaves a limit as it is, and 0 removes it.
#[derive(Debug, Default)]
pub struct Limit {
    /// The file system.
    pub name: String,
    /// The most that its files may take.
    pub quota_bytes: Option<u64>,
    /// The most files and directories.
    pub quota_files: Option<u64>,
}

impl Operation for Limit {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        cluster.file_system(&self.name).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        cluster.change_file_system(
            image.id,
            FsChange::Quota { bytes: self.quota_bytes, files: self.quota_files },
        )?;
        let now = ShownFs::one(cluster, image.id)?;
        let text =
            format!("{}: quota {}", called(&image.name), quota_in_words(now.quota_bytes, now.quota_files));
        let notes =
            Vec::from_iter(over_quota([(now.used_bytes, now.quota_bytes), (now.files, now.quota_files)]));
        Ok(Outcome { reply: now, text, notes })
    }
}

/// Has all services close a file system. Its clients wait until it is started.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Stop {
    /// The file system.
    pub name: String,
}

impl Operation for Stop {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let image = cluster.file_system_to_change(&self.name)?;
        Ok(plan_stop(image, "programs that use it wait until it is started again"))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let others = stop(cluster, &image)?;
        let mut outcome = shown(cluster, image.id, |now| format!("file system {} stopped", now.name))?;
        outcome.notes.extend(others);
        Ok(outcome)
    }
}

/// Lets services open a file system again.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Start {
    /// The file system.
    pub name: String,
}

impl Operation for Start {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let image = cluster.file_system_to_change(&self.name)?;
        plan_start(cluster, image)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        cluster.change_file_system(image.id, FsChange::Stopped(false))?;
        shown(cluster, image.id, |now| format!("file system {} started", now.name))
    }
}

/// Lets hosts mount a file system by NFS. Each export takes the place of one for the same network.
#[derive(Debug)]
pub struct AddExports {
    /// The file system.
    pub name: String,
    /// Who may do what.
    pub exports: Vec<Export>,
}

impl Operation for AddExports {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        cluster.file_system(&self.name).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let options = cluster.change_file_system(image.id, FsChange::Export(self.exports.clone()))?;
        let mut outcome = shown(cluster, image.id, |now| {
            let each = |export: &Export| format!("{} ({})", export.to, export_flags(export).join(", "));
            let to = some_of(&Vec::from_iter(self.exports.iter().map(each)));
            let how = now.mount.as_ref().map_or_else(String::new, |lines| {
                format!(". On a client:\n  {}\nor, without locks:\n  {}", lines.nfs4, lines.nfs3)
            });
            format!("file system {} exported to {to}{how}", now.name)
        })?;
        let word = meta::txn::last_word(&outcome.reply.name);
        outcome.notes.extend(match &outcome.reply.mount {
            None => Some(format!(
                "`drystone serve` must run with NFS; then `drystone fs exports {word}` shows the command that mounts it"
            )),
            Some(lines) if !lines.moves => {
                Some("these clients wait while that host is down: `drystone fs address` sets an address that moves".into())
            }
            Some(_) => None,
        });
        outcome
            .notes
            .extend(options.stopped.then(|| format!("it is stopped: see `drystone fs start {word}`")));
        Ok(outcome)
    }
}

/// Ends exports.
#[derive(Debug)]
pub struct RemoveExports {
    /// The file system.
    pub name: String,
    /// Those for these networks; `None`: all.
    pub to: Option<Vec<Network>>,
}

impl Operation for RemoveExports {
    type Subject = (Image, Vec<Network>);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let image = cluster.file_system_to_change(&self.name)?;
        let all = Vec::from_iter(cluster.options(image.id)?.fs.exports.iter().map(|export| export.to));
        let going = self.to.clone().unwrap_or_else(|| all.clone());
        if let Some(missing) = going.iter().find(|to| !all.iter().any(|own| is_same_network(*own, **to))) {
            return Err(Error::not_found("export", missing));
        }
        let effect = "mounts there get errors, unless another export has their hosts".to_owned();
        let plan =
            Plan::new(format!("end the exports of {} to {}", called(&image.name), some_of(&going)), effect);
        Ok(Next::Ask((image, going), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (image, going): Self::Subject) -> Applied<Self> {
        let left = cluster.change_file_system(image.id, FsChange::Unexport(going))?.exports;
        let text = match Vec::from_iter(left.iter().map(|export| export.to)) {
            left if left.is_empty() => format!("{} is not exported", called(&image.name)),
            left => format!("{} stays exported to {}", called(&image.name), some_of(&left)),
        };
        Ok(Outcome::new(ShownFs::one(cluster, image.id)?, text))
    }
}

/// Sets the address that moves between services.
#[derive(Debug)]
pub struct SetAddress {
    /// With the length of its network's prefix; `None` removes it.
    pub address: Option<Network>,
}

/// Networks of one or two addresses have neither.
fn is_network_or_broadcast(Network { address, bits, .. }: Network) -> bool {
    let std::net::IpAddr::V4(address) = address else { return false };
    let host_mask = u32::MAX.checked_shr(bits.into()).unwrap_or(0);
    host_mask > 1 && [0, host_mask].contains(&(address.to_bits() & host_mask))
}

impl Operation for SetAddress {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let what = self
            .address
            .map_or("remove the service address".into(), |new| format!("set the service address to {new}"));
        let mut effects = Vec::new();
        if let Some(network @ Network { address, .. }) = self.address {
            if let std::net::IpAddr::V6(v6) = address
                && (v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some())
            {
                return Err(Error::refused(what, "it must not be link-local, or IPv4 in the form of IPv6"));
            }
            let is_a_nodes = cluster
                .list::<placement::Node>(placement::key::NODES)?
                .iter()
                .any(|node| node.control.ip() == address);
            if is_a_nodes
                || address.is_unspecified()
                || address.is_multicast()
                || is_network_or_broadcast(network)
            {
                return Err(Error::refused(
                    what,
                    "it has to be a free address in the services' network, which no host has",
                ));
            }
            effects.push("one service adds it to its host, unless another machine answers for it".to_owned());
        }
        let old = cluster
            .value::<Network>(ADDRESS)?
            .filter(|old| Some(old.address) != self.address.map(|new| new.address));
        effects.extend(old.map(|old| {
            format!("clients that have mounted from {} wait until they are mounted again", old.address)
        }));
        Ok(Next::Ask((), Plan::with(what, effects)))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        cluster
            .apply("the service address", &[ADDRESS.to_owned()], |keys| set_address(keys, self.address))?;
        done(
            self.address
                .map_or("there is no service address".into(), |new| format!("the service address is {new}")),
        )
    }
}
