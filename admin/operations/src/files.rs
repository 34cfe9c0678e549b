//! File systems are made, limited, stopped and exported. All else is done to their images, as to those of disks.

use crate::names_pool::creation_plan;
use crate::offline::is_store;
use crate::present_access::{self, PlannedAccess};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::error::DisplayUser;
use admin_cluster::files::{
    self, FsDetails, describe_export, describe_fs_quota, display_name, export_flags, fs_image_name,
};
use admin_cluster::operation::fields::{self, OrNone, QuotaChange};
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, require,
    validate_in_dry_run,
};
use admin_cluster::plan::Plan;
use admin_cluster::standalone::loopback_warning;
use admin_cluster::units::{ByteSize, Count, Seconds, typed};
use admin_cluster::words::START_SERVE;
use clap::Args;
use meta::txn::edit::Edit;
use meta::txn::files::{FsChange, is_same_network, set_address};
use meta::txn::some_of;
use placement::Image;
use placement::files::{ADDRESS, Export, ExportPath, ExportedDirectory, FsOptions, HandleKey, Network};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use support_os::random_bytes;
use wire::ImageId;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("fs/create"),
    Definition::of::<Limit>("fs/set"),
    Definition::of::<Stop>("fs/stop"),
    Definition::of::<Start>("fs/start"),
    Definition::of::<AddExports>("fs/export"),
    Definition::of::<RemoveExports>("fs/unexport"),
    Definition::of::<SetAddress>("fs/address").command("cluster service-address"),
];

/// Replies with the file system's current state, and notes why it cannot be mounted, if so.
fn fs_outcome(
    cluster: &mut Cluster,
    image: ImageId,
    text: impl FnOnce(&FsDetails) -> String,
) -> Result<Outcome<FsDetails>, Error> {
    let details = FsDetails::read(cluster, image)?;
    let reasons = details.status.unserved_because.iter();
    let notes = reasons.map(|why| format!("it cannot be mounted yet: {why}")).collect();

    Ok(Outcome { text: text(&details), reply: details, notes })
}

/// What a person is told of a volume whose quota has been set below what it has.
pub(crate) const OVER_QUOTA: &str = "it has more than that, and takes nothing new";

pub(crate) fn exceeds(used: Option<u64>, limit: Option<u64>) -> bool {
    limit.is_some() && used > limit
}

/// Asks before a volume is stopped.
pub(crate) fn plan_stop<R>(image: Image, effect: &str) -> Planned<Image, R> {
    let plan = Plan::new(format!("stop {}", display_name(&image.name)), effect.to_owned());
    Planned::Confirm(image, plan)
}

/// Stops a volume, and says who else keeps it open.
pub fn stop(cluster: &mut Cluster, image: &Image) -> Result<Vec<String>, Error> {
    cluster.change_file_system(image.id, FsChange::Stopped(true))?;
    let others = files::wait_until_closed(cluster, image)?;
    Ok(others.iter().map(|user| format!("it stays open: {}", DisplayUser(user))).collect())
}

/// What a plan says if it changes a backup.
pub const BACKUP_CHANGES: &str = "it is a copy, and changes from now on: `drystone image send` continues only after a rollback to \
                                  its last backup. A clone leaves it as it is";

/// Asks before a volume is started that has come as a copy.
pub(crate) fn plan_start<R>(
    cluster: &mut Cluster,
    image: Image,
) -> Result<Planned<(Image, PlannedAccess), R>, Error> {
    let options = cluster.options(image.id)?;
    let is_backup = meta::txn::files::is_backup(&options);
    let effect = if is_backup { BACKUP_CHANGES } else { "a service leads it" };
    let mut plan = Plan::with(format!("start {}", display_name(&image.name)), [effect]);

    let access = match options.fs.access_from {
        Some(_) => present_access::plan(cluster, &image, &image.name, &mut plan)?,
        None => PlannedAccess::Present,
    };

    let has_arrived = options.fs.stopped && !options.fs.stopped_by_user && options.dormant.is_some();
    if options.fs.access_from.is_none() && (is_backup || has_arrived) && is_store(cluster, &image)? {
        let keys = present_access::describe_keys(cluster, &image.name);
        plan.warn(format!(
            "it has the grants and keys that it came with, also any that were revoked since: {keys}"
        ));
    }

    if is_backup || access == PlannedAccess::Former {
        return Ok(Planned::Confirm((image, access), plan));
    }
    Ok(Planned::Proceed((image, access), plan))
}

