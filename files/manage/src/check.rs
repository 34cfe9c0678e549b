//! A file system's database is checked against itself and against what is stored, in a snapshot and while it is in use.

use crate::leader::{CALL_LIMIT, Leader, failed, setup};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::data::stream::source::take_temporary;
use admin::files::{called, image_name, own_name};
use admin::plan::Plan;
use admin::units::ByteSize;
use files_protocol::Op;
use serde::Serialize;

/// Ranges that one call frees.
const FREED_AT_ONCE_MAX: usize = 1000;

/// Checks a file system as it is now, or a snapshot of it.
#[derive(Debug)]
pub struct Check {
    /// `name` or `name@snapshot`.
    pub name: String,
    /// Also free the space that no file has. That needs a leader, and is not done after any problem.
    pub free: bool,
}

/// What a check has found.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Checked {
    /// Files that are no directories.
    pub files: u64,
    /// Directories.
    pub directories: u64,
    /// Bytes of file data.
    pub used_bytes: u64,
    /// What is wrong, a sentence each.
    pub problems: Vec<String>,
    /// Bytes that are stored and belong to nothing. That is no damage.
    pub leaked_bytes: u64,
    /// Whether they are free now.
    pub freed: bool,
}

impl Check {
    /// `None` if the context does not agree to freeing.
    pub fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Option<Checked>, Error> {
        let (name, named) =
            self.name.split_once('@').map_or((&*self.name, None), |(name, at)| (name, Some(at)));
        let (image, stop) = (cluster.file_system(name)?, context.stop()?);
        let what = format!("check {}", called(&image.name));
        if self.free && named.is_some() {
            return Err(Error::refused(what, "nothing can be freed in a snapshot: leave out --free"));
        }
        // Before the check, which may take long.
        self.free.then(|| Leader::of(cluster, &image, "free space in")).transpose()?;
        let snapshot = match named {
            Some(_) => cluster.snapshot(&image_name(&self.name))?.1,
            None => take_temporary(cluster, image.id, "check")?,
        };
        let spec = format!("{}@{}", own_name(&image.name), snapshot.name);
        let asked = stop.clone();
        let found = gateway::check(&setup(cluster)?, &spec, move || asked.asked());
        if named.is_none()
            && let Err(error) = cluster.remove_snapshot(&snapshot)
        {
            tracing::info!("snapshot {spec} is left to the cluster: {error}");
        }
        let found = found.map_err(|error| failed(&what, error))?;
        let leaked_bytes = found.leaked.iter().map(|(_, len)| len).sum();
        let freed = self.free && found.problems.is_empty() && leaked_bytes > 0;
        if freed {
            let effect = format!("{} that no file has are discarded", ByteSize(leaked_bytes));
            if !context.agrees(&Plan::new(format!("free space in {}", called(&image.name)), effect))? {
                return Ok(None);
            }
            let leader = Leader::of(cluster, &image, "free space in")?;
            for ranges in found.leaked.chunks(FREED_AT_ONCE_MAX) {
                stop.check()?;
                leader.call(
                    leader.root,
                    Op::Free { generation: found.generation, ranges: ranges.to_vec() },
                    CALL_LIMIT,
                )?;
            }
        }
        let gateway::Findings { files, directories, used_bytes, problems, .. } = found;
        Ok(Some(Checked { files, directories, used_bytes, problems, leaked_bytes, freed }))
    }
}
