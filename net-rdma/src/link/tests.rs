//! Two links over a model of two connected queue pairs: in order, one-sided reads only through open windows, a
//! break at any moment that leaves unknown what has arrived.

mod encrypted;
mod hostile;
mod sharing;

use super::*;
use proptest::prelude::*;
use reactor::IoBuf;
use reactor::backend::{CountingHeap, allocations_of_this_thread};
use std::collections::{BTreeMap, VecDeque};
use wire::{BlockCrcs, FrameKind, HEADER_BYTES, Header, block_crc};

#[global_allocator]
static HEAP: CountingHeap = CountingHeap;

/// What a queue pair has to do, with what it needs to find again.
struct Posted {
    seq: u32,
    work: Work,
}

/// One side: a link and its half of the model.
struct End {
    arena: Arena,
    staging: Staging,
    link: Link,
    batch: WorkBatch,
    sends: VecDeque<Posted>,
    receives: VecDeque<Receive>,
    buffers: Vec<ReceiveBuffer>,
    /// Open windows: key to address and length.
    windows: BTreeMap<u32, Span>,
    /// The last key of each window.
    keys: [u32; KEYS.len()],
    got: Vec<(u64, Vec<u8>)>,
    held: Vec<Frame>,
    short: bool,
    /// Heap allocations of the link.
    allocations: u64,
}

const KEYS: [u32; 4] = [0x100, 0x2ff, 0x300, 0x400];

fn link_with(keys: &[u32]) -> Link {
    let mut link = Link::new(RECEIVES);
    link.set_windows(keys);
    link
}

/// The cipher for what a side sends.
fn cipher_of(side: usize) -> Box<LinkCipher> {
    LinkCipher::new(&LinkKeys(std::array::from_fn(|at| (side * KEYS_BYTES + at) as u8))).unwrap()
}

impl End {
    fn new(arena_bytes: usize) -> Self {
        Self::over(Arena::new(arena_bytes).unwrap())
    }

    fn over(arena: Arena) -> Self {
        let staging = Staging::new(&arena).unwrap();
        let mut link = link_with(&KEYS);
        link.grant(RECEIVES);
        link.on_peer_switched();
        let batch = WorkBatch::default();
        let sends = Default::default();
        let windows = Default::default();
        let buffers = ReceiveBuffer::allocate(&arena, RECEIVES).unwrap();
        let receives = buffers.iter().zip(0..).map(|(buffer, slot)| buffer.receive(slot)).collect();
        let (got, held, keys) = (Vec::new(), Vec::new(), KEYS);
        Self {
            arena,
            staging,
            link,
            batch,
            sends,
            receives,
            buffers,
            windows,
            keys,
            got,
            held,
            short: false,
            allocations: 0,
        }
    }

    /// Gives the link a message, and posts its receive again.
    fn on_received(&mut self, slot: u16, bytes: u32, imm: u32) -> Result<Option<ProbeSignal>, LinkError> {
        let memory = RegisteredMemory { arena: &self.arena, staging: &self.staging };
        let buffer = &mut self.buffers[usize::from(slot)];
        let result = counted(&mut self.allocations, || self.link.on_received(memory, buffer, bytes, imm));
        self.receives.push_back(buffer.receive(slot));
        result
    }

    fn fill(&mut self) {
        let memory = RegisteredMemory { arena: &self.arena, staging: &self.staging };
        self.short = self.link.fill(memory, &mut self.batch) == BufferSupply::Short;
        let first = self.batch.first_seq;
        for (at, work) in self.batch.work.drain(..).enumerate() {
            self.sends.push_back(Posted { seq: (first + at as u64) as u32 & outgoing::SEQ_MASK, work });
        }
        assert!(self.sends.len() <= usize::from(SENDS), "the send queue overflows");
    }

    fn deliver(&mut self, hold: bool) {
        let (got, held) = (&mut self.got, &mut self.held);
        self.link.deliver(|frame| {
            let bytes = frame.payload.as_ref().map_or(Vec::new(), |payload| payload.as_slice().to_vec());
            got.push((frame.header.request, bytes));
            if hold {
                held.push(frame);
            }
        });
    }
}

