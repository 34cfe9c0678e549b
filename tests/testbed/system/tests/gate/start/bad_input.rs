//! Each refusal names its cause, and leaves the user's files as they are.

use super::rig::{PORT_FLAGS, User};

#[test]
fn unusable_directories_flags_and_hosts_are_refused_before_anything_is_written() {
    let user = User::new();
    user.ok("mkdir mine; echo precious >mine/disk; mkdir -m 500 read-only");
    let listing = || user.ok("find . -printf '%p %s %m %T@\n'");
    let before = listing();

    for (arguments, words) in [
        ("mine", "not empty"),
        ("mine/disk", "not a directory"),
        ("read-only", "can write to"),
        ("read-only/data", "can write to"),
        ("'~/data'", "~"),
        ("$'a\\nb'", "control characters"),
        ("data --size 1MiB", "at least 1GiB"),
        ("data --address 0.0.0.0", "not an address of this host"),
    ] {
        user.refused(&format!("{arguments} $FLAGS"), words);
    }
    user.refused(&format!("data --nfs-port {0} --s3-port {0}", user.ports[2]), "twice");

    let without_ring = "DRYSTONE_IO_BACKEND=io_uring strace -fo /dev/null -e trace=io_uring_setup -e inject=io_uring_setup:error=EPERM";
    user.fails(&format!("{without_ring} \"$DRYSTONE\" start data $FLAGS"), "kernel.io_uring_disabled");
    user.fails("ulimit -l 64; DRYSTONE_IO_BACKEND=io_uring \"$DRYSTONE\" start data $FLAGS", "limits.conf");
    assert_eq!(listing(), before);
}

#[test]
#[allow(clippy::disallowed_methods, reason = "stands for another program")]
fn a_port_in_use_is_named_with_the_flag_that_changes_it() {
    let mut user = User::new();
    let occupy = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    let other = occupy(user.ports[0]);
    user.refused("data $FLAGS", PORT_FLAGS[0]);
    drop(other);

    let first = user.start("data $FLAGS");
    user.store(&first);
    first.interrupt();

    testbed_system::wait_until("the port", || {
        node::check::port(([127, 0, 0, 1], user.ports[2]).into()).is_ok()
    });
    let _other = occupy(user.ports[2]);
    user.refused("data", PORT_FLAGS[2]);

    user.ports = User::new().ports;
    user.compare(&user.start("data $FLAGS"));
}

#[test]
fn a_named_disk_is_used_only_if_it_is_blank() {
    let user = User::new();
    user.ok("cp sample used; truncate -s 1G used blank");
    user.refused("data --disk used $FLAGS", "Nothing was changed");
    user.ok("cmp -n 1M used sample");

    let first = user.start("data --disk blank $FLAGS");
    user.store(&first);
    first.interrupt();
    assert!(!user.path("data/disk").exists());

    user.refused("other --disk blank $FLAGS", "Nothing was changed");
    user.compare(&user.start("data --disk blank --overwrite"));
}
