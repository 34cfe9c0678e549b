//! Images are made, named, labelled, limited and removed.

use crate::key::tenant::warn_if_inaccessible;
use crate::object_lock::LockOverride;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Bar, Context, ProgressEvent};
use admin_cluster::data::transfer::{self, TransferOptions};
use admin_cluster::family::{CloneGraph, ImageDetails, SnapshotDetails};
use admin_cluster::files::{self, display_name};
use admin_cluster::operation::fields::OrNone;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, Removal, RequiredRole, done,
    fields, image_outcome, removed, require, validate_in_dry_run,
};
use admin_cluster::plan::Plan;
use admin_cluster::quotas::describe_limits;
use admin_cluster::units::{Burst, ByteRate, ByteSize, Count, Seconds, typed};
use admin_cluster::{Error, users};
use clap::Args;
use client::OpenMode;
use meta::txn::edit::Edit;
use meta::txn::{counted, images, some_of};
use placement::files::{Kind, is_volume};
use placement::layers::ImageOptions;
use placement::{Hold, Image, ImageState, Successor, key};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::deadline::Deadline;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("image/create"),
    Definition::of::<Rename>("image/rename"),
    Definition::of::<Label>("image/label"),
    Definition::of::<Limit>("image/set"),
    Definition::of::<Admit>("image/admit").command("attach admit"),
    Definition::of::<Remove>("image/rm"),
];

/// How long `rm` erases by itself, so that the space of an ordinary image is free when it returns. The cluster does the rest.
const ERASE_LIMIT: Duration = Duration::from_secs(5);
/// What it erases between two checks of the clock.
const ERASE_STEP_BYTES: u64 = 1 << 30;

/// How long a migration may take to begin.
const ADMIT_MINUTES_DEFAULT: u64 = 60;
const ADMIT_MINUTES_MAX: u64 = 7 * 24 * 60;
const ADMIT_MAX_S: u64 = ADMIT_MINUTES_MAX * 60;

fn default_minutes() -> u64 {
    ADMIT_MINUTES_DEFAULT
}

/// Makes an image of zeroes.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// Its name. The command also takes POOL/NAME.
    pub name: String,
    /// The pool it lives in [default: the only one].
    #[arg(short, long)]
    pub pool: Option<String>,
    /// Its size, like 100GiB or 1.5T; units are binary (1G = 1GB = 1GiB). Rounded up to 4096 bytes unless it is a multiple of 512.
    #[arg(short, long)]
    pub size: ByteSize,
    /// Labels to give it; the flag may be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = fields::parse_label)]
    #[serde(default, deserialize_with = "typed::pairs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub labels: Vec<(String, String)>,
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Edit;
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let pool = cluster.pool_or_only(self.pool.as_deref(), &format!("make image {}", self.name))?;
        let size = self.size.for_image();
        let edit = Edit::Create {
            pool: pool.clone(),
            name: self.name.clone(),
            size_bytes: size.0,
            labels: self.labels.clone(),
        };
        validate_in_dry_run(cluster, context, &edit)?;

        let what = format!("create image {} of {size} in pool {pool}", self.name);
        let plan = Plan::with(what, ["it reads as zeroes, and takes no space until it is written"]);
        Ok(Planned::Proceed(edit, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, edit: Edit) -> ApplyResult<Self> {
        let Image { id, .. } = cluster.edit(edit)?;

        let size = self.size.for_image().exact();
        image_outcome(cluster, id, format!("image {} created: number {id}, {size}", self.name))
    }
}

/// Gives an image another name.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    /// Its name.
    pub name: String,
    /// Its new name.
    pub new_name: String,
    /// Rename it even while it is open: its users continue, but one that reconnects asks for the old name.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
}

impl Operation for Rename {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image_to_change(&self.name)?;
        let new_name = cluster.name_in_pool_of(&image, &self.new_name)?;

