//! An image's size changes. When it shrinks, the record changes first, so that primaries refuse late writes.

use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::data::transfer::TransferOptions;
use admin_cluster::error::Failure;
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteSize, SizeError};
use admin_cluster::users::ATTACH_PROGRAM;
use admin_cluster::{Error, Kind, users};
use clap::Args;
use client::HoldRecords;
use meta::txn::AdminError;
use meta::txn::edit::Edit;
use placement::{Hold, Image, key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::str::FromStr;

pub(crate) const OPERATIONS: &[Definition] = &[Definition::of::<Resize>("image/resize")];

/// How often relative growth starts over because somebody else has resized the image.
const GROW_TRIES: u32 = 32;

/// A size, or a change of one.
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
            Some((sign @ "+", bytes)) => bytes.parse().map(Self::More).map_err(|error| error.signed(sign)),
            Some((sign @ "-", bytes)) => bytes.parse().map(Self::Less).map_err(|error| error.signed(sign)),
            _ => text.parse().map(Self::Exactly),
        }
    }
}

admin_cluster::from_text!(NewSize);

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

/// Gives an image another size.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Resize {
    /// Its name.
    pub name: String,
    /// Its new size; with + or - in front, by how much it changes.
    #[arg(short, long, allow_hyphen_values = true)]
    pub size: NewSize,
    /// Allow a smaller size: it is rounded up to 4096 bytes, and what lies past it is destroyed.
    #[arg(long, alias = "allow-shrink")]
    #[serde(default)]
    pub shrink: bool,
    /// Make it smaller even while somebody has it open.
    #[arg(long, requires = "shrink")]
    #[serde(default)]
    pub force: bool,
}

/// An image's size after the change.
#[derive(Serialize, JsonSchema)]
pub struct Resized {
    /// The new size.
    pub disk_bytes: ByteSize,
    /// The result in a sentence.
    pub done: String,
}

/// How much of an image is destroyed when it gets this size.
fn truncated_bytes(image: &Image, size: ByteSize) -> ByteSize {
    ByteSize(image.size_bytes.saturating_sub(size.in_blocks().0))
}

pub struct PlannedResize {
    image: Image,
    size: ByteSize,
}

impl Resize {
    fn edit(&self, image: &Image, size: ByteSize) -> Edit {
        let Self { shrink, force, .. } = *self;
        Edit::Resize { image: image.id, name: image.name.clone(), size_bytes: size.0, shrink, force }
    }

    /// A relative size counts from the size at the commit. Only growth is recomputed, since a plan has said what shrinking destroys.
    fn commit(&self, cluster: &mut Cluster, planned: &Image, size: ByteSize) -> Result<Image, Error> {
        if let NewSize::Exactly(_) = self.size {
            return cluster.edit(self.edit(planned, size));
        }

        let changed = || Error::Changed { what: format!("the size of image {}", planned.name) };
        let mut base = planned.clone();
        for _ in 0..GROW_TRIES {
            let is_unchanged = |current: &Image| current.disk_bytes() == base.disk_bytes();
            let check = |cluster: &mut Cluster| {
                if is_unchanged(&cluster.image_by_id(planned.id)?) { Ok(()) } else { Err(changed()) }
            };
            let refusal = match cluster.edit_if(self.edit(planned, self.size.of(&base)?), check) {
                Err(refusal) if matches!(refusal.kind(), Kind::Busy | Kind::Invalid) => refusal,
                outcome => return outcome,
            };

            let current = cluster.image_by_id(planned.id)?;
            if is_unchanged(&current) || matches!(self.size, NewSize::Less(_)) {
                return Err(refusal);
            }
            base = current;
        }
        Err(changed())
    }
}

impl Operation for Resize {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = PlannedResize;
    type Reply = Resized;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(self.shrink || !self.force, "resize an image by force", "that goes with shrink")?;
        let image = cluster.image(&self.name)?;
        if placement::files::is_volume(&image.name) {
            return Err(Error::Plan(meta::txn::files::FilesRefusal::HasNoSize(image.name).into()));
        }

