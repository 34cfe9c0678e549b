//! Finds the copies that a person asks for, by names, a group and a time, and names what that leaves out. A restore, a drill and
//! `backup get` all choose by these rules.
//!
//! A copy is a standby, or has gone to the trash because its source was removed. Several copies may have had one name.

use super::points::{Choice, is_at_or_before};
use super::site::{Entry, Site, Snapshots};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::backup::fits;
use meta::backup::txn::jobs;
use meta::txn::{AdminError, last_word, some_of};
use placement::layers::{Snapshot, TRASH};
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

/// What a person asks for. Without images and groups, that is all that existed at the time.
pub(crate) struct CopyRequest<'r> {
    pub job: &'r str,
    /// Names, patterns as in a key, or entries of the trash.
    pub images: &'r [String],
    pub groups: &'r [String],
    /// `None` means now.
    pub at_ms: Option<u64>,
    /// The site that is to get the images, which may have renamed them since the last run.
    pub destination: Option<&'r Site>,
    /// What is to be done with them, for errors.
    pub verb: &'r str,
}

/// The copies that were found, and their points.
pub(crate) struct FoundCopies<'a> {
    pub choice: Choice<'a>,
    names: BTreeMap<ImageId, String>,
    /// What is left out, a sentence for each reason.
    pub warnings: Vec<String>,
}

impl FoundCopies<'_> {
    /// The name under which a copy was asked for.
    pub fn name_of<'s>(&'s self, entry: &'s Entry) -> &'s str {
        self.names.get(&entry.id()).map_or(entry.name(), String::as_str)
    }
}

/// A copy, and the name under which it was asked for.
struct Match<'a> {
    entry: &'a Entry,
    name: String,
}

/// Names the source's images that a job does not copy, or has not copied yet, as of its last run.
pub(crate) fn describe_uncopied(cluster: &mut Cluster, job: &str) -> Result<Vec<String>, Error> {
    let listing = jobs::status_of(&cluster.keys(&jobs::reads(job))?, job).listing;

    let mut warnings = Vec::new();
    if !listing.absent.is_empty() {
        let names = Vec::from_iter(listing.absent.iter().map(|(name, _)| name));
        warnings.push(format!("some images of the source have no copy, among them {}", some_of(&names)));
    }
    if listing.excluded.count > 0 {
        warnings.push(format!(
            "the job leaves these images of the source out: {}",
            listing.excluded.joined(", ")
        ));
    }
    Ok(warnings)
}

