//! An image's copy on another cluster is brought up to date.

use crate::stream::bandwidth::Bandwidth;
use crate::stream::parents::ancestors_to_send;
use crate::stream::remote::Route;
use crate::stream::replicate::{SendJob, SendReport, Transfer, replicate};
use crate::stream::retention::RetentionPolicy;
use crate::stream::settings;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::data::transfer::{DEFAULT_DEPTH, TransferOptions};
use admin_cluster::error::doing;
use admin_cluster::operation::fields::{self, DEPTH_MAX, OrNone, SecretText};
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Fields, Operation, Outcome, PlanResult, Planned, RequiredRole, done,
    require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteRate, ByteSize, Seconds};
use admin_cluster::{Error, copies};
use admin_operations::snapshot::Retention;
use clap::builder::Resettable;
use clap::{ArgGroup, Args};
use meta::txn::edit::Edit;
use meta::txn::some_of;
use placement::layers::ImageSettings;
use placement::{Image, ImageState};
use schemars::JsonSchema;
use serde::Deserialize;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::NamedTempFile;
use wire::ImageId;
use wire::access::Key;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<SendImage>("image/send").connecting_out().substituting(key_file_flag),
    Definition::of::<ForgetSends>("image/forget-sends").command("image send --forget"),
    Definition::of::<ApplySettings>("image/apply-settings").command("image apply-settings"),
];

/// Brings an image's copy on another cluster up to date. Over HTTP it takes an administrator's key.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[command(group = ArgGroup::new("route").required(true))]
#[command(mut_arg("keep", |keep| keep
    .requires(Resettable::<clap::Id>::Reset)
    .help("Keep this many of the newest snapshots; with --every, this many of that period")))]
pub struct SendImage {
    /// The image. With IMAGE@SNAPSHOT that snapshot is sent, and none is taken.
    #[arg(value_name = "IMAGE[@SNAPSHOT]")]
    pub image: String,
    /// Control address of any node of the target, or several separated by commas.
    #[arg(long, value_name = "HOST:PORT[,…]", group = "route")]
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "String")]
    pub to: Option<String>,
    /// The file with a key of the target, if that is closed. The source's key is never tried there.
    #[arg(long, value_name = "FILE", conflicts_with = "via")]
    #[serde(skip)]
    pub to_key_file: Option<std::path::PathBuf>,
    /// A key of the target, if that is closed.
    #[arg(skip)]
    pub to_key: Option<SecretText>,
    /// A shell command that runs its arguments on a host of the target, like 'ssh backup'.
    #[arg(long, value_name = "COMMAND", group = "route")]
    #[serde(skip)]
    pub via: Option<String>,
    /// The image's name on the target [default: the same].
    #[arg(long = "as", value_name = "NAME")]
    #[serde(rename = "as")]
    pub name: Option<String>,
    /// The pool of a new image on the target [default: the one with the name of the source's, or the only one].
    #[arg(short, long)]
    pub pool: Option<String>,
    /// The pool for the names of a new file system or store on the target [default: with the data].
    #[arg(long, value_name = "POOL")]
    pub names_pool: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    pub retention: Retention,
    /// Give up when no data has moved for this long [default: 15m].
    #[arg(long, value_name = "TIME")]
    pub timeout: Option<Seconds>,
    /// Have the target read all of the new backup, and repair what it has lost.
    #[arg(long)]
    #[serde(default)]
    pub verify: bool,
    /// Succeed even if the backup lacks data or names that the file system or store has lost.
    #[arg(long)]
    #[serde(default)]
    pub skip_lost: bool,
    /// Make the target's image equal to what is sent, and keep its present contents in a snapshot. A new image gets its settings.
    #[arg(long)]
    #[serde(default)]
    pub restore: bool,
    /// First send the snapshots that the image was cloned from, so that the copies share their blocks.
    #[arg(long, conflicts_with = "flatten")]
    #[serde(default)]
    pub parents: bool,
    /// Give the first copy of a clone all its data, even if the target has its parent.
    #[arg(long)]
    #[serde(default)]
    pub flatten: bool,
    /// Send at most this many bytes per second, like 200MiB [default: none].
    #[arg(long, value_name = "RATE|none")]
    pub bandwidth: Option<OrNone<ByteRate>>,
    /// Exempt the run from the image's I/O limits. This takes an administrator's key.
    #[arg(long)]
    #[serde(default)]
    pub ignore_limits: bool,
    /// Requests of 1 MiB in flight.
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    #[serde(skip, default = "fields::default_depth")]
    pub depth: u16,
    /// The request came as JSON, so it is a service that connects to the target on the caller's behalf.
    #[arg(skip)]
    #[serde(skip, default = "always")]
    pub is_delegated: bool,
}

fn always() -> bool {
    true
}

