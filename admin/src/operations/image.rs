//! Images are made, named, labelled, limited and removed.

use super::{Applied, Next, Operation, Outcome, Planned, done, removed, require, shown};
use crate::cluster::Cluster;
use crate::context::{Bar, Context, Step};
use crate::data::transfer::{self, Pace};
use crate::family::{Family, ShownSnapshot};
use crate::files::{self, called};
use crate::plan::{Plan, warning};
use crate::state::ClusterState;
use crate::units::{ByteSize, typed};
use crate::{Error, users};
use client::OpenMode;
use meta::txn::edit::Edit;
use meta::txn::images;
use placement::files::{Kind, is_volume};
use placement::layers::ImageOptions;
use placement::{Hold, Image, ImageState, Limits, Successor, key};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::deadline::Deadline;

/// How long `rm` erases by itself, so that the space of an ordinary image is free when it returns. The cluster does the rest.
const ERASE_LIMIT: Duration = Duration::from_secs(5);
/// What it erases between two checks of the clock.
const ERASE_STEP_BYTES: u64 = 1 << 30;

/// The longest burst, in seconds.
pub const BURST_MAX_S: u32 = 3600;
/// How long a migration may take to begin, in minutes: by default, and at most.
pub const ADMIT_MINUTES: (u64, u64) = (60, 7 * 24 * 60);

fn usual_minutes() -> u64 {
    ADMIT_MINUTES.0
}

/// Makes an image of zeroes.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// Its name.
    pub name: String,
    /// Its pool.
    pub pool: String,
    /// Its size, which may be rounded up.
    pub size: ByteSize,
    /// Its labels.
    #[serde(default, deserialize_with = "typed::pairs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub labels: Vec<(String, String)>,
}

impl Create {
    pub(super) fn edit(&self) -> Edit {
        let (pool, name, labels) = (self.pool.clone(), self.name.clone(), self.labels.clone());
        Edit::Create { pool, name, size_bytes: self.size.for_image().0, labels }
    }
}

impl Operation for Create {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        Ok(Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let (name, size) = (&self.name, self.size.for_image());
        let Image { id, .. } = cluster.edit(self.edit())?;
        shown(cluster, id, format!("image {name} created: number {id}, {}", size.exact()))
    }
}

/// Gives an image another name.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    /// Its name.
    pub name: String,
    /// Its new name.
    pub new_name: String,
    /// Also while it is open.
    #[serde(default)]
    pub force: bool,
}

impl Operation for Rename {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        cluster.image_to_change(&self.name).map(Next::Apply)
    }

    fn check(&self, cluster: &mut Cluster, image: &Self::Subject) -> Result<(), Error> {
        let what = format!("rename image {}", self.name);
        // The users of a volume go by its number.
        if self.force || is_volume(&image.name) { Ok(()) } else { users::check_unused(cluster, image, &what) }
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let (id, new_name) = (image.id, cluster.name_in_pool_of(&image, &self.new_name)?);
        cluster.edit::<()>(Edit::Rename { image: id, name: new_name.to_owned() })?;
        shown(cluster, id, format!("{} is now {}", called(&self.name), files::own_name(new_name)))
    }
}

/// Sets and removes labels, and replies with all of them.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Label {
    /// The image.
    pub name: String,
    /// Keys and values to set.
    #[serde(default, deserialize_with = "typed::pairs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub set: Vec<(String, String)>,
    /// Keys to remove.
    #[serde(default)]
    pub remove: Vec<String>,
}

impl Operation for Label {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        cluster.image(&self.name).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let options: ImageOptions = match self.set.is_empty() && self.remove.is_empty() {
            true => cluster.options(image.id)?,
            false => cluster.edit(Edit::Label {
                image: image.id,
                set: self.set.clone(),
                remove: self.remove.clone(),
            })?,
        };
        let lines: Vec<String> = options.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        Ok(Outcome::new(options.labels, lines.join("\n")))
    }
}

/// Limits what each client may do with an image. `None` leaves a limit as it is, and 0 removes it.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Limit {
    /// The image.
    pub name: String,
    /// Operations per second.
    pub iops: Option<u64>,
    /// Bytes per second.
    pub bandwidth: Option<ByteSize>,
    /// Seconds' worth of both that may be used at once.
    pub burst: Option<u32>,
}

impl Limit {
    pub(super) fn edit(&self, Image { id: image, name, .. }: Image) -> Edit {
        let bytes_per_second = self.bandwidth.map(|bandwidth| bandwidth.0);
        Edit::Limit { image, name, iops: self.iops, bytes_per_second, burst_s: self.burst }
    }
}

impl Operation for Limit {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let (what, is_given) =
            ("limit an image", self.iops.is_some() || self.bandwidth.is_some() || self.burst.is_some());
        require(is_given, what, "give iops, bandwidth or burst")?;
        require(
            self.burst.is_none_or(|burst| (1..=BURST_MAX_S).contains(&burst)),
            what,
            "a burst lasts from a second to an hour",
        )?;
        cluster.image(&self.name).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let image: Image = cluster.edit(self.edit(image))?;
        done(format!("image {}: {}", self.name, in_words(&image.limits)))
    }
}

/// What limits say, for a person.
pub fn in_words(limits: &Limits) -> String {
    let mut words = Vec::new();
    if limits.iops > 0 {
        words.push(format!("{} operations/s", limits.iops));
    }
    if limits.bytes_per_second > 0 {
        words.push(format!("{}/s", ByteSize(limits.bytes_per_second)));
    }
    match limits.burst_s.max(1) {
        _ if words.is_empty() => return "no limits".to_owned(),
        1 => {}
        seconds => words.push(format!("bursts of {seconds} s")),
    }
    words.join(", ")
}

