//! The limit on connections, made small by a low limit on open files.

use rustix::net::{RecvFlags, recv};
use std::os::unix::fs::PermissionsExt;
use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::S3Rig;
use testbed_system::{binary, pattern, raise_open_file_limit, wait_until};

/// What a service makes of 384 file descriptors: requests in flight for one store, and open connections.
const REQUESTS_MAX: usize = 204;
const CAPACITY: usize = 255;

struct LimitedService {
    rig: S3Rig,
    s3: S3,
    _dir: tempfile::TempDir,
}

/// The service has to raise its soft limit itself.
fn start_limited() -> LimitedService {
    raise_open_file_limit();
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = dir.path().join("drystone-limited");
    let script = format!("#!/bin/sh\nexec prlimit --nofile=64:384 '{}' \"$@\"\n", binary().display());
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();

    let rig = S3Rig::of_program(program, small_cluster(), 1, false);
    let s3 = S3::new(&rig, 0, Some(&rig.key));
    s3.put("/box").ok();
    LimitedService { rig, s3, _dir: dir }
}

fn is_closed_now(connection: &Connection) -> bool {
    matches!(recv(connection.0.get_ref(), &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((_, 0)))
}

#[test]
fn the_longest_idle_connections_yield_and_those_with_a_request_in_flight_do_not() {
    let service = start_limited();
    let s3 = &service.s3;
    let data = pattern(1, 1 << 20).repeat(16);
    s3.put("/box/large").with("x-amz-content-sha256", UNSIGNED).body(&data).ok();

    // These are the oldest connections. The download is too large for the sockets' buffers.
    let mut upload = s3.put("/box/k").body("data").admitted();
    let mut download = s3.get("/box/large").open();
    let download_head = download.head();
    let mut pooled = s3.connect();

    // Every other connection never sends anything.
    let health = s3.get("/_health");
    let mut idle = Vec::new();
    for index in 0..2 * CAPACITY {
        let mut connection = s3.connect();
        if index % 2 == 0 {
            assert_eq!(connection.ask(&health).status, 200);
        }
        if index % 32 == 0 {
            assert_eq!(pooled.ask(&health).status, 200);
        }
        idle.push(connection);
    }
    s3.get("/box").ok();

    // Threads may differ a little on the order in which connections have become idle.
    let (oldest, newer) = idle.split_at(CAPACITY - 16);
    wait_until("the oldest to be closed", || oldest.iter().all(is_closed_now));
    assert!(!newer[48..].iter().any(is_closed_now));

    upload.write("data");
    assert_eq!(upload.response().status, 200);
    assert!(download.rest(download_head).body == data);
    assert_eq!(pooled.ask(&s3.get("/box/k")).body, b"data");
}

#[test]
fn a_store_whose_connections_are_all_busy_slows_down_is_not_healthy_and_locks_out_no_other() {
    let LimitedService { rig, s3, _dir } = &start_limited();
    let log = std::fs::read_to_string(rig.cluster.dir.path().join("service0-1.log")).unwrap();
    assert!(log.contains(&format!("S3 serves {REQUESTS_MAX} connections at once instead of 10000")), "{log}");

    let port = support_os::ports::free_ports(1).unwrap()[0].port();
    rig.cluster.ok(&["s3", "create", "other", "--pool", "p", "--port", &port.to_string()]);
    let other = S3 { address: (s3.address.ip(), port).into(), key: None };
    #[allow(clippy::disallowed_methods, reason = "as a client would")]
    wait_until("the other store", || std::net::TcpStream::connect(other.address).is_ok());
    wait_until("its leader", || other.get("/_health").send().status == 200);

    let put = s3.put("/box/k").body("data");
    let mut uploads = Vec::from_iter((0..REQUESTS_MAX).map(|_| put.admitted()));

    // Clients that keep their refused connections open take nobody's place.
    let mut refused = Vec::new();
    for _ in 0..CAPACITY {
        let mut connection = s3.connect();
        let response = connection.ask(&put);
        assert_eq!((&*response.code(), response.header("connection")), ("SlowDown", "close"));
        refused.push(connection);
    }
    assert_eq!(s3.get("/_health").send().status, 503);
    assert_eq!(other.get("/_health").send().status, 200);
    assert_eq!(other.get("/missing").code(), "NoSuchBucket");

    for upload in &mut uploads {
        upload.write("data");
    }
    assert!(uploads.iter_mut().all(|upload| upload.response().status == 200));
    assert_eq!(s3.get("/_health").send().status, 200);
    assert_eq!(s3.get("/box/k").ok().body, b"data");
}