        let what = format!("rename {} to {new_name}", display_name(&self.name));
        let plan = Plan::with(what, ["keys have their rights by names, so others may be able to use it"]);
        Ok(Planned::Proceed(image, plan))
    }

    fn check(&self, cluster: &mut Cluster, image: &Self::Subject) -> Result<(), Error> {
        // The users of a volume go by its number.
        if !self.force && !is_volume(&image.name) {
            users::check_unused(cluster, image, &format!("rename image {}", self.name))?;
        }

        let name = cluster.name_in_pool_of(image, &self.new_name)?.to_owned();
        cluster.dry_run(Edit::Rename { image: image.id, name })
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, image: Image) -> ApplyResult<Self> {
        let id = image.id;
        let new_name = cluster.name_in_pool_of(&image, &self.new_name)?;
        cluster.edit::<()>(Edit::Rename { image: id, name: new_name.to_owned() })?;
        warn_if_inaccessible(cluster, context, id, new_name);

        let text = format!("{} is now {}", display_name(&self.name), files::strip_volume_prefix(new_name));
        image_outcome(cluster, id, text)
    }
}

/// Sets and removes labels, and replies with all of them.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Label {
    /// The image.
    pub name: String,
    /// Labels to set.
    #[arg(value_name = "KEY=VALUE", value_parser = fields::parse_label)]
    #[serde(default, deserialize_with = "typed::pairs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub set: Vec<(String, String)>,
    /// Remove a label; may be repeated.
    #[arg(long, value_name = "KEY")]
    #[serde(default)]
    pub remove: Vec<String>,
}

impl Operation for Label {
    const ROLE: RequiredRole = RequiredRole::Anyone;
    type Subject = Edit;
    type Reply = BTreeMap<String, String>;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image(&self.name)?.id;
        let edit = Edit::Label { image, set: self.set.clone(), remove: self.remove.clone() };
        let is_query = self.set.is_empty() && self.remove.is_empty();
        let options = if is_query { cluster.options(image)? } else { cluster.dry_run(edit.clone())? };

        let effect = format!("its labels from now on: {}", some_of(&label_lines(&options)));
        let plan = Plan::new(format!("label {}", display_name(&self.name)), effect);
        if is_query {
            return Ok(Planned::Finished(labels_outcome(options), plan));
        }
        Ok(Planned::Proceed(edit, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, edit: Edit) -> ApplyResult<Self> {
        Ok(labels_outcome(cluster.edit(edit)?))
    }
}

fn label_lines(options: &ImageOptions) -> Vec<String> {
    options.labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
}

fn labels_outcome(options: ImageOptions) -> Outcome<BTreeMap<String, String>> {
    let text = label_lines(&options).join("\n");
    Outcome::new(options.labels, text)
}

/// Limits what each client may do with an image. `none` or 0 removes a limit.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Limit {
    /// Its name.
    pub name: String,
    /// Operations per second, or `none`.
    #[arg(long, value_name = "N|none", required_unless_present_any = ["bandwidth", "burst"])]
    pub iops: Option<OrNone<Count>>,
    /// Bytes per second, like 200MiB, or `none`.
    #[arg(long, value_name = "RATE|none")]
    pub bandwidth: Option<OrNone<ByteRate>>,
    /// After a pause, both limits' allowance for this long may be used at once, like 10s.
    #[arg(long, value_name = "TIME")]
    pub burst: Option<Burst>,
}

impl Operation for Limit {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Edit;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let has_limit = self.iops.is_some() || self.bandwidth.is_some() || self.burst.is_some();
        require(has_limit, "limit an image", "give iops, bandwidth or burst")?;

        let image = cluster.image(&self.name)?;
        let edit = Edit::Limit {
            image: image.id,
            name: image.name,
            iops: self.iops.map(|iops| iops.or_zero(|count| count.0)),
            bytes_per_second: self.bandwidth.map(|bandwidth| bandwidth.or_zero(|rate| rate.0)),
            burst_s: self.burst.map(|burst| burst.0),
        };
        let after: Image = cluster.dry_run(edit.clone())?;

