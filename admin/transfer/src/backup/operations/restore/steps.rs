//! Decides what a restore does with each image: its name and pool at the destination, and the snapshots that it gets.

use super::RestoreImages;
use crate::backup::points::{Chosen, describe_returning_keys};
use crate::backup::request::FoundCopies;
use crate::backup::scans::Scanner;
use crate::backup::site::{Entry, Site, Snapshots};
use crate::backup::takeover::{PoolChange, describe_changed_reach};
use crate::stream::parents;
use crate::stream::replicate::source_identity;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_operations::present_access::{self, PlannedAccess};
use meta::backup::Excerpt;
use meta::backup::txn::accounts::DormantAccount;
use meta::backup::txn::copies::identity;
use meta::backup::txn::user_snapshots;
use meta::txn::some_of;
use placement::files;
use placement::layers::{Snapshot, UserSnapshot};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, Layer};

/// What a restore does with one image.
pub(super) struct Step {
    /// The copy.
    pub image: ImageId,
    pub point: Snapshot,
    /// The copy's snapshots that go ahead of the point, the oldest first: those of users, and those from which restored clones
    /// inherit. The point is among them if a user has made it one of their own.
    pub snapshots: Vec<Snapshot>,
    /// Its name at the destination.
    pub name: String,
    pub pool: String,
    pub names_pool: Option<String>,
    pub occupant: Occupant,
    pub role: Role,
    pub access: PlannedAccess,
}

impl Step {
    /// The users' snapshots, each with what it is to be at the destination.
    pub fn user_snapshots(&self) -> impl Iterator<Item = (&Snapshot, UserSnapshot)> {
        let included = self.snapshots.iter().filter(|it| user_snapshots::is_in_point(it, &self.point));
        included.filter_map(|snapshot| Some((snapshot, user_snapshots::record_of(snapshot)?)))
    }

    pub fn describe(&self) -> String {
        format!("{} in pool {}", self.name, self.pool)
    }
}

/// What the destination has under an image's name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occupant {
    /// Nothing, or only what an attempt that was cut off has brought on its way to the point.
    None,
    /// The very point, from an earlier attempt. Nobody has written it since.
    Point,
    /// Anything else, which only `--overwrite` replaces.
    Other,
}

/// What a restored image is to its original.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It is the original.
    Original,
    /// It takes the place and the points of an original that is gone, or that is in the trash under this number.
    Heir { replaced: Option<ImageId> },
    /// It has the name and the clients of an original that was renamed, but the points stay with that.
    Substitute,
    /// It has another name, and is for inspection.
    Beside,
}

/// What the plan has to say, by the names of images and snapshots.
#[derive(Default)]
struct Findings {
    taken: Vec<String>,
    /// The commands that free the names of images which cannot be overwritten.
    unrelated: Vec<String>,
    substitutes: Vec<String>,
    without_pool: Vec<String>,
    later_snapshots: Vec<String>,
    displaced_snapshots: Vec<String>,
    with_schedule: Vec<String>,
    /// Whole sentences.
    others: Vec<String>,
}

pub(super) struct Planner<'a> {
    request: &'a RestoreImages,
    cluster: &'a mut Cluster,
    site: &'a Site,
    destination: &'a mut Cluster,
    remote: &'a Site,
    /// The destination's images.
    by_name: BTreeMap<&'a str, &'a Entry>,
    /// The snapshots from which the restored clones inherit.
    shared: BTreeSet<(ImageId, Layer)>,
    findings: Findings,
}

impl<'a> Planner<'a> {
    pub fn new(
        request: &'a RestoreImages,
        cluster: &'a mut Cluster,
        site: &'a Site,
        destination: &'a mut Cluster,
        remote: &'a Site,
    ) -> Self {
        Self {
            request,
            cluster,
            site,
            destination,
            remote,
            by_name: remote.live().map(|entry| (entry.name(), entry)).collect(),
            shared: BTreeSet::new(),
            findings: Findings::default(),
        }
    }