impl CopyRequest<'_> {
    /// Fails unless at least one copy has a point up to the time.
    pub fn find<'a>(&self, cluster: &mut Cluster, site: &'a Site) -> Result<FoundCopies<'a>, Error> {
        jobs::find(&cluster.keys(&jobs::reads(self.job))?, self.job)?;
        let of_job = site.images.values().filter(|entry| entry.belongs_to(self.job));
        let (copies, others): (Vec<&Entry>, Vec<&Entry>) =
            of_job.partition(|entry| entry.is_retired() || (entry.is_live() && entry.image.standby));
        let writable = Vec::from_iter(others.into_iter().filter(|entry| entry.is_live()));

        let mut matches = Vec::new();
        for pattern in self.images {
            matches.extend(self.match_pattern(&copies, &writable, pattern)?);
        }
        for group in self.groups {
            matches.extend(self.match_group(cluster, &copies, group)?);
        }
        if self.is_for_all() {
            matches
                .extend(copies.iter().filter(|entry| self.existed(entry)).map(|entry| self.matched(entry)));
        }

        let (names, namesakes) = self.one_for_each_name(cluster, matches)?;
        let chosen = Vec::from_iter(copies.iter().copied().filter(|entry| names.contains_key(&entry.id())));
        let choice = Choice::read(cluster, &chosen, self.at_ms)?;

        let mut warnings = choice.warnings();
        let passed_over = copies.iter().copied().filter(|entry| !names.contains_key(&entry.id()));
        warnings.extend(self.describe_passed_over(passed_over, &chosen, &namesakes));
        if self.is_for_all() {
            let names = Vec::from_iter(writable.iter().map(|entry| entry.name()));
            if !names.is_empty() {
                warnings.push(format!("these are writable here, and are left out: {}", some_of(&names)));
            }
            warnings.extend(describe_uncopied(cluster, self.job)?);
        }

        if choice.all().next().is_none() {
            warnings.push(format!("`drystone backup ls {}` shows the points", self.job));
            return Err(Error::refused(format!("{} anything", self.verb), warnings.join("; ")));
        }
        Ok(FoundCopies { choice, names, warnings })
    }

    fn is_for_all(&self) -> bool {
        self.images.is_empty() && self.groups.is_empty()
    }

    /// Whether the source still had a copy's original at the time, as far as the job knows.
    fn existed(&self, entry: &Entry) -> bool {
        !entry.is_retired() || self.at_ms.is_some_and(|ms| entry.was_retired_after(ms))
    }

    /// A copy under the name that its original has now.
    fn matched<'a>(&self, entry: &'a Entry) -> Match<'a> {
        let original = self.destination.and_then(|destination| destination.find_live(entry.identity()));
        Match { entry, name: original.unwrap_or(entry).name().to_owned() }
    }

    /// A pattern that fits no present name may still fit one that an image had at the last run.
    fn match_pattern<'a>(
        &self,
        copies: &[&'a Entry],
        writable: &[&Entry],
        pattern: &String,
    ) -> Result<Vec<Match<'a>>, Error> {
        let refused = |why: &str| Error::refused(format!("{} {pattern}", self.verb), why);
        if pattern.starts_with(TRASH) {
            let entry = copies.iter().find(|entry| entry.image.name == *pattern);
            let entry =
                entry.ok_or_else(|| refused("that is not a copy of this job: see `drystone trash ls`"))?;
            return Ok(vec![self.matched(entry)]);
        }

        let patterns = std::slice::from_ref(pattern);
        jobs::check_patterns(patterns).map_err(AdminError::from)?;

        let mut matches = Vec::from_iter(copies.iter().map(|entry| self.matched(entry)));
        matches.retain(|found| fits(patterns, &found.name));
        if matches.is_empty() {
            let renamed = copies.iter().filter(|entry| entry.matches(patterns));
            matches.extend(renamed.map(|entry| Match { entry, name: entry.name().to_owned() }));
        }
        if !matches.is_empty() {
            return Ok(matches);
        }

        Err(match writable.iter().find(|entry| entry.matches(patterns)) {
            Some(entry) => refused(&format!(
                "it is writable here: `drystone backup demote --image {}` makes it a standby again",
                last_word(entry.name())
            )),
            None => {
                refused("that fits none of the job's images; file systems are fs/NAME, and stores s3/NAME")
            }
        })
    }

    /// The members that a group had at its last point up to the time. A disk that was removed before then is no longer among them.
    fn match_group<'a>(
        &self,
        cluster: &mut Cluster,
        copies: &[&'a Entry],
        group: &str,
    ) -> Result<Vec<Match<'a>>, Error> {
        let mut members = copies.to_vec();
        members.retain(|entry| {
            entry.replica.group.as_ref().is_some_and(|it| it.trim_start_matches('/') == group)
        });
        if members.is_empty() {
            let why = format!("no copy is in that group: `drystone backup ls {}` shows the groups", self.job);
            return Err(Error::refused(format!("{} group {group}", self.verb), why));
        }

        let times = self.times_of_points(cluster, &members)?;
        let last_ms = times.values().max();
        // A member that the job has left out since is of another instant, like one that was removed.
        let has_stopped = |entry: &Entry| entry.is_retired() || entry.replica.excluded;
        members.retain(|entry| !has_stopped(entry) || times.get(&entry.id()) == last_ms);
        Ok(members.into_iter().map(|entry| self.matched(entry)).collect())
    }

    /// The time of each copy's last point up to the time, if it has one.
    fn times_of_points(
        &self,
        cluster: &mut Cluster,
        copies: &[&Entry],
    ) -> Result<BTreeMap<ImageId, u64>, Error> {
        let images = Vec::from_iter(copies.iter().map(|entry| entry.id()));
        let snapshots = Snapshots::read(cluster, &images)?;

        let mut times = BTreeMap::new();
        for image in images {
            let mut points = snapshots.of(image).iter().filter(|snapshot| snapshot.is_point());
            let is_early =
                |point: &&Snapshot| self.at_ms.is_none_or(|ms| is_at_or_before(point.created_ms, ms));
            if let Some(point) = points.rfind(is_early) {
                times.insert(image, point.created_ms);
            }
        }
        Ok(times)
    }

    /// Of the copies with one name and a point, takes the one that has the name now, since only the others can be named by their entries
    /// in the trash. Else it takes the one that had it at the time, or the last that had it. Returns the name of each that it takes, and
    /// the others.
    fn one_for_each_name(
        &self,
        cluster: &mut Cluster,
        matches: Vec<Match<'_>>,
    ) -> Result<(BTreeMap<ImageId, String>, BTreeSet<ImageId>), Error> {
        let mut seen = BTreeSet::new();
        let mut by_name: BTreeMap<String, Vec<&Entry>> = BTreeMap::new();
        for Match { entry, name } in matches {
            if seen.insert(entry.id()) {
                by_name.entry(name).or_default().push(entry);
            }
        }

        let rivals = Vec::from_iter(by_name.values().filter(|all| all.len() > 1).flatten().copied());
        let times = self.times_of_points(cluster, &rivals)?;
        let rank = |entry: &&Entry| {
            let retired_ms = entry.replica.retired_ms.unwrap_or(u64::MAX);
            // Of those that existed, the first to be removed had the name then: the others got it from that one.
            let closeness = if self.existed(entry) { u64::MAX - retired_ms } else { retired_ms };
            (times.contains_key(&entry.id()), !entry.is_retired(), self.existed(entry), closeness)
        };

        let mut names = BTreeMap::new();
        for (name, all) in by_name {
            if let Some(entry) = all.into_iter().max_by_key(rank) {
                seen.remove(&entry.id());
                names.insert(entry.id(), name);
            }
        }
        Ok((names, seen))
    }

    /// Names the copies that are not chosen although a person might expect them.
    fn describe_passed_over<'a>(
        &self,
        passed_over: impl Iterator<Item = &'a Entry>,
        chosen: &[&Entry],
        namesakes: &BTreeSet<ImageId>,
    ) -> Vec<String> {
        let groups = BTreeSet::from_iter(chosen.iter().filter_map(|entry| entry.replica.group.as_ref()));

        let mut same_name = Vec::new();
        let mut removed = Vec::new();
        let mut excluded = Vec::new();
        let mut same_group = Vec::new();
        for entry in passed_over {
            let is_in_group = entry.replica.group.as_ref().is_some_and(|group| groups.contains(group));
            if namesakes.contains(&entry.id()) {
                same_name.push(&entry.image.name);
            } else if !self.existed(entry) && (is_in_group || self.is_for_all()) {
                removed.push(entry.name());
            } else if is_in_group && entry.replica.excluded {
                excluded.push(entry.name());
            } else if is_in_group {
                same_group.push(entry.name());
            }
        }

        let mut warnings = Vec::new();
        if !same_name.is_empty() {
            let names = some_of(&same_name);
            warnings.push(format!("these copies have the name of a chosen one, and are left out: {names}"));
        }
        if !removed.is_empty() {
            let names = some_of(&removed);
            warnings.push(format!(
                "the source has removed these, so they are left out unless you name them: {names}"
            ));
        }
        if !excluded.is_empty() {
            let names = some_of(&excluded);
            warnings.push(format!(
                "the job no longer backs up these of the same group, so they are left out unless you name them: {names}"
            ));
        }
        if !same_group.is_empty() {
            let names = some_of(&same_group);
            warnings.push(format!("these are in the same group, and are left out without --group: {names}"));
        }
        warnings
    }
}
