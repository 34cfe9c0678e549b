//! The loop over a transport that does what a test tells it.

use super::*;
use std::cell::RefCell;
use std::rc::Rc;

/// What the transport does, and what was seen of it.
#[derive(Default)]
pub(crate) struct Script {
    /// Events that each look at its device brings.
    pub(crate) events_of_a_look: usize,
    /// Looks that find something of which no event comes.
    pub(crate) silent_looks: usize,
    /// Submissions to be made.
    pub(crate) submissions: usize,
    /// Events that each completion brings.
    pub(crate) events_of_a_completion: usize,
    /// How long handling a completion takes at least, in nanoseconds.
    pub(crate) completion_ns: u64,
    /// Each completion is followed by another one that is ready at once.
    pub(crate) endless: bool,
    /// A descriptor to wait for.
    pub(crate) awaited: Option<std::os::fd::RawFd>,
    pub(crate) deadline: Option<Mono>,
    /// The device wakes whoever waits.
    pub(crate) armed: bool,
    pub(crate) seen: Vec<&'static str>,
}

pub(crate) type Shared = Rc<RefCell<Script>>;

pub(crate) struct Scripted(pub(crate) Shared);

fn bring(io: &mut TransportIo<'_>, events: usize) {
    io.events.extend((0..events).map(|_| Event::Connected { conn: ConnId(1) }));
}

impl Transport for Scripted {
    fn listen(
        &mut self,
        _: &mut TransportIo<'_>,
        at: SocketAddr,
        _: Framing,
        _: Token,
    ) -> Result<SocketAddr, NetError> {
        Ok(at)
    }

    fn connect(&mut self, _: &mut TransportIo<'_>, _: SocketAddr, _: Framing) -> ConnId {
        ConnId(1)
    }

    fn send(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: Frame) -> Result<(), Full> {
        Ok(())
    }

    fn send_bytes(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: IoBuf) -> Result<(), Full> {
        Ok(())
    }

