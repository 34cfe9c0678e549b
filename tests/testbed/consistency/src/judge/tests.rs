//! Each judge accepts a correct history, and refuses it after one thing in it is made wrong.

use super::object::{Condition, Etag, Object, Version, VersionId};
use super::{directory, linearizable, listing, locks, log, object, overwrites, register};
use crate::finding::Anomaly::{self, *};
use crate::finding::Checked;
use crate::history::{Event, Evidence, NEVER, Time};
use crate::record::{Bytes, Record};
use sim_env::rng::Stream;
use std::ops::Range;

const A: Record = Record { id: 1, len: 100 };
const B: Record = Record { id: 2, len: 100 };
const FILE: log::Inode = log::Inode(7);
/// In place of an end.
const UNANSWERED: u64 = u64::MAX;

fn at<T>(seconds: Range<u64>, what: T) -> Event<T> {
    let end = if seconds.end == UNANSWERED { NEVER } else { Time::from_secs(seconds.end) };
    Event { host: 0, begin: Time::from_secs(seconds.start), end, what }
}

/// One after the other, on two hosts in turn.
fn in_turn<T>(ops: impl IntoIterator<Item = T>) -> Vec<Event<T>> {
    let event =
        |(what, index): (T, u64)| Event { host: index as usize % 2, ..at(2 * index..2 * index + 1, what) };
    ops.into_iter().zip(0..).map(event).collect()
}

fn anomaly<T>(result: Checked<T>) -> Option<Anomaly> {
    result.err().map(|finding| finding.anomaly)
}

#[test]
fn a_record_is_refused_with_any_byte_changed_or_pages_swapped() {
    let record = Record { id: 3, len: 3 * 4096 };
    assert_eq!(Record::decode(record.encode()).unwrap(), record);

    let mut swapped = record.encode();
    swapped[1024..9216].rotate_left(4096);
    for wrong in [swapped, A.encode().repeat(2), A.encode()[..99].to_vec(), Vec::new()] {
        assert_eq!(anomaly(Record::decode(wrong)), Some(Fabricated));
    }

    for index in 0..A.len {
        let mut bytes = A.encode();
        bytes[index] ^= 1;
        assert_eq!(anomaly(Record::decode(bytes)), Some(Fabricated), "byte {index}");
    }
}

fn judge_register(events: &[Event<register::Op>]) -> Checked<Evidence> {
    linearizable::judge(register::Register::default(), events)
}

#[test]
fn an_open_must_find_the_file_that_has_the_name() {
    use register::Op::*;
    let judge = |rename_end, first, second| {
        let events = [
            at(0..1, Saved(A)),
            at(2..rename_end, Saved(B)),
            at(4..5, Opened(first)),
            at(6..7, Opened(second)),
        ];
        anomaly(judge_register(&events))
    };

    assert_eq!(judge(9, Some(A), Some(B)), None);
    assert_eq!(judge(UNANSWERED, Some(A), Some(A)), None);
    assert_eq!(judge(3, Some(A), Some(B)), Some(NotLinearizable), "a stale name");
    assert_eq!(judge(9, Some(B), Some(A)), Some(NotLinearizable), "a rename that is undone");
    assert_eq!(judge(9, None, Some(B)), Some(NotLinearizable), "a rename in two steps");
}

#[test]
fn one_host_alone_gives_no_evidence() {
    use register::Op::*;
    assert_eq!(judge_register(&[at(0..1, Saved(A)), at(2..3, Opened(Some(A)))]).unwrap(), 0);
    assert_eq!(judge_register(&in_turn([Saved(A), Opened(Some(A))])).unwrap(), 1);
}

fn has_order<M: linearizable::Model>(state: &M, events: &[&Event<M::Op>]) -> bool {
    let can_begin_with = |index| {
        let mut rest = events.to_vec();
        let first = rest.remove(index);
        !rest.iter().any(|other| other.precedes(first))
            && state.apply(&first.what).is_some_and(|next| has_order(&next, &rest))
    };
    events.iter().all(|event| event.end == NEVER) || (0..events.len()).any(can_begin_with)
}

#[test]
fn the_search_agrees_with_trying_every_order() {
    let mut rng = Stream::new(1, "histories");
    let mut accepted = 0;
    for _ in 0..1000 {
        let draw = |begin| {
            let record = if rng.coin() { A } else { B };
            let op =
                if rng.coin() { register::Op::Saved(record) } else { register::Op::Opened(Some(record)) };
            let end = if rng.below(8) == 0 { UNANSWERED } else { begin + rng.below(4) };
            at(begin..end, op)
        };
        let events: Vec<_> = (0..7).map(draw).collect();

        let expected = has_order(&register::Register::default(), &Vec::from_iter(&events));
        assert_eq!(judge_register(&events).is_ok(), expected);
        accepted += u32::from(expected);
    }
    assert!((200..800).contains(&accepted), "{accepted}");
}

