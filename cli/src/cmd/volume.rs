//! What `fs` and `s3` have in common: their clones and names are those of their images, and both are checked.

use super::{Columns, Consent, Global, Table, or_dash, or_unknown};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::family::{ImageDetails, ScheduleRule};
use admin_cluster::files::{
    FsDetails, ImageAttributes, StoreDetails, VolumeState, VolumeStatus, volume_image_name,
};
use admin_cluster::operation::{Operation, Outcome, fields};
use admin_cluster::units::ByteSize;
use admin_operations::object_lock::LockOverride;
use admin_operations::{clone, image};
use admin_volumes::check::{CheckedStore, VolumeCheck};
use meta::txn::counted;
use placement::files::Kind;

/// A command about volumes of one kind.
pub(super) struct Volumes<'a> {
    pub global: &'a Global,
    pub cluster: &'a mut Cluster,
    pub kind: Kind,
}

impl Volumes<'_> {
    /// Prints the outcome of an operation on an image as that of a volume.
    fn report(self, outcome: Option<Outcome<ImageDetails>>) -> Result<(), Error> {
        let Some(Outcome { reply, text, .. }) = outcome else { return Ok(()) };
        if self.kind != Kind::Store {
            return self.global.either(&FsDetails::read(self.cluster, reply.image.id)?, &text);
        }

        let store = StoreDetails::read(self.cluster, reply.image.id)?;
        self.global.either(&store, &text)?;
        self.global.remark(store.obstacle());
        Ok(())
    }

    pub fn rename(self, change: WithConsent<RenameArgs>) -> Result<(), Error> {
        let rename = image::Rename {
            name: self.cluster.volume(self.kind, &change.request.name)?.name,
            new_name: volume_image_name(self.kind, &change.request.new_name),
            force: false,
        };

        let outcome = rename.run(self.cluster, &self.global.asking(change.consent))?;
        self.report(outcome)
    }

    pub fn remove(self, name: &str, force: bool, locks: LockOverride, consent: Consent) -> Result<(), Error> {
        let name = self.cluster.volume(self.kind, name)?.name;
        self.global.asking(consent).perform(self.cluster, image::Remove { name, force, locks })
    }

    pub fn clone_to(self, change: WithConsent<CloneArgs>) -> Result<(), Error> {
        let CloneArgs { snapshot, new_name, pool, names_pool, labels } = change.request;
        let to = clone::Destination {
            name: volume_image_name(self.kind, &new_name),
            pool,
            names_pool,
            size: None,
            labels,
        };
        let snapshot = self.cluster.volume_spec(self.kind, &snapshot)?;

        let outcome =
            clone::Create { snapshot, to }.run(self.cluster, &self.global.asking(change.consent))?;
        self.report(outcome)
    }

    pub fn check(self, request: &VolumeCheck, consent: Consent) -> Result<(), Error> {
        let Some(found) = request.run(self.cluster, &self.global.asking(consent))? else {
            return Ok(());
        };

        let name = &request.name;
        let used = ByteSize(found.used_bytes);
        let leaked = ByteSize(found.leaked_bytes);
        let (thing, holders) = if self.kind == Kind::Store {
            ("object", counted(found.directories, "bucket", "buckets"))
        } else {
            ("file", counted(found.directories, "directory", "directories"))
        };
        let things = counted(found.files, thing, &format!("{thing}s"));
        let verdict = if found.problems.is_empty() { "no problems" } else { "PROBLEMS:" };
        let mut lines = vec![format!("{name}: {things}, {holders}, {used}; {verdict}")];
        lines.extend(
            found
                .problems
                .iter()
                .map(|problem| format!("  - {}", admin_reports::audit::escape_controls(problem))),
        );
        for damaged in &found.damaged {
            lines.push(format!("      {}", admin_reports::audit::escape_controls(&damaged.to_string())));
        }
        for path in &found.possibly_stale {
            lines.push(format!(
                "warning: {} may have earlier contents",
                admin_reports::audit::escape_controls(path)
            ));
        }
        lines.extend(
            found
                .warnings
                .iter()
                .map(|warning| format!("warning: {}", admin_reports::audit::escape_controls(warning))),
        );

        let fate = if found.freed { "were freed" } else { "can be freed with --free" };
        if found.leaked_bytes > 0 {
            lines.push(format!("{leaked} that no {thing} has {fate}"));
        }

        match self.kind {
            Kind::Store => self.global.either(&CheckedStore::from(&found), &lines.join("\n"))?,
            _ => self.global.either(&found, &lines.join("\n"))?,
        }
        found.verdict(self.kind, name)
    }
}

