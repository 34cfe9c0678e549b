//! What a link takes of the memory that it shares with others.

use super::*;

fn exhaust(arena: &Arena) -> Vec<IoBuf> {
    std::iter::from_fn(|| arena.alloc(4096).ok()).collect()
}

#[test]
fn an_exhausted_arena_stops_the_peer_by_credits_and_still_lets_answers_out() {
    for len in [4096, 8192] {
        let mut pair = Pair::new(4 << 20);
        pair.ends[0].link.set_windows(&[]);
        let taken = exhaust(&pair.ends[1].arena);
        for _ in 0..3 * RECEIVES {
            pair.take(Step::Push { side: 0, len });
        }
        pair.take(Step::Push { side: 1, len: 0 });
        pair.settle();
        assert!((1..usize::from(RECEIVES)).contains(&pair.ends[1].got.len()));
        assert!(pair.ends[1].short);
        assert_eq!(pair.ends[0].got.len(), 1);

        drop(taken);
        pair.settle();
        pair.check_all_arrived();
    }
}

#[test]
fn small_payloads_do_not_keep_the_memory_that_the_frame_before_them_needs() {
    let mut pair = Pair::new(4 << 20);
    let room = pair.ends[1].arena.alloc(PART_BYTES).unwrap();
    let _taken = exhaust(&pair.ends[1].arena);
    drop(room);

    // The receives' own blocks are exchanged for those of the free run, so the frame must fit into what they leave.
    pair.take(Step::Push { side: 0, len: 8192 });
    for _ in 0..PART_BYTES / 4096 {
        pair.take(Step::Push { side: 0, len: 4096 });
    }
    pair.settle();
    pair.check_all_arrived();
}

#[test]
fn without_windows_only_messages_are_sent() {
    let mut pair = Pair::new(4 << 20);
    pair.ends[0].link.set_windows(&[]);
    pair.take(Step::Push { side: 0, len: PART_BYTES });
    pair.ends[0].fill();
    assert_eq!(pair.ends[0].sends.len(), 1 + PART_BYTES / 4096);
    assert!(pair.ends[0].sends.iter().all(|posted| matches!(posted.work, Work::Message { .. })));
    pair.settle();
    pair.check_all_arrived();
}