    /// Returns the steps, parents first, and the plan's warnings. `accounts` are those of the source.
    pub fn plan(
        mut self,
        found: &FoundCopies<'_>,
        accounts: &BTreeMap<String, DormantAccount>,
    ) -> Result<(Vec<Step>, Vec<String>), Error> {
        for chosen in found.choice.all() {
            let ancestors = parents::ancestors_to_send(self.cluster, &chosen.entry.image)?;
            self.shared.extend(ancestors.into_iter().map(|(image, it)| (image.id, it.lineage.layer)));
        }

        let mut steps = Vec::new();
        for chosen in found.choice.all() {
            steps.extend(self.step(chosen, found.name_of(chosen.entry))?);
        }
        steps.sort_by_key(|step| step.image);
        self.refuse_impossible(&steps, &found.warnings)?;

        let mut changes = Vec::new();
        for step in steps.iter().filter(|step| step.occupant == Occupant::None) {
            if let Some(entry) = self.site.images.get(&step.image) {
                changes.push(PoolChange {
                    image: &step.name,
                    from: self.site.source_pool_of(entry),
                    to: &step.pool,
                });
            }
        }

        let mut warnings = self.warnings();
        let moved = Vec::from_iter(changes.iter().filter(|it| it.from != it.to).map(|it| it.image));
        if !moved.is_empty() && self.request.pool.is_none() {
            warnings.push(format!(
                "the destination lacks the pools of these, so they go to its only one: {}",
                some_of(&moved)
            ));
        }
        warnings.extend(describe_changed_reach(accounts, &changes));
        Ok((steps, warnings))
    }

    /// Returns `None` for an image that is left out. `asked_name` is the name under which it was asked for.
    fn step(&mut self, chosen: &Chosen<'_>, asked_name: &str) -> Result<Option<Step>, Error> {
        let Chosen { entry, point } = chosen;
        let (name, role) = self.name_and_role(entry, asked_name);
        let own = Snapshots::read(self.cluster, &[entry.id()])?;
        let own = own.of(entry.id());

        let there = self.by_name.get(name.as_str()).copied();
        let occupant = match there {
            Some(there) => self.occupant_of(there, chosen, own)?,
            None => Occupant::None,
        };
        if let Some(there) = there.filter(|_| occupant == Occupant::Other) {
            self.findings.taken.push(name.clone());
            if !self.request.overwrite {
                return Ok(None);
            }
            if role != Role::Original && !self.is_related(there, entry, own)? {
                self.findings.unrelated.push(there.trash_command());
            }
        }

        let Some(pool) = self.pool_for(entry, there)? else {
            self.findings.without_pool.push(format!("{name} (pool {})", self.site.source_pool_of(entry)));
            return Ok(None);
        };
        let names_pool = entry.replica.names_pool.clone().filter(|names_pool| {
            there.is_none() && self.request.pool.is_none() && *names_pool != pool && self.has_pool(names_pool)
        });

        let snapshots = self.snapshots_for(chosen, own, &name, there)?;
        let access = self.access_of(entry, point)?;
        if occupant != Occupant::Other {
            self.note_new_image(chosen, &name, role, access);
        }
        Ok(Some(Step {
            image: entry.id(),
            point: point.clone(),
            snapshots,
            name,
            pool,
            names_pool,
            occupant,
            role,
            access,
        }))
    }

    fn name_and_role(&self, entry: &Entry, asked_name: &str) -> (String, Role) {
        let original = self.remote.find(entry.identity());
        let name = self.request.name.as_deref().unwrap_or(asked_name);

        let role = match original.filter(|original| original.is_live()) {
            Some(original) if original.name() == name => Role::Original,
            _ if name != asked_name => Role::Beside,
            // Its former name is free, so the renamed original is the only image that there is to overwrite.
            Some(original)
                if self.request.overwrite
                    && self.request.name.is_none()
                    && !self.by_name.contains_key(name) =>
            {
                return (original.name().to_owned(), Role::Original);
            }
            Some(_) => Role::Substitute,
            None => Role::Heir { replaced: original.map(Entry::id) },
        };
        (name.to_owned(), role)
    }

