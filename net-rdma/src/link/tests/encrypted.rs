//! Encrypted links, and a network that reads and changes what they send.

use super::*;

const MARK: &[u8] = b"marked text, ok.";
/// One frame of each form: bare ones that share a message, small ones, and large ones of one part and of several.
const LENGTHS: [usize; 9] = [0, 0, 0, 100, 0, 4096, 8192, 131_072, 200_000];

/// A message on its way.
#[derive(Clone)]
struct Packet {
    bytes: Vec<u8>,
    imm: u32,
}

fn encrypted_pair(windows: &[u32]) -> Pair {
    let mut pair = Pair::new(4 << 20);
    pair.encrypt();
    pair.ends.iter_mut().for_each(|end| end.link.set_windows(windows));
    pair
}

/// Takes all messages that an end has to send out of its send queue.
fn intercept(end: &mut End) -> Vec<Packet> {
    end.fill();
    let packet = |posted: &Posted| match posted.work {
        Work::Message { imm, head, payload } => {
            Some(Packet { bytes: [head, payload].into_iter().flatten().flat_map(bytes_of).collect(), imm })
        }
        _ => None,
    };
    let packets = end.sends.iter().filter_map(packet).collect();
    end.sends.retain(|posted| !matches!(posted.work, Work::Message { .. }));
    packets
}

fn inject(end: &mut End, packet: &Packet) -> Result<Option<ProbeSignal>, LinkError> {
    let receive = end.receives.pop_front().unwrap();
    let (head, rest) = packet.bytes.split_at(packet.bytes.len().min(HEAD_BYTES));
    write_to(receive.head, head);
    write_to(receive.payload, rest);
    end.on_received(receive.slot, packet.bytes.len() as u32, packet.imm)
}

/// A message of each shape: with a body, without one, and with an envelope that is longer than a head.
fn samples() -> Vec<Packet> {
    let mut pair = encrypted_pair(&KEYS);
    [40, 0, 8192].into_iter().for_each(|len| pair.take(Step::Push { side: 0, len }));
    intercept(&mut pair.ends[0])
}

/// Asserts that a receiver refuses this message after those, which it takes, and gets no frame from it.
fn assert_forged(end: &mut End, before: &[Packet], forged: &Packet) {
    // The keys are the same each time, so a new link stands where the first one began.
    end.link = link_with(&KEYS);
    end.link.grant(RECEIVES);
    end.link.decrypt(cipher_of(0));
    for packet in before {
        inject(end, packet).unwrap();
    }
    end.deliver(false);
    end.got.clear();

    assert_eq!(inject(end, forged), Err(LinkError::Forged));
    end.deliver(false);
    assert!(end.got.is_empty());
}

#[test]
fn a_change_of_any_byte_or_of_the_immediate_data_is_noticed() {
    let packets = samples();
    let mut end = End::new(4 << 20);
    assert_eq!(packets.len(), 3);

    for (index, packet) in packets.iter().enumerate() {
        for at in 0..packet.bytes.len() {
            let mut altered = packet.clone();
            altered.bytes[at] ^= 1;
            assert_forged(&mut end, &packets[..index], &altered);
        }
        for bit in 0..u32::BITS {
            assert_forged(
                &mut end,
                &packets[..index],
                &Packet { imm: packet.imm ^ 1 << bit, ..packet.clone() },
            );
        }
    }
}

#[test]
fn a_message_that_is_cut_or_lengthened_is_noticed() {
    let packets = samples();
    let mut end = End::new(4 << 20);

    for (index, packet) in packets.iter().enumerate() {
        for len in (0..packet.bytes.len() + 40).filter(|len| *len != packet.bytes.len()) {
            let mut bytes = packet.bytes.clone();
            bytes.resize(len, 0);
            // The length of the body may be adjusted to it.
            for imm in [packet.imm, len.saturating_sub(HEAD_BYTES) as u32] {
                assert_forged(&mut end, &packets[..index], &Packet { bytes: bytes.clone(), imm });
            }
        }
    }
}