/// A new name.
#[derive(clap::Args, Debug)]
pub struct RenameArgs {
    /// Its name
    pub(super) name: String,
    /// Its new name
    pub(super) new_name: String,
}

/// The clone of a volume, which has no size.
#[derive(clap::Args, Debug)]
pub struct CloneArgs {
    /// The snapshot
    #[arg(value_name = "NAME@SNAPSHOT")]
    snapshot: String,
    /// The name of the clone
    new_name: String,
    /// The pool it lives in [default: that of the source]
    #[arg(short, long)]
    pool: Option<String>,
    /// The pool for its names [default: the source's names pool, if it has one]
    #[arg(long, value_name = "POOL")]
    names_pool: Option<String>,
    /// Give it a label; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = fields::parse_label)]
    labels: Vec<(String, String)>,
}

/// A volume's name, its status, the bytes that it uses, and its quota of them.
type Row<'a> = (&'a str, &'a VolumeStatus, Option<u64>, Option<u64>);

/// The leader's host. A volume that is served without one gets its leader on demand.
fn leader_of(status: &VolumeStatus) -> Option<&str> {
    status.leader.as_deref().or((status.state == VolumeState::Served).then_some("(idle)"))
}

/// The columns with which `fs ls` and `s3 ls` begin.
pub(super) fn columns<T>(all: &[T], of: fn(&T) -> Row<'_>) -> Columns<'_, T> {
    Table::of(all)
        .with("NAME", |line| of(line).0)
        .with("POOL", |line| &of(line).1.pool_name)
        .with("STATE", |line| of(line).1.describe_state())
        .with("LEADER", |line| or_dash(leader_of(of(line).1)))
        .with(">USED", |line| or_unknown(of(line).2.map(ByteSize)))
        .with(">QUOTA", |line| or_dash(of(line).3.map(ByteSize)))
}

/// The lines with which `fs info` and `s3 info` begin. `why` follows the state; `settings` and `used` are each kind's own.
pub(super) fn info_lines(
    (kind, name): (Kind, &str),
    (status, image): (&VolumeStatus, &ImageAttributes),
    why: &str,
    settings: &[String],
    used: Option<String>,
) -> Vec<String> {
    let names = status.names_pool_name.as_ref().map(|pool| format!(", names in pool {pool}"));
    let why = if status.closed { ": its tenant is suspended or removed" } else { why };
    let mut lines = vec![
        format!("name      {name}"),
        format!("image     {} (number {})", kind.image_name(name), status.id),
        format!("pool      {}{}", status.pool_name, names.unwrap_or_default()),
        format!("state     {}{why}", status.describe_state()),
        format!("created   {}", meta::date::date(image.created_ms)),
    ];
    lines.extend_from_slice(settings);
    lines.push(format!("snapshots {}", image.snapshot_count));
    lines.extend(used.map(|used| format!("used      {used}")));
    lines.extend(leader_of(status).map(|host| format!("leader    {host}")));
    lines.extend(image.parent.iter().map(|parent| format!("parent    {parent}")));
    if !image.schedule.is_empty() {
        lines.push(format!("schedule  {}", ScheduleRule::describe_all(&image.schedule)));
    }

    lines.extend(image.labels.iter().map(|(key, value)| format!("label     {key}={value}")));
    lines
}