/// The limits of a whole file system.
#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct FsLimits {
    /// The most that its files may take, like 500GiB, or `none`; snapshots do not count.
    #[arg(long, value_name = "SIZE|none")]
    pub quota: Option<OrNone<ByteSize>>,
    /// The most files and directories, or `none`.
    #[arg(long, value_name = "N|none")]
    pub max_files: Option<OrNone<Count>>,
}

/// Makes an empty file system.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// Its name.
    pub name: String,
    /// The pool it lives in [default: the only one].
    #[arg(short, long)]
    pub pool: Option<String>,
    /// Keep its names in this pool, best a replicated one on flash [default: with the data].
    #[arg(long, value_name = "POOL")]
    pub names_pool: Option<String>,
    /// Also let the hosts of these networks mount it by NFS, like 10.0.0.0/24; the flag may be repeated.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    #[serde(default)]
    pub export: Vec<Network>,
    /// Let that export also admit clients that use a port above 1023, as any user of those hosts can.
    #[arg(long, requires = "export")]
    #[serde(default)]
    pub any_port: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub limits: FsLimits,
    /// Labels to give it; the flag may be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = fields::parse_label)]
    #[serde(default, deserialize_with = "typed::pairs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub labels: Vec<(String, String)>,
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Edit;
    type Reply = FsDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        require(!self.any_port || !self.export.is_empty(), "export to nobody", "give a network in export")?;
        let quota = QuotaChange::new(self.limits.quota, self.limits.max_files)?;
        let name = fs_image_name(&self.name);
        let pool = cluster.pool_or_only(self.pool.as_deref(), &format!("make {}", display_name(&name)))?;
        let mut plan = creation_plan(cluster, context, &name, &pool, self.names_pool.as_deref())?;
        plan.extend(quota.effect(&FsOptions::default(), "files"));
        plan.extend(self.export.iter().map(|network| format!("hosts in {network} may mount it")));

        let labels = self.labels.clone();
        let edit = Edit::CreateFileSystem {
            pool,
            names_pool: self.names_pool.clone(),
            name,
            labels,
            bytes: quota.bytes,
            files: quota.count,
        };
        validate_in_dry_run(cluster, context, &edit)?;
        Ok(Planned::Proceed(edit, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, edit: Edit) -> ApplyResult<Self> {
        let image: Image = cluster.edit(edit)?;
        let created = fs_outcome(cluster, image.id, |new| {
            format!("file system {} created in pool {}", new.name, new.status.pool_name)
        })?;
        if self.export.is_empty() {
            return Ok(created);
        }

        let export = AddExports {
            name: self.name.clone(),
            to: self.export.clone(),
            any_port: self.any_port,
            ..AddExports::default()
        };
        let exported = export.apply(cluster, context, image).inspect_err(|_| {
            context.note("the file system was created: continue with `drystone fs export`");
        })?;
        Ok(Outcome { text: format!("{}\n{}", created.text, exported.text), ..exported })
    }
}

/// Limits a file system. What is not given stays as it is.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(required = true, multiple = true, args = ["quota", "max_files", "keep_expired"])]
pub struct Limit {
    /// The file system.
    pub name: String,
    #[command(flatten)]
    #[serde(flatten)]
    pub limits: FsLimits,
    /// How long a client that is cut off keeps the locks and open files that no other client wants [a new file system: 1d].
    #[arg(long, value_name = "TIME")]
    pub keep_expired: Option<Seconds>,
}

