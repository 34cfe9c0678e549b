//! Every command on images is forgotten: one voter is away, another goes back at a power cut, and the third boots late.

use super::Run;
use super::tree::{Command, Volume};
use crate::options::Options;
use crate::world::{Over, POOL, World};
use engine_control::forgotten::{end_skips, warnings};
use engine_control::restored::{self, Backup};
use engine_control::txn::{self, PoolSpec};
use placement::skips::{Forgotten, SKIPS};
use placement::{FailureDomain, ScrubPlan};
use sim_env::clock::SEC;
use std::collections::BTreeMap;
use wire::control::{MetaRequest, Write};
use wire::{ImageId, PoolId};

const FORGETFUL: usize = 0;
const LATE: usize = 1;
const AWAY: usize = 2;
/// Longer than voters and then PGs wait for a host.
const BOOT_NS: u64 = 25 * SEC;
/// In this time findings are recorded, and orphans would be erased.
const QUIET_NS: u64 = 8 * SEC;

/// Each is given to an image of its own, which has a snapshot.
const COMMANDS: [(Command, Option<Forgotten>); 7] = [
    (Command::Write, None),
    (Command::Snapshot, Some(Forgotten::Change)),
    (Command::RemoveSnapshot, Some(Forgotten::Change)),
    (Command::RollBack, Some(Forgotten::Change)),
    (Command::Resize, Some(Forgotten::Change)),
    (Command::Remove, Some(Forgotten::Removal)),
    (Command::Clone, None),
];

/// Who has the writes from the forgotten time.
#[derive(Clone, Copy, PartialEq)]
enum Witness {
    LateCopy,
    /// As in a large cluster, where most disks are not those of voters.
    Primary,
}

/// What the scene has left, once all hosts are back.
struct Aftermath {
    findings: BTreeMap<ImageId, Forgotten>,
    /// The images that must come back whole with a restore, snapshots included.
    recoverable: BTreeMap<ImageId, Volume>,
}

fn play(script: impl FnOnce(&mut Run<'_>) -> Result<(), Over>) {
    let options = Options {
        nodes: 3,
        voters: 3,
        copies: 3,
        min_copies: 2,
        pg_count: 2,
        slices: 1,
        keys: false,
        net: Default::default(),
        thresholds: Default::default(),
        catalogue_failure_ppm: 0,
        ..Options::draw_ways_back(1)
    };
    let mut world = World::new(options, None, None);
    let result = world.set_up().and_then(|()| script(&mut Run::new(&mut world)));
    assert!(result.is_ok() && world.violations.is_empty(), "{:?}", world.violations);
}

impl Run<'_> {
    fn newest_image(&self) -> ImageId {
        *self.tree.keys().next_back().unwrap()
    }

    fn create_with_snapshot(&mut self) -> Result<ImageId, Over> {
        self.create()?;
        self.give(Command::Snapshot, self.newest_image())?;
        Ok(self.newest_image())
    }

    fn create_pool_with_image(&mut self, name: &str) -> Result<PoolId, Over> {
        let spec = PoolSpec {
            name: name.to_owned(),
            copies: 3,
            min_copies: Some(2),
            code: None,
            pg_count: Some(1),
            failure_domain: FailureDomain::Host,
            scrub: ScrubPlan { light_secs: 0, deep_secs: 0 },
        };
        self.world.change("pool", |keys| Ok(txn::create_pool(keys, &spec)?.1))?;
        self.create_in(name)?;
        Ok(*self.view().pools().keys().next_back().unwrap())
    }

    fn cut_power(&mut self) {
        for node in [FORGETFUL, LATE, AWAY] {
            self.world.cluster.power_off(node);
        }
    }

    fn forget_commands(&mut self, witness: Witness) -> Result<Aftermath, Over> {
        let subjects: Vec<ImageId> =
            COMMANDS.iter().map(|_| self.create_with_snapshot()).collect::<Result<_, _>>()?;
        let busy = self.create_with_snapshot()?;
        self.create()?;
        let plain = self.newest_image();
        self.take_away(AWAY)?;
        self.wait_for_catalogues()?;
        let disk = self.copy_disk(FORGETFUL);
        let region = self.world.cluster.region(FORGETFUL).contents();
        // A primary's disk keeps the writes that follow, but gets no copy of their metadata.
        self.world.cluster.nodes[FORGETFUL].keeper.is_stalled = witness == Witness::Primary;

        let mut findings = BTreeMap::new();
        let snapshots = [busy, plain].map(|id| (id, (Command::Snapshot, Some(Forgotten::Change))));
        for (id, (command, finding)) in subjects.iter().copied().zip(COMMANDS).chain(snapshots) {
            match command {
                Command::Clone => drop(self.clone_of(id, wire::Layer::BASE, false)?),
                _ => self.give(command, id)?,
            }
            findings.extend(finding.map(|finding| (id, finding)));
        }
        self.create_with_snapshot()?;
        let forgotten_pool = self.create_pool_with_image("forgotten")?;
        let created = self.tree.split_off(&ImageId(plain.0 + 1));
        findings.extend(created.keys().map(|id| (*id, Forgotten::Creation)));
        let forgotten_head = self.view().layers().of(busy).unwrap().head.layer;
        self.world.pass(QUIET_NS)?;

        self.cut_power();
        self.world.cluster.region(FORGETFUL).put_back(&region);
        if witness == Witness::LateCopy {
            self.put_back(disk);
        }
        self.world.cluster.start_admin();
        self.start_client();
        self.world.cluster.bring_back(FORGETFUL);
        self.world.cluster.bring_back(AWAY);
        self.world.pass(BOOT_NS)?;
        self.wait_for_service()?;

        let snapshotted = [subjects[1], plain];
        if witness == Witness::Primary {
            snapshotted.iter().try_for_each(|id| self.judge_head(*id))?;
            assert!(created.keys().all(|id| self.view().skips().findings.contains_key(id)));
        }

        // No number is issued twice.
        self.create()?;
        assert!(created.keys().all(|id| *id < self.newest_image()));
        assert!(self.create_pool_with_image("later")? > forgotten_pool);
        self.give(Command::Snapshot, busy)?;
        assert!(self.view().layers().snapshots_of(busy).next_back().unwrap().lineage.layer > forgotten_head);

        self.world.cluster.bring_back(LATE);
        self.world.pass(QUIET_NS)?;
        self.wait_for_service()?;
        assert_eq!(self.view().skips().findings, findings);
        assert_eq!(warnings(&self.view()).len(), 3);
        self.read_everything()?;

        // Whatever is not reported is right, and so is an image that has lost only a snapshot.
        self.tree.retain(|id, _| !findings.contains_key(id) || snapshotted.contains(id));
        self.tree.clone().into_keys().try_for_each(|id| self.judge_head(id))?;
        Ok(Aftermath { findings, recoverable: self.tree.clone().into_iter().chain(created).collect() })
    }

    fn restore_diverged_file(&mut self, host: usize, aftermath: Aftermath) -> Result<(), Over> {
        self.wait_for_catalogues()?;
        self.cut_power();
        for node in [FORGETFUL, LATE, AWAY] {
            self.world.cluster.region(node).exchange_for_empty();
        }
        let file = Backup::of(self.world.cluster.nodes[LATE].diverged.as_ref().unwrap(), 0);
        self.found_from(host, file)?;
        self.world.bring_all_back();
        self.wait_for_service()?;
        self.tend(|run| Ok(restored::confirm(&run.view(), false).err().map(|why| why.to_string())))?;

        let view = self.view();
        let doubts = &view.holdings().unconfirmed().unwrap().doubts;
        assert!(doubts.keys().eq(aftermath.findings.keys()), "{doubts:?}");

        self.world
            .change("confirmation", |keys| Ok(restored::confirm(&keys.view()?, false).unwrap().unwrap()))?;
        self.world.pass(QUIET_NS)?;
        self.read_everything()?;
        for id in view.image_records().keys().filter(|id| !aftermath.recoverable.contains_key(id)) {
            self.remove(*id)?;
        }
        self.tree = aftermath.recoverable;
        self.judge()
    }
}