fn key_file_flag(fields: &Fields) -> Option<(&str, &str)> {
    fields.get("to_key")?.is_string().then_some(("to-key-file", "FILE"))
}

/// The receiver is a process of its own, which finds the target's key in a file.
fn write_key_file(text: &SecretText) -> Result<NamedTempFile, Error> {
    const WHAT: &str = "hand the target's key over";
    let key = text.0.parse::<Key>().map_err(|why| Error::refused("use to_key", why.to_string()))?;

    let mut file = NamedTempFile::new().map_err(doing(WHAT))?;
    file.write_all(key.reveal().as_bytes()).map_err(doing(WHAT))?;
    Ok(file)
}

pub struct PlannedSend {
    /// The runs for the image's ancestors, and last the one for the image.
    jobs: Vec<SendJob>,
    /// The jobs' route names this file, which is removed when it is dropped.
    _key_file: Option<NamedTempFile>,
}

impl SendImage {
    fn route(&self, key_file: Option<&NamedTempFile>) -> Result<Route, Error> {
        if let Some(command) = &self.via {
            return Ok(Route::Via(command.clone()));
        }

        let key_path = key_file.map(NamedTempFile::path).or(self.to_key_file.as_deref());
        Ok(Route::To(fields::given(&self.to, "to")?.clone(), key_path.map(PathBuf::from)))
    }

    /// Without `every`, `keep` counts the newest snapshots of any period.
    fn retention_policy(&self) -> Result<RetentionPolicy, Error> {
        let last = if self.retention.every.is_none() { self.retention.keep.unwrap_or(0) } else { 0 };
        Ok(RetentionPolicy { last, periods: self.retention.periods()? })
    }
}

impl Operation for SendImage {
    const ROLE: RequiredRole = RequiredRole::Reader;
    type Subject = PlannedSend;
    type Reply = SendReport;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        if self.is_delegated {
            RequiredRole::Administrator.check(cluster)?;
            admin_cluster::cluster::addresses(fields::given(&self.to, "to")?)?;
        }

        if self.ignore_limits {
            RequiredRole::Administrator.check(cluster)?;
        }
        let bytes_per_second = self.bandwidth.map_or(0, |limit| limit.or_zero(|rate| rate.0));
        require(
            !(self.parents && self.flatten),
            "send the parents of a flattened copy",
            "leave one of the two out",
        )?;

        let key_file = self.to_key.as_ref().map(write_key_file).transpose()?;
        let mut job = SendJob {
            pool: self.pool.clone(),
            names_pool: self.names_pool.clone(),
            keep: self.retention_policy()?,
            timeout: self.timeout.map_or(SendJob::DEFAULT_TIMEOUT, |timeout| Duration::from_secs(timeout.0)),
            verify: self.verify,
            dry_run: context.is_dry_run(),
            depth: self.depth,
            restore: self.restore,
            flatten: self.flatten,
            bandwidth: (bytes_per_second > 0).then(|| Bandwidth::new(bytes_per_second)),
            ignore_limits: self.ignore_limits,
            ..SendJob::new(&self.image, self.route(key_file.as_ref())?)
        };

        if let Some(name) = &self.name {
            let (source, _) = cluster.resolve(&self.image)?;
            let (pool, name) = cluster.new_image_like(&source, name, self.pool.as_deref())?;
            job.pool = pool.map(str::to_owned);
            job.name = Some(name.to_owned());
        }

        let what = format!("send {}", self.image);
        let mut jobs = if self.parents { jobs_of_ancestors(cluster, &job)? } else { Vec::new() };
        jobs.push(job);

        if context.is_dry_run() {
            // Only the target knows what it lacks, so the job itself makes the forecast.
            let forecast = run_jobs(cluster, context, &jobs)?;
            let plan = Plan::with(what, forecast.text.lines());
            return Ok(Planned::Finished(forecast, plan));
        }

        let send = PlannedSend { jobs, _key_file: key_file };
        if self.restore {
            let effect = "an image of that name on the target is overwritten, after its contents are kept in a snapshot";
            return Ok(Planned::Confirm(send, Plan::with(what, [effect])));
        }
        Ok(Planned::Proceed(send, Plan::with(what, ["the target gets what it lacks"])))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, send: PlannedSend) -> ApplyResult<Self> {
        let outcome = run_jobs(cluster, context, &send.jobs)?;

        // What can be read is worth saving, so the run ends first. But a script must not take it for a whole backup.
        if outcome.reply.is_incomplete && !self.skip_lost {
            let why = "all that can be read was sent, but the source has lost data or names. Repair it, or give --skip-lost";
            return Err(Error::refused(format!("make a whole backup of {}", self.image), why));
        }
        Ok(outcome)
    }
}

