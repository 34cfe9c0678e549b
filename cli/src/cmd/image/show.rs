//! `drystone image ls`, `info`, `children` and `du`.

use crate::cmd::{Global, Table, or_dash, or_unknown, output};
use admin_cluster::cluster::Cluster;
use admin_cluster::error::{DisplayUser, NoReplyReason, SilentNode};
use admin_cluster::family::{CloneDepth, ImageDetails, ScheduleRule};
use admin_cluster::quotas::describe_limits;
use admin_cluster::units::{ByteSize, Seconds, disk_size};
use admin_cluster::{Error, users};
use admin_reports::listings::images::{
    self, CopySource, CountedSnapshot, ImageFilter, ImageInfo, ImageListing, ImagePage, ListedImage,
};
use admin_reports::usage::{self, ImageSpace, SpaceUsage};
use meta::date::date;
use meta::txn::{counted, some_of};
use std::collections::BTreeMap;
use wire::ImageId;

/// How long the space is counted for a column of the list.
const LIST_LIMIT: Seconds = Seconds(1);
/// How long the nodes may take to count all images.
const DU_LIMIT: Seconds = Seconds(300);

/// Which images to list.
#[derive(clap::Args, Debug)]
pub struct ListArgs {
    /// Only those in this pool
    #[arg(short, long)]
    pool: Option<String>,
    /// Only those whose names begin with this text
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Only those with this label; may be repeated, and all must match
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// List at most this many, by their numbers
    #[arg(long, value_name = "COUNT")]
    limit: Option<std::num::NonZeroU32>,
    /// With --limit: begin after the image with this number
    #[arg(long, value_name = "NUMBER", requires = "limit")]
    after: Option<u64>,
    /// Also those in the trash
    #[arg(short, long)]
    all: bool,
    /// Also file systems and stores, as fs/NAME and s3/NAME
    #[arg(long)]
    volumes: bool,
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
    timeout: Option<Seconds>,
}

fn users_in_short(shown: &ListedImage) -> String {
    match shown.users.as_slice() {
        [] if shown.nodes_not_asked.iter().any(SilentNode::may_hide_users) => "?".to_owned(),
        [] => "-".to_owned(),
        [one] => users::short_name(one),
        [first, more @ ..] => format!("{}+{}", users::short_name(first), more.len()),
    }
}

fn remarks(silent: &[SilentNode], shown: &[ListedImage]) -> Vec<String> {
    let unasked =
        silent.iter().filter(|silent| silent.may_hide_users() && silent.why != NoReplyReason::Skipped);
    unasked.map(SilentNode::to_string).chain(shown.iter().filter_map(ListedImage::advice)).collect()
}

pub(super) fn list(global: &Global, cluster: &mut Cluster, args: &ListArgs) -> Result<(), Error> {
    let wanted = ImageFilter {
        pool: args.pool.clone(),
        prefix: args.prefix.clone(),
        label: args.label.clone(),
        all: args.all,
        volumes: args.volumes,
        no_users: args.no_users,
    };
    let page =
        args.limit.map(|limit| ImagePage { after: ImageId(args.after.unwrap_or(0)), limit: limit.get() });
    let ImageListing { images: shown, volumes, trashed, silent, .. } =
        images::list_page(cluster, &wanted, page)?;
    if global.json {
        return output::json(&shown);
    }

    let pools = shown.iter().map(|line| line.details.image.pool).collect();
    // Counting takes a pass over the whole pools, which a page is to spare.
    let measured = (!args.no_users && page.is_none()).then(|| usage::count(cluster, &pools, LIST_LIMIT));
    let used: BTreeMap<ImageId, ByteSize> =
        measured.iter().flatten().flatten().map(|used| (used.id, ByteSize(used.used_bytes))).collect();
    let table = Table::of(&shown)
        .with("NAME", |line| &line.details.image.name)
        .with(">NUMBER", |line| line.details.image.id)
        .with("POOL", |line| &line.details.pool_name)
        .with(">SIZE", |line| or_dash(line.details.size()))
        .with("OPEN BY", users_in_short)
        .with("STATE", |line| state_of(&line.details.image))
        .with(">USED", |line| or_unknown(used.get(&line.details.image.id)))
        .with("PARENT", |line| or_dash(line.details.parent.as_ref()));
    output::line(&table.text())?;
    if let Some(Err(_)) = measured {
        output::aside("the space could not be counted at once: see `drystone image du`");
    }

    for (kind, count) in volumes {
        let others = counted(count, kind.noun(), &format!("{}s", kind.noun()));
        output::aside(&format!("{others} besides: see `drystone {} ls`", kind.command()));
    }
    if trashed > 0 {
        output::aside(&format!("{trashed} more in the trash: see `drystone trash ls`"));
    }

    global.remark(remarks(&silent, &shown));
    Ok(())
}

pub(super) fn info(global: &Global, cluster: &mut Cluster, name: &str, args: &AskArgs) -> Result<(), Error> {
    let limit = (!args.no_space).then(|| args.timeout.unwrap_or(images::DEFAULT_SPACE_TIMEOUT));
    let asked = if args.no_users {
        admin_cluster::users::QueryScope::NoNodes
    } else {
        admin_cluster::users::QueryScope::LiveNodes
    };
    let info = images::ImageInfo::read(cluster, name, limit, asked)?;
    global.either(&info, &text(&info, name))?;
    global.remark(remarks(&info.listed.nodes_not_asked, std::slice::from_ref(&info.listed)));
    Ok(())
}

fn describe_source(source: &CopySource) -> String {
    let image = source.image.as_deref().unwrap_or("an image");
    let last = source.snapshot.as_ref().map(|name| format!(", as of {name}")).unwrap_or_default();
    let used = if source.was_used { "; in use here since" } else { "" };
    format!("{image} in cluster {}{last}{used}", source.cluster)
}

