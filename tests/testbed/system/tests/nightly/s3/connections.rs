//! A service with 10,000 connections, idle and at work. With `--nocapture` the tests print its resident memory.

use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::S3Rig;
use testbed_system::{pattern, raise_open_file_limit};

const CONNECTIONS: usize = 10_000;
/// The open connections beyond which idle ones are closed.
const CAPACITY: usize = 12_500;

/// A figure of the service's memory in /proc, in MiB.
fn memory_mib(rig: &S3Rig, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", rig.pid(0))).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    kib.unwrap().parse::<u64>().unwrap() >> 10
}

/// Sends a request on each of that many new connections, before it reads any answer.
fn open_all(s3: &S3, request: &Request, count: usize) -> Vec<Connection> {
    let head = request.head();
    let open = |_| {
        let mut connection = s3.connect();
        connection.write(&head);
        connection
    };
    (0..count).map(open).collect()
}

/// The tests of a process share its file descriptors, so these steps are one test.
#[test]
fn ten_thousand_connections_are_served_in_bounded_memory() {
    raise_open_file_limit();
    idle_connections_yield();
    busy_connections_are_all_served();
}

fn idle_connections_yield() {
    let (rig, s3) = start(1);
    s3.put("/box/k").body("data").ok();
    let get = s3.get("/box/k");
    let before = memory_mib(&rig, "VmRSS:");

    let mut idle = Vec::new();
    let mut grow_to = |count| {
        while idle.len() < count {
            let mut batch = open_all(&s3, &get, 100);
            assert!(batch.iter_mut().all(|connection| connection.response().body == b"data"));
            idle.append(&mut batch);
        }
    };
    grow_to(CONNECTIONS);
    let resident = memory_mib(&rig, "VmRSS:");
    println!("{before} MiB without connections, {resident} MiB with {CONNECTIONS} idle ones");
    assert!(resident < before + 300);

    grow_to(CAPACITY + 500);
    assert!(idle[..400].iter_mut().all(Connection::is_closed));
    assert_eq!(idle[CONNECTIONS].ask(&get).body, b"data");
}

fn busy_connections_are_all_served() {
    let (rig, s3) = start(1);
    // Together these are more than the service's arena holds.
    let data = pattern(1, 40 << 10);
    let put =
        s3.put("/box/k").body(&data).with("x-amz-content-sha256", UNSIGNED).with("expect", "100-continue");

    let mut connections = open_all(&s3, &put, CONNECTIONS);
    for (index, connection) in connections.iter_mut().enumerate() {
        let head = connection.head();
        assert!(
            head.status == 100,
            "upload {index}: {}",
            String::from_utf8_lossy(&connection.rest(head).body)
        );
    }
    assert_eq!(s3.get("/box").code(), "SlowDown");
    assert_eq!(s3.get("/_health").send().status, 503);

    for half in data.chunks(data.len() / 2) {
        for connection in &mut connections {
            connection.write(half);
        }
    }
    for connection in &mut connections {
        assert_eq!(connection.response().code(), "200");
    }

    let get = s3.get("/box/k").head();
    for connection in &mut connections {
        connection.write(&get);
    }
    assert!(connections.iter_mut().all(|connection| connection.response().body == data));

    let peak = memory_mib(&rig, "VmHWM:");
    println!("at most {peak} MiB with {CONNECTIONS} uploads and then downloads of 40 KiB");
    assert!(peak < 2048);
}