fn bytes_of(span: Span) -> Vec<u8> {
    // SAFETY: the span was made by a link that keeps its memory alive until the work has completed.
    unsafe { std::slice::from_raw_parts(span.addr as *const u8, span.len as usize) }.to_vec()
}

fn write_to(span: Span, bytes: &[u8]) {
    assert!(bytes.len() <= span.len as usize, "a message longer than its receive");
    // SAFETY: as above, and nothing else looks at it until the work has completed.
    unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), span.addr as *mut u8, bytes.len()) }
}

/// Performs the oldest work request of `from`. With an answer lost, the peer has it and `from` learns nothing.
fn perform(from: &mut End, to: &mut End, answered: bool) -> Result<Option<ProbeSignal>, LinkError> {
    let Some(Posted { seq, work }) = from.sends.pop_front() else { return Ok(None) };
    let mut signal = None;
    match work {
        Work::Message { imm, head, payload } => {
            let receive = to.receives.pop_front().unwrap();
            let message: Vec<u8> = [head, payload].into_iter().flatten().flat_map(bytes_of).collect();
            let (head, payload) = message.split_at(message.len().min(HEAD_BYTES));
            write_to(receive.head, head);
            write_to(receive.payload, payload);
            let bytes = message.len() as u32;
            signal = to.on_received(receive.slot, bytes, imm)?;
        }
        Work::Bind { window, key, span } => {
            let last = std::mem::replace(&mut from.keys[usize::from(window)], key);
            assert!(key != last && key >> 8 == last >> 8, "a new key differs in its low byte");
            assert!(from.windows.insert(key, span).is_none(), "a window is opened twice");
        }
        Work::Invalidate { key } => {
            from.windows.remove(&key).expect("a closed window is closed");
        }
        Work::Read { into, from: remote } => {
            let window = to.windows.get(&remote.key).expect("read through a closed window");
            assert!(into.len == remote.len);
            write_to(into, &bytes_of(*window)[(remote.addr - window.addr) as usize..][..remote.len as usize]);
        }
    }
    if answered {
        counted(&mut from.allocations, || from.link.on_completed(seq))?;
    }
    Ok(signal)
}

fn contents(request: u64, len: usize) -> Vec<u8> {
    (0..len).map(|at| (at as u64 * 13 + request * 101 + (at as u64 >> 9)) as u8).collect()
}

/// A data frame whose payload is in this buffer.
fn frame_in(request: u64, mut buf: IoBuf) -> Frame {
    let bytes = contents(request, buf.len());
    buf.as_mut_slice().unwrap().copy_from_slice(&bytes);
    let mut header = Header::new(FrameKind::Write, request);
    header.payload_len = buf.len() as u32;
    Frame { header, crcs: BlockCrcs::of(&bytes), payload: Some(buf) }
}

