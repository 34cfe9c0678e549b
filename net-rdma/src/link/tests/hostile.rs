//! Peers that do not give what they owe, or take what they were not given.

use super::message::Immediate;
use super::*;
use crate::link::stall::{PART_MS, SLOW_HOLDING_MUCH_MS, SLOW_MS, STALL_HOLDING_MUCH_MS, STALL_MS};
use reactor::Mono;

const LOOK_MS: u64 = STALL_CHECK_MS;

/// The next posted receive of an end gets a message with this head, which the peer gives no credits with.
fn message(end: &mut End, kind: MessageKind, head: &[u8]) -> Result<Option<ProbeSignal>, LinkError> {
    message_with(end, kind, 0, head)
}

fn message_with(
    end: &mut End,
    kind: MessageKind,
    credits: u16,
    head: &[u8],
) -> Result<Option<ProbeSignal>, LinkError> {
    let receive = end.receives.pop_front().expect("the end posts its receives again");
    write_to(receive.head, head);
    let imm = Immediate { kind, credits, value: 0 }.encode();
    end.on_received(receive.slot, head.len() as u32, imm)
}

/// The device of an end has done all that it was asked for.
fn complete_all(end: &mut End) {
    while let Some(Posted { seq, .. }) = end.sends.pop_front() {
        end.link.on_completed(seq).unwrap();
    }
}

fn large_head(end: &End) -> Vec<u8> {
    large_head_of(end, 8192)
}

/// A frame with a payload of this length, with its first part.
fn large_head_of(end: &End, len: usize) -> Vec<u8> {
    let Frame { header, crcs, .. } = frame(1, len, &end.arena);
    let mut head = Vec::new();
    header.encode_into(&crcs, &mut head);
    head.resize(HEAD_BYTES, 0);
    Descriptor { addr: 1 << 20, key: 1, len: len.min(PART_BYTES) as u32, window: 0 }.encode_into(&mut head);
    head
}

/// An end to which a peer has begun a frame of eight parts, of which the first one is here.
fn amid_a_frame() -> End {
    let mut end = End::new(4 << 20);
    end.fill();
    let head = large_head_of(&end, 8 * PART_BYTES);
    message(&mut end, MessageKind::Large, &head).unwrap();
    end.fill();
    complete_all(&mut end);
    end.fill();
    complete_all(&mut end);
    end
}

#[test]
fn no_frame_begins_before_the_last_one_is_whole() {
    let mut small = Vec::new();
    Header::new(FrameKind::Read, 2).encode_into(&BlockCrcs::default(), &mut small);
    for kind in [MessageKind::Frame, MessageKind::Headers, MessageKind::Large, MessageKind::Segmented] {
        let mut end = amid_a_frame();
        let head = if kind == MessageKind::Large { large_head(&end) } else { small.clone() };
        assert_eq!(message(&mut end, kind, &head), Err(LinkError::Interleaved), "{kind:?}");
    }
    // What is not a frame may come among its parts.
    message(&mut amid_a_frame(), MessageKind::Credits, &[]).unwrap();
}

#[test]
fn a_peer_that_never_ends_a_frame_is_given_up_and_one_that_is_slow_is_not() {
    for goes_on in [false, true] {
        let mut end = amid_a_frame();
        let mut now = Mono(7);
        let mut stall_detector = StallDetector::new(now);
        // The rest of the frame is all that it owes.
        assert!(end.link.awaits_peer() && !end.link.awaits_acknowledgements());
        let mut seen = vec![stall_detector.poll(&end.link, now)];
        for part in 1..8 {
            for _ in 0..PART_MS / LOOK_MS - 1 {
                now = now.plus_ms(LOOK_MS);
                // That it takes what we send and returns credits for it changes nothing.
                end.link.push(frame(part, 0, &end.arena)).unwrap();
                end.fill();
                complete_all(&mut end);
                message_with(&mut end, MessageKind::Credits, 1, &[]).unwrap();
                end.fill();
                complete_all(&mut end);
                seen.push(stall_detector.poll(&end.link, now));
            }
            if goes_on {
                let head = large_head_of(&end, PART_BYTES);
                message(&mut end, MessageKind::Part, &head).unwrap();
                end.fill();
                complete_all(&mut end);
                end.fill();
                complete_all(&mut end);
            }
        }
        assert_eq!(seen.contains(&StallStatus::TimedOut), !goes_on, "{seen:?}");
        assert_eq!(end.link.awaits_peer(), !goes_on);
    }
}