pub struct PlannedFsChange {
    image: Image,
    changes: Vec<FsChange>,
}

fn describe_keep_expired(seconds: u64) -> String {
    format!("a silent client keeps what no other wants for {}, and at least for its lease", Seconds(seconds))
}

impl Operation for Limit {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = PlannedFsChange;
    type Reply = FsDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let quota = QuotaChange::new(self.limits.quota, self.limits.max_files)?;
        require(!quota.is_empty() || self.keep_expired.is_some(), "set no limit", "give one")?;

        let image = cluster.file_system(&self.name)?;
        let mut changes = Vec::new();
        let mut effects = Vec::new();
        if !quota.is_empty() {
            let change = FsChange::Quota { bytes: quota.bytes, files: quota.count };
            let after: FsOptions =
                cluster.dry_run(Edit::FileSystem { image: image.id, change: change.clone() })?;
            changes.push(change);
            effects.extend(quota.effect(&after, "files"));
        }
        if let Some(time) = self.keep_expired {
            let change = FsChange::KeepExpired(time.0);
            cluster.dry_run::<FsOptions>(Edit::FileSystem { image: image.id, change: change.clone() })?;
            changes.push(change);
            effects.push(describe_keep_expired(time.0));
        }

        let plan = Plan::new(format!("limit file system {}", self.name), effects.join("; "));
        Ok(Planned::Proceed(PlannedFsChange { image, changes }, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        _: &dyn Context,
        PlannedFsChange { image, changes }: Self::Subject,
    ) -> ApplyResult<Self> {
        for change in changes {
            cluster.change_file_system(image.id, change)?;
        }

        let details = FsDetails::read(cluster, image.id)?;
        let mut text = format!(
            "{}: quota {}",
            display_name(&image.name),
            describe_fs_quota(details.quota_bytes, details.quota_files)
        );
        if self.keep_expired.is_some() {
            text += &format!("; {}", describe_keep_expired(details.keep_expired_s));
        }

        let mut notes = Vec::new();
        if exceeds(details.used_bytes, details.quota_bytes) || exceeds(details.files, details.quota_files) {
            notes.push(OVER_QUOTA.to_owned());
        }
        Ok(Outcome { reply: details, text, notes })
    }
}

/// Has all services close a file system. Its clients wait until it is started.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Stop {
    /// The file system.
    pub name: String,
}

impl Operation for Stop {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = FsDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.file_system_to_change(&self.name)?;
        Ok(plan_stop(image, "programs that use it wait until it is started again"))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, image: Image) -> ApplyResult<Self> {
        // No failure of the flush prevents the stop, which may be what ends a fault.
        let failure = match cluster.flush_file_systems([image.id]) {
            Ok(failed) => failed.first().map(|failed| failed.error.to_string()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(why) = failure {
            context.note(&format!(
                "warning: writes that were not synced may stay in the mounts' buffers: {why}"
            ));
        }

        let others = stop(cluster, &image)?;
        let mut outcome =
            fs_outcome(cluster, image.id, |details| format!("file system {} stopped", details.name))?;
        outcome.notes.extend(others);
        Ok(outcome)
    }
}

/// Lets services open a file system again.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Start {
    /// The file system.
    pub name: String,
}

impl Operation for Start {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = (Image, PlannedAccess);
    type Reply = FsDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.file_system_to_change(&self.name)?;
        plan_start(cluster, image)
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        _: &dyn Context,
        (image, access): Self::Subject,
    ) -> ApplyResult<Self> {
        present_access::start(cluster, &image, access)?;
        fs_outcome(cluster, image.id, |details| format!("file system {} started", details.name))
    }
}