fn frame(request: u64, len: usize, arena: &Arena) -> Frame {
    // Above what a data frame can have, and for each third, the payload does not lie in the arena.
    let data = len <= wire::frame::DATA_PAYLOAD_BYTES_MAX;
    let bytes = contents(request, len);
    let payload = (len > 0).then(|| {
        // Who fills its arena with what it sends can receive nothing, over any transport: some is left.
        let (used, all) = arena.usage();
        let spare = used + len + 2 * PART_BYTES <= all;
        let mut buf = match arena.alloc(len) {
            Ok(buf) if data && spare && !request.is_multiple_of(3) => buf,
            _ => IoBuf::heap(len).unwrap(),
        };
        buf.as_mut_slice().unwrap().copy_from_slice(&bytes);
        buf
    });
    let mut crcs = BlockCrcs::default();
    let mut header = Header::new(if data { FrameKind::Write } else { FrameKind::Control }, request);
    header.payload_len = len as u32;
    if data {
        bytes.chunks(4096).for_each(|block| crcs.push(block_crc(block)));
    } else {
        crcs.push(block_crc(&bytes));
    }
    Frame { header, crcs, payload }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Push { side: usize, len: usize },
    Fill { side: usize },
    Perform { side: usize, count: usize },
    Deliver { side: usize, hold: bool },
    Release { side: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let len = prop_oneof![
        2 => Just(0usize),
        6 => Just(4096usize),
        1 => 1usize..4096,
        2 => Just(8192usize),
        2 => Just(131_072usize),
        1 => 131_073usize..=1 << 20,
    ];
    prop_oneof![
        4 => (0usize..2, len).prop_map(|(side, len)| Step::Push { side, len }),
        3 => (0usize..2).prop_map(|side| Step::Fill { side }),
        4 => (0usize..2, 1usize..40).prop_map(|(side, count)| Step::Perform { side, count }),
        2 => (0usize..2, any::<bool>()).prop_map(|(side, hold)| Step::Deliver { side, hold }),
        1 => (0usize..2).prop_map(|side| Step::Release { side }),
    ]
}

struct Pair {
    ends: [End; 2],
    sent: [Vec<(u64, usize)>; 2],
}

impl Pair {
    fn new(arena_bytes: usize) -> Self {
        Self { ends: [End::new(arena_bytes), End::new(arena_bytes)], sent: Default::default() }
    }

    fn encrypt(&mut self) {
        for (side, end) in self.ends.iter_mut().enumerate() {
            end.link.encrypt(cipher_of(side));
            end.link.decrypt(cipher_of(1 - side));
        }
    }

    fn perform(&mut self, side: usize, answered: bool) -> Option<ProbeSignal> {
        let [a, b] = &mut self.ends;
        let (from, to) = if side == 0 { (a, b) } else { (b, a) };
        perform(from, to, answered).expect("an honest peer")
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Push { side, len } => {
                let request = self.sent[side].len() as u64;
                let end = &mut self.ends[side];
                end.link.push(frame(request, len, &end.arena)).unwrap();
                self.sent[side].push((request, len));
            }
            Step::Fill { side } => self.ends[side].fill(),
            Step::Perform { side, count } => (0..count).for_each(|_| {
                self.perform(side, true);
            }),
            Step::Deliver { side, hold } => self.ends[side].deliver(hold),
            Step::Release { side } => self.ends[side].held.clear(),
        }
    }

    /// Continues until nothing moves any more.
    fn settle(&mut self) {
        self.ends.iter_mut().for_each(|end| end.held.clear());
        let mut quiet = 0;
        while quiet < 3 {
            let before = self.ends.each_ref().map(|end| end.link.progress());
            for side in 0..2 {
                self.ends[side].fill();
                while !self.ends[side].sends.is_empty() {
                    self.perform(side, true);
                }
                self.ends.iter_mut().for_each(|end| end.deliver(false));
            }
            let after = self.ends.each_ref().map(|end| end.link.progress());
            quiet = if before == after { quiet + 1 } else { 0 };
        }
    }

    fn check_all_arrived(&self) {
        for side in 0..2 {
            let due: Vec<_> = self.sent[side].iter().map(|(n, len)| (*n, contents(*n, *len))).collect();
            let got = &self.ends[1 - side].got;
            assert!(got == &due, "{} of {} frames, or others", got.len(), due.len());
            assert!(self.ends[side].link.is_drained(), "something is still held");
            assert!(self.ends[side].windows.is_empty(), "a window is still open");
        }
    }
}

/// What an end holds whatever its link does: receives and staging.
fn idle_bytes(arena_bytes: usize) -> usize {
    Pair::new(arena_bytes).ends[0].arena.usage().0
}

