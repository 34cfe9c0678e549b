//! `drystone image rm` and `resize`: the record changes first, so that primaries refuse late writes; then the data is erased.

use super::pace;
use crate::cmd::Global;
use crate::consent::Consent;
use crate::output;
use admin::cluster::Cluster;
use admin::context::{Bar, Context, Step};
use admin::data::transfer::{self, Pace};
use admin::deadline::Deadline;
use admin::family::{Family, ShownSnapshot};
use admin::plan::Plan;
use admin::survey::Survey;
use admin::units::{ByteSize, SizeError};
use admin::{Error, users};
use client::OpenMode;
use control::admin::images;
use placement::{Image, ImageState, key};
use std::str::FromStr;
use std::time::Duration;

/// How long `rm` erases by itself, so that the space of an ordinary image is free when it returns. The cluster does the rest.
const ERASE_LIMIT: Duration = Duration::from_secs(5);
/// What it erases between two looks at the clock.
const ERASE_STEP_BYTES: u64 = 1 << 30;

/// What `--size` says.
#[derive(Clone, Copy, Debug)]
pub enum NewSize {
    /// `10G`.
    Exactly(ByteSize),
    /// `+10G`.
    More(ByteSize),
    /// `-10G`.
    Less(ByteSize),
}

impl FromStr for NewSize {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<Self, SizeError> {
        match text.trim().split_at_checked(1) {
            Some(("+", bytes)) => bytes.parse().map(Self::More),
            Some(("-", bytes)) => bytes.parse().map(Self::Less),
            _ => text.parse().map(Self::Exactly),
        }
    }
}

impl NewSize {
    fn of(self, image: &Image) -> Result<ByteSize, Error> {
        let now = ByteSize(image.disk_bytes());
        let bytes = match self {
            Self::Exactly(size) => size.0,
            Self::More(more) => now.0.saturating_add(more.0),
            Self::Less(less) if less < now => now.0 - less.0,
            Self::Less(less) => {
                let what = format!("make image {} smaller by {less}", image.name);
                return Err(Error::refused(what, format!("it has {now}, and nothing would be left")));
            }
        };
        Ok(ByteSize(bytes).for_image())
    }
}

/// Whether an image may become smaller.
#[derive(Clone, Copy)]
pub(super) struct Shrink {
    pub allowed: bool,
    /// Also while somebody has it open.
    pub force: bool,
}