        let size = self.size.of(&image)?;
        match cluster.dry_run::<Image>(self.edit(&image, size)) {
            Ok(_) | Err(Error::Plan(AdminError::Shrinking { .. })) => {}
            Err(error) => return Err(error),
        }

        let what = format!("resize image {} from {} to {size}", image.name, ByteSize(image.size_bytes));
        let truncated = truncated_bytes(&image, size);
        if truncated.0 == 0 {
            return Ok(Planned::Proceed(
                PlannedResize { image, size },
                Plan::with(what, ["no data is lost"]),
            ));
        }
        Ok(Planned::Confirm(
            PlannedResize { image, size },
            Plan::new(what, format!("its last {truncated} are destroyed")),
        ))
    }

    fn check(
        &self,
        cluster: &mut Cluster,
        PlannedResize { image, size }: &Self::Subject,
    ) -> Result<(), Error> {
        if self.force || truncated_bytes(image, *size).0 == 0 {
            return Ok(());
        }
        users::check_unused(cluster, image, &format!("make image {} smaller", image.name))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        subject: Self::Subject,
    ) -> ApplyResult<Self> {
        let PlannedResize { image, size } = subject;

        // An interrupted shrink is finished first, so that growing cannot expose old data.
        finish_shrink(context, cluster, &image)?;
        let resized = self.commit(cluster, &image, size)?;
        finish_shrink(context, cluster, &image)?;

        let disk_bytes = ByteSize(resized.disk_bytes());
        if disk_bytes.0 > image.disk_bytes() && context.has_reader() {
            if let Some(host) = host_of_machine(cluster, &image) {
                context.note(&format!(
                    "note: the virtual machine on {host} uses vhost-user, and sees the new size by itself"
                ));
            } else {
                tell_users_of_growth(context, cluster, &image);
                tell_holder_of_growth(context, cluster, &image);
            }
        }

        let done = format!("image {} now has {}", image.name, disk_bytes.exact());
        Ok(Outcome::new(Resized { disk_bytes, done: done.clone() }, done))
    }
}

/// The host whose attach service holds the image for a vhost-user disk. This is only for advice, so a failed read is ignored.
fn host_of_machine(cluster: &mut Cluster, image: &Image) -> Option<String> {
    let items = cluster.range(&key::hold(image.id)).ok()?;
    let hold = HoldRecords { id: image.id, items: &items }.private_hold()?;
    // The other private holds are those of ublk devices, above which QEMU has to be told.
    (hold.program.program == ATTACH_PROGRAM).then_some(hold.program.host)
}

/// Says what those who have a grown image open need. The image has grown, so nothing here may fail the command.
fn tell_users_of_growth(context: &dyn Context, cluster: &mut Cluster, image: &Image) {
    let Ok(users) = users::query(cluster, Some(image.id), users::QueryScope::LiveNodes) else { return };
    if let Some(user) = users.of(image.id).next() {
        context.note(&format!(
            "note: the image is open: {}. A running QEMU on NBD has to reconnect, and then needs block_resize \
             (virsh blockresize) to see the new size, while vhost-user needs nothing: see \"Grow a disk that is in use\" in docs/use/attach.md",
            admin_cluster::error::DisplayUser(user)
        ));
    }
}

/// Says how the holder's host gets the new size. This is only advice, so a failed read is ignored.
fn tell_holder_of_growth(context: &dyn Context, cluster: &mut Cluster, image: &Image) {
    let Ok(Some((Hold { free: false, program, .. }, _))) = cluster.get(&key::hold(image.id)) else { return };

    let host = program.host;
    context.note(&format!(
        "note: if a QEMU on {host} uses it over NBD, `drystone attach reconnect --help` says how it gets the new size"
    ));
}

/// Erases what lies past the end of an image that was made smaller, by this command or by another.
fn finish_shrink(context: &dyn Context, cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    if cluster.image_by_id(image.id)?.shrinking_from.is_none() {
        return Ok(());
    }

    let bar = context.bar("wiping", Some(0));
    let finished =
        admin_cluster::data::shrink::finish(cluster, image.id, TransferOptions::new(&bar, &context.stop()?));
    bar.report(ProgressEvent::End);
    finished.inspect_err(|_| context.note("the cluster erases the rest: see `drystone tasks`"))
}
