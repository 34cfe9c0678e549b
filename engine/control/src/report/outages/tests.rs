use super::*;
use holds::HOLD_LINES_MAX;
use placement::connectivity::{Exclusion, NETWORK_VERDICT, NetworkVerdict};
use placement::{Disk, Hold, Live, Node, PgRecord, Program, Slice, key};
use wire::control::KeyValue;
use wire::{DiskUuid, Epoch, HoldNumber, ImageId, NodeId, PgId, PoolId, Revision, SessionId, SliceId};

const PG_COUNT: u32 = 2_048;

/// Three nodes, of which node N has the slice N.
#[derive(Default)]
struct Cluster {
    mirror: Mirror,
    view: View,
    log: OutageLog,
    now: Mono,
    is_starting: bool,
}

fn put(key: String, record: &impl serde::Serialize) -> Change {
    let value = serde_json::to_string(record).unwrap();
    Change::Put(KeyValue { key, value, mod_revision: Revision(1), lease: None })
}

fn node(id: u64) -> Change {
    let slices = vec![Slice { id: SliceId(id), size_bytes: 1 << 30, core: 0 }];
    let record = Node {
        id: NodeId(id),
        host: format!("h{id}"),
        control: ([10, 0, 0, 1], 7700).into(),
        cores: vec![([10, 0, 0, 1], 7701).into()],
        cluster_network: None,
        http: None,
        disks: vec![Disk { uuid: DiskUuid(id.into()), path: String::new(), slices }],
        version: String::new(),
        problems: Vec::new(),
        meta_bytes: None,
    };
    put(key::node(NodeId(id)), &record)
}

fn live(id: u64, live: Live) -> Change {
    put(key::live(NodeId(id)), &live)
}

fn under(session: u64) -> Live {
    Live { session: SessionId(session), ..Live::default() }
}

/// The records of all PGs. The first acting member is the primary.
fn pgs(epoch: u64, acting: &[u64], in_sync: &[u64]) -> Vec<Change> {
    let slices = |ids: &[u64]| ids.iter().copied().map(SliceId).collect();
    let record = PgRecord {
        epoch: Epoch(epoch),
        target: slices(&[3, 1, 2]),
        acting: slices(acting),
        in_sync: slices(in_sync),
        primary: acting.first().copied().map(SliceId),
        primary_session: acting.first().copied().map(SessionId),
        ..PgRecord::default()
    };
    (0..PG_COUNT).map(|index| put(key::pg(PgId { pool: PoolId(1), index }), &record)).collect()
}

/// Takes or releases an image.
fn hold(image: u64, number: u64, host: &str, free: bool) -> Vec<Change> {
    let program = Program { host: host.to_owned(), pid: 7, program: "qemu".to_owned() };
    let record = Hold { number: HoldNumber(number), free, since_ms: 0, session: SessionId(number), program };
    let alive = key::holder_alive(ImageId(image));
    vec![
        put(key::hold(ImageId(image)), &record),
        if free { Change::Delete { key: alive } } else { put(alive, &1) },
    ]
}

impl Cluster {
    fn new() -> Self {
        let mut map = Vec::from_iter((1..=3).flat_map(|id| [node(id), live(id, under(id))]));
        map.extend(pgs(1, &[3, 1, 2], &[3, 1, 2]));
        map.extend(hold(1, 1, "a", false));

        let mut cluster = Self::default();
        assert_eq!(cluster.lines_after(&map), [""; 0], "the first map is not news");
        cluster
    }

    /// Applies one revision as the core does, and waits for the summary.
    fn lines_after(&mut self, changes: &[Change]) -> Vec<String> {
        self.log.before_changes(&self.mirror, &self.view, changes, self.now);
        self.mirror.apply(changes);
        for change in changes {
            let change = self.view.apply(change);
            self.log.on_view_change(&self.view, change, self.now);
        }
        self.log.on_revision(&self.view, !self.is_starting);

        self.now = self.now.plus_ms(LOG_SUMMARY_MS);
        let text = |(OutageLine::Warning(text) | OutageLine::Info(text))| text;
        self.log.take_lines(self.now).into_iter().map(text).collect()
    }

    #[track_caller]
    fn assert_line(&mut self, changes: &[Change], beginning: &str) {
        let lines = self.lines_after(changes);
        assert!(matches!(lines.as_slice(), [line] if line.starts_with(beginning)), "{lines:#?}");
    }
}