#[test]
fn a_replayed_reordered_or_missing_message_is_noticed() {
    let packets = samples();
    let mut end = End::new(4 << 20);

    for next in 0..=packets.len() {
        for (_, other) in packets.iter().enumerate().filter(|(index, _)| *index != next) {
            assert_forged(&mut end, &packets[..next], other);
        }
    }
}

#[test]
fn neither_a_plain_message_nor_one_of_our_own_is_taken() {
    let mut end = End::new(4 << 20);
    for (mut pair, side) in [(Pair::new(4 << 20), 0), (encrypted_pair(&KEYS), 1)] {
        pair.take(Step::Push { side, len: 40 });
        assert_forged(&mut end, &[], &intercept(&mut pair.ends[side])[0]);
    }

    let imm = message::Immediate { kind: MessageKind::Credits, credits: 0, value: 0 }.encode();
    assert_forged(&mut end, &[], &Packet { bytes: Vec::new(), imm });
}

#[test]
fn a_part_that_is_altered_or_is_another_one_is_noticed_and_reaches_no_lent_memory() {
    const LEN: usize = 8192;
    type Forge = fn([Span; 2]);
    let forgeries: [Forge; 2] = [
        |[first, _]| write_to(first, &[!bytes_of(first)[0]]),
        |[first, second]| write_to(first, &bytes_of(second)),
    ];

    for (forge, is_lent) in forgeries.into_iter().flat_map(|forge| [(forge, false), (forge, true)]) {
        let mut memory = vec![7u8; LEN];
        let at = std::ptr::NonNull::new(memory.as_mut_ptr()).unwrap();
        let mut pair = encrypted_pair(&KEYS);
        let [sender, receiver] = &mut pair.ends;
        if is_lent {
            let range = at.as_ptr() as u64..at.as_ptr() as u64 + LEN as u64;
            receiver.staging.set_lent(vec![range]);
            // SAFETY: the memory outlives both links, and is looked at only when they are done with it.
            receiver.link.expect(1, unsafe { IoBuf::foreign(at, LEN) });
        }

        for request in [1, 2] {
            let mut reply = frame(request, LEN, &sender.arena);
            reply.header.kind = FrameKind::ReadReply;
            sender.link.push(reply).unwrap();
        }
        sender.fill();
        while !sender.sends.is_empty() {
            perform(sender, receiver, true).unwrap();
        }
        forge(Vec::from_iter(sender.windows.values().copied()).try_into().unwrap());

        receiver.fill();
        assert_eq!(perform(receiver, sender, true), Err(LinkError::Forged));
        receiver.deliver(false);
        assert!(receiver.got.is_empty());
        assert_eq!(memory, [7; LEN]);
    }
}

/// All that the device reads while frames with the mark in their headers and payloads go from one end to the other.
fn traffic(mut pair: Pair) -> Vec<u8> {
    let mark = u64::from_le_bytes(*MARK.first_chunk().unwrap());
    let mut kept = Vec::new();
    for (request, len) in LENGTHS.repeat(2).into_iter().enumerate() {
        let mut frame = frame(request as u64, len, &pair.ends[0].arena);
        frame.header.argument = mark;
        if let Some(payload) = &mut frame.payload {
            assert!(payload.write_at(0, &MARK.repeat(len / MARK.len())));
        }
        // Each length goes once in a buffer that somebody else has too.
        kept.extend(frame.payload.clone().filter(|_| request < LENGTHS.len()));
        pair.ends[0].link.push(frame).unwrap();
    }

    let mut seen = Vec::new();
    for side in [0, 1].repeat(20) {
        pair.ends[side].fill();
        while let Some(posted) = pair.ends[side].sends.front() {
            match posted.work {
                Work::Message { head, payload, .. } => {
                    seen.extend([head, payload].into_iter().flatten().flat_map(bytes_of))
                }
                Work::Bind { span, .. } => seen.extend(bytes_of(span)),
                Work::Invalidate { .. } | Work::Read { .. } => {}
            }
            pair.perform(side, true);
        }
        pair.ends[1].deliver(false);
    }

    let is_intact = |bytes: &[u8]| bytes.as_chunks::<{ MARK.len() }>().0.iter().all(|chunk| chunk == MARK);
    assert_eq!(Vec::from_iter(pair.ends[1].got.iter().map(|(_, bytes)| bytes.len())), LENGTHS.repeat(2));
    assert!(pair.ends[1].got.iter().all(|(_, bytes)| is_intact(bytes)));
    assert!(kept.iter().all(|payload| is_intact(payload.as_slice())), "a shared buffer was encrypted");
    seen
}

