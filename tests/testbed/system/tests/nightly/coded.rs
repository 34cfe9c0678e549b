//! Every code that fits on 3 to 8 hosts does what `pool create` said of it, as one host after the other is killed.

use admin_reports::health::ClusterStatus;
use testbed_system::restoring::{Contents, compare, fill, make, run};
use testbed_system::{LIMIT, TestCluster, said};

/// No multiple of an object, so that the last one has short shards.
const IMAGE_BYTES: usize = (1 << 20) + 12_288;

struct Promise {
    name: String,
    data: usize,
    width: usize,
    served: usize,
    survived: usize,
}

/// The number before some words.
fn number_before(text: &str, words: &str) -> usize {
    text.split_once(words).expect(text).0.split_whitespace().next_back().unwrap().parse().unwrap()
}

fn try_all_codes(hosts: usize) {
    let mut cluster = TestCluster::prepared(hosts as u64);
    // The metadata is not what is tried here: its one voter stays up.
    cluster.fleet.nodes[1..].iter_mut().for_each(|node| node.voter = false);
    cluster.fleet.start_all().unwrap();
    let codes = (2..=8).flat_map(|data| (1..=4).map(move |parity| (data, parity)));
    let create = |(data, parity): (usize, usize)| {
        let name = format!("{data}+{parity}");
        let told =
            said(&cluster.command(&["pool", "create", &name, "--ec", &name, "--pgs", "2"]).output().unwrap());
        let served = number_before(&told.replace("hosts", "host"), "host may fail with writes continuing");
        Promise { name, data, width: data + parity, served, survived: number_before(&told, "without loss") }
    };
    let pools: Vec<Promise> = codes.filter(|(data, parity)| data + parity <= hosts).map(create).collect();
    cluster.settle();
    let mut contents = Contents::new();
    pools.iter().for_each(|pool| make(&cluster, &mut contents, &pool.name, &pool.name, IMAGE_BYTES));
    for down in 1..hosts.min(6) {
        cluster.fleet.kill(hosts - down).unwrap();
        for pool in &pools {
            let stops = || {
                let has_stopped = |status: &ClusterStatus| {
                    status.pools.iter().any(|listed| listed.name == pool.name && listed.active == 0)
                };
                ClusterStatus::wait_for(&mut cluster.admin(), &pool.name, LIMIT, has_stopped).unwrap();
            };
            // A narrower pool may have no shards on the hosts that are down.
            if pool.width == hosts && (down == pool.served + 1 || down > pool.survived) {
                stops();
            }
            if down <= pool.served {
                fill(&cluster, &mut contents, &pool.name, IMAGE_BYTES);
            } else {
                run(&cluster, &format!("pool set {} --min-copies {}", pool.name, pool.data));
            }
            if down <= pool.survived {
                compare(&cluster, &[(pool.name.clone(), contents[&pool.name])].into());
            }
        }
    }
    (1..hosts.min(6)).for_each(|down| cluster.start_node(hosts - down));
    cluster.settle();
    compare(&cluster, &contents);
}

#[test]
fn every_code_on_three_to_eight_hosts_keeps_what_was_promised() {
    (3..=8).for_each(try_all_codes);
}