#[test]
fn a_peer_that_has_not_switched_gets_no_memory_for_its_payloads() {
    let mut end = End::new(4 << 20);
    end.link = link_with(&KEYS);
    end.fill();
    let head = large_head(&end);
    message(&mut end, MessageKind::Large, &head).unwrap();
    end.fill();
    assert!(end.sends.is_empty(), "its payload is fetched");
    end.link.on_peer_switched();
    end.fill();
    assert!(matches!(end.sends.front(), Some(Posted { work: Work::Read { .. }, .. })));
}

/// How many messages an end takes from a peer that returns nothing, until it refuses one.
fn taken_without_credits(kind: MessageKind, head: impl Fn(&End) -> Vec<u8>) -> Option<usize> {
    let mut end = End::new(4 << 20);
    end.fill();
    for count in 0..20 * usize::from(RECEIVES) * usize::from(RECEIVES) {
        let head = head(&end);
        match message(&mut end, kind, &head) {
            Ok(_) => {}
            Err(LinkError::Uncredited) => return Some(count),
            Err(other) => panic!("{other}"),
        }
        end.fill();
        complete_all(&mut end);
        end.deliver(false);
        end.fill();
    }
    None
}

#[test]
fn a_peer_that_sends_more_than_it_was_granted_is_refused() {
    // What it was granted: its first receives, and those told of with our credits, of which it returns none.
    let granted = usize::from(RECEIVES) + usize::from(RECEIVES) * usize::from(RECEIVES);
    for (kind, taken) in [
        (MessageKind::Credits, taken_without_credits(MessageKind::Credits, |_| Vec::new())),
        (MessageKind::Large, taken_without_credits(MessageKind::Large, large_head)),
    ] {
        let taken =
            taken.unwrap_or_else(|| panic!("{kind:?}: it may send for ever, and what it is owed grows"));
        assert!((usize::from(RECEIVES)..=granted).contains(&taken), "{kind:?}: {taken}");
    }
}

#[test]
fn a_peer_that_never_returns_credits_is_given_up_in_time_and_not_before() {
    let mut pair = Pair::new(4 << 20);
    let mut now = Mono(7);
    let mut stall_detector = StallDetector::new(now);
    assert_eq!(stall_detector.poll(&pair.ends[0].link, now), StallStatus::Idle);
    (0..2 * RECEIVES).for_each(|_| pair.take(Step::Push { side: 0, len: 100 }));
    pair.ends[0].fill();
    // The device has done its part; the peer takes everything and posts nothing again.
    let sent = pair.ends[0].sends.len();
    assert!(sent < usize::from(RECEIVES), "the last credit is kept");
    (0..sent).for_each(|_| {
        pair.perform(0, true);
    });
    let end = &mut pair.ends[0];
    end.fill();
    assert!(end.sends.is_empty(), "there is nothing to send with");
    for _ in 0..STALL_MS / LOOK_MS {
        assert_eq!(stall_detector.poll(&end.link, now), StallStatus::Waiting, "at {now:?}");
        now = now.plus_ms(LOOK_MS);
        // That it says something changes nothing.
        message(end, MessageKind::Credits, &[]).unwrap();
        end.fill();
    }
    assert_eq!(stall_detector.poll(&end.link, now), StallStatus::TimedOut);
}

/// The end that connected: what it sends are requests.
fn requesting() -> End {
    End::new(16 << 20)
}

/// The other end.
fn answering() -> End {
    let mut end = requesting();
    end.link.bound_replies(&end.arena);
    end
}

