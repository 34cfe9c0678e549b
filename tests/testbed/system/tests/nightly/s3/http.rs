//! Bad input to S3 that takes minutes: clients that trickle or read nothing, and a full pool.

use std::io::Write;
use std::time::Duration;
use testbed_system::s3::http_client::*;
use testbed_system::{pattern, wait_until};

#[test]
fn clients_that_trickle_or_read_nothing_are_dropped_and_hold_up_nobody() {
    let (_rig, s3) = start(1);
    let data = pattern(1, 1 << 20).repeat(32);
    s3.put("/box/large").body(&data).ok();
    let mut deaf = s3.get("/box/large").open();
    let begun = deaf.head();
    let (mut silent, mut slow_head) = (s3.connect(), s3.connect());
    slow_head.write("GET /");
    let mut slow_body = s3.put("/box/slow").body(&data).admitted();
    // Longer than the 60 s for which an answer may be left unread.
    for _ in 0..70 {
        for connection in [&mut slow_head, &mut slow_body] {
            let _ = connection.0.get_mut().write_all(b"a");
        }
        s3.put("/box/other").body("other").ok();
        std::thread::park_timeout(Duration::from_secs(1));
    }
    for connection in [&silent, &slow_head, &slow_body] {
        connection.0.get_ref().set_nonblocking(true).unwrap();
    }
    assert!(silent.is_closed() && slow_head.is_closed());
    assert_eq!(slow_body.response().code(), "RequestTimeout");
    let taken = deaf.rest(begun).body;
    assert!(taken.len() < data.len() && data.starts_with(&taken));
    assert_eq!(s3.get("/box").ok().all("Key"), ["large", "other"]);
}

#[test]
fn a_full_pool_refuses_with_an_error_of_s3_and_keeps_whole_objects_only() {
    let (_rig, s3) = start(1);
    let data = pattern(1, 1 << 20).repeat(16);
    let put = |number: usize| {
        s3.put(&format!("/box/{number:03}")).with("x-amz-content-sha256", UNSIGNED).body(&data)
    };
    let (count, code) =
        (0..100).map(|number| (number, put(number).code())).find(|(_, code)| code != "200").unwrap();
    assert_eq!(code, "InsufficientStorage");
    assert_eq!(s3.get("/box").ok().all("Size"), vec![data.len().to_string(); count]);
    assert!(s3.get(&format!("/box/{:03}", count - 1)).ok().body == data);
    (0..count).for_each(|number| drop(s3.delete(&format!("/box/{number:03}")).ok()));
    wait_until("room", || put(0).code() == "200");
}