#[test]
fn a_write_must_not_land_in_a_renamed_file() {
    use directory::{Answer, Call, Op};
    let judge = |renamed, found: Record| {
        let calls = [
            (Call::Replace("out", A), Answer::Done),
            (Call::Rename("out", "done"), renamed),
            (Call::Replace("out", B), Answer::Done),
            (Call::Read("done"), Answer::Contents(Bytes(found.encode()))),
        ];
        anomaly(directory::judge(&in_turn(calls.map(|(call, answer)| Op { call, answer }))))
    };

    assert_eq!(judge(Answer::Done, A), None);
    assert_eq!(judge(Answer::NotFound, A), Some(NotLinearizable));
    assert_eq!(judge(Answer::Done, B), Some(NotLinearizable));
    assert_eq!(judge(Answer::Done, B), Some(NotLinearizable), "a failover excuses no wrong data");
}

#[test]
fn holders_of_a_lock_must_exclude_and_see_each_other() {
    let exclusive = |counter_read| locks::Held { is_exclusive: true, counter_read };
    let shared = |counter_read| locks::Held { is_exclusive: false, counter_read };
    let judge = |last| {
        anomaly(locks::judge(&[at(0..1, exclusive(0)), at(2..8, shared(1)), at(3..4, shared(1)), last]))
    };

    assert_eq!(judge(at(9..10, exclusive(1))), None);
    assert_eq!(judge(at(6..10, exclusive(1))), Some(LockConflict));
    assert_eq!(judge(at(9..10, exclusive(0))), Some(Stale));
    assert_eq!(judge(at(9..10, shared(2))), Some(Fabricated));
}

#[test]
fn a_listing_must_have_each_lasting_name_once() {
    use listing::Op::*;
    let judge = |op| {
        let events = [
            at(0..1, Added(1)),
            at(0..1, Added(2)),
            at(2..3, Removed(2)),
            at(4..7, op),
            at(5..6, Added(3)),
            at(8..9, Added(4)),
        ];
        anomaly(listing::judge(&events))
    };

    assert_eq!(judge(Listed(vec![1])), None);
    assert_eq!(judge(Listed(vec![3, 1])), None);
    assert_eq!(judge(Listed(vec![3])), Some(Lost));
    assert_eq!(judge(Listed(vec![1, 3, 1])), Some(Duplicated));
    assert_eq!(judge(Listed(vec![1, 2])), Some(Stale));
    assert_eq!(judge(Listed(vec![1, 4])), Some(Fabricated));

    assert_eq!(judge(Missed(2)), None);
    assert_eq!(judge(Missed(1)), Some(Lost));
    assert_eq!(judge(Removed(2)), Some(Duplicated));
    assert_eq!(judge(Removed(5)), Some(Fabricated));
}

/// After appends of `A` and `B`, which have ended at 1 s and 3 s.
fn judge_log(stored: &[Record], later: Vec<log::Op>) -> Option<Anomaly> {
    let appends = [log::Op::Appended(FILE, A), log::Op::Appended(FILE, B)];
    let contents = [(FILE, stored.iter().flat_map(|record| record.encode()).collect())];
    anomaly(log::judge(&in_turn(appends.into_iter().chain(later)), &contents.into()))
}

#[test]
fn appends_must_be_stored_once_whole_and_in_order() {
    assert_eq!(judge_log(&[A, B], vec![]), None);
    assert_eq!(judge_log(&[A], vec![]), Some(Lost));
    assert_eq!(judge_log(&[A, A, B], vec![]), Some(Duplicated));
    assert_eq!(judge_log(&[B, A], vec![]), Some(Reordered));
    assert_eq!(judge_log(&[A, B, Record { id: 3, ..A }], vec![]), Some(Fabricated));

    let concurrent = [at(0..2, log::Op::Appended(FILE, A)), at(1..3, log::Op::Appended(FILE, B))];
    let mut bytes = [B.encode(), A.encode()].concat();
    assert_eq!(anomaly(log::judge(&concurrent, &[(FILE, bytes.clone())].into())), None);
    bytes[50..].rotate_left(50);
    assert_eq!(anomaly(log::judge(&concurrent, &[(FILE, bytes)].into())), Some(Fabricated));
}