/// For how long a peer is borne with that gives one credit whenever its time is nearly over, while this many frames of
/// this length wait for it.
fn borne_with_for_ms(mut end: End, frames: u16, len: usize, pause_ms: u64) -> u64 {
    end.fill();
    let block = end.arena.alloc(len).unwrap();
    for request in 0..frames {
        let mut header = Header::new(FrameKind::Write, request.into());
        header.payload_len = len as u32;
        // All share their memory; the queue counts what each of them would hold.
        let crcs = BlockCrcs::default();
        end.link.push(Frame { header, crcs, payload: Some(block.clone()) }).unwrap();
    }
    let begin = Mono(7);
    let (mut now, mut stall_detector) = (begin, StallDetector::new(begin));
    let mut given = begin;
    end.fill();
    complete_all(&mut end);
    while stall_detector.poll(&end.link, now) != StallStatus::TimedOut {
        now = now.plus_ms(LOOK_MS);
        if now.since(given) >= pause_ms * 1_000_000 {
            given = now;
            message_with(&mut end, MessageKind::Credits, 1, &[]).unwrap();
            end.fill();
            complete_all(&mut end);
        }
    }
    now.since(begin) / 1_000_000
}

#[test]
fn a_peer_that_gives_a_credit_now_and_then_does_not_keep_memory_for_ever() {
    let within = |ms, limit| (limit..=limit + 2 * LOOK_MS).contains(&ms);
    let few = borne_with_for_ms(answering(), 4 * RECEIVES, 4096, STALL_MS - LOOK_MS);
    assert!(within(few, SLOW_MS), "{few} ms");
    // Much memory: an eighth of the arena is 2 MiB.
    let much = borne_with_for_ms(answering(), 15 * RECEIVES, 4096, STALL_HOLDING_MUCH_MS - LOOK_MS);
    assert!(within(much, SLOW_HOLDING_MUCH_MS), "{much} ms");
}

#[test]
fn our_own_requests_do_not_shorten_the_time_of_a_peer() {
    let much = borne_with_for_ms(requesting(), 15 * RECEIVES, 4096, STALL_MS - LOOK_MS);
    assert!(much >= SLOW_MS, "{much} ms");
}

/// Looks as often as `transport` does, for this long, and says what it saw last.
fn watch(stall_detector: &mut StallDetector, link: &Link, now: &mut Mono, ms: u64) -> StallStatus {
    let looks = (0..ms / LOOK_MS).map(|_| {
        *now = now.plus_ms(LOOK_MS);
        stall_detector.poll(link, *now)
    });
    looks.fold(StallStatus::Idle, |_, seen| seen)
}

#[test]
fn the_time_of_a_peer_begins_when_it_has_switched() {
    let mut end = requesting();
    end.link = link_with(&KEYS);
    end.link.grant(RECEIVES);
    end.link.push(frame(1, 8192, &end.arena)).unwrap();
    end.fill();
    complete_all(&mut end);
    let mut now = Mono(7);
    let mut stall_detector = StallDetector::new(now);
    // It fetches nothing while it reads what was sent over TCP.
    assert_eq!(watch(&mut stall_detector, &end.link, &mut now, 2 * STALL_MS), StallStatus::Waiting);
    end.link.on_peer_switched();
    assert_eq!(watch(&mut stall_detector, &end.link, &mut now, STALL_MS - LOOK_MS), StallStatus::Waiting);
    assert_eq!(watch(&mut stall_detector, &end.link, &mut now, LOOK_MS), StallStatus::TimedOut);
}

#[test]
fn a_pause_of_our_own_loop_does_not_count_against_a_peer() {
    let mut end = requesting();
    let mut now = Mono(7);
    let mut stall_detector = StallDetector::new(now);
    // The frame has not even been given to the device when the loop comes back.
    end.link.push(frame(1, 4096, &end.arena)).unwrap();
    now = now.plus_ms(2 * SLOW_MS);
    assert_eq!(stall_detector.poll(&end.link, now), StallStatus::Waiting);
    assert_eq!(watch(&mut stall_detector, &end.link, &mut now, STALL_MS), StallStatus::TimedOut);
}

