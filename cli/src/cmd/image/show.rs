//! `drystone image ls` and `info`.

use super::labels;
use crate::cmd::Global;
use crate::output::{self, Table, or_dash};
use admin::Error;
use admin::cluster::Cluster;
use admin::error::{Described, Silence, Silent};
use admin::family::{Family, Period, ShownImage, ShownSnapshot};
use admin::operations::image::in_words;
use admin::units::{ByteSize, Seconds};
use admin::usage::{self, ImageSpace};
use admin::users::{self, Asked, Users};
use meta::admin::{last_word, some_of};
use meta::date::date;
use placement::files::Kind;
use placement::layers::Snapshot;
use placement::{ImageState, ImageUser};
use serde::Serialize;
use std::collections::BTreeMap;
use wire::ImageId;

/// How long the space is counted for `info`, and for a column of the list.
const INFO_LIMIT: Seconds = Seconds(5);
const LIST_LIMIT: Seconds = Seconds(1);

/// Which images to list.
#[derive(clap::Args, Debug)]
pub struct ListArgs {
    /// Only those in this pool
    #[arg(short, long)]
    pool: Option<String>,
    /// Only those with this label; may be repeated, and all must match
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Also those in the trash
    #[arg(short, long)]
    all: bool,
    /// Do not ask the nodes who has images open, or what space they take
    #[arg(long)]
    no_users: bool,
}

/// What to ask the nodes about an image.
#[derive(clap::Args, Debug)]
pub struct AskArgs {
    /// Do not ask the nodes how much space it takes
    #[arg(long)]
    no_space: bool,
    /// Do not ask the nodes who has images open
    #[arg(long)]
    no_users: bool,
    /// Go without those figures after this time [default: 5s, or 5m for all images]
    #[arg(long, value_name = "TIME")]
    pub(super) timeout: Option<Seconds>,
}

/// An image with its users.
#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    about: ShownImage,
    /// Who has it open.
    users: Vec<&'a ImageUser>,
    /// Nodes whose clients are not among the users.
    nodes_not_asked: &'a [Silent],
}

impl<'a> Shown<'a> {
    fn new(about: ShownImage, users: &'a Users) -> Self {
        Self { users: users.of(about.image.id).collect(), nodes_not_asked: &users.silent, about }
    }

    fn users_in_short(&self) -> String {
        match self.users.as_slice() {
            [] if self.nodes_not_asked.iter().any(Silent::may_hide_users) => "?".to_owned(),
            [] => "-".to_owned(),
            [one] => users::in_short(one),
            [first, more @ ..] => format!("{}+{}", users::in_short(first), more.len()),
        }
    }

    /// What is to be done about an import or a removal that nobody continues with.
    fn advice(&self) -> Option<String> {
        let name = &self.about.image.name;
        if !self.users.is_empty() || self.nodes_not_asked.iter().any(Silent::may_hide_users) {
            return None;
        }
        let rm = format!("`drystone image rm {}`", last_word(name));
        match self.about.image.state() {
            ImageState::Ready | ImageState::Trashed => None,
            ImageState::Damaged => Some(format!("{name} is damaged: see `drystone status`")),
            ImageState::Importing if self.about.receiving => Some(format!(
                "the import of {name} was cut off: import the stream again, or undo it with `drystone image import --abort {}`",
                last_word(name)
            )),
            ImageState::Importing => Some(format!(
                "the import of {name} was cut off: {rm} removes what it left, `drystone image import --again` does \
                 that and imports it again"
            )),
            ImageState::Removing => Some(format!("the removal of {name} was cut off: {rm} finishes it")),
        }
    }
}

fn asked(no_users: bool) -> Asked {
    if no_users { Asked::Nobody } else { Asked::Live }
}

fn asides(users: &Users, shown: &[Shown]) {
    users
        .silent
        .iter()
        .filter(|silent| silent.may_hide_users() && silent.why != Silence::Skipped)
        .for_each(|s| output::aside(&s.to_string()));
    shown.iter().filter_map(Shown::advice).for_each(|advice| output::aside(&advice));
}

pub(super) fn list(global: &Global, cluster: &mut Cluster, args: &ListArgs) -> Result<(), Error> {
    let mut images = ShownImage::all(cluster)?;
    if let Some(name) = &args.pool {
        cluster.pool(name)?;
        images.retain(|about| about.pool_name == *name);
    }
    images.retain(|about| args.label.iter().all(|wanted| labels::has(&about.labels, wanted)));
    let of_kind =
        |kind: &Kind| (*kind, images.extract_if(.., |it| Kind::of(&it.image.name) == Some(*kind)).count());
    let volumes = Vec::from_iter(Kind::ALL.iter().map(of_kind).filter(|(_, count)| *count > 0));
    let trashed =
        images.extract_if(.., |about| !args.all && about.image.state() == ImageState::Trashed).count();
    let users = users::ask(cluster, None, asked(args.no_users))?;
    let shown: Vec<Shown> = images.into_iter().map(|about| Shown::new(about, &users)).collect();
    if global.json {
        return output::json(&shown);
    }
    let pools = shown.iter().map(|line| line.about.image.pool).collect();
    let counted = (!args.no_users).then(|| usage::count(cluster, &pools, LIST_LIMIT));
    let used: BTreeMap<ImageId, ByteSize> =
        counted.iter().flatten().flatten().map(|used| (used.id, ByteSize(used.used_bytes))).collect();
    let table = Table::of(&shown)
        .with("NAME", |line| &line.about.image.name)
        .with(">NUMBER", |line| line.about.image.id)
        .with("POOL", |line| &line.about.pool_name)
        .with(">SIZE", |line| or_dash(line.about.size()))
        .with("OPEN BY", |line| line.users_in_short())
        .with("STATE", |line| line.about.image.state())
        .with(">USED", |line| used.get(&line.about.image.id).map_or("?".into(), ByteSize::to_string))
        .with("PARENT", |line| or_dash(line.about.parent.as_ref()));
    output::line(&table.text())?;
    if let Some(Err(_)) = counted {
        output::aside("the space could not be counted at once: see `drystone image du`");
    }
    for (kind, count) in volumes {
        output::aside(&format!("{count} {}(s) besides: see `drystone {} ls`", kind.noun(), kind.command()));
    }
    if trashed > 0 {
        output::aside(&format!("{trashed} more in the trash: see `drystone trash ls`"));
    }
    asides(&users, &shown);
    Ok(())
}