        let effect = format!("for each client from now on: {}", describe_limits(&after.limits));
        Ok(Planned::Proceed(edit, Plan::new(format!("limit image {}", self.name), effect)))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, edit: Edit) -> ApplyResult<Self> {
        let image: Image = cluster.edit(edit)?;
        done(format!("image {}: {}", self.name, describe_limits(&image.limits)))
    }
}

/// Lets a host attach an image beside its holder, for a live migration. It has the image with its first write.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Admit {
    /// The image's name.
    #[arg(value_name = "IMAGE")]
    pub name: String,
    /// The destination's host name, as `hostname` prints it there [the command's default: this host].
    #[arg(long)]
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "String")]
    pub host: Option<String>,
    /// How long the migration may take to begin writing there [default: 1h].
    #[arg(long, value_name = "TIME", value_parser = Seconds::at_most::<ADMIT_MAX_S>)]
    #[serde(skip)]
    pub expires: Option<Seconds>,
    /// How long the migration may take to begin writing there.
    #[arg(skip = ADMIT_MINUTES_DEFAULT)]
    #[serde(default = "default_minutes")]
    pub minutes: u64,
}

impl Admit {
    fn lifetime(&self) -> Seconds {
        self.expires.unwrap_or(Seconds(self.minutes.saturating_mul(60)))
    }
}

impl Operation for Admit {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = Image;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(
            (1..=ADMIT_MINUTES_MAX).contains(&self.minutes),
            "admit a host",
            "give from a minute to a week",
        )?;
        let image = cluster.image_to_change(&self.name)?;
        files::check_disk(&image.name, "attach")?;

        let what = format!("admit host {} to image {}", fields::given(&self.host, "host")?, self.name);
        let effect = format!(
            "it has the image with its first write within {}, and the present holder is fenced then",
            self.lifetime()
        );
        Ok(Planned::Proceed(image, Plan::new(what, effect)))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> ApplyResult<Self> {
        let host = fields::given(&self.host, "host")?;
        let holder = cluster.value::<Hold>(&key::hold(image.id))?.filter(|hold| !hold.free);

        // The host is admitted even without a holder: a source that has not written since its own migration holds nothing yet.
        let now = cluster.clock()?;
        let lasts_ms = self.lifetime().0.saturating_mul(1000);
        let successor = Successor {
            host: host.clone(),
            until_ms: now.date_ms.saturating_add(lasts_ms),
            lasts_ms: Some(lasts_ms),
        };

        cluster.edit::<()>(Edit::Admit { image: image.id, successor })?;

        let Some(holder) = holder else {
            return done(format!("{}: nobody has it, so any host can attach it", image.name));
        };
        let current_host = holder.program.host;
        done(format!(
            "{}: host {host} has it with its first write there, and until then {current_host}",
            image.name
        ))
    }
}

/// Removes an image with its snapshots.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its name.
    pub name: String,
    /// Remove it even while somebody has it open: whoever uses it gets errors.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub locks: LockOverride,
}

impl Remove {
    fn what(&self) -> String {
        format!("remove {}", display_name(&self.name))
    }
}

pub struct ImageRemoval {
    pub(crate) image: Image,
    /// The snapshots that stay for their clones.
    hidden: Vec<SnapshotDetails>,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = ImageRemoval;
    type Reply = Removal;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let name = &self.name;
        let image = cluster.image_to_change(name)?;
        let kind = cluster.kind_of(&image)?;
        let contents = match kind {
            Some(Kind::Store) => "buckets, objects and access keys".into(),
            Some(_) => "files".into(),
            None => ByteSize(image.size_bytes).to_string(),
        };

        let effect = format!("all of its {contents} are destroyed at once; that cannot be undone");
        let mut plan = Plan::new(self.what(), effect);
        self.locks.check(cluster, &image, None, &plan.what)?;