proptest! {

    #[test]
    fn frames_arrive_whole_once_and_in_order(
        steps in prop::collection::vec(step(), 1..120),
        arena_bytes in prop_oneof![Just(5usize << 18), Just(16 << 20)],
        windows in prop::array::uniform2(prop_oneof![Just(0), Just(KEYS.len())]),
        receives in prop::array::uniform2(prop_oneof![Just(crate::sizing::PRIVATE_RECEIVES), Just(RECEIVES)]),
        sends in prop_oneof![Just(SENDS_RESERVED), Just(usize::from(SENDS))],
        is_encrypted: bool,
    ) {
        let mut pair = Pair::new(arena_bytes);
        for (side, end) in pair.ends.iter_mut().enumerate() {
            end.link = Link::new(receives[side]);
            end.link.set_windows(&KEYS[..windows[side]]);
            end.link.grant(receives[1 - side]);
            end.link.limit_sends(sends);
            end.link.on_peer_switched();
        }
        if is_encrypted {
            pair.encrypt();
        }
        steps.into_iter().for_each(|step| pair.take(step));
        pair.settle();
        pair.check_all_arrived();
        for end in &pair.ends {
            prop_assert_eq!(end.arena.usage().0, idle_bytes(arena_bytes), "buffers are lost");
        }
    }

    #[test]
    fn after_a_break_a_prefix_has_arrived_and_nothing_is_held(
        steps in prop::collection::vec(step(), 1..80),
        unanswered in 0usize..20,
    ) {
        let mut pair = Pair::new(4 << 20);
        steps.into_iter().for_each(|step| pair.take(step));
        (0..unanswered).for_each(|_| {
            pair.perform(0, false);
        });
        pair.ends.iter_mut().for_each(|end| end.deliver(false));
        for side in 0..2 {
            let due: Vec<_> = pair.sent[side].iter().map(|(n, len)| (*n, contents(*n, *len))).collect();
            prop_assert!(due.starts_with(&pair.ends[1 - side].got));
        }
        for end in pair.ends {
            let End { arena, staging, link, held, buffers, .. } = end;
            drop((link, held, staging, buffers));
            prop_assert_eq!(arena.usage().0, 0, "buffers are lost with the link");
        }
    }

    #[test]
    fn what_a_hostile_peer_sends_is_refused_or_harmless(
        messages in prop::collection::vec((0..RECEIVES, 0u32..5000, any::<u32>(), prop::collection::vec(any::<u8>(), 0..64)), 1..60),
    ) {
        let mut pair = Pair::new(4 << 20);
        let end = &mut pair.ends[0];
        end.link.push(frame(0, 131_072, &end.arena)).unwrap();
        end.fill();
        for (slot, bytes, imm, head) in messages {
            let Some(at) = end.receives.iter().position(|receive| receive.slot == slot) else { continue };
            let receive = end.receives.remove(at).unwrap();
            // Half of them with a plausible kind.
            let imm = if imm & 1 == 0 { imm } else { imm & 0x000f_0007 | (imm >> 8 & 15) << 28 };
            write_to(receive.head, &head);
            if end.on_received(receive.slot, bytes, imm).is_err() {
                return Ok(());
            }
            end.fill();
            end.deliver(false);
        }
    }
}

#[test]
fn a_valid_header_with_lying_lengths_is_refused() {
    type Due = fn(&LinkError) -> bool;
    let cases: [(MessageKind, usize, u32, Due); 5] = [
        // A payload that did not come.
        (MessageKind::Frame, 4096, HEAD_BYTES as u32, |error| matches!(error, LinkError::Length(_))),
        // More than a block inside a message.
        (MessageKind::Frame, 8192, HEAD_BYTES as u32 + 8192, |error| matches!(error, LinkError::Length(_))),
        // To be fetched although it is small.
        (MessageKind::Large, 4096, HEAD_BYTES as u32, |error| matches!(error, LinkError::Length(_))),
        // A descriptor that says other than the header.
        (MessageKind::Large, 8192, HEAD_BYTES as u32, |error| matches!(error, LinkError::Part(_))),
        (MessageKind::Part, 8192, HEAD_BYTES as u32, |error| matches!(error, LinkError::Part(_))),
    ];
    for (kind, len, bytes, is_due) in cases {
        let mut end = End::new(4 << 20);
        end.fill();
        let receive = end.receives.pop_front().unwrap();
        let mut head = Vec::new();
        let Frame { header, crcs, .. } = frame(1, len, &end.arena);
        header.encode_into(&crcs, &mut head);
        head.resize(HEAD_BYTES, 0);
        Descriptor { addr: 1 << 20, key: 1, len: 1 << 20, window: 0 }.encode_into(&mut head);
        write_to(receive.head, &head);
        let imm = message::Immediate { kind, credits: 0, value: 0 }.encode();
        let refused = end.on_received(receive.slot, bytes, imm).unwrap_err();
        assert!(is_due(&refused), "{kind:?} of {len} bytes: {refused:?}");
    }
}

