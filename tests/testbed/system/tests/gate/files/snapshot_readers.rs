//! More snapshots in use than a gateway has readers.

use files_protocol::{Body, Credentials, Files, Op, SNAPSHOTS};
use std::cell::Cell;
use std::rc::Rc;
use testbed_system::LIMIT;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;

#[test]
fn all_snapshots_get_a_reader_although_none_falls_idle() {
    const COUNT: usize = 24;

    let rig = Rig::small(1);
    let user = User::keyless(&rig, "home");
    user.put("file", b"text").unwrap();
    for number in 0..COUNT {
        rig.cluster.run(&format!("snap create fs/home@h{number}"));
    }
    let directory = user.call(user.root, Op::Lookup { name: SNAPSHOTS.into() }).unwrap().child.unwrap();
    let listing = user.call(directory.handle, Op::List { cookie: 0, limit: 100 }).unwrap();
    let Body::Entries { entries, .. } = listing.body else { panic!("{listing:?}") };

    let served = Rc::new(Cell::new(0));
    for entry in entries {
        let gateway = user.gateway.clone();
        let served = served.clone();
        user.gateway.spawn(async move {
            let caller = Credentials::default();
            let look_up = || gateway.call(&caller, entry.attr.handle, Op::Lookup { name: b"file".into() });
            assert_eq!(look_up().await.unwrap().child.unwrap().size, 4);
            served.set(served.get() + 1);

            while served.get() < COUNT {
                look_up().await.unwrap();
                gateway.sleep(50).await;
            }
        });
    }

    let all_served = async {
        while served.get() < COUNT {
            user.gateway.sleep(50).await;
        }
    };
    user.gateway.block_on(LIMIT, all_served).unwrap();
}