    /// Judges the image at the destination that has the name which `chosen` is to get. `own` are the snapshots of its copy.
    fn occupant_of(
        &mut self,
        there: &Entry,
        chosen: &Chosen<'_>,
        own: &[Snapshot],
    ) -> Result<Occupant, Error> {
        let sender = source_identity(self.site.cluster, &chosen.entry.image, &chosen.entry.options);
        if there.image.importing {
            let is_own =
                there.options.receiving.as_ref().is_some_and(|claim| claim.sender.as_ref() == Some(&sender));
            // The original also has such a claim, if an attempt to overwrite it was cut off.
            let is_original = there.identity() == chosen.entry.identity();
            return Ok(if is_own && !is_original { Occupant::None } else { Occupant::Other });
        }

        let Some(copy) = there.options.copy_of.as_ref().filter(|copy| copy.source == sender) else {
            return Ok(Occupant::Other);
        };
        let Some(last) = self.destination.snapshot_at(there.id(), copy.layer)?.filter(|last| !last.hidden)
        else {
            return Ok(Occupant::Other);
        };

        // Other snapshots go ahead of the point. Another point is the result of another restore.
        let original =
            own.iter().rfind(|original| last.origin == Some(identity(self.site.cluster, original)));
        let occupant = match original {
            Some(original) if original.lineage.layer == chosen.point.lineage.layer => Occupant::Point,
            Some(original) if !original.is_point() && there.identity() != chosen.entry.identity() => {
                Occupant::None
            }
            _ => return Ok(Occupant::Other),
        };

        let mut scanner = Scanner::new(&|| false);
        let is_unwritten = scanner.is_equal(self.destination, &there.image, None, &last);
        scanner.close(self.destination);
        Ok(if is_unwritten? { occupant } else { Occupant::Other })
    }

    /// Whether the image at the destination stems from the copy or from its original. No stream overwrites any other, whose exports
    /// and keys are not meant for the copy's data.
    fn is_related(&mut self, there: &Entry, copy: &Entry, own: &[Snapshot]) -> Result<bool, Error> {
        let sender = source_identity(self.site.cluster, &copy.image, &copy.options);
        if there.image.importing || there.options.copy_of.as_ref().is_some_and(|copy| copy.source == sender) {
            return Ok(true);
        }

        let original = source_identity(self.remote.cluster, &there.image, &there.options);
        let theirs = self.destination.snapshots(there.id())?;
        let theirs =
            BTreeSet::from_iter(theirs.iter().map(|snapshot| identity(self.remote.cluster, snapshot)));

        let ancestors = parents::ancestors(self.cluster, copy.id())?;
        let mut known = own.iter().chain(ancestors.iter().map(|ancestor| &ancestor.snapshot));
        Ok(known.any(|snapshot| {
            snapshot.sent_from.as_ref() == Some(&original)
                || theirs.contains(&identity(self.site.cluster, snapshot))
        }))
    }

    fn has_pool(&self, name: &str) -> bool {
        self.remote.pools.values().any(|pool| pool == name)
    }

    /// An image that exists stays in its pool. A new one gets the one that is named, else its original's, else the only one.
    fn pool_for(&self, entry: &Entry, there: Option<&Entry>) -> Result<Option<String>, Error> {
        if let Some(there) = there {
            return Ok(Some(self.remote.pool_of(there).to_owned()));
        }
        if let Some(pool) = &self.request.pool {
            if !self.has_pool(pool) {
                return Err(Error::refused(
                    format!("restore into pool {pool}"),
                    "the destination has no such pool",
                ));
            }
            return Ok(Some(pool.clone()));
        }

        let original = self.site.source_pool_of(entry);
        if self.has_pool(original) {
            return Ok(Some(original.to_owned()));
        }
        let only = self.remote.pools.values().next().filter(|_| self.remote.pools.len() == 1);
        Ok(only.cloned())
    }