/// A message's head and block with this many headers, as they are sent.
fn headers(count: usize) -> (Vec<u8>, Vec<u8>) {
    let (mut all, mut one) = (Vec::new(), Vec::new());
    for request in 0..count as u64 {
        Header::new(FrameKind::Read, request).encode_into(&BlockCrcs::default(), &mut one);
        all.extend_from_slice(&one);
    }
    let behind = all.split_off(all.len().min(message::HEADERS_IN_HEAD * HEADER_BYTES));
    if !behind.is_empty() {
        all.resize(HEAD_BYTES, 0);
    }
    (all, behind)
}

#[test]
fn frames_without_payload_travel_together_and_arrive_apart() {
    for count in [2, 3, message::HEADERS_MAX, message::HEADERS_MAX + 1, 3 * message::HEADERS_MAX] {
        let mut pair = Pair::new(4 << 20);
        (0..count).for_each(|_| pair.take(Step::Push { side: 0, len: 0 }));
        pair.ends[0].fill();
        assert_eq!(pair.ends[0].sends.len(), count.div_ceil(message::HEADERS_MAX), "messages for {count}");
        pair.settle();
        pair.check_all_arrived();
    }
}

#[test]
fn lying_counts_of_headers_are_refused() {
    let max = message::HEADERS_MAX;
    // How many it says there are, how many there are, and whether it is taken.
    for (said, are, good) in [
        (2, 2, true),
        (3, 3, true),
        (max, max, true),
        (0, 0, false),
        (1, 1, false),
        (max + 1, max + 1, false),
    ]
    .into_iter()
    .chain([(3, 2, false), (2, 3, false), (max, 3, false), (65_535, 3, false)])
    {
        let mut end = End::new(4 << 20);
        end.fill();
        let receive = end.receives.pop_front().unwrap();
        let (head, behind) = headers(are);
        write_to(receive.head, &head);
        write_to(receive.payload, &behind);
        let imm = message::Immediate { kind: MessageKind::Headers, credits: 0, value: said as u16 }.encode();
        let taken = end.on_received(receive.slot, (head.len() + behind.len()) as u32, imm);
        assert_eq!(taken.is_ok(), good, "{said} of {are}: {taken:?}");
    }
    // A header that announces a payload has none here.
    let mut end = End::new(4 << 20);
    end.fill();
    let receive = end.receives.pop_front().unwrap();
    let Frame { header, crcs, .. } = frame(1, 4096, &end.arena);
    let mut head = Vec::new();
    header.encode_into(&crcs, &mut head);
    head.resize(message::HEADERS_IN_HEAD * HEADER_BYTES, 0);
    write_to(receive.head, &head);
    let imm = message::Immediate { kind: MessageKind::Headers, credits: 0, value: 2 }.encode();
    assert!(end.on_received(receive.slot, head.len() as u32, imm).is_err());
}

#[test]
fn credits_and_windows_that_do_not_exist_are_refused() {
    let mut end = End::new(4 << 20);
    end.fill();
    for (kind, credits, value) in
        [(MessageKind::Credits, 1, 0), (MessageKind::Done, 0, 0), (MessageKind::Done, 0, 999)]
    {
        let receive = end.receives.pop_front().unwrap();
        let imm = message::Immediate { kind, credits, value }.encode();
        let refused = end.on_received(receive.slot, 0, imm).unwrap_err();
        assert!(matches!(refused, LinkError::Credits | LinkError::Window(_)), "{refused:?}");
        end = End::new(4 << 20);
        end.fill();
    }
}

#[test]
fn a_small_write_is_one_work_request_without_a_copy_and_a_large_one_two() {
    let mut pair = Pair::new(16 << 20);
    let end = &mut pair.ends[0];
    let small = frame(1, 4096, &end.arena);
    let at = small.payload.as_ref().unwrap().as_ptr() as u64;
    end.link.push(small).unwrap();
    end.fill();
    let works: Vec<Work> = end.sends.iter().map(|posted| posted.work).collect();
    assert!(
        matches!(works.as_slice(), [Work::Message { payload: Some(span), .. }] if span.addr == at),
        "{works:?}"
    );
    let large = frame(2, 131_072, &end.arena);
    let at = large.payload.as_ref().unwrap().as_ptr() as u64;
    end.sends.clear();
    end.link.push(large).unwrap();
    end.fill();
    let works: Vec<Work> = end.sends.iter().map(|posted| posted.work).collect();
    assert!(
        matches!(works.as_slice(), [Work::Bind { span, .. }, Work::Message { payload: None, .. }] if span.addr == at),
        "{works:?}"
    );
}