#[test]
fn no_marked_text_crosses_the_network() {
    let has_mark = |bytes: Vec<u8>| bytes.array_windows::<8>().any(|window| MARK.starts_with(window));
    assert!(has_mark(traffic(Pair::new(4 << 20))), "the test would not see it");
    assert!(!has_mark(traffic(encrypted_pair(&KEYS))));
    assert!(!has_mark(traffic(encrypted_pair(&[]))), "in segments");
}

#[test]
fn a_payload_that_nobody_else_has_is_not_copied_on_either_side() {
    let mut pair = encrypted_pair(&KEYS);
    for (request, len) in [(0, 4096), (1, 131_072)] {
        let end = &mut pair.ends[0];
        end.link.push(frame_in(request, end.arena.alloc(len).unwrap())).unwrap();
        pair.sent[0].push((request, len));
    }

    pair.settle();
    pair.check_all_arrived();
    assert_eq!(pair.ends.each_ref().map(|end| end.staging.take_copies()), [0, 0]);

    // Only the receiver copies segments, as it does without encryption.
    let end = &mut pair.ends[0];
    end.link.set_windows(&[]);
    end.link.push(frame_in(2, end.arena.alloc(131_072).unwrap())).unwrap();
    pair.sent[0].push((2, 131_072));
    pair.settle();
    pair.check_all_arrived();
    assert_eq!(pair.ends[0].staging.take_copies(), 0);
}

#[test]
fn a_reply_reaches_scattered_memory() {
    const LEN: usize = 16_384;
    let mut memory = vec![0u8; LEN];
    let range = memory.as_ptr() as u64..memory.as_ptr() as u64 + LEN as u64;
    let blocks = Vec::from_iter(memory.rchunks_mut(4096).map(|block| std::ptr::NonNull::from(block).cast()));
    let mut pair = encrypted_pair(&KEYS);
    pair.ends[0].staging.set_lent(vec![range]);
    // SAFETY: the memory outlives both links, and is looked at only when they are done with it.
    pair.ends[0].link.expect(1, unsafe { IoBuf::scattered(&blocks) });

    let mut reply = frame(1, LEN, &pair.ends[1].arena);
    reply.header.kind = FrameKind::ReadReply;
    pair.ends[1].link.push(reply).unwrap();
    for side in [1, 0] {
        pair.ends[side].fill();
        pair.take(Step::Perform { side, count: SENDS.into() });
    }

    assert!(memory.rchunks(4096).eq(contents(1, LEN).chunks(4096)));
}

#[test]
fn a_peer_that_fetches_nothing_holds_one_of_the_buffers_that_are_set_aside() {
    let mut pair = encrypted_pair(&KEYS);
    let end = &mut pair.ends[0];
    let shared = frame_in(0, end.arena.alloc(PART_BYTES).unwrap());
    let push_copies = |end: &mut End| {
        for _ in 0..2 {
            end.link.push(shared.clone()).unwrap();
        }
        end.fill();
        end.staging.take_copies()
    };

    let taken = Vec::from_iter(std::iter::from_fn(|| end.arena.alloc(PART_BYTES).ok()));
    assert_eq!(push_copies(end), 1);
    assert!(end.short);

    drop(taken);
    assert_eq!(push_copies(end), 3, "an arena with room serves the others");
}

#[test]
fn probes_are_encrypted_and_as_large_as_ever() {
    let mut pair = encrypted_pair(&KEYS);
    pair.ends[0].link.push_signal(MessageKind::Probe);
    let packets = intercept(&mut pair.ends[0]);

    assert_eq!(packets[0].bytes.len(), HEAD_BYTES + SMALL_PAYLOAD_BYTES);
    assert!(!packets[0].bytes.array_windows().any(|window| *window == [0; 8]));
    assert_eq!(inject(&mut pair.ends[1], &packets[0]), Ok(Some(ProbeSignal::Probe)));
}
