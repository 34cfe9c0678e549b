//! What the control plane sends after a power cut: of everything in a large cluster, or of the voters one by one.

use crate::options::Options;
use crate::world::{Over, World};
use reactor::{ConnId, MeshMsg};
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::universe::{HostId, Observer};
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use wire::control::{MetaRequest, Write};
use wire::{CoreId, FrameKind, Header};

const VOTERS: usize = 3;
const PGS_PER_HOST: usize = 2;
/// The hosts boot one after the other within this time.
const BOOT_SPREAD_NS: Nanos = 2 * SEC;
const CLEAN_LIMIT_NS: Nanos = 60 * SEC;
/// The harness reads all records for each look.
const LOOK_MS: u64 = 100;

#[derive(Clone, Copy, Default, Debug)]
struct Sent {
    messages: u64,
    bytes: u64,
    probes: u64,
}

/// Counts what is sent to some hosts.
struct Counter {
    sent: Rc<Cell<Sent>>,
    hosts: Range<HostId>,
}

fn count_from_now(world: &mut World, hosts: Range<HostId>) -> Rc<Cell<Sent>> {
    let sent = Rc::new(Cell::default());
    world.cluster.universe.observer = Some(Box::new(Counter { sent: Rc::clone(&sent), hosts }));
    sent
}

impl Observer for Counter {
    fn frame_sent(&mut self, _: Nanos, _: HostId, to: HostId, _: ConnId, header: &Header) {
        if !self.hosts.contains(&to) {
            return;
        }

        let mut sent = self.sent.get();
        match header.kind {
            FrameKind::Control => {
                sent.messages += 1;
                sent.bytes += u64::from(header.payload_len);
            }
            FrameKind::Ping => sent.probes += 1,
            _ => {}
        }
        self.sent.set(sent);
    }

    fn mesh_posted(&mut self, _: Nanos, _: HostId, _: CoreId, _: CoreId, _: &MeshMsg) {}
}

fn power_cut(world: &mut World, hosts: usize) -> Result<Sent, Over> {
    world.set_poll_interval(LOOK_MS);
    world.set_up()?;
    world.pass(2 * SEC)?;

    let revision_before = world.cluster.board.borrow().revision;
    (0..hosts).for_each(|host| world.cluster.power_off(host));
    let sent = count_from_now(world, 0..hosts);

    let began = world.cluster.universe.now;
    for host in 0..hosts {
        world.cluster.bring_back(host);
        let next_boot = began + BOOT_SPREAD_NS * (host as u64 + 1) / hosts as u64;
        world.run_to(next_boot)?;
    }

    world.until(CLEAN_LIMIT_NS, "all PGs clean after the power cut", |cluster| {
        let board = cluster.board.borrow();
        let is_back = board.revision > revision_before && board.live().len() == hosts;
        if is_back { board.unclean(hosts * PGS_PER_HOST) } else { Some("some nodes are not back".to_owned()) }
    })?;

    let sent = sent.get();
    let revisions = world.cluster.board.borrow().revision.0 - revision_before.0;
    println!(
        "{hosts} hosts: clean after {} ms and {revisions} revisions, {sent:?}",
        (world.cluster.universe.now - began) / MS
    );
    Ok(sent)
}

fn world_of(hosts: usize) -> World {
    let options = Options {
        trips: false,
        nodes: hosts,
        voters: VOTERS,
        cores: 1,
        disks: 1,
        slices: 1,
        copies: 3,
        min_copies: 2,
        code: None,
        pg_count: (hosts * PGS_PER_HOST) as u32,
        clients: 0,
        images: 0,
        ..Options::draw_trips(1)
    };
    World::new(options, None, None)
}

fn messages_of_each(hosts: usize) -> u64 {
    let mut world = world_of(hosts);
    let Ok(sent) = power_cut(&mut world, hosts) else { panic!("{:?}", world.violations) };
    sent.messages / hosts as u64
}

#[test]
#[ignore = "takes minutes: the nightly part `sweep` runs it"]
fn three_hundred_hosts_send_no_more_messages_each_than_fifty() {
    let among_few = messages_of_each(50);
    let among_many = messages_of_each(300);
    assert!(2 * among_many <= 3 * among_few, "{among_many} messages for each host, against {among_few}");
}

/// Returns what the one node without a vote is sent meanwhile.
fn restart_voters(world: &mut World, ballast_bytes: usize) -> Result<Sent, Over> {
    const KEY_BYTES: usize = 50_000;

    world.set_up()?;
    for index in 0..ballast_bytes / KEY_BYTES {
        let value = format!("\"{}\"", "x".repeat(KEY_BYTES));
        let writes = vec![Write::Put { key: format!("/notes/{index}"), value, lease: None }];
        world.change("note", |_| Ok(MetaRequest::Txn { compares: Vec::new(), writes: writes.clone() }))?;
    }
    world.pass(SEC)?;

    let sent = count_from_now(world, VOTERS..VOTERS + 1);
    for voter in 0..VOTERS {
        world.cluster.power_off(voter);
        world.pass(3 * SEC)?;
        world.cluster.bring_back(voter);
        world.pass(3 * SEC)?;
    }

    // The harness reads all keys through some node.
    let before_reads = sent.get();
    world.settle()?;
    Ok(before_reads)
}

#[test]
fn a_node_that_follows_another_voter_gets_only_what_it_has_missed() {
    const BALLAST_BYTES: usize = 600_000;

    let mut world = world_of(VOTERS + 1);
    let Ok(sent) = restart_voters(&mut world, BALLAST_BYTES) else { panic!("{:?}", world.violations) };
    assert!(sent.bytes < BALLAST_BYTES as u64, "{sent:?}");
}