/// Lets hosts mount a file system by NFS. Each export takes the place of one for the same network.
#[derive(Debug, Default, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddExports {
    /// The file system.
    pub name: String,
    /// An address or network, like 10.0.0.0/24; may be repeated. An export to the same network is replaced.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', required = true)]
    pub to: Vec<Network>,
    /// Export only this directory, like /projects/a; the hosts reach nothing outside it.
    #[arg(long, value_name = "PATH")]
    pub directory: Option<ExportPath>,
    /// Let them change nothing.
    #[arg(long)]
    #[serde(default)]
    pub read_only: bool,
    /// Let their root be root here, too [default: it is user and group 65534].
    #[arg(long)]
    #[serde(default)]
    pub no_root_squash: bool,
    /// Take a user's groups from the service's host: NFS carries only 16.
    #[arg(long)]
    #[serde(default)]
    pub look_up_groups: bool,
    /// Also admit clients that use a port above 1023, as any user of those hosts can.
    #[arg(long)]
    #[serde(default)]
    pub any_port: bool,
    /// Acknowledge writes before they are durable; clients commit them at `fsync` and `close`.
    #[arg(long)]
    #[serde(default)]
    pub unstable_writes: bool,
    /// Grant read delegations: NFS 4 clients open cached files without a request, but see old data while they are cut off.
    #[arg(long)]
    #[serde(default)]
    pub delegations: bool,
    /// Make services of 0.8.0 and 0.9.0 grant no read delegations; later ones grant none by default.
    #[arg(long)]
    #[serde(default)]
    pub no_delegations: bool,
}

/// Names what is exported.
fn export_subject(name: &str, directory: Option<&ExportPath>) -> String {
    match directory {
        Some(path) => format!("directory {path} of file system {name}"),
        None => format!("file system {name}"),
    }
}

/// Warns of each export of a directory that some of its hosts never meet, because a narrower one lets them mount a directory above it.
fn shadowed_exports(options: &FsOptions) -> Vec<String> {
    let mut notes = Vec::new();
    for (path, inner) in options.all_exports() {
        let Some(path) = path else { continue };
        let outer = options.all_exports().find(|(above, outer)| {
            let overlaps = outer.to.contains(inner.to.address) || inner.to.contains(outer.to.address);
            overlaps && !inner.overrides(outer) && above.is_none_or(|above| above.is_above(path))
        });

        if let Some((above, outer)) = outer {
            let above = above.map_or("the whole file system", ExportPath::as_str);
            notes.push(format!(
                "hosts in {} may mount {above}, and that narrower export also applies to them in {path}",
                outer.to
            ));
        }
    }
    notes.dedup();
    notes
}

impl AddExports {
    fn change(&self) -> Result<FsChange, Error> {
        let exports = self.exports();
        let Some(path) = self.directory.clone() else { return Ok(FsChange::Export(exports)) };

        let key = HandleKey { id: u64::from_le_bytes(random_bytes()?), secret: random_bytes()? };
        Ok(FsChange::ExportDirectory(ExportedDirectory { path, key, exports }))
    }

    fn exports(&self) -> Vec<Export> {
        let export = |&to| Export {
            to,
            read_only: self.read_only,
            no_root_squash: self.no_root_squash,
            look_up_groups: self.look_up_groups,
            any_port: self.any_port,
            unstable_writes: self.unstable_writes,
            delegations: self.delegations,
            no_delegations: self.no_delegations,
        };
        self.to.iter().map(export).collect()
    }

    fn describe(&self, file_system: &FsDetails) -> String {
        let mut networks = Vec::new();
        for export in self.exports() {
            networks.push(format!("{} ({})", export.to, export_flags(&export).join(", ")));
        }

        let subject = export_subject(&file_system.name, self.directory.as_ref());
        let mut text = format!("{subject} exported to {}", some_of(&networks));
        if let Some(commands) = file_system.mount_of(self.directory.as_ref()) {
            text += &format!(". On a client:\n  {}\nor, without locks:\n  {}", commands.nfs4, commands.nfs3);
        }
        text
    }
}

impl Operation for AddExports {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = FsDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        require(!self.to.is_empty(), "export to nobody", "give a network in to")?;
        let is_contradictory = self.delegations && self.no_delegations;
        require(!is_contradictory, "export both with and without delegations", "choose one of the two")?;