    fn close(&mut self, _: &mut TransportIo<'_>, _: ConnId, _: bool) {}
    fn expect(&mut self, _: ConnId, _: u64, _: IoBuf) {}

    fn completed(&mut self, io: &mut TransportIo<'_>, _: u64, _: i32, _: u32) {
        let mut script = self.0.borrow_mut();
        script.seen.push("completion");
        let begun = clock::mono();
        while clock::mono().since(begun) < script.completion_ns {}
        bring(io, script.events_of_a_completion);
        if script.endless {
            io.ring.note_ready();
            // SAFETY: points to no memory.
            unsafe { io.ring.push_net(io_uring::opcode::Nop::new().build(), 0) }
        }
    }

    fn prepare(&mut self, io: &mut TransportIo<'_>) {
        let mut script = self.0.borrow_mut();
        if script.deadline.is_some_and(|at| at <= io.now) {
            script.deadline = None;
            script.seen.push("deadline");
        }
        for _ in 0..std::mem::take(&mut script.submissions) {
            // SAFETY: points to no memory.
            unsafe { io.ring.push_net(io_uring::opcode::Nop::new().build(), 0) }
        }
        if let Some(fd) = script.awaited.take() {
            let entry = io_uring::opcode::PollAdd::new(io_uring::types::Fd(fd), libc::POLLIN as u32);
            // SAFETY: points to no memory.
            unsafe { io.ring.push_net(entry.build(), 0) }
        }
    }

    fn deadline(&self) -> Option<Mono> {
        self.0.borrow().deadline
    }

    fn poll(&mut self, io: &mut TransportIo<'_>) -> Polled {
        let mut script = self.0.borrow_mut();
        bring(io, script.events_of_a_look);
        let silent = script.silent_looks > 0;
        script.silent_looks -= usize::from(silent);
        if silent || script.events_of_a_look > 0 { Polled::Something } else { Polled::Nothing }
    }

    fn arm(&mut self, io: &mut TransportIo<'_>) -> Polled {
        self.0.borrow_mut().armed = true;
        self.poll(io)
    }
}

/// Takes every event and does nothing.
pub(crate) struct Idle;

impl Service for Idle {
    fn start(&mut self, _: &mut dyn Env) {}
    fn event(&mut self, _: &mut dyn Env, _: Event) {}
    fn flush(&mut self, _: &mut dyn Env) {}
}

fn core(script: Script) -> (Core<Idle>, Shared) {
    let script = Rc::new(RefCell::new(script));
    let mesh = MeshEnd::alone(CoreId(0)).unwrap();
    let transport = Box::new(Scripted(script.clone()));
    (Core::new(CoreOptions::default(), transport, mesh, || Box::new(Idle)).unwrap(), script)
}

#[test]
fn what_a_core_cannot_handle_yet_stays_with_its_transport() {
    // As many frames as one receive may bring.
    const EVENTS: usize = 2520;
    let looks = Script { events_of_a_look: EVENTS, ..Script::default() };
    let completions = Script { events_of_a_completion: EVENTS, ..Script::default() };
    for script in [looks, completions] {
        let (mut core, script) = core(script);
        let mut most = 0;
        for _ in 0..40 {
            script.borrow_mut().submissions = 100;
            core.turn(Duration::from_millis(1)).unwrap();
            most = most.max(core.env.events.len());
        }
        assert!(most <= BATCH_EVENTS + EVENTS, "{most} events wait");
        // None is forgotten.
        script.borrow_mut().events_of_a_look = 0;
        while core.turn(Duration::ZERO).unwrap() > 0 {}
        let due = if script.borrow().events_of_a_completion > 0 { 4000 } else { 0 };
        assert!(script.borrow().seen.len() >= due, "{} completions", script.borrow().seen.len());
    }
}

#[test]
fn the_time_that_parsing_takes_does_not_cut_a_batch_short() {
    const EVENTS: usize = 4 * CLOCK_CHECK_EVENTS;
    let script = Script { events_of_a_completion: EVENTS, completion_ns: 2 * BATCH_NS, ..Script::default() };
    let (mut core, script) = core(script);
    // Others may have the processor for a while during a batch, but not during each.
    let whole = (0..200).any(|_| {
        while core.turn(Duration::ZERO).unwrap() > 0 {}
        script.borrow_mut().submissions = 1;
        core.turn(Duration::ZERO).unwrap() == EVENTS
    });
    assert!(whole, "a batch of {EVENTS} events is never handled whole");
}

/// For each of many turns of a core that always has another completion ready: how many it gathered, and in how many nanoseconds.
fn endless_turns(completion_ns: u64) -> Vec<(usize, u64)> {
    let script = Script {
        submissions: 1,
        endless: true,
        events_of_a_completion: 1,
        completion_ns,
        ..Script::default()
    };
    let (mut core, script) = core(script);

    // Not the events that it handles: a turn that loses the processor leaves some to the next.
    let turn = |_| {
        let begun = clock::mono();
        core.turn(Duration::ZERO).unwrap();
        let gathered = std::mem::take(&mut script.borrow_mut().seen).len();
        (gathered, clock::mono().since(begun))
    };
    (0..200).map(turn).collect()
}

#[test]
fn a_turn_gathers_what_is_ready_until_its_calls_or_its_time_are_used() {
    const GATHERED_MAX: usize = 1 + GATHER_CALLS;

    // An emulated machine may never make all calls in time.
    for (gathered, took_ns) in endless_turns(0) {
        let is_out_of_time = gathered < GATHERED_MAX && took_ns >= GATHER_NS;
        assert!(gathered == GATHERED_MAX || is_out_of_time, "{gathered} completions in {took_ns} ns");
    }

    let most = endless_turns(GATHER_NS).into_iter().map(|(gathered, _)| gathered).max();
    assert_eq!(most, Some(2));
}

#[test]
fn what_came_before_a_spin_began_is_no_reason_to_spin() {
    let (reader, mut writer) = io::pipe().unwrap();
    let (mut core, script) = core(Script { awaited: Some(reader.as_raw_fd()), ..Script::default() });
    core.turn(Duration::ZERO).unwrap();
    io::Write::write_all(&mut writer, b"x").unwrap();
    core.turn(PARK_MAX).unwrap();
    assert_eq!(script.borrow().seen, ["completion"]);
    assert_eq!(core.env.stats.spins.get(), 0);
}
