use super::*;
use crate::txn::edit::Edit;
use crate::txn::edit::tests::{BASE, CHILD, DB, VM, cluster, make, read_only, txn, user, with_base};
use crate::txn::{Source, put};
use placement::Program;
use wire::Revision;

#[test]
fn a_user_sees_its_own_images_and_a_monitor_all_but_keys() {
    let keys = cluster();
    let monitor = Rights::of(KeyRole::Monitor);
    let view = keys.view().unwrap();
    let seen: Vec<&str> =
        keys.below("/").map(|item| item.key.as_str()).filter(|key| sees(&view, &user(), key)).collect();
    let own = [
        "/image-names/vm-child",
        "/image-names/vm1",
        "/images/00000000000000000001",
        "/images/00000000000000000004",
        "/layers/00000000000000000001",
        "/layers/00000000000000000004",
        "/pools/0000000001",
        "/snapshot-names/00000000000000000001/s",
        "/snapshots/00000000000000000001/00000000",
    ];
    assert_eq!(seen, own);
    assert!(keys.below("/").all(|item| sees(&view, &monitor, &item.key)));

    for key in ["/cluster", "/live/0000000001", "/pg/0000000001/00000000", USERS, &key::generation(VM)] {
        assert!(sees(&view, &user(), key), "{key}");
    }
    for key in [
        "/new",
        "/clusters",
        "/stats/0000000001",
        "/pg/0000000002/00000000",
        "/lost/0000000001/00000000",
        &placement::users_of(DB),
    ] {
        assert!(!sees(&view, &user(), key) && sees(&view, &monitor, key), "{key}");
    }

    for key in ["/keys/a", "/key-uses/a", "/join-tokens/a", "/secrets/next"] {
        assert!(!sees(&view, &user(), key) && !sees(&view, &monitor, key), "{key}");
    }
}

#[test]
fn a_clone_opens_only_with_its_ancestors_also_when_they_are_removed() {
    let mut keys = cluster();
    for _ in 0..2 {
        let view = keys.view().unwrap();
        assert_eq!(may_open(&view, &user(), CHILD), MayOpen::NotItsParent);
        assert_eq!(may_open(&view, &with_base(), CHILD), MayOpen::Write);
        assert_eq!(may_open(&view, &read_only(), VM), MayOpen::Read);
        assert_eq!(may_open(&view, &user(), DB), MayOpen::No);
        assert_eq!(may_open(&view, &Rights::of(KeyRole::Monitor), VM), MayOpen::No);

        // In the second round the image is gone already.
        let _ = make(&mut keys, &Rights::default(), Edit::Remove { image: BASE, from_trash: false });
        assert!(keys.item(&key::image(BASE)).is_none());
    }
}

#[test]
fn a_hold_is_only_taken_as_the_library_does_it() {
    let own = SessionId(5);
    let hold = |image, number, session| {
        let program = Program { host: "h".into(), pid: 1, program: "p".into() };
        put(
            key::hold(image),
            &Hold { number: HoldNumber(number), free: false, since_ms: 0, session, program },
        )
        .unwrap()
    };
    let alive = |lease| Write::Put { key: key::holder_alive(VM), value: own.to_string(), lease };
    let view = cluster().after(&txn(vec![hold(VM, 7, SessionId(1))])).view().unwrap();
    let now = view.hold_revision(VM).0;
    let at = |image, revision| [Compare::ModRevision { key: key::hold(image), revision: Revision(revision) }];
    let may = |revision, write: Write| may_hold(&view, &user(), own, &at(VM, revision), &[write]);

    for (revision, number) in [(now, 7), (now, 8), (now - 1, 6), (now + 1, 9)] {
        assert!(may(revision, hold(VM, number, own)), "{revision} {number}");
    }
    assert!(may(now, alive(Some(own.0))) && may(now, Write::Delete { key: key::holder_alive(VM) }));
    assert!(!may(now + 1, hold(VM, u64::MAX, own)) && !may(now + 1, hold(VM, 6, own)));
    for write in [
        hold(VM, 6, own),
        hold(VM, 9, own),
        hold(VM, 8, SessionId(6)),
        hold(DB, 1, own),
        alive(None),
        alive(Some(6)),
        put(key::generation(VM), &0).unwrap(),
        put(key::successor(VM), &"text").unwrap(),
        Write::Delete { key: key::hold(VM) },
        Write::DeletePrefix { prefix: key::hold(VM) },
    ] {
        assert!(!may(now, write.clone()), "{write:?}");
    }
    assert!(!may_hold(&view, &read_only(), own, &at(VM, now), &[hold(VM, 8, own)]));
    assert!(!may_hold(&view, &user(), own, &[], &[hold(VM, 8, own)]));
    for (key, is_allowed) in
        [(key::successor(VM), true), (key::successor(DB), false), (key::image(VM), false)]
    {
        let compares =
            [at(VM, now).to_vec(), vec![Compare::ModRevision { key, revision: Revision(1) }]].concat();
        assert_eq!(may_hold(&view, &user(), own, &compares, &[hold(VM, 8, own)]), is_allowed);
    }
    assert!(!may_hold(&view, &user(), own, &at(DB, 0), &[hold(DB, 1, own)]));
}