#[test]
fn what_the_peer_has_not_taken_is_counted_until_it_has() {
    let mut pair = Pair::new(16 << 20);
    for len in [0, 4096, 131_072, 100] {
        pair.take(Step::Push { side: 0, len });
    }
    assert_eq!(pair.ends[0].link.unsent(), 4096 + 131_072 + 100);
    pair.ends[0].fill();
    assert_eq!(pair.ends[0].link.unsent(), 131_072, "the peer has yet to read it");
    pair.settle();
    pair.check_all_arrived();
    assert_eq!(pair.ends[0].link.unsent(), 0);
}

#[test]
fn nothing_is_sent_before_the_grant_and_probes_come_through() {
    let mut pair = Pair::new(4 << 20);
    let end = &mut pair.ends[0];
    end.link = link_with(&KEYS);
    end.link.push_signal(MessageKind::Probe);
    end.link.push(frame(0, 4096, &end.arena)).unwrap();
    end.fill();
    assert!(end.sends.is_empty());
    end.link.grant(RECEIVES);
    end.fill();
    assert_eq!(pair.perform(0, true), Some(ProbeSignal::Probe));
}

#[test]
fn probes_and_their_answers_are_as_large_as_messages_get() {
    let mut pair = Pair::new(4 << 20);
    for (side, kind) in [(0, MessageKind::Probe), (1, MessageKind::ProbeReply)] {
        let end = &mut pair.ends[side];
        end.link.push_signal(kind);
        end.fill();
        let Some(Posted { work: Work::Message { head: Some(head), payload: Some(payload), .. }, .. }) =
            end.sends.front()
        else {
            panic!("{kind:?} says nothing about large packets");
        };
        assert_eq!((head.len as usize, payload.len as usize), (HEAD_BYTES, SMALL_PAYLOAD_BYTES));
        assert!(bytes_of(*head).iter().chain(&bytes_of(*payload)).all(|byte| *byte == 0));
        assert!(pair.perform(side, true).is_some());
    }
}

#[test]
fn two_sides_that_have_used_up_their_credits_both_go_on() {
    let mut pair = Pair::new(16 << 20);
    for _ in 0..3 * RECEIVES {
        (0..2).for_each(|side| pair.take(Step::Push { side, len: 100 }));
    }
    // Both send all they may before either has received anything.
    pair.ends.iter_mut().for_each(End::fill);
    pair.settle();
    pair.check_all_arrived();
}

#[test]
fn two_sides_that_end_with_credits_owed_to_each_other_both_go_on() {
    let mut pair = Pair::new(16 << 20);
    let turn = |pair: &mut Pair| {
        for side in 0..2 {
            while !pair.ends[side].sends.is_empty() {
                pair.perform(side, true);
            }
        }
        pair.ends.iter_mut().for_each(|end| end.deliver(false));
        pair.ends.iter_mut().for_each(End::fill);
    };
    // Both have fetched a payload and say so with what is left of their credits.
    for lens in [vec![8192], [vec![8192], vec![0; 16], vec![100; 60]].concat()] {
        for (side, len) in (0..2).flat_map(|side| lens.iter().map(move |len| (side, *len))) {
            pair.take(Step::Push { side, len });
        }
        pair.ends.iter_mut().for_each(End::fill);
        turn(&mut pair);
    }
    pair.settle();
    pair.check_all_arrived();
}

#[test]
fn nothing_that_others_left_in_the_arena_goes_to_the_peer() {
    const LEFT: [u8; 8] = [0xee; 8];
    let arena = Arena::new(8 << 20).unwrap();
    let mut others: Vec<IoBuf> = std::iter::from_fn(|| arena.alloc(4096).ok()).collect();
    others.iter_mut().for_each(|buf| buf.as_mut_slice().unwrap().fill(LEFT[0]));
    drop(others);
    let mut end = End::over(arena);
    end.link.push_signal(MessageKind::Probe);
    for (request, len) in [4096, 100, 8192, 200_000, 0, 0, 0, 0].into_iter().enumerate() {
        end.link.push(frame(request as u64, len, &end.arena)).unwrap();
    }
    end.fill();
    for Posted { work, .. } in &end.sends {
        let spans = match *work {
            Work::Message { head, payload, .. } => [head, payload],
            Work::Bind { span, .. } => [Some(span), None],
            _ => [None, None],
        };
        for span in spans.into_iter().flatten() {
            assert!(!bytes_of(span).windows(LEFT.len()).any(|bytes| bytes == LEFT), "{work:?}");
        }
    }
}