#[test]
fn a_follower_must_read_what_was_written() {
    use log::Op::*;
    let read = |offset, bytes| judge_log(&[A, B], vec![Read { file: FILE, offset, bytes: Bytes(bytes) }]);
    assert_eq!(read(A.len, B.encode()), None);
    assert_eq!(read(A.len, vec![0; B.len]), Some(Fabricated));
    assert_eq!(read(A.len + B.len, B.encode()), Some(Fabricated));

    let end = |offset, seconds| {
        judge_log(&[A, B], vec![End { file: FILE, offset, fresh_at: Time::from_secs(seconds) }])
    };
    assert_eq!(end(A.len + B.len, 4), None);
    assert_eq!(end(A.len, 2), None);
    assert_eq!(end(A.len, 4), Some(Stale));

    assert_eq!(judge_log(&[A, B], vec![Opened(FILE), Rotated(FILE)]), None);
    assert_eq!(judge_log(&[A, B], vec![Rotated(FILE), Opened(FILE)]), Some(Stale));
}

fn version(name: &str) -> Version {
    Version { id: Some(VersionId(name.into())), etag: Some(Etag(name.into())) }
}

fn write(version: Version) -> object::Op {
    object::Op::Write { version, condition: Condition::Always, answer: object::Answer::Done }
}

#[test]
fn exactly_one_of_two_conditional_writes_must_win() {
    use object::Answer::*;
    let marker = Version { etag: None, ..version("a") };

    for (before, condition) in
        [(version("a"), Condition::IfMatch(Etag("a".into()))), (marker, Condition::IfAbsent)]
    {
        let swap =
            |name, answer| object::Op::Write { version: version(name), condition: condition.clone(), answer };
        let judge = |first, second| {
            let events =
                [at(0..1, write(before.clone())), at(2..4, swap("b", first)), at(3..5, swap("c", second))];
            anomaly(linearizable::judge(Object::absent(false), &events))
        };

        assert_eq!(judge(Done, PreconditionFailed), None);
        assert_eq!(judge(PreconditionFailed, Done), None);
        assert_eq!(judge(Done, Done), Some(NotLinearizable));
        assert_eq!(judge(PreconditionFailed, PreconditionFailed), Some(NotLinearizable));
    }
}

#[test]
fn versions_must_be_kept_once_and_in_order() {
    use object::Op::*;
    let id = |name: &str| VersionId(name.into());
    let listed = |names: &[&str]| ListVersions(names.iter().copied().map(version).collect());
    let judge = |op| {
        let events = [
            at(0..1, write(version("a"))),
            at(2..3, write(version("b"))),
            at(4..5, write(version("deleted"))),
            at(6..7, DeleteVersion(id("deleted"))),
            at(8..UNANSWERED, write(Version { id: None, ..version("cut") })),
            at(10..11, op),
        ];
        anomaly(linearizable::judge(Object::absent(true), &events))
    };

    for right in [
        listed(&["b", "a"]),
        listed(&["cut", "b", "a"]),
        Get(Some(version("b"))),
        GetVersion(id("a"), version("a").etag),
    ] {
        assert_eq!(judge(right), None);
    }
    for wrong in [
        listed(&["b"]),
        listed(&["a", "b"]),
        listed(&["cut", "cut", "b", "a"]),
        Get(None),
        Get(Some(version("deleted"))),
        Get(Some(Version { id: Some(id("a")), ..version("b") })),
        GetVersion(id("a"), None),
        GetVersion(id("a"), version("b").etag),
        write(version("a")),
    ] {
        let text = format!("{wrong:?}");
        assert_eq!(judge(wrong), Some(NotLinearizable), "{text}");
    }
}

#[test]
fn an_unsynced_overwrite_may_be_dropped_but_never_lands_on_a_later_one() {
    use overwrites::Op::{Read, Synced, Wrote};
    let verdict = |ops: Vec<_>| anomaly(overwrites::judge(&in_turn(ops)));

    assert_eq!(verdict(vec![Wrote(A), Wrote(B), Read(A)]), None);
    assert_eq!(verdict(vec![Wrote(A), Wrote(B), Synced(B), Read(B)]), None);
    assert_eq!(verdict(vec![Wrote(A), Wrote(B), Synced(B), Read(A)]), Some(Lost));
    assert_eq!(verdict(vec![Wrote(A), Wrote(B), Read(B), Read(A)]), Some(Lost));
    assert_eq!(verdict(vec![Read(A), Wrote(A)]), Some(Fabricated));

    let blocked = [at(0..9, Wrote(A)), at(1..2, Wrote(B)), at(3..4, Synced(B)), at(10..11, Read(A))];
    assert_eq!(anomaly(overwrites::judge(&blocked)), None);
}
