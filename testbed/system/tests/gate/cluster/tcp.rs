//! Zero-copy sends and busy polling, on real nodes.

use admin::scrape::{data_core_sum, scrape};
use drystone::OpenMode;
use testbed_system::hosts::{Host, in_network, isolated, run};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

const BYTES: usize = 8 << 20;
const SENDS: &str = "drystone_tcp_zero_copy_sends_total";

#[test]
fn copies_and_reads_that_are_sent_without_a_copy_are_right() {
    use_short_leases();
    let mut cluster = TestCluster::prepared_with(3, &["--zero-copy", "always"]);
    cluster.fleet.start_all().unwrap();
    cluster.make_image(BYTES as u64);
    let sum = |family| (0..3).map(|node| data_core_sum(&cluster.metrics(node), family)).sum::<f64>();

    let data = pattern(1, BYTES);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    image.write_at(0, &data).unwrap();
    wait_until("all buffers are released", || sum("drystone_tcp_zero_copy_pinned_bytes") == 0.0);
    let to_members = sum(SENDS);
    assert!(to_members > 0.0);

    assert!(cluster.export("i") == data);
    wait_until("answers count as sent that way, too", || sum(SENDS) > to_members);

    // Members become primaries, and answer with what they have been sent.
    cluster.fleet.kill(0).unwrap();
    assert!(cluster.export("i") == data);
}

/// The packets that busy polling has taken from the cards of this network namespace.
fn busy_polled_packets() -> u64 {
    let table = std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap();
    let mut rows = table.lines().filter(|row| row.starts_with("TcpExt:")).map(str::split_whitespace);
    let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
    columns.find(|(name, _)| *name == "BusyPollRxPackets").unwrap().1.parse().unwrap()
}

/// A node at 192.0.2.1, and the network 0 behind a veth pair whose packets pass through a NAPI queue, as those of a card do.
fn node_behind_a_card() -> Host {
    let mut host = Host::new(1);
    host.address = "192.0.2.1".into();

    let sysfs = host.path("sys");
    std::fs::create_dir(&sysfs).unwrap();
    for line in [
        "mount -t tmpfs tmpfs /run",
        "ip netns add 0",
        "ip link add card up type veth peer name eth0 netns 0",
        "ip address add 192.0.2.1/24 dev card",
        "ip -n 0 address add 192.0.2.2/24 dev eth0",
        "ip -n 0 link set eth0 up",
        "ethtool -K card gro on",
        "ip netns exec 0 ethtool -K eth0 tso off",
        &format!("mount -t sysfs sysfs {}", sysfs.display()),
    ] {
        run(line);
    }

    // Packets then wait in the queue for a poll, or for half a millisecond.
    for (setting, value) in [("napi_defer_hard_irqs", "100"), ("gro_flush_timeout", "500000")] {
        std::fs::write(sysfs.join("class/net/card").join(setting), value).unwrap();
    }
    run(&format!("umount {}", sysfs.display()));
    host
}

#[test]
fn a_core_that_polls_the_card_takes_packets_from_it_and_answers_right() {
    isolated(|| {
        let mut host = node_behind_a_card();
        host.create("--disk a --set busy_poll=true --set spin_us=1000");
        host.start();
        host.ok("pool create p --copies 1 --pgs 4");
        host.ok("status --wait-clean 60");
        let metrics = || scrape("192.0.2.1:7780".parse().unwrap()).unwrap();
        assert_eq!(
            data_core_sum(&metrics(), "drystone_tcp_busy_poll_seconds"),
            0.001,
            "{}",
            host.text("log")
        );

        let data = pattern(2, BYTES);
        std::fs::write(host.path("in"), &data).unwrap();
        in_network(0, || host.ok("image import in i --pool p"));
        wait_until("the core has taken packets from the queue", || {
            let exported = in_network(0, || host.command("image export i -").output().unwrap());
            assert!(exported.stdout == data);
            busy_polled_packets() > 0
        });
    });
}