#[test]
fn no_number_is_issued_while_a_skip_is_due() {
    play(|run| {
        run.cut_power();
        run.world.cluster.bring_back(FORGETFUL);
        run.world.cluster.bring_back(AWAY);
        run.world.pass(BOOT_NS)?;
        let next = run.view().all_images_below();

        // Without its record the skip is due again, until a node next polls.
        let writes = vec![Write::Delete { key: SKIPS.to_owned() }];
        run.world
            .change("deletion", |_| Ok(MetaRequest::Txn { compares: Vec::new(), writes: writes.clone() }))?;
        assert!(run.view().skips().open.is_empty());

        run.world.change("image", |keys| Ok(txn::create_image(keys, POOL, "early", 1 << 20, 0)?.1))?;
        assert!(run.view().skips().has_image(next));
        Ok(())
    });
}

#[test]
fn forgotten_commands_on_a_late_copy_are_reported_and_restored() {
    play(|run| {
        let aftermath = run.forget_commands(Witness::LateCopy)?;
        run.restore_diverged_file(LATE, aftermath)
    });
}

#[test]
fn forgotten_commands_on_a_primary_are_reported_and_restored() {
    play(|run| {
        let aftermath = run.forget_commands(Witness::Primary)?;
        run.restore_diverged_file(AWAY, aftermath)
    });
}

#[test]
fn forgotten_images_are_erased_once_a_person_confirms() {
    play(|run| {
        run.forget_commands(Witness::LateCopy)?;
        let skips = run.view().skips().clone();
        let lists_forgotten_image = |run: &Run<'_>| {
            let view = run.view();
            let copies = view.troubles().late().values().flat_map(|copies| copies.values());
            copies.flat_map(|copy| &copy.restored.objects).any(|object| skips.has_image(object.image))
        };
        assert!(lists_forgotten_image(run) && run.world.cluster.strays_pending().is_some());

        run.world.change("confirmation", |keys| {
            Ok(MetaRequest::Txn { compares: Vec::new(), writes: Vec::from_iter(end_skips(&keys.view()?)) })
        })?;
        run.tend(|run| Ok(lists_forgotten_image(run).then(|| "its objects are still listed".to_owned())))?;
        run.tend(|run| {
            Ok(run.world.cluster.strays_pending().map(|node| format!("node {node} has orphans")))
        })?;
        assert!(warnings(&run.view()).is_empty());
        run.tree.clone().into_keys().try_for_each(|id| run.judge_head(id))
    });
}