        let keys = cluster.keys(&images::reads_remove(image.id))?;
        // A removal that would be refused fails before the confirmation.
        images::remove(&keys, image.id)?;

        let snapshots = keys.all(placement::layers::SNAPSHOTS)?;
        stake_snapshots(&mut plan, &snapshots);

        let mut hidden = Vec::new();
        if !snapshots.is_empty() {
            hidden = CloneGraph::read_for(cluster, &snapshots)?.retained_by_clones(&snapshots);
            plan.effects
                .push(format!("its {} with it", counted(snapshots.len(), "snapshot goes", "snapshots go")));
            plan.effects.extend(hidden.iter().map(SnapshotDetails::retention_note));
            if cluster.is_restricted()? {
                plan.extend(["a snapshot that another key has cloned stays for that clone, and still counts for your quota"]);
            }
        }
        Ok(Planned::Confirm(ImageRemoval { image, hidden }, plan))
    }

    fn check(&self, cluster: &mut Cluster, ImageRemoval { image, .. }: &Self::Subject) -> Result<(), Error> {
        // Once a removal has begun, the users of the image know of it already.
        if self.force || image.state() == ImageState::Removing {
            return Ok(());
        }
        files::check_removable(cluster, image, &self.what())
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        subject: Self::Subject,
    ) -> ApplyResult<Self> {
        let ImageRemoval { image, hidden } = subject;
        let bar = context.image_bar("removing", image.size_bytes);
        let stop = context.stop()?;

        let remove = |cluster: &mut Cluster| erase(cluster, &image, TransferOptions::new(&bar, &stop));
        let is_erased = if self.force {
            remove(cluster)?
        } else {
            files::with_volume_stopped(cluster, &image, &self.what(), remove)?
        };
        bar.report(ProgressEvent::End);

        if !is_erased && context.has_reader() {
            context.note("its space is freed in the background: see `drystone tasks`");
        }
        removed(format!("{} removed", display_name(&self.name)), hidden)
    }
}

/// Schedules and exports take snapshots by themselves, so only the others make a plan out of date.
fn stake_snapshots(plan: &mut Plan, snapshots: &[placement::layers::Snapshot]) {
    for snapshot in snapshots.iter().filter(|it| !it.hidden && !it.temporary && it.period_s.is_none()) {
        plan.stake(snapshot.lineage.layer);
    }
}

/// Removes an image, and returns whether all of its data is erased already. The record goes first, so that primaries refuse late
/// writes. A restricted key leaves erasing to the cluster, and so does a volume, which has too many addresses to walk through.
pub fn erase(cluster: &mut Cluster, image: &Image, options: TransferOptions<'_>) -> Result<bool, Error> {
    if image.state() == ImageState::Damaged || cluster.is_restricted()? || cluster.kind_of(image)?.is_some() {
        cluster.remove_image(image)?;
        return Ok(false);
    }

    let open = cluster.open_exactly(image, OpenMode::Removal)?;
    let pgs: Vec<placement::PgRecord> = cluster.list(&placement::key::pgs_of(image.pool))?;
    cluster.remove_image(image)?;

    // Only now can it get no more snapshots. Which layers clones need is for the primaries to say.
    let has_layers = cluster.layers(image.id)?.is_some();
    let lacks_primary = pgs.iter().any(|record| record.primary_session.is_none());
    if has_layers || lacks_primary {
        return Ok(false);
    }

    let deadline = Deadline::after(ERASE_LIMIT);
    let bar = Bar::hidden();
    let step_options = TransferOptions { timeout: Some(ERASE_LIMIT), bar: &bar, ..options };

    for from in (0..open.size_bytes).step_by(ERASE_STEP_BYTES as usize) {
        options.bar.report(ProgressEvent::Position(from));
        let to = open.size_bytes.min(from + ERASE_STEP_BYTES);

        // A failure is not an error, as the cluster erases whatever is left.
        if deadline.passed() || transfer::wipe(cluster, open, from, to, step_options).is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}