/// Lets a host attach an image beside its holder, for a live migration. It has the image with its first write.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Admit {
    /// The image.
    pub name: String,
    /// The destination's host name.
    pub host: String,
    /// How long the migration may take to begin writing there.
    #[serde(default = "usual_minutes")]
    pub minutes: u64,
}

impl Operation for Admit {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        require(
            (1..=ADMIT_MINUTES.1).contains(&self.minutes),
            "admit a host",
            "give from a minute to a week",
        )?;
        let image = cluster.image_to_change(&self.name)?;
        files::check_disk(&image.name, "attach").map(|()| Next::Apply(image))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let host = &self.host;
        let holder = cluster.value::<Hold>(&key::hold(image.id))?.filter(|hold| !hold.free);
        // Also without a holder: a source that has not written since its own migration holds nothing yet.
        let (now, lasts_ms) = (cluster.clock()?, self.minutes.saturating_mul(60_000));
        let successor = Successor {
            host: host.clone(),
            until_ms: now.date_ms.saturating_add(lasts_ms),
            lasts_ms: now.counts_down.then_some(lasts_ms),
        };
        cluster.edit::<()>(Edit::Admit { image: image.id, successor })?;
        done(match holder.map(|holder| holder.program.host) {
            Some(now) => {
                format!("{}: host {host} has it with its first write there, and until then {now}", image.name)
            }
            None => format!("{}: nobody has it, so any host can attach it", image.name),
        })
    }
}

/// Removes an image with its snapshots. The record goes first, so that primaries refuse late writes; then the data is erased.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its name.
    pub name: String,
    /// Also while it is open.
    #[serde(default)]
    pub force: bool,
}

impl Remove {
    fn what(&self) -> String {
        format!("remove {}", called(&self.name))
    }
}

impl Operation for Remove {
    type Subject = (Image, Vec<ShownSnapshot>);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let name = &self.name;
        let image = cluster.image_to_change(name)?;
        let kind = cluster.kind_of(&image)?;
        let all = match kind {
            Some(Kind::Store) => "buckets, objects and access keys".into(),
            Some(_) => "files".into(),
            None => ByteSize(image.size_bytes).to_string(),
        };
        let effect = format!("all of its {all} are destroyed at once; that cannot be undone");
        let mut plan = Plan::new(self.what(), effect);
        plan.extend((kind == Some(Kind::Store)).then(|| warning(files::OVERRIDES_LOCK)));
        let keys = cluster.keys(&images::reads_remove(image.id))?;
        // What would be refused is not asked about.
        images::remove(&keys, image.id)?;
        let (snapshots, mut hidden) = (keys.all(placement::layers::SNAPSHOTS)?, Vec::new());
        if !snapshots.is_empty() {
            hidden = Family::read(cluster)?.staying(&snapshots);
            plan.effects.push(format!("its {} snapshot(s) go with it", snapshots.len()));
            plan.effects.extend(hidden.iter().map(ShownSnapshot::stays));
        }
        Ok(Next::Ask((image, hidden), plan))
    }

    fn check(&self, cluster: &mut Cluster, (image, _): &Self::Subject) -> Result<(), Error> {
        // Of an image whose removal has begun its users know already.
        if self.force || image.state() == ImageState::Removing {
            return Ok(());
        }
        files::check_removable(cluster, image, &self.what())
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let (image, hidden) = subject;
        let bar = context.image_bar("removing", image.size_bytes);
        let stop = context.stop()?;
        let remove = |cluster: &mut Cluster| erase(cluster, &image, Pace::new(&bar, &stop));
        let is_erased = files::without_services(cluster, &image, (&self.what(), self.force), remove)?;
        bar.tell(Step::End);
        if !is_erased && context.has_reader() {
            context.note("its space is freed in the background: see `drystone tasks`");
        }
        removed(format!("{} removed", called(&self.name)), hidden)
    }
}

/// Removes an image; whether all of its data is erased already. A restricted key leaves that to the cluster, and so does
/// a volume, which has too many addresses to walk through.
pub(super) fn erase(cluster: &mut Cluster, image: &Image, pace: Pace<'_>) -> Result<bool, Error> {
    if image.state() == ImageState::Damaged || cluster.is_restricted()? || cluster.kind_of(image)?.is_some() {
        return cluster.forget_image(image).map(|()| false);
    }
    let open = cluster.open_exactly(image, OpenMode::Removal)?;
    let current = ClusterState::read(cluster)?;
    cluster.forget_image(image)?;
    // Only now can it get no more snapshots. Which layers clones need is for the primaries to say.
    if cluster.layers(image.id)?.is_some()
        || current.records().any(|(pg, record)| pg.pool == image.pool && record.primary_session.is_none())
    {
        return Ok(false);
    }
    let (deadline, bar) = (Deadline::after(ERASE_LIMIT), Bar::hidden());
    let step = Pace { patience: Some(ERASE_LIMIT), bar: &bar, ..pace };
    Ok((0..open.size_bytes).step_by(ERASE_STEP_BYTES as usize).all(|from| {
        pace.bar.tell(Step::Position(from));
        !deadline.passed()
            && transfer::wipe(cluster, open, from, open.size_bytes.min(from + ERASE_STEP_BYTES), step).is_ok()
    }))
}
