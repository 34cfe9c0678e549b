//! `explain image`: where an image, a file system or a store has its data, and who serves it.

use super::Explainer;
use admin_cluster::Error;
use admin_cluster::files::{display_name, endpoints, shared_endpoints, start_command, strip_volume_prefix};
use admin_cluster::units::ByteSize;
use meta::problems::{ProblemKind, Scope, name_of, why_leaderless};
use meta::txn::{counted, last_word, pgs_of_image, some_of, with_ancestors};
use placement::files::{Kind, is_volume};
use placement::{Image, Pool};
use std::collections::BTreeSet;
use wire::PgId;

const PG_CONDITIONS: &[ProblemKind] = &[
    ProblemKind::PgsNotServing,
    ProblemKind::PgsDegraded,
    ProblemKind::PgsMoving,
    ProblemKind::PgsInconsistent,
    ProblemKind::PgsUnfound,
    ProblemKind::RecoveryTooFull,
];

impl Explainer<'_> {
    /// `owners` are the keys whose quotas the image counts for.
    pub(super) fn explain_image(&mut self, name: &str, owners: &[String]) -> Result<(), Error> {
        let state = self.state;
        let not_found = || Error::not_found("image", name);
        let image = state.images.iter().find(|image| image.name == name).ok_or_else(not_found)?;

        let mut pgs = BTreeSet::from_iter(pgs_of_image(&state.view, image));
        for pool in image.pools().iter() {
            let own = pgs.iter().copied().filter(|pg| pg.pool == pool).collect();
            self.report_image_placement(image, state.view.pools().get(&pool).ok_or_else(not_found)?, &own);
        }

        // A clone also depends on the placement groups of its ancestors.
        for ancestor in with_ancestors(&state.view, image.clone()).skip(1) {
            let Some(pool) = state.view.pools().get(&ancestor.pool) else { continue };
            let inherited = Vec::from_iter(pgs_of_image(&state.view, &ancestor));
            self.report(format!(
                "it inherits from {}, which has {}, in {} of pool {}",
                display_name(&name_of(&state.view, ancestor.id)),
                pool.kept(),
                counted(inherited.iter().filter(|pg| pg.pool == pool.id).count(), "PG", "PGs"),
                pool.name
            ));
            pgs.extend(inherited);
        }

        self.report_pg_health(&pgs);
        self.report_problems(|problem| problem.affects(image.id, name));
        self.report_problems(|problem| match problem.subject.scope {
            // These may be about placement groups in which the image has no part.
            Scope::Pool(_) if PG_CONDITIONS.contains(&problem.kind) => false,
            Scope::Pool(pool) => pgs.iter().any(|pg| pg.pool == pool),
            Scope::Key => owners.contains(&problem.subject.name),
            _ => false,
        });

        if is_volume(name) {
            self.report_leader(image);
        }
        if Kind::of(name) == Some(Kind::Store) {
            self.report_endpoints(image);
        }
        Ok(())
    }

    fn report_image_placement(&mut self, image: &Image, pool: &Pool, pgs: &BTreeSet<PgId>) {
        let state = self.state;
        let size =
            if is_volume(&image.name) { String::new() } else { format!("{}, ", ByteSize(image.size_bytes)) };
        let part = if image.names_pool == Some(pool.id) { " of its names" } else { "" };
        self.report(format!(
            "{} ({size}{}) has {}{part}, in {} of pool {}:",
            display_name(&image.name),
            if image.standby { "standby".to_owned() } else { image.state().to_string() },
            pool.kept(),
            counted(pgs.len(), "PG", "PGs"),
            pool.name
        ));

        let copy = pool.scheme().worded("copy");
        for &node in state.view.nodes().keys() {
            let count = state
                .pg_records()
                .filter(|(pg, _)| pgs.contains(pg))
                .filter(|(_, record)| record.in_sync.iter().any(|slice| state.is_slice_on(*slice, node)))
                .count();
            if count > 0 {
                self.report(format!("  {} has a complete {copy} of {count} of them", state.node_name(node)));
            }
        }
    }

    /// Reports which service leads a volume, or why none does.
    fn report_leader(&mut self, volume: &Image) {
        let view = &self.state.view;

        if view.layers.options.get(&volume.id).is_some_and(|options| options.fs.stopped) {
            self.report("it is stopped");
            self.advise(format!("{} serves it again", start_command(&volume.name)));
        } else if let Some(leader) = view.files.leaders.get(&volume.id) {
            self.report(format!(
                "the service on {} leads it; mounts and other services reach that at {}",
                leader.host, leader.address
            ));
        } else if view.is_idle(volume.id) {
            self.report("it is idle: a service leads it as soon as it is used");
        } else if let Some((reason, advice)) = why_leaderless(view, volume.id) {
            self.report(format!("it has no leader: {reason}"));
            self.advise(advice);
        } else {
            self.report("it has no leader at this moment: a service takes it over within seconds");
        }
    }

    fn report_endpoints(&mut self, store: &Image) {
        let view = &self.state.view;
        let options =
            view.layers.options.get(&store.id).map(|options| options.fs.clone()).unwrap_or_default();
        let Some(port) = view.files.s3_endpoint.port_of(&options) else {
            let argument = last_word(strip_volume_prefix(&store.name));
            self.report("it has no port, so no service answers for it");
            self.advise(format!("`drystone s3 set --port auto {argument}` gives it one"));
            return;
        };

        let urls = if options.port.is_some() {
            endpoints(&view.files, store.id, port)
        } else {
            shared_endpoints(&view.files)
        };
        self.report(format!("its endpoints: {}", some_of(&urls)));
    }
}