fn text(info: &ImageInfo, name: &str) -> String {
    let named = info.snapshot_record.as_ref();
    let ImageDetails { image, pool_name, labels, schedule, parent, flattening, trashed, .. } =
        &info.listed.details;
    let (bytes, created_ms) =
        named.map_or((image.disk_bytes(), image.created_ms), |named| (named.disk_bytes, named.created_ms));
    let mut lines = vec![
        format!("name     {name}"),
        format!("number   {}", image.id),
        format!("pool     {pool_name} (number {})", image.pool),
    ];
    if let Some(size) = disk_size(bytes) {
        lines.push(format!("size     {size} ({bytes} bytes)"));
        lines.push(format!("objects  {} at most", bytes.div_ceil(wire::OBJECT_BYTES as u64)));
    }

    lines.extend([format!("state    {}", state_of(image)), format!("created  {}", date(created_ms))]);
    lines.extend(trashed.iter().map(|trashed| format!("was      {}", trashed.name)));
    lines.extend(parent.iter().map(|parent| format!("parent   {parent}")));
    lines.extend(info.copy_of.iter().map(|source| format!("copy of  {}", describe_source(source))));
    if !info.dormant_settings.is_empty() {
        lines.push(format!("dormant  {}", info.dormant_settings.join(", ")));
    }
    lines.extend(flattening.map(|progress| format!("flatten  {progress}")));
    if !image.limits.is_none() {
        lines.push(format!("limits   {}", describe_limits(&image.limits)));
    }

    if !schedule.is_empty() {
        lines.push(format!("schedule {}", ScheduleRule::describe_all(schedule)));
    }

    lines.extend(labels.iter().map(|(key, value)| format!("label    {key}={value}")));
    lines.extend(info.listed.users.iter().map(|user| format!("open     {}", DisplayUser(user))));
    lines.extend(info.space.iter().map(ImageSpace::lines));
    lines.extend(info.space_error.iter().map(|why| format!("used     ? ({why})")));
    if info.snapshot.is_some() || !info.snapshots.is_empty() {
        let mut table = Table::new(&["SNAPSHOT", ">UNIQUE", ">REMOVAL FREES", "CLONES", "NOTES"]);

        for CountedSnapshot { details: about, unique_bytes, frees_bytes, sees_all_clones } in
            info.snapshot.iter().chain(&info.snapshots)
        {
            let [unique, frees] = [unique_bytes, frees_bytes].map(|bytes| or_unknown(bytes.map(ByteSize)));
            table.row([
                about.spec(),
                unique,
                frees,
                some_of(&about.clones),
                about.notes(*sees_all_clones).join(", "),
            ]);
        }
        lines.extend([String::new(), table.text()]);
    }
    lines.join("\n")
}

/// Whose clones.
#[derive(clap::Args, Debug)]
pub struct ChildrenArgs {
    /// The snapshot, or an image for all its snapshots
    #[arg(value_name = "IMAGE[@SNAPSHOT]")]
    name: String,
    /// Also the clones of those clones
    #[arg(short = 'r', long)]
    descendants: bool,
}

pub(super) fn children(global: &Global, cluster: &mut Cluster, args: &ChildrenArgs) -> Result<(), Error> {
    let depth = if args.descendants { CloneDepth::Descendants } else { CloneDepth::Children };
    let shown = images::clones(cluster, &args.name, depth)?;
    let table = Table::of(&shown)
        .with("NAME", |child| &child.image.name)
        .with("POOL", |child| &child.pool_name)
        .with("STATE", |child| state_of(&child.image))
        .with("PARENT", |child| or_dash(child.parent.as_ref()));
    global.either(&shown, &table.text())
}

/// Whose space.
#[derive(clap::Args, Debug)]
pub struct DuArgs {
    /// Only this image or snapshot, as `drystone image info` shows it
    #[arg(value_name = "IMAGE[@SNAPSHOT]")]
    name: Option<String>,
    /// Only the images in this pool
    #[arg(short, long, conflicts_with = "name")]
    pool: Option<String>,
    #[command(flatten)]
    ask: AskArgs,
}

pub(super) fn du(global: &Global, cluster: &mut Cluster, args: &DuArgs) -> Result<(), Error> {
    if let Some(name) = &args.name {
        return info(global, cluster, name, &args.ask);
    }

    let all = usage::count_in(cluster, args.pool.as_deref(), args.ask.timeout.unwrap_or(DU_LIMIT))?;
    let mut table =
        Table::new(&["NAME", "POOL", ">SIZE", ">USED", ">IMAGE ALONE", ">ONE SNAPSHOT", ">SHARED", "NOTES"]);
    let mut add = |name: &str, pool: &str, of: &[SpaceUsage], note: Option<String>| {
        let sum = |bytes: fn(&SpaceUsage) -> u64| {
            ByteSize(of.iter().map(bytes).fold(0, u64::saturating_add)).to_string()
        };
        table.row([
            name.to_owned(),
            pool.to_owned(),
            sum(|used| used.provisioned_bytes),
            sum(|used| used.used_bytes),
            sum(|used| used.head_bytes),
            sum(|used| used.snapshot_bytes),
            sum(|used| used.shared_bytes),
            note.unwrap_or_default(),
        ]);
    };

    all.iter().for_each(|used| add(&used.name, &used.pool_name, std::slice::from_ref(used), used.note()));
    add("(total)", "", &all, None);
    global.either(&all, &table.text())
}

fn state_of(image: &placement::Image) -> String {
    if image.standby { "standby".to_owned() } else { image.state().to_string() }
}