#[test]
fn a_payload_that_needs_a_copy_gets_through_although_the_arena_is_full_of_those_behind_it() {
    let mut pair = Pair::new(2 << 20);
    // Beyond what the arena serves, so from the heap.
    pair.take(Step::Push { side: 0, len: 1 << 20 });
    while let Ok(block) = pair.ends[0].arena.alloc(4096) {
        let (end, request) = (&mut pair.ends[0], pair.sent[0].len() as u64);
        end.link.push(frame_in(request, block)).unwrap();
        pair.sent[0].push((request, 4096));
    }
    pair.settle();
    pair.check_all_arrived();
}

#[test]
fn a_reply_lands_in_scattered_memory_without_a_copy() {
    const LEN: usize = wire::frame::DATA_PAYLOAD_BYTES_MAX;
    let mut memory = vec![0u8; LEN];
    let range = memory.as_ptr() as u64..memory.as_ptr() as u64 + LEN as u64;
    let blocks = Vec::from_iter(memory.rchunks_mut(4096).map(|block| std::ptr::NonNull::from(block).cast()));
    let mut pair = Pair::new(4 << 20);
    pair.ends[0].staging.set_lent(vec![range]);
    // SAFETY: the memory outlives both links, and is looked at only when they are done with it.
    pair.ends[0].link.expect(1, unsafe { IoBuf::scattered(&blocks) });

    let data = Vec::from_iter((0..LEN).map(|at| (at % 251) as u8));
    let header = Header { payload_len: LEN as u32, ..Header::new(FrameKind::ReadReply, 1) };
    let payload = Some(IoBuf::copy_of(&data).unwrap());
    pair.ends[1].link.push(Frame { header, crcs: BlockCrcs::of(&data), payload }).unwrap();
    for side in [1, 0].repeat(4) {
        pair.ends[side].fill();
        while !pair.ends[side].sends.is_empty() {
            pair.perform(side, true);
        }
    }

    assert!(memory.rchunks(4096).eq(data.chunks(4096)));
    assert_eq!(pair.ends[0].staging.take_copies(), 0);
    assert!(pair.ends[1].windows.is_empty());
}

