//! `cluster create` on a host that is a node already, as the Ansible role calls it.

use std::net::TcpListener;
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::wait_until;

#[test]
#[allow(clippy::disallowed_methods, reason = "another program's port")]
fn a_change_that_would_stop_a_node_or_its_cluster_is_refused_and_the_advised_steps_work() {
    isolated(|| {
        let (mut hosts, _) = Host::cluster([64; 3]);
        let host = &hosts[0];
        let before = host.text("node.toml");
        std::fs::write(host.path("token"), "short").unwrap();
        let _taken = TcpListener::bind("127.0.0.1:7781").unwrap();

        let short_token = format!("--set metrics_token_file='{}'", host.path("token").display());
        for (flags, cause) in [
            (short_token.as_str(), "node.metrics_token_file"),
            ("--http-port 7781", "listen on 127.0.0.1:7781"),
            ("--control-port 7701", "stop every node, replace that address"),
            ("--host h2", "node 2 is called h2 already"),
        ] {
            for mode in ["--dry-run", "--yes"] {
                host.refuses(&format!("cluster create --no-start {mode} {flags}"), cause);
            }
        }
        assert_eq!(host.text("node.toml"), before);

        hosts.iter_mut().for_each(Host::stop);
        for host in &mut hosts {
            host.edit(":7700", ":7701");
            host.spawn();
        }
        hosts.iter().for_each(|host| host.wait_for_log("ready {"));
        hosts[0].ok("pool create p --pgs 8");
    });
}

#[test]
fn a_node_that_was_drained_and_removed_joins_again_only_with_a_token() {
    isolated(|| {
        let ([first, _second, _third, mut fourth], token) = Host::cluster([256; 4]);
        let is_up = || first.json("node ls").as_array().unwrap().get(3).map(|node| node["up"] == true);
        first.ok("pool create p --pgs 8");
        first.ok("node drain h4 --wait 60");
        fourth.stop();
        wait_until("it to be seen down", || is_up() == Some(false));
        first.ok("node rm 4");

        fourth.spawn();
        fourth.wait_for_log("node 4 was removed from its cluster");
        fourth.kill();
        fourth.refuses("cluster create --no-start --dry-run", "node 4 was removed");
        fourth.refuses("cluster join 127.0.0.1 --no-start", "node 4 was removed");
        assert_eq!(is_up(), None);

        assert_says(&fourth.ok(&fourth.join(&token, "--disk a")), "becomes a member again");
        fourth.start();
        wait_until("it to get copies", || first.json("node ls")[3]["copies"].as_u64() > Some(0));
    });
}
