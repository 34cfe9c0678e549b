//! What `PathProber` makes of each kind of faulty path.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a failure is the test's")]

mod probe;

use probe::{address, run, world};
use reactor::probe::{PathFault, PathProber, ProbeOptions};
use reactor::session::{Identity, hello_frame, parse_hello};
use reactor::{Env, Event, Framing, Service, Token, frames};
use sim_env::Universe;
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::net::{Fabric, Impairment};
use sim_env::universe::{CoreSpec, HostId};
use std::cell::RefCell;
use std::rc::Rc;
use wire::control::{Hello, Role};
use wire::{ClusterId, CoreId, FrameKind, NodeId, SessionId, Status};

const PEER: HostId = 0;
const OWNER: HostId = 1;
const TICK_MS: u64 = 50;

struct Peer;

impl Service for Peer {
    fn start(&mut self, env: &mut dyn Env) {
        env.listen(address(PEER), Framing::Frames, Token(0)).unwrap();
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        let Event::Frame { conn, frame } = event else { return };
        let answer = match parse_hello(&frame) {
            Some(hello) => hello_frame(&Hello { role: Role::Node(NodeId(1)), ..hello }, 0).unwrap(),
            None => frames::bare(frame.header.reply(FrameKind::Pong, Status::Ok)),
        };
        env.send(conn, answer).unwrap();
    }

    fn flush(&mut self, _: &mut dyn Env) {}
}

struct Owner(Rc<RefCell<PathProber>>);

impl Service for Owner {
    fn start(&mut self, env: &mut dyn Env) {
        env.set_timer(env.now().plus_ms(TICK_MS), Token(0));
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        let me = Identity::new(Some(ClusterId::default()), Role::Node(NodeId(2)), SessionId(1));
        let mut prober = self.0.borrow_mut();
        match event {
            Event::Timer { token } => {
                env.set_timer(env.now().plus_ms(TICK_MS), token);
                prober.poll(env, ProbeOptions { stretch: 1, full_size_every: 2, is_loaded: false });
            }
            Event::Connected { conn } if prober.owns(conn) => prober.on_connected(env, &me),
            Event::Frame { conn, frame } if prober.owns(conn) => prober.on_frame(env, &me, &frame),
            Event::Closed { conn, reason } if prober.owns(conn) => prober.on_closed(env.now(), reason),
            _ => {}
        }
    }

    fn flush(&mut self, _: &mut dyn Env) {}
}

struct Path {
    u: Universe,
    prober: Rc<RefCell<PathProber>>,
}

impl Path {
    /// Sound paths, each at another point between two probes.
    fn samples() -> impl Iterator<Item = Self> {
        (0..10).map(|seed| {
            let mut u = world(seed, 2);
            let prober = Rc::new(RefCell::new(PathProber::new(NodeId(1), address(PEER))));
            let services: [Box<dyn Service>; 2] = [Box::new(Peer), Box::new(Owner(prober.clone()))];
            for (host, service) in [PEER, OWNER].into_iter().zip(services) {
                u.spawn(host, CoreSpec { id: CoreId(0), arena_bytes: 1 << 20, disks: Vec::new(), service })
                    .unwrap();
            }

            run(&mut u, 2 * SEC + seed * 53 * MS);
            assert!(prober.borrow().answered_at().is_some());
            Self { u, prober }
        })
    }

    fn impair(&mut self, impairment: Impairment) {
        self.u.impair(Fabric::Public, OWNER, PEER, impairment);
        self.u.impair(Fabric::Public, PEER, OWNER, impairment);
    }

    /// The states that it goes through.
    fn during(&mut self, time: Nanos) -> Vec<Option<PathFault>> {
        let mut faults = Vec::new();
        for _ in 0..time / (TICK_MS * MS) {
            run(&mut self.u, TICK_MS * MS);
            faults.push(self.prober.borrow().fault());
        }
        faults.dedup();
        faults
    }

    fn after(&mut self, time: Nanos) -> Option<PathFault> {
        self.during(time).pop().flatten()
    }

    fn assert_repaired_within(&mut self, time: Nanos) {
        self.u.heal_network();
        assert_eq!(self.after(time), None);
        assert_eq!(self.during(10 * SEC), [None]);
    }
}

fn blames_mtu(faults: &[Option<PathFault>]) -> bool {
    faults.iter().any(|fault| matches!(fault, Some(PathFault::LargePacketsLost { .. })))
}

#[test]
fn a_cut_in_either_direction_is_silence_and_its_repair_awaits_no_back_off() {
    for (from, to) in [(OWNER, PEER), (PEER, OWNER)] {
        for mut path in Path::samples() {
            path.u.impair(Fabric::Public, from, to, Impairment::CUT);
            assert_eq!(path.during(SEC), [None]);
            path.during(400 * MS);
            assert_eq!(path.during(60 * SEC), [Some(PathFault::Silent)]);
            path.assert_repaired_within(1_100 * MS);
        }
    }
}

#[test]
fn a_black_hole_is_named() {
    for mut path in Path::samples() {
        path.impair(Impairment { mtu: Some(1500), ..Impairment::default() });
        assert!(path.after(1_700 * MS).is_some());
        path.during(SEC);
        let faults = path.during(60 * SEC);
        assert!(faults.len() == 1 && blames_mtu(&faults), "{faults:?}");
        path.assert_repaired_within(SEC);
    }
}

#[test]
fn loss_stays_reported_and_is_not_blamed_on_the_mtu() {
    for mut path in Path::samples() {
        path.impair(Impairment { loss_ppm: 100_000, ..Impairment::default() });
        assert!(matches!(path.after(12 * SEC), Some(PathFault::Lossy { .. })));
        let faults = path.during(120 * SEC);
        assert!(!faults.contains(&None) && !blames_mtu(&faults), "{faults:?}");
        path.assert_repaired_within(12 * SEC);
    }
}

#[test]
fn a_late_path_is_never_called_silent() {
    for delay_ns in [25 * MS, 150 * MS] {
        for mut path in Path::samples() {
            path.impair(Impairment { delay_ns, ..Impairment::default() });
            let faults = path.during(12 * SEC);
            assert!(matches!(faults[..], [None, Some(PathFault::Late { .. })]), "{faults:?}");
            path.assert_repaired_within(2 * SEC);
        }
    }
}

#[test]
fn a_flapping_path_is_reported_while_it_is_up_too() {
    for mut path in Path::samples() {
        for outage in 1..10 {
            path.impair(Impairment::CUT);
            assert!(!blames_mtu(&path.during(2 * SEC)));
            path.u.heal_network();
            assert_eq!(path.after(3 * SEC), (outage >= 3).then_some(PathFault::Flapping));
        }
        path.assert_repaired_within(20 * SEC);
    }
}

#[test]
fn pauses_of_either_process_are_no_fault_unless_the_peer_hangs() {
    for mut path in Path::samples() {
        for (host, pause) in [(OWNER, 5 * SEC), (PEER, 2 * SEC), (PEER, 300 * MS)] {
            for _ in 0..30 {
                path.u.pause(host);
                assert_eq!(path.during(pause), [None]);
                path.u.resume(host);
                assert_eq!(path.during(500 * MS), [None]);
            }
        }

        path.u.pause(PEER);
        assert_eq!(path.during(10 * SEC), [None, Some(PathFault::Unresponsive)]);
    }
}