    /// See `Step::snapshots`.
    fn snapshots_for(
        &mut self,
        Chosen { entry, point }: &Chosen<'_>,
        own: &[Snapshot],
        name: &str,
        there: Option<&Entry>,
    ) -> Result<Vec<Snapshot>, Error> {
        let theirs = Snapshots::read(self.destination, &Vec::from_iter(there.map(Entry::id)))?;
        let theirs = there.map_or(&[][..], |there| theirs.of(there.id()));
        let present = BTreeSet::from_iter(theirs.iter().map(|it| identity(self.remote.cluster, it)));
        let is_taken = |name: &str| theirs.iter().any(|snapshot| snapshot.name == name);

        let mut snapshots = Vec::new();
        for snapshot in own {
            let is_there = present.contains(&identity(self.site.cluster, snapshot));
            let is_shared = snapshot.lineage.layer < point.lineage.layer
                && self.shared.contains(&(entry.id(), snapshot.lineage.layer));
            let is_wanted = is_shared || user_snapshots::is_in_point(snapshot, point);
            let record = user_snapshots::record_of(snapshot);
            let user_name = record.as_ref().map_or(&snapshot.name, |record| &record.name);

            if is_wanted && (is_there || !is_taken(&snapshot.name)) {
                snapshots.push(snapshot.clone());
            } else if is_wanted {
                self.findings.displaced_snapshots.push(format!("{name}@{user_name}"));
            } else if !is_there && record.as_ref().is_some_and(|record| record.removed_ms.is_none()) {
                self.findings.later_snapshots.push(format!("{name}@{user_name}"));
            }
        }
        Ok(snapshots)
    }

    /// The access that a point gets at the destination, if it is a store's.
    fn access_of(&mut self, entry: &Entry, point: &Snapshot) -> Result<PlannedAccess, Error> {
        if let Some(origin) = &point.origin
            && files::Kind::of(entry.name()) == Some(files::Kind::Store)
            && let Some(original) = crate::stream::find_original(self.destination, origin)?
            && present_access::is_readable(self.destination, &original)?
        {
            return Ok(PlannedAccess::Present);
        }
        Ok(PlannedAccess::Former)
    }

    fn note_new_image(
        &mut self,
        Chosen { entry, point }: &Chosen<'_>,
        name: &str,
        role: Role,
        access: PlannedAccess,
    ) {
        if access == PlannedAccess::Former {
            self.findings.others.extend(describe_returning_keys(self.cluster, entry, point));
        }
        if entry.options.dormant.as_ref().is_some_and(|settings| !settings.schedule.is_empty()) {
            self.findings.with_schedule.push(name.to_owned());
        }
        if role == Role::Substitute
            && let Some(original) = self.remote.find_live(entry.identity())
        {
            self.findings.substitutes.push(format!("{name} (now {})", original.name()));
        }
    }

    /// `passed_over` says which copies were not chosen. If nothing is left to restore, the person may have meant one of those.
    fn refuse_impossible(&self, steps: &[Step], passed_over: &[String]) -> Result<(), Error> {
        let Findings { taken, unrelated, without_pool, .. } = &self.findings;
        if !unrelated.is_empty() {
            let why = format!(
                "rename those at the destination, or free their names there, and repeat this command: {}",
                Excerpt::of(unrelated).joined(", ")
            );
            return Err(Error::refused("overwrite images that only have the names of the originals", why));
        }
        if !without_pool.is_empty() {
            let why = "the destination lacks their pools: create those, or give --pool";
            return Err(Error::refused(format!("restore {}", some_of(without_pool)), why));
        }
        if steps.is_empty() {
            let why = match self.request.name {
                Some(_) => "that exists there: choose another name, or give --overwrite",
                None => "that exists there: give --as or --overwrite",
            };
            let why = [&[why.to_owned()], passed_over].concat().join("; ");
            return Err(Error::refused(format!("restore {}", some_of(taken)), why));
        }
        Ok(())
    }

    fn warnings(&self) -> Vec<String> {
        let findings = &self.findings;
        let of_taken = if self.request.overwrite {
            "these are overwritten, after their contents are kept in a snapshot"
        } else {
            "these exist there, and are left out"
        };
        let lists = [
            (of_taken, &findings.taken),
            ("the originals of these were renamed, and keep their points", &findings.substitutes),
            ("these snapshots were copied after the point, and are left out", &findings.later_snapshots),
            (
                "other snapshots have the names of these there, so they are left out",
                &findings.displaced_snapshots,
            ),
            (
                "these get their schedules back, but not the snapshots that those had taken",
                &findings.with_schedule,
            ),
        ];

        let lists = lists.into_iter().filter(|(_, names)| !names.is_empty());
        let sentences = lists.map(|(text, names)| format!("{text}: {}", some_of(names)));
        sentences.chain(findings.others.iter().cloned()).collect()
    }
}
