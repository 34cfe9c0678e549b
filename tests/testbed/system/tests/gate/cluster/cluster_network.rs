//! Nodes with a second network. Host N has the address 10.N.0.1 in it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use testbed_system::hosts::{Host, isolated, run};
use testbed_system::{pattern, use_short_leases, wait_until};

/// The hosts share their interfaces, so each names its own address.
fn flags(number: usize) -> String {
    format!("--disk a --cluster-network 10.{number}.0.1/8")
}

/// Waits until the data core of a node is connected to exactly these addresses of other nodes.
fn wait_for_peers(host: &Host, node: u64, wanted: [&str; 2]) {
    wait_until(&format!("node {node} to reach {wanted:?}"), || {
        let nodes = host.json(&format!("status --links --node {node}"));

        let mut peers = BTreeSet::new();
        for link in nodes[0]["links"].as_array().unwrap() {
            if link["outgoing"] == true && link["core"] != "control" && link["state"] != "down" {
                let peer: SocketAddr = link["peer"].as_str().unwrap().parse().unwrap();
                peers.insert(peer.ip().to_string());
            }
        }
        peers == wanted.map(String::from).into()
    });
}

/// Stores an image, and reads it back.
fn store(host: &Host, seed: u64) {
    let bytes = pattern(seed, 4 << 20);
    std::fs::write(host.path("in"), &bytes).unwrap();

    host.ok(&format!("image import in image{seed} --pool p"));
    host.ok(&format!("image export image{seed} out{seed}"));
    assert!(std::fs::read(host.path(&format!("out{seed}"))).unwrap() == bytes);
}

#[test]
fn nodes_replicate_over_it_where_both_have_it_and_go_on_without_a_host_that_loses_it() {
    use_short_leases();
    isolated(|| {
        let mut hosts = [1, 2, 3].map(Host::new);
        for number in 1..=3 {
            run(&format!("ip address add 10.{number}.0.1/16 dev lo"));
        }
        let token = hosts[0].create(&flags(1));
        hosts[0].start();
        for (number, host) in (2..).zip(&mut hosts[1..]) {
            host.ok(&host.join(&token, &flags(number)));
            host.start();
        }

        let [first, _second, third] = &mut hosts;
        first.ok("pool create p --copies 3 --pgs 16");
        first.ok("status --wait-clean 60");
        store(first, 1);
        wait_for_peers(first, 1, ["10.2.0.1", "10.3.0.1"]);
        wait_for_peers(first, 3, ["10.1.0.1", "10.2.0.1"]);

        run("ip address del 10.3.0.1/16 dev lo");
        store(first, 2);
        wait_until("missing copies", || first.json("status")["pgs"]["clean"].as_u64().unwrap() < 16);

        third.kill();
        third.edit("10.3.0.1/8", "10.3.0.0/16");
        third.start();
        first.wait_for_status("replicates over the public network");
        first.ok("status --wait-clean 120");
        store(first, 3);
        wait_for_peers(first, 1, ["10.2.0.1", "127.0.0.3"]);
        wait_for_peers(first, 3, ["127.0.0.1", "127.0.0.2"]);
    });
}

#[test]
fn a_network_that_cannot_serve_is_refused_at_set_up() {
    isolated(|| {
        let host = Host::new(1);
        for (network, words) in [
            ("10.0.0.0/8", "in which this host has no address"),
            ("10.1.0.1", "write the network"),
            ("127.0.0.0/8", "this node's public address"),
        ] {
            host.refuses(&host.setup(&format!("create --disk a --cluster-network {network}")), words);
        }

        // The operator passes it in this way.
        run("ip address add 10.1.0.1/16 dev lo");
        host.create("--disk a --set cluster_network=\"10.0.0.0/8\"");
        assert_eq!(host.config().node.cluster_network, "10.0.0.0/8".parse().ok());
    });
}
