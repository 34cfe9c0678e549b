//! What `fs` and `s3` have in common: their snapshots, clones and names are those of their images, and both are checked.

use super::Global;
use super::snap::{self, SnapCommand};
use crate::consent::Consent;
use admin::Error;
use admin::cluster::Cluster;
use admin::family::ShownImage;
use admin::files::{ShownFs, ShownStore, volume_name};
use admin::operations::{Outcome, clone, image};
use admin::units::ByteSize;
use manage::check::{Check, CheckedStore};
use placement::files::Kind;

/// A command about volumes of one kind.
pub(super) struct Volumes<'a> {
    pub global: &'a Global,
    pub cluster: &'a mut Cluster,
    pub kind: Kind,
}

impl Volumes<'_> {
    /// `NAME[@SNAPSHOT]` of one that exists, as images are named.
    pub fn image_spec(&mut self, spec: &str) -> Result<String, Error> {
        self.cluster
            .volume(self.kind, spec.split('@').next().unwrap_or(spec))
            .map(|_| volume_name(self.kind, spec))
    }

    /// Prints the outcome of an operation on an image as that of a volume.
    fn report(self, outcome: Option<Outcome<ShownImage>>) -> Result<(), Error> {
        let Some(Outcome { reply, text, .. }) = outcome else { return Ok(()) };
        if self.kind != Kind::Store {
            return self.global.either(&ShownFs::one(self.cluster, reply.image.id)?, &text);
        }
        let store = ShownStore::one(self.cluster, reply.image.id)?;
        self.global.either(&store, &text)?;
        store.obstacle().iter().filter(|_| !self.global.json).for_each(|why| crate::output::aside(why));
        Ok(())
    }

    pub fn snapshots(mut self, mut command: SnapCommand) -> Result<(), Error> {
        if let SnapCommand::Ls { image: None } = command {
            return snap::list_of_volumes(self.global, self.cluster, self.kind);
        }
        for spec in command.specs() {
            *spec = self.image_spec(spec)?;
        }
        snap::perform(self.global, self.cluster, command)
    }

    pub fn rename(self, name: &str, new_name: &str) -> Result<(), Error> {
        let (name, new_name) = (self.cluster.volume(self.kind, name)?.name, volume_name(self.kind, new_name));
        let outcome = image::Rename { name, new_name, force: false }.run(self.cluster, self.global)?;
        self.report(outcome)
    }

    pub fn remove(self, name: &str, force: bool, consent: Consent) -> Result<(), Error> {
        let name = self.cluster.volume(self.kind, name)?.name;
        self.global.asking(consent).perform(self.cluster, image::Remove { name, force })
    }

    pub fn clone_to(
        mut self,
        snapshot: &str,
        new_name: &str,
        pool: Option<String>,
        labels: Vec<(String, String)>,
    ) -> Result<(), Error> {
        let to = clone::Destination { name: volume_name(self.kind, new_name), pool, size: None, labels };
        let outcome =
            clone::Create { snapshot: self.image_spec(snapshot)?, to }.run(self.cluster, self.global)?;
        self.report(outcome)
    }

    pub fn check(self, request: &Check, consent: Consent) -> Result<(), Error> {
        let Some(found) = request.run_on(self.kind, self.cluster, &self.global.asking(consent))? else {
            return Ok(());
        };
        let (name, used, leaked) = (&request.name, ByteSize(found.used_bytes), ByteSize(found.leaked_bytes));
        let (thing, holders) =
            if self.kind == Kind::Store { ("object", "bucket(s)") } else { ("file", "directories") };
        let verdict = if found.problems.is_empty() { "no problems" } else { "PROBLEMS:" };
        let mut lines = vec![format!(
            "{name}: {} {thing}(s), {} {holders}, {used}; {verdict}",
            found.files, found.directories
        )];
        lines.extend(found.problems.iter().map(|problem| format!("  - {}", admin::audit::harmless(problem))));
        let fate = if found.freed { "were freed" } else { "can be freed with --free" };
        lines.extend((found.leaked_bytes > 0).then(|| format!("{leaked} that no {thing} has {fate}")));
        if self.kind == Kind::Store {
            let shown = CheckedStore::from(&found);
            self.global.either(&shown, &lines.join("\n"))?;
        } else {
            self.global.either(&found, &lines.join("\n"))?;
        }
        if found.problems.is_empty() {
            return Ok(());
        }
        let why = format!(
            "it has {} problem(s); check its snapshots, and clone the last good one",
            found.problems.len()
        );
        Err(Error::Inside { what: format!("vouch for {} {name}", self.kind.noun()), why })
    }
}