pub(super) fn resize(
    global: &Global,
    cluster: &mut Cluster,
    name: &str,
    size: NewSize,
    shrink: Shrink,
    consent: Consent,
) -> Result<(), Error> {
    let image = cluster.image(name)?;
    let (name, size) = (image.name.as_str(), size.of(&image)?);
    let reads = [key::image_name(name), key::image(image.id), key::generation(image.id)];
    let change = |keys: &control::admin::Keys| {
        let (resized, request) = control::admin::resize_image(keys, name, size.0, shrink.allowed)?;
        // With --force its users are meant to go on.
        let fences = resized.size_bytes < image.size_bytes && !shrink.force;
        Ok((
            resized,
            if fences { control::admin::generations::raise(keys, image.id, request)? } else { request },
        ))
    };
    match change(&cluster.keys(&reads)?) {
        Ok(_) | Err(control::admin::AdminError::Shrinking { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let cut = ByteSize(image.size_bytes.saturating_sub(size.in_blocks().0));
    if cut.0 > 0 || consent.dry_run {
        let effect =
            if cut.0 > 0 { format!("its last {cut} are destroyed") } else { "no data is lost".to_owned() };
        let plan =
            Plan::new(format!("resize image {name} from {} to {size}", ByteSize(image.size_bytes)), effect);
        let given = consent.given(global, &plan)?;
        // After the question, which may take long; in a dry run, too.
        if cut.0 > 0 && !shrink.force {
            users::check_unused(cluster, &image, &format!("make image {name} smaller"))?;
        }
        if !given {
            return Ok(());
        }
    }
    finish_shrink(global, cluster, &image)?;
    let size = ByteSize(cluster.change("the image", &reads, change)?.disk_bytes());
    finish_shrink(global, cluster, &image)?;
    if size.0 > image.disk_bytes() && !global.json {
        tell_users_of_growth(cluster, &image);
    }
    let done = format!("image {name} now has {}", size.exact());
    let hold = cluster.get::<placement::Hold>(&key::hold(image.id)).ok().flatten().map(|(hold, _)| hold);
    if let Some(hold) = hold.filter(|hold| !hold.free && size.0 > image.disk_bytes() && !global.json) {
        let host = hold.program.host;
        output::aside(&format!(
            "note: if a QEMU on {host} uses it over NBD, `drystone attach reconnect --help` says how it gets the new size"
        ));
    }
    global.either(&serde_json::json!({ "done": done, "disk_bytes": size }), &done)
}

/// Says what those who have a grown image open need. The image has grown, so nothing here may fail the command.
fn tell_users_of_growth(cluster: &mut Cluster, image: &Image) {
    let Ok(users) = users::ask(cluster, Some(image.id), users::Asked::Live) else { return };
    if let Some(user) = users.of(image.id).next() {
        output::aside(&format!(
            "note: the image is open: {}. A running QEMU on NBD has to reconnect, and then needs block_resize \
             (virsh blockresize) to see the new size: see \"Grow a disk that is in use\" in docs/attach.md",
            admin::error::Described(user)
        ));
    }
}

/// Erases what lies past the end of an image that was made smaller, by this command or by another.
fn finish_shrink(global: &Global, cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    if cluster.image_by_id(image.id)?.shrinking_from.is_none() {
        return Ok(());
    }
    let bar = global.bar("wiping", Some(0));
    let finished = admin::data::shrink::finish(cluster, image.id, pace(&bar, &global.stop()?));
    bar.tell(Step::End);
    finished.inspect_err(|_| output::aside("the cluster erases the rest: see `drystone tasks`"))
}

/// Confirms a removal, and says what stays for clones.
pub(crate) fn report_removal(global: &Global, done: &str, hidden: &[ShownSnapshot]) -> Result<(), Error> {
    let lines: Vec<String> =
        std::iter::once(done.to_owned()).chain(hidden.iter().map(ShownSnapshot::stays)).collect();
    global.either(&serde_json::json!({ "done": done, "hidden": hidden }), &lines.join("\n"))
}

pub(crate) fn remove(
    global: &Global,
    cluster: &mut Cluster,
    name: &str,
    force: bool,
    consent: Consent,
) -> Result<(), Error> {
    let image = cluster.image(name)?;
    let effect =
        format!("all of its {} are destroyed at once; that cannot be undone", ByteSize(image.size_bytes));
    let mut plan = Plan::new(format!("remove image {name}"), effect);
    let keys = cluster.keys(&images::reads_remove(image.id))?;
    // What would be refused is not asked about.
    images::remove(&keys, image.id)?;
    let (snapshots, mut hidden) = (keys.all(placement::layers::SNAPSHOTS)?, Vec::new());
    if !snapshots.is_empty() {
        hidden = Family::read(cluster)?.staying(&snapshots);
        plan.effects.push(format!("its {} snapshot(s) go with it", snapshots.len()));
        plan.effects.extend(hidden.iter().map(ShownSnapshot::stays));
    }
    let given = consent.given(global, &plan)?;
    // Of an image whose removal has begun its users know already.
    if !force && image.state() != ImageState::Removing {
        users::check_unused(cluster, &image, &plan.what)?;
    }
    if !given {
        return Ok(());
    }
    let bar = global.bar("removing", Some(image.size_bytes));
    let is_erased = erase(cluster, &image, pace(&bar, &global.stop()?))?;
    bar.tell(Step::End);
    if !is_erased && !global.json {
        output::aside("its space is freed in the background: see `drystone tasks`");
    }
    report_removal(global, &format!("image {name} removed"), &hidden)
}

/// Removes an image; whether all of its data is erased already.
pub(super) fn erase(cluster: &mut Cluster, image: &Image, pace: Pace<'_>) -> Result<bool, Error> {
    if image.state() == ImageState::Damaged {
        return cluster.forget_image(image).map(|()| false);
    }
    let open = cluster.open_exactly(image, OpenMode::Removal)?;
    let survey = Survey::read(cluster)?;
    cluster.forget_image(image)?;
    // Only now can it get no more snapshots. Which layers clones need is for the primaries to say.
    if cluster.layers(image.id)?.is_some()
        || survey.records().any(|(pg, record)| pg.pool == image.pool && record.primary_session.is_none())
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