/// The runs that bring the target the snapshots which a job's image inherits from. They keep their names, and prune nothing.
fn jobs_of_ancestors(cluster: &mut Cluster, job: &SendJob) -> Result<Vec<SendJob>, Error> {
    let (image, _) = cluster.resolve(&job.spec)?;
    let jobs = ancestors_to_send(cluster, &image)?.into_iter().map(|(ancestor, snapshot)| SendJob {
        spec: format!("{}@{}", ancestor.name, snapshot.name),
        name: None,
        keep: RetentionPolicy::default(),
        restore: false,
        is_for_clone: true,
        ..job.clone()
    });
    Ok(jobs.collect())
}

/// Runs the jobs in order. The report is that of the last one, with the transfers and warnings of all.
fn run_jobs(
    cluster: &mut Cluster,
    context: &dyn Context,
    jobs: &[SendJob],
) -> Result<Outcome<SendReport>, Error> {
    let stop = context.stop()?;
    let mut report = SendReport::default();

    for job in jobs {
        let bar = context.bar("sending", Some(0));
        let options = TransferOptions { depth: job.depth.into(), ..TransferOptions::new(&bar, &stop) };
        let result = replicate(cluster, job, options);
        bar.report(ProgressEvent::End);

        let earlier = std::mem::replace(&mut report, result?);
        report.transfers.splice(..0, earlier.transfers);
        report.warnings.splice(..0, earlier.warnings);
        report.is_incomplete |= earlier.is_incomplete;
    }

    for warning in &report.warnings {
        context.note(&format!("warning: {warning}"));
    }

    let text = describe_report(&report);
    Ok(Outcome::new(report, text))
}

/// Forgets the failed runs of `image send`, so that `status` stops warning of a target that is no longer used.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ForgetSends {
    /// The image.
    pub image: String,
}

impl Operation for ForgetSends {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = ImageId;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image_to_change(&self.image)?;
        let what = format!("forget the failed backups of image {}", self.image);
        Ok(Planned::Confirm(image.id, Plan::with(what, ["no snapshot and no backup is removed"])))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: ImageId) -> ApplyResult<Self> {
        cluster.edit::<()>(Edit::ForgetSends { image })?;
        done(format!("the failed backups of image {} are forgotten", self.image))
    }
}

/// Puts the settings that a copy has brought from its source into effect: labels, schedule, limits, quota, exports, port and domains.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplySettings {
    /// The image, as fs/NAME or s3/NAME for a file system or a store.
    pub name: String,
}

impl Operation for ApplySettings {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image_to_change(&self.name)?;
        let what = format!("apply the settings of image {}", image.name);
        require(image.state() == ImageState::Ready, &what, &format!("it is {}", image.state()))?;

        let dormant = cluster.options(image.id)?.dormant.map(|dormant| describe_settings(&dormant));
        let effect = match dormant {
            Some(settings) => format!("it gets its source's {settings}, unless it has its own"),
            None => "it has no dormant settings".to_owned(),
        };
        Ok(Planned::Proceed(image, Plan::new(what, effect)))
    }

    fn check(&self, cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
        let edit = Edit::ApplySettings { image: image.id, name: image.name.clone() };
        cluster.dry_run::<Vec<String>>(edit).map(drop)
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, image: Image) -> ApplyResult<Self> {
        let Some(dormant) = cluster.options(image.id)?.dormant else {
            return done(format!("image {} has no dormant settings", image.name));
        };

        for warning in settings::apply(cluster, &image)? {
            context.note(&format!("warning: {warning}"));
        }
        done(format!("image {} has its source's {}", image.name, describe_settings(&dormant)))
    }
}

fn describe_settings(dormant: &ImageSettings) -> String {
    copies::names_in(dormant).join(", ")
}

fn describe_report(report: &SendReport) -> String {
    let send = if report.dry_run { "would send" } else { "sent" };
    let at_most = if report.dry_run { "at most " } else { "" };
    let remove = if report.dry_run { "would remove" } else { "removed" };
    let mut lines = Vec::new();

    for Transfer { image, snapshot, base, resumed_bytes, data_bytes } in &report.transfers {
        let rest = if *resumed_bytes > 0 { "the rest of " } else { "" };
        let since = match base {
            Some(base) => format!("since {base}"),
            None => "in full".to_owned(),
        };
        let size = ByteSize(*data_bytes);
        lines.push(format!("{send} {rest}{image}@{snapshot} {since}: {at_most}{size}"));
    }

    if lines.is_empty() {
        lines.push("the target has that snapshot already".to_owned());
    }

    if let Some(name) = &report.kept_as {
        lines.push(format!("the target's former contents are kept as {}@{name}", report.target));
    }
    for (side, names) in [("source", &report.pruned_source), ("target", &report.pruned_target)] {
        if !names.is_empty() {
            lines.push(format!("{remove} from the {side}: {}", some_of(names)));
        }
    }
    if report.dry_run {
        lines.push("dry run: nothing was changed".to_owned());
    }
    lines.join("\n")
}
