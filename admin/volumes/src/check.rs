//! A volume's database is checked against itself and against what is stored, in a snapshot and while it is in use.

use crate::leader::{CALL_LIMIT, Leader, check_led, failed, setup};
use crate::store::Store;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::data::stream::source::take_temporary;
use admin::files::{called, own_name, volume_name};
use admin::operations::leader::{AtLeader, Made};
use admin::operations::{Done, Name, done};
use admin::plan::Plan;
use admin::units::ByteSize;
use meta::note::{Act, Note};
use placement::files::Kind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Ranges that one call frees.
const FREED_AT_ONCE_MAX: usize = 1000;
/// What errors call that.
const VERB: &str = "free space in";

/// Checks a volume as it is now, or a snapshot of it.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Check {
    /// `name` or `name@snapshot`.
    pub name: String,
    /// Also free the space that nothing has. That needs a leader, and is not done after any problem.
    #[serde(default)]
    pub free: bool,
}

/// What a check has found.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Checked {
    /// Files that are no directories, or a store's objects.
    pub files: u64,
    /// Directories, or buckets.
    pub directories: u64,
    /// Bytes of their data.
    pub used_bytes: u64,
    /// What is wrong, a sentence each.
    pub problems: Vec<String>,
    /// See `CheckedStore`.
    #[serde(skip)]
    pub warnings: Vec<String>,
    /// Bytes that are stored and belong to nothing. That is no damage.
    pub leaked_bytes: u64,
    /// Whether they are free now.
    pub freed: bool,
}

/// The same in the words for a store.
#[derive(Debug, Serialize, JsonSchema)]
pub struct CheckedStore {
    objects: u64,
    buckets: u64,
    used_bytes: u64,
    /// What is wrong, a sentence each.
    problems: Vec<String>,
    /// Policies that do not protect what they seem to, a sentence each. That is no damage.
    warnings: Vec<String>,
    /// Bytes that are stored and belong to nothing. That is no damage.
    leaked_bytes: u64,
    /// Whether they are free now.
    freed: bool,
}

impl From<&Checked> for CheckedStore {
    fn from(found: &Checked) -> Self {
        let Checked { files: objects, directories: buckets, used_bytes, leaked_bytes, freed, .. } = *found;
        Self {
            objects,
            buckets,
            used_bytes,
            problems: found.problems.clone(),
            warnings: found.warnings.clone(),
            leaked_bytes,
            freed,
        }
    }
}

impl Checked {
    /// Problems of the volume `name` are an error.
    pub fn verdict(&self, kind: Kind, name: &str) -> Result<(), Error> {
        let count @ 1.. = self.problems.len() else { return Ok(()) };
        let why = format!("it has {count} problem(s); check its snapshots, and clone the last good one");
        Err(Error::Inside { what: format!("vouch for {} {name}", kind.noun()), why })
    }
}

impl Check {
    /// `None` if the context does not agree to freeing.
    pub fn run_on(
        &self,
        kind: Kind,
        cluster: &mut Cluster,
        context: &dyn Context,
    ) -> Result<Option<Checked>, Error> {
        let (name, named) =
            self.name.split_once('@').map_or((&*self.name, None), |(name, at)| (name, Some(at)));
        let (image, stop) = (cluster.volume(kind, name)?, context.stop()?);
        let what = format!("check {}", called(&image.name));
        if self.free && named.is_some() {
            return Err(Error::refused(what, "nothing can be freed in a snapshot: leave out --free"));
        }
        // Before the check, which may take long.
        self.free.then(|| check_led(cluster, &image, VERB)).transpose()?;
        let snapshot = match named {
            Some(_) => cluster.snapshot(&volume_name(kind, &self.name))?.1,
            None => take_temporary(cluster, image.id, "check")?,
        };
        let spec = format!("{}@{}", own_name(&image.name), snapshot.name);
        let asked = stop.clone();
        let (setup, is_cancelled) = (setup(cluster, kind)?, move || asked.asked());
        let mut warnings = Vec::new();
        let mut check_policy = |bucket: &str, text: &str| {
            let flaw = s3_http::policy_flaw(bucket, text);
            warnings.extend(
                flaw.map(|flaw| format!("the policy of bucket {bucket} has a part without effect: {flaw}")),
            );
        };
        let found = match kind {
            Kind::Store => s3_gateway::check(&setup, &spec, &mut check_policy, is_cancelled),
            _ => files_gateway::check(&setup, &spec, is_cancelled),
        };
        if named.is_none()
            && let Err(error) = cluster.remove_snapshot(&snapshot)
        {
            tracing::info!("snapshot {spec} is left to the cluster: {error}");
        }
        let found = found.map_err(|error| failed(&what, error))?;
        let leaked_bytes = found.leaked.iter().map(|(_, len)| len).sum();
        let freed = self.free && found.problems.is_empty() && leaked_bytes > 0;
        let files_gateway::Findings { files, directories, used_bytes, problems, generation, leaked, .. } =
            found;
        let free = Free { kind, name: image.name, id: Some(image.id), generation, ranges: leaked };
        if freed && free.perform(cluster, context)?.is_none() {
            return Ok(None);
        }
        Ok(Some(Checked { files, directories, used_bytes, problems, warnings, leaked_bytes, freed }))
    }
}

/// Discards what a check has found without an owner. Only a check can make one that has ranges.
#[derive(Debug)]
pub struct Free {
    kind: Kind,
    name: String,
    /// The name may have passed to another volume during the check.
    id: Option<wire::ImageId>,
    generation: u64,
    ranges: Vec<(u64, u64)>,
}

impl Free {
    /// One that frees nothing, and needs the same rights.
    pub fn nothing(kind: Kind, name: &str) -> Self {
        Self { kind, name: name.to_owned(), id: None, generation: 0, ranges: Vec::new() }
    }

    fn bytes(&self) -> u64 {
        self.ranges.iter().map(|(_, len)| len).sum()
    }
}

impl AtLeader for Free {
    const NAME: Name = Name::FreeSpace;
    /// The volume, and the call that frees some ranges.
    type Subject = (wire::ImageId, Box<dyn Fn(Vec<(u64, u64)>) -> Result<(), Error>>);
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Self::Subject, Option<Plan>), Error> {
        let (image, generation) = (cluster.volume_to_change(self.kind, &self.name)?, self.generation);
        if self.id.is_some_and(|id| id != image.id) {
            return Err(Error::Changed { what: called(&image.name) });
        }
        let free: Box<dyn Fn(_) -> _> = if self.kind == Kind::Store {
            let store = Store::to_read(cluster, Some(&image.name), VERB)?;
            Box::new(move |ranges| store.call(s3_protocol::Op::Free { generation, ranges }))
        } else {
            let leader = Leader::of(cluster, &image, VERB)?;
            Box::new(move |ranges| {
                leader
                    .call(leader.root, files_protocol::Op::Free { generation, ranges }, CALL_LIMIT)
                    .map(drop)
            })
        };
        let effect = format!("{} that belong to nothing are discarded", ByteSize(self.bytes()));
        Ok(((image.id, free), Some(Plan::new(format!("{VERB} {}", called(&image.name)), effect))))
    }

    fn apply(&self, context: &dyn Context, (image, free): Self::Subject) -> Made<Done> {
        let stop = context.stop()?;
        self.ranges.chunks(FREED_AT_ONCE_MAX).try_for_each(|ranges| {
            stop.check()?;
            free(ranges.to_vec())
        })?;
        let note = Note::new(Act::FreedSpace).with("freed_bytes", self.bytes());
        Ok((done(format!("{} freed", ByteSize(self.bytes())))?, image, note))
    }
}