        let image = cluster.file_system(&self.name)?;
        let edit = Edit::FileSystem { image: image.id, change: self.change()? };
        validate_in_dry_run(cluster, context, &edit)?;

        let mut effects = Vec::new();
        for export in self.exports() {
            effects.push(format!(
                "hosts in {} may mount it: {}",
                export.to,
                export_flags(&export).join(", ")
            ));
        }
        let subject = export_subject(&self.name, self.directory.as_ref());
        let mut plan = Plan::with(format!("export {subject}"), effects);

        let options = cluster.options(image.id)?.fs;
        let beside = options.all_exports().filter(|(directory, _)| *directory == self.directory.as_ref());
        for (_, old) in beside.filter(|(_, old)| self.to.contains(&old.to) && !self.exports().contains(old)) {
            plan.extend([format!(
                "this replaces the export to {}, which has: {}",
                old.to,
                export_flags(old).join(", ")
            )]);
            plan.stake(old);
        }
        Ok(Planned::Proceed(image, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> ApplyResult<Self> {
        let options = cluster.change_file_system(image.id, self.change()?)?;
        let mut outcome = fs_outcome(cluster, image.id, |file_system| self.describe(file_system))?;

        let word = meta::txn::last_word(&outcome.reply.name);
        let mount = outcome.reply.mount_of(self.directory.as_ref());
        match mount {
            None => outcome.notes.push(format!(
                "`drystone serve` must run with NFS (`{START_SERVE}`); then `drystone fs exports {word}` shows the command that mounts it"
            )),
            Some(commands) if !commands.moves => {
                let note = "these clients wait while that host is down: `drystone cluster service-address` sets an address that moves";
                outcome.notes.push(note.to_owned());
            }
            Some(_) => {}
        }

        let is_local = self.to.iter().all(|network| network.address.is_loopback());
        if !is_local && mount.is_some_and(files::MountCommands::is_loopback) {
            outcome.notes.push(loopback_warning("the address of `drystone serve --nfs`"));
        }
        if is_local && !self.any_port {
            let note = "clients that run without root, such as nfs-ls, need `drystone fs export --any-port`";
            outcome.notes.push(note.to_owned());
        }

        outcome.notes.extend(shadowed_exports(&options));
        if options.stopped {
            outcome.notes.push(format!("it is stopped: see `drystone fs start {word}`"));
        }
        Ok(outcome)
    }
}

/// Ends exports of a file system.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveExports {
    /// Its name.
    pub name: String,
    /// The network of an export; may be repeated.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', required_unless_present = "all")]
    #[serde(default)]
    pub to: Vec<Network>,
    /// End exports of this directory.
    #[arg(long, value_name = "PATH")]
    pub directory: Option<ExportPath>,
    /// End all of them; unless a directory is named, also those of all directories.
    #[arg(long, conflicts_with = "to")]
    #[serde(default)]
    pub all: bool,
}

pub struct PlannedUnexport {
    image: Image,
    changes: Vec<FsChange>,
}

impl RemoveExports {
    fn ends(&self, path: Option<&ExportPath>, export: &Export) -> bool {
        if self.all && self.directory.is_none() {
            return true;
        }
        let is_named = self.all || self.to.iter().any(|network| is_same_network(export.to, *network));
        is_named && path == self.directory.as_ref()
    }

    fn check_exported(&self, options: &FsOptions) -> Result<(), Error> {
        let exports = options.exports_of(self.directory.as_ref());
        if let Some(path) = &self.directory
            && exports.is_empty()
        {
            return Err(Error::not_found("export", path));
        }

        for network in &self.to {
            if !exports.iter().any(|export| is_same_network(export.to, *network)) {
                return Err(Error::not_found("export", network));
            }
        }
        Ok(())
    }
}

impl Operation for RemoveExports {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = PlannedUnexport;
    type Reply = FsDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(self.to.is_empty() == self.all, "end exports", "give to or all")?;

        let image = cluster.file_system_to_change(&self.name)?;
        let options = cluster.options(image.id)?.fs;
        self.check_exported(&options)?;