#[test]
fn lent_memory_is_used_in_place_and_returned_before_the_answer() {
    const LEN: usize = wire::frame::DATA_PAYLOAD_BYTES_MAX;
    let mut memory = vec![7u8; LEN];
    let at = std::ptr::NonNull::new(memory.as_mut_ptr()).unwrap();
    let range = at.as_ptr() as u64..at.as_ptr() as u64 + LEN as u64;
    // SAFETY: the memory outlives both links, and is looked at only when they are done with it.
    let lent = || unsafe { IoBuf::foreign(at, LEN) };
    let mut pair = Pair::new(4 << 20);
    pair.ends[0].staging.set_lent(vec![range.clone()]);
    let header = |kind, request, len| Header { payload_len: len as u32, ..Header::new(kind, request) };
    let frame = |header, payload: Option<IoBuf>| {
        let crcs = payload.as_ref().map_or(BlockCrcs::default(), |payload| BlockCrcs::of(payload.as_slice()));
        Frame { header, crcs, payload }
    };
    let both_ways = |pair: &mut Pair, from: usize| {
        for side in [from, 1 - from, from, 1 - from] {
            pair.ends[side].fill();
            while !pair.ends[side].sends.is_empty() {
                pair.perform(side, true);
            }
        }
    };
    // A write: the other side fetches it from where it lies.
    pair.ends[0].link.push(frame(header(FrameKind::Write, 1, LEN), Some(lent()))).unwrap();
    pair.ends[0].fill();
    assert!(pair.ends[0].windows.values().next().is_none());
    while !pair.ends[0].sends.is_empty() {
        pair.perform(0, true);
    }
    assert_eq!(pair.ends[0].windows.values().map(|window| window.addr).collect::<Vec<_>>(), [range.start]);
    // The other side fetches, says so, and answers, before the window is closed.
    pair.ends[1].fill();
    while !pair.ends[1].sends.is_empty() {
        pair.perform(1, true);
    }
    pair.ends[1].deliver(false);
    assert_eq!(pair.ends[1].got.pop().unwrap().1, vec![7; LEN]);
    pair.ends[1].link.push(frame(header(FrameKind::WriteReply, 1, 0), None)).unwrap();
    pair.ends[1].fill();
    while !pair.ends[1].sends.is_empty() {
        pair.perform(1, true);
    }
    pair.ends[0].deliver(false);
    assert!(pair.ends[0].got.is_empty(), "an answer came while the peer could still read");
    assert!(pair.ends[0].link.is_held_back() && pair.ends[0].link.awaits_completions());
    both_ways(&mut pair, 0);
    pair.ends[0].deliver(false);
    assert_eq!(pair.ends[0].got.pop().map(|(request, _)| request), Some(1));
    assert!(pair.ends[0].windows.is_empty() && !pair.ends[0].link.refers_to(&range));
    // A read: its payload lands where it is wanted.
    pair.ends[0].link.expect(2, lent());
    let mut payload = pair.ends[1].arena.alloc(LEN).unwrap();
    payload.as_mut_slice().unwrap().fill(9);
    pair.ends[1].link.push(frame(header(FrameKind::ReadReply, 2, LEN), Some(payload))).unwrap();
    both_ways(&mut pair, 1);
    let mut landed = None;
    pair.ends[0].link.deliver(|frame| landed = frame.payload.map(|payload| payload.as_ptr() as u64));
    assert_eq!(landed, Some(range.start));
    assert!(!pair.ends[0].link.refers_to(&range));
    assert_eq!(pair.ends.each_ref().map(|end| end.staging.take_copies()), [0, 0]);
    assert!(memory.iter().all(|byte| *byte == 9));
}

/// Heap allocations of this thread during a call.
fn counted<R>(allocations: &mut u64, call: impl FnOnce() -> R) -> R {
    let before = allocations_of_this_thread();
    let result = call();
    *allocations += allocations_of_this_thread() - before;
    result
}

#[test]
fn small_frames_both_ways_allocate_nothing_once_all_has_its_size() {
    const FRAMES: u64 = 2_000;
    const WARM: u64 = 500;
    let mut pair = Pair::new(16 << 20);
    let mut messages = 0;
    for request in 0..FRAMES {
        if request == WARM {
            messages = 0;
            pair.ends.iter_mut().for_each(|end| end.allocations = 0);
        }
        for side in 0..2 {
            let block = pair.ends[side].arena.alloc(4096).unwrap();
            let frame = frame_in(request, block);
            let end = &mut pair.ends[side];
            counted(&mut end.allocations, || end.link.push(frame)).unwrap();
            let memory = RegisteredMemory { arena: &end.arena, staging: &end.staging };
            counted(&mut end.allocations, || end.link.fill(memory, &mut end.batch));
            let work = end.batch.work.clone();
            for (at, work) in work.into_iter().enumerate() {
                messages += 1;
                let seq = (end.batch.first_seq + at as u64) as u32 & outgoing::SEQ_MASK;
                end.sends.push_back(Posted { seq, work });
            }
            while !pair.ends[side].sends.is_empty() {
                // The model copies into the heap, which the links do not do.
                pair.perform(side, true);
            }
            let mut got = 0;
            let end = &mut pair.ends[1 - side];
            counted(&mut end.allocations, || end.link.deliver(|frame| got += frame.header.payload_len));
            assert_eq!(got, 4096);
        }
    }
    let allocations: u64 = pair.ends.iter().map(|end| end.allocations).sum();
    assert_eq!(allocations, 0, "in {} frames", 2 * (FRAMES - WARM));
    // One work request for each frame: credits go back with frames of the other direction.
    assert_eq!(messages, 2 * (FRAMES - WARM));
}