#[test]
fn what_waits_for_one_peer_leaves_half_of_the_arena_to_the_others() {
    let mut end = End::new(4 << 20);
    end.link.bound_replies(&end.arena);
    let mut queued = 0;
    while let Ok(block) = end.arena.alloc(65_536) {
        if end.link.push(frame_in(queued, block)).is_err() {
            break;
        }
        queued += 1;
    }
    assert_eq!(queued, (2 << 20) / 65_536, "frames of 64 KiB");
    assert!(end.arena.alloc(65_536).is_ok());
    // What does not lie in the arena does not count.
    end.link.push(frame_in(queued, IoBuf::heap(65_536).unwrap())).unwrap();
}

#[test]
fn a_peer_that_never_says_done_is_given_up_and_one_that_is_slow_is_not() {
    for says_done in [false, true] {
        let mut pair = Pair::new(4 << 20);
        let mut now = Mono(7);
        let mut stall_detector = StallDetector::new(now);
        KEYS.iter().for_each(|_| pair.take(Step::Push { side: 0, len: 8192 }));
        pair.ends[0].fill();
        while !pair.ends[0].sends.is_empty() {
            pair.perform(0, true);
        }
        // It reads everything at once.
        pair.ends[1].fill();
        KEYS.iter().for_each(|_| {
            pair.perform(1, true);
        });
        pair.ends[1].fill();
        assert_eq!(stall_detector.poll(&pair.ends[0].link, now), StallStatus::Waiting);
        // And says so of one payload every four seconds.
        let mut seen = Vec::new();
        for _ in KEYS {
            seen.push(watch(&mut stall_detector, &pair.ends[0].link, &mut now, STALL_MS - 2 * LOOK_MS));
            if says_done {
                pair.perform(1, true);
                pair.ends[0].fill();
            }
        }
        assert_eq!(seen.contains(&StallStatus::TimedOut), !says_done, "{seen:?}");
    }
}

#[test]
fn segments_that_belong_to_no_frame_or_have_another_length_are_refused() {
    let segment = |end: &mut End, bytes| {
        end.on_received(0, bytes, Immediate { kind: MessageKind::Segment, credits: 0, value: 0 }.encode())
    };
    assert_eq!(segment(&mut End::new(4 << 20), 4096), Err(LinkError::Part(4096)));
    assert_eq!(segment(&mut amid_a_frame(), 4096), Err(LinkError::Part(4096)));

    let mut end = End::new(4 << 20);
    let head = large_head_of(&end, 5000);
    message(&mut end, MessageKind::Segmented, &head).unwrap();
    assert_eq!(message(&mut end, MessageKind::Part, &head), Err(LinkError::Part(5000)));
    let taken = [0, 100, 4097, 4096, 4096, 904, 904, 0].map(|bytes| segment(&mut end, bytes).is_ok());
    assert_eq!(taken, [false, false, false, true, false, true, false, false]);
}

#[test]
fn a_dead_path_is_found_within_700_ms_and_a_slow_peer_is_none() {
    let mut end = requesting();
    let mut watchdog = AckWatchdog::default();
    // The peer's device acknowledges, and its program does not fetch.
    end.link.push(frame(1, 8192, &end.arena)).unwrap();
    end.fill();
    complete_all(&mut end);
    assert!((0..20).all(|_| watchdog.poll(&end.link) == StallStatus::Idle));

    end.link.push(frame(2, 0, &end.arena)).unwrap();
    end.fill();
    let mut stalls = 0;
    let looks = (1..100).find(|_| {
        stalls += u32::from(watchdog.has_just_stalled());
        watchdog.poll(&end.link) == StallStatus::TimedOut
    });
    assert_eq!(stalls, 1);
    assert_eq!(looks, Some(700 / ACK_CHECK_MS));
}