        let ended: Vec<_> = options.all_exports().filter(|(path, export)| self.ends(*path, export)).collect();
        let mut changes = Vec::new();
        for group in ended.chunk_by(|(one, _), (other, _)| one == other) {
            let networks = group.iter().map(|(_, export)| export.to).collect();
            changes.push(match group.first().and_then(|(path, _)| *path) {
                Some(path) => FsChange::UnexportDirectory(path.clone(), networks),
                None => FsChange::Unexport(networks),
            });
        }

        let networks: Vec<_> = ended.into_iter().map(describe_export).collect();
        let what = format!("end the exports of {} to {}", display_name(&image.name), some_of(&networks));
        let plan =
            Plan::new(what, "mounts there get errors, unless another export has their hosts".to_owned());
        Ok(Planned::Confirm(PlannedUnexport { image, changes }, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        _: &dyn Context,
        PlannedUnexport { image, changes }: Self::Subject,
    ) -> ApplyResult<Self> {
        for change in changes {
            cluster.change_file_system(image.id, change)?;
        }
        let details = FsDetails::read(cluster, image.id)?;
        let remaining: Vec<_> = details.all_exports().map(describe_export).collect();

        let name = display_name(&image.name);
        let text = if remaining.is_empty() {
            format!("{name} is not exported")
        } else {
            format!("{name} stays exported to {}", some_of(&remaining))
        };
        Ok(Outcome::new(details, text))
    }
}

/// Sets the address that moves between services.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetAddress {
    /// A free IPv4 or IPv6 address in the services' network, with the length of its prefix; or `none`.
    #[arg(value_name = "ADDRESS/BITS|none")]
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "String")]
    pub address: Option<OrNone<Network>>,
}

/// Networks of one or two addresses have neither a network nor a broadcast address (RFC 3021).
fn is_network_or_broadcast(Network { address, bits, .. }: Network) -> bool {
    let std::net::IpAddr::V4(address) = address else { return false };
    let host_mask = u32::MAX.checked_shr(bits.into()).unwrap_or(0);
    host_mask > 1 && [0, host_mask].contains(&(address.to_bits() & host_mask))
}

/// Refuses an address that no service could add to its host.
fn check_address(cluster: &mut Cluster, network: Network, what: &str) -> Result<(), Error> {
    let address = network.address;
    if let std::net::IpAddr::V6(v6) = address
        && (v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some())
    {
        return Err(Error::refused(what, "it must not be link-local, or IPv4 in the form of IPv6"));
    }

    let nodes = cluster.list::<placement::Node>(placement::key::NODES)?;
    let is_taken = nodes.iter().any(|node| node.control.ip() == address);
    let is_reserved = address.is_unspecified() || address.is_multicast() || is_network_or_broadcast(network);
    require(
        !is_taken && !is_reserved,
        what,
        "it has to be a free address in the services' network, which no host has",
    )
}

impl Operation for SetAddress {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Option<Network>;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let OrNone(new) = *fields::given(&self.address, "address")?;
        let what = match new {
            Some(new) => format!("set the service address to {new}"),
            None => "remove the service address".to_owned(),
        };

        let mut effects = Vec::new();
        if let Some(new) = new {
            check_address(cluster, new, &what)?;
            effects.push("one service adds it to its host, unless another machine answers for it".to_owned());
        }
        if let Some(old) = cluster.value::<Network>(ADDRESS)?
            && new.is_none_or(|new| new.address != old.address)
        {
            effects.push(format!(
                "clients that have mounted from {} wait until they are mounted again",
                old.address
            ));
        }
        Ok(Planned::Confirm(new, Plan::with(what, effects)))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, new: Option<Network>) -> ApplyResult<Self> {
        cluster.apply("the service address", &[ADDRESS.to_owned()], |keys| set_address(keys, new))?;

        match new {
            Some(new) => done(format!("the service address is {new}")),
            None => done("there is no service address".to_owned()),
        }
    }
}