#[derive(Serialize)]
struct Info<'a> {
    #[serde(flatten)]
    shown: Shown<'a>,
    space: Option<ImageSpace>,
    /// Why the space could not be counted.
    space_error: Option<String>,
    /// The one that was asked for.
    snapshot: Option<Counted>,
    /// All, unless one was.
    snapshots: Vec<Counted>,
}

#[derive(Serialize)]
struct Counted {
    #[serde(flatten)]
    about: ShownSnapshot,
    /// What neither the image nor another snapshot has.
    unique_bytes: Option<u64>,
    /// The same, or 0 while clones need it. A key that may not see every clone cannot tell.
    frees_bytes: Option<u64>,
}

pub(super) fn info(global: &Global, cluster: &mut Cluster, name: &str, args: &AskArgs) -> Result<(), Error> {
    let (image, named) = cluster.resolve(name)?;
    let about = ShownImage::one(cluster, image.id)?;
    let all = if named.is_some() { Vec::new() } else { cluster.snapshots(image.id)? };
    let family = (named.is_some() || !all.is_empty()).then(|| Family::read(cluster)).transpose()?;
    let users = users::ask(cluster, Some(image.id), asked(args.no_users))?;
    let counted = (!args.no_space)
        .then(|| ImageSpace::count(cluster, &image, named.as_ref(), args.timeout.unwrap_or(INFO_LIMIT)))
        .transpose();
    let (space, space_error) =
        counted.map_or_else(|error| (None, Some(error.to_string())), |space| (space, None));
    let sees_all_clones = cluster.sees_all_images()?;
    let count = |snapshot: &Snapshot| {
        let about = family.as_ref()?.show(snapshot);
        let unique_bytes = space.as_ref().map(|space| space.by_snapshot.get(&about.id).copied().unwrap_or(0));
        let frees_bytes = unique_bytes.and_then(|bytes| {
            if about.clones.is_empty() { sees_all_clones.then_some(bytes) } else { Some(0) }
        });
        Some(Counted { about, unique_bytes, frees_bytes })
    };
    let (snapshot, snapshots) = (named.as_ref().and_then(count), all.iter().filter_map(count).collect());
    let info = Info { shown: Shown::new(about, &users), space, space_error, snapshot, snapshots };
    global.either(&info, &info.text(name, named.as_ref()))?;
    if !global.json {
        asides(&users, &[info.shown]);
    }
    Ok(())
}

impl Info<'_> {
    fn text(&self, name: &str, named: Option<&Snapshot>) -> String {
        let ShownImage { image, pool_name, labels, schedule, parent, flattening, trashed, .. } =
            &self.shown.about;
        let (bytes, created_ms) = named
            .map_or((image.disk_bytes(), image.created_ms), |named| (named.disk_bytes, named.created_ms));
        let mut lines = vec![
            format!("name     {name}"),
            format!("number   {}", image.id),
            format!("pool     {pool_name} (number {})", image.pool),
            format!("size     {} ({bytes} bytes)", ByteSize(bytes)),
            format!("objects  {} at most", bytes.div_ceil(wire::OBJECT_BYTES as u64)),
            format!("state    {}", image.state()),
            format!("created  {}", date(created_ms)),
        ];
        lines.extend(trashed.iter().map(|trashed| format!("was      {}", trashed.name)));
        lines.extend(parent.iter().map(|parent| format!("parent   {parent}")));
        lines.extend(flattening.map(|progress| format!("flatten  {progress}")));
        lines.extend((!image.limits.is_none()).then(|| format!("limits   {}", in_words(&image.limits))));
        lines.extend((!schedule.is_empty()).then(|| format!("schedule {}", Period::in_words(schedule))));
        lines.extend(labels.iter().map(|(key, value)| format!("label    {key}={value}")));
        lines.extend(self.shown.users.iter().map(|user| format!("open     {}", Described(user))));
        lines.extend(self.space.iter().map(ImageSpace::lines));
        lines.extend(self.space_error.iter().map(|why| format!("used     ? ({why})")));
        if self.snapshot.is_some() || !self.snapshots.is_empty() {
            let mut table = Table::new(&["SNAPSHOT", ">UNIQUE", ">REMOVAL FREES", "CLONES", "NOTES"]);
            for Counted { about, unique_bytes, frees_bytes } in self.snapshot.iter().chain(&self.snapshots) {
                let [unique, frees] = [unique_bytes, frees_bytes]
                    .map(|bytes| bytes.map_or("?".into(), |bytes| ByteSize(bytes).to_string()));
                table.row([about.spec(), unique, frees, some_of(&about.clones), about.notes().join(", ")]);
            }
            lines.extend([String::new(), table.text()]);
        }
        lines.join("\n")
    }
}