#[test]
fn a_death_and_a_return_take_one_line_for_each_step_however_many_pgs_there_are() {
    let mut cluster = Cluster::new();

    cluster.assert_line(
        &[Change::Delete { key: key::live(NodeId(3)) }],
        r#"node 3 on "h3" is down: its lease has ended"#,
    );
    cluster.assert_line(
        &pgs(2, &[1, 2], &[1, 2]),
        "new epochs, because node 3 is down (PGs: 2048, with another primary: 2048, with none: 0;",
    );
    cluster.assert_line(&[live(3, under(4))], r#"node 3 on "h3" is up: it has been restarted"#);
    cluster.assert_line(
        &pgs(3, &[1, 2, 3], &[1, 2]),
        "new epochs, because a member on node 3 joins (PGs: 2048, with another primary: 0,",
    );
    cluster.assert_line(
        &pgs(3, &[1, 2, 3], &[1, 2, 3]),
        "members on node 3 have been recovered, and are in sync (PGs: 2048)",
    );
    cluster.assert_line(&pgs(4, &[3, 1, 2], &[1, 2, 3]), "new epochs, because the primary is handed over");

    assert_eq!(cluster.lines_after(&[live(3, under(4))]), [""; 0], "nothing has changed");
}

#[test]
fn a_member_that_leaves_is_explained_by_what_the_map_says_of_it() {
    let exclusion = Exclusion { lost_leases: 3, ..Exclusion::default() };
    let verdict =
        NetworkVerdict { excluded: [(NodeId(3), exclusion)].into_iter().collect(), ..Default::default() };
    let cases = [
        (live(3, Live { leaving: true, ..under(3) }), "is stopping", "node 3 is stopping"),
        (
            live(3, Live { failed: vec![SliceId(3)], ..under(3) }),
            "has given up slices",
            "a slice of node 3 has failed",
        ),
        (
            put(NETWORK_VERDICT.to_owned(), &verdict),
            "is excluded: it has lost its lease 3 times",
            "node 3 is excluded",
        ),
    ];

    for (change, news, cause) in cases {
        let mut cluster = Cluster::new();
        cluster.assert_line(&[change], &format!(r#"node 3 on "h3" {news}"#));
        cluster.assert_line(&pgs(2, &[1, 2], &[1, 2]), &format!("new epochs, because {cause}"));
    }
    Cluster::new()
        .assert_line(&pgs(2, &[3, 1, 2], &[3, 1]), "new epochs, because a member on node 2 is out of sync");
}

#[test]
fn a_node_that_catches_up_after_its_start_logs_nothing() {
    let mut cluster = Cluster { is_starting: true, ..Cluster::default() };
    cluster.lines_after(&Vec::from_iter((1..=3).flat_map(|id| [node(id), live(id, under(id))])));

    assert_eq!(cluster.lines_after(&[Change::Delete { key: key::live(NodeId(3)) }]), [""; 0]);
    cluster.is_starting = false;
    assert_eq!(cluster.lines_after(&[live(3, under(4))]), [""; 0]);
    cluster.assert_line(&[Change::Delete { key: key::live(NodeId(2)) }], r#"node 2 on "h2" is down"#);
}

#[test]
fn a_primary_that_is_deposed_after_its_restart_is_not_said_to_be_handed_over() {
    let mut cluster = Cluster::new();
    cluster.assert_line(&[live(3, under(4))], r#"node 3 on "h3" is up"#);
    cluster.assert_line(
        &pgs(2, &[1, 2, 3], &[3, 1, 2]),
        "new epochs, because the primary's node has registered again",
    );
}

#[test]
fn each_change_of_a_hold_names_the_holders() {
    let mut cluster = Cluster::new();
    let qemu = |host: &str| format!(r#""qemu" (process 7 on {host:?})"#);

    let taken =
        format!("image 1 is taken over by {}, with hold 2: {} still had its lease", qemu("b"), qemu("a"));
    cluster.assert_line(&hold(1, 2, "b", false), &taken);

    let lapse = [Change::Delete { key: key::holder_alive(ImageId(1)) }];
    cluster.assert_line(
        &lapse,
        &format!("image 1 may be taken by others: the lease of {} has ended", qemu("b")),
    );
    cluster.assert_line(
        &hold(1, 3, "c", true),
        &format!("image 1 is freed, with hold 3: {} had lost its lease", qemu("b")),
    );

    cluster.assert_line(
        &hold(1, 4, "two\nlines", false),
        r#"image 1 is taken by "qemu" (process 7 on "two\nlines"), with hold 4"#,
    );
    cluster.assert_line(&hold(1, 4, "two\nlines", true), "image 1 is released by");
}

#[test]
fn the_holds_of_a_whole_host_are_summed_up() {
    let mut cluster = Cluster::new();
    let lines = cluster.lines_after(&Vec::from_iter((2..202).flat_map(|image| hold(image, 1, "a", false))));

    assert_eq!(lines.len(), HOLD_LINES_MAX + 1);
    assert_eq!(lines[HOLD_LINES_MAX], "further changes of holds are left out (changes: 180)");
    cluster.assert_line(&hold(2, 1, "a", true), "image 2 is released by");
}
