//! The trash: removals that can be taken back.

use super::{Applied, Next, Operation, Planned, removed, shown};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::family::{Family, ShownImage};
use crate::files::{self, OVERRIDES_LOCK, ShownStore, called};
use crate::plan::{Plan, warning};
use crate::units::{End, typed};
use meta::date::date;
use meta::txn::edit::Edit;
use meta::txn::some_of;
use placement::files::Kind;
use placement::layers::TRASH;
use placement::{Image, ImageState};
use schemars::JsonSchema;
use serde::Deserialize;
use wire::access::Right;

/// Moves an image to the trash.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The image.
    pub name: String,
    /// When the cluster removes it.
    #[serde(default, deserialize_with = "typed::end_of_data")]
    #[schemars(with = "typed::Typed")]
    pub expires: End,
    /// Also while it is open.
    #[serde(default)]
    pub force: bool,
}

impl Move {
    fn what(&self) -> String {
        format!("move {} to the trash", called(&self.name))
    }
}

impl Operation for Move {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let image = cluster.image_to_change(&self.name)?;
        if Kind::of(&image.name) != Some(Kind::Store) {
            return Ok(Next::Apply(image));
        }
        let effects = [
            "its clients get errors, and another store may take its port".into(),
            warning("object lock does not hold in the trash: locked objects are destroyed when the store is"),
        ];
        Ok(Next::Ask(image, Plan::with(self.what(), effects)))
    }

    fn check(&self, cluster: &mut Cluster, image: &Self::Subject) -> Result<(), Error> {
        if self.force { Ok(()) } else { files::check_removable(cluster, image, &self.what()) }
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let (name, id, (since_ms, expires_ms)) =
            (called(&self.name), image.id, self.expires.span(cluster.clock()?)?);
        let trash =
            |cluster: &mut Cluster| cluster.edit::<()>(Edit::Trash { image: id, since_ms, expires_ms });
        files::without_services(cluster, &image, (&self.what(), self.force), trash)?;
        let until = expires_ms.map(|ms| format!(" until {}", date(ms))).unwrap_or_default();
        let text =
            format!("{name} is in the trash{until}: `drystone trash restore {TRASH}{id}` brings it back");
        shown(cluster, id, text)
    }
}

/// Takes an image out of the trash.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// Its former name, or `trash/number`.
    pub entry: String,
    /// Its new name, unless it is the former one.
    pub name: Option<String>,
}

impl Operation for Restore {
    type Subject = ShownImage;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        find(cluster, &self.entry).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, entry: ShownImage) -> Applied<Self> {
        let (id, name) = (entry.image.id, self.name.as_deref().unwrap_or(former_name(&entry)));
        let name = cluster.name_in_pool_of(&entry.image, name)?;
        cluster.edit::<()>(Edit::Restore { image: id, name: name.to_owned() })?;
        let mut outcome = shown(cluster, id, format!("{} restored", called(name)))?;
        if Kind::of(name) == Some(Kind::Store) {
            outcome.notes.extend(ShownStore::one(cluster, id)?.obstacle());
        }
        Ok(outcome)
    }
}

/// Removes the images in the trash for good: those without an expiry, or all.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Purge {
    /// Also those whose expiry is still to come.
    #[serde(default)]
    pub all: bool,
}

impl Operation for Purge {
    type Subject = (Vec<ShownImage>, usize);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let (rights, mut own) = (cluster.rights()?, entries(cluster)?);
        own.retain(|entry| rights.to_image(&entry.pool_name, former_name(entry)) == Right::Write);
        // Only the leader knows when an entry has expired, and removes it then.
        let (going, kept): (Vec<_>, Vec<_>) =
            own.into_iter().partition(|entry| self.all || expires_ms(entry).is_none());
        let effect =
            format!("these are destroyed with their snapshots; that cannot be undone: {}", names(&going));
        let mut plan = Plan::new("empty the trash".into(), effect);
        let has_store = going.iter().any(|entry| Kind::of(former_name(entry)) == Some(Kind::Store));
        plan.extend(has_store.then(|| warning(OVERRIDES_LOCK)));
        Ok(Next::Ask((going, kept.len()), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let (going, kept) = subject;
        let mut snapshots = Vec::new();
        for entry in &going {
            snapshots.extend(cluster.snapshots(entry.image.id)?);
            cluster.forget_image(&entry.image)?;
        }
        let mut done = format!("{} image(s) removed", going.len());
        if kept > 0 {
            done += &format!("; {kept} not expired yet: --all removes those, too");
        }
        removed(done, Family::read(cluster)?.staying(&snapshots))
    }
}

/// The images in the trash.
pub fn entries(cluster: &mut Cluster) -> Result<Vec<ShownImage>, Error> {
    Ok(ShownImage::all(cluster)?
        .into_iter()
        .filter(|shown| shown.image.state() == ImageState::Trashed)
        .collect())
}

/// The name that an entry had.
pub fn former_name(entry: &ShownImage) -> &str {
    entry.trashed.as_ref().map_or(&entry.image.name, |trashed| &trashed.name)
}

/// When the cluster removes an entry.
pub fn expires_ms(entry: &ShownImage) -> Option<u64> {
    entry.trashed.as_ref()?.expires_ms
}

/// An entry by its name, or by the one that it had.
pub fn find(cluster: &mut Cluster, name: &str) -> Result<ShownImage, Error> {
    let mut found = entries(cluster)?;
    let in_pool = |entry: &ShownImage| format!("{}/{}", entry.pool_name, former_name(entry));
    found.retain(|entry| entry.image.name == name || former_name(entry) == name || in_pool(entry) == name);
    if found.len() > 1 {
        return Err(Error::refused(
            format!("tell which {name} is meant"),
            format!("name one of {}", names(&found)),
        ));
    }
    found.pop().ok_or_else(|| Error::not_found("trash entry", name))
}

fn names(entries: &[ShownImage]) -> String {
    some_of(
        &entries
            .iter()
            .map(|entry| format!("{} ({})", entry.image.name, former_name(entry)))
            .collect::<Vec<_>>(),
    )
}
