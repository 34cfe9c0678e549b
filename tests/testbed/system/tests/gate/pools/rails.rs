//! Rails on hosts of several cores.

use drystone::OpenMode;
use drystone::blocking::Cluster;
use std::collections::{BTreeMap, BTreeSet};
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::{pattern, wait_until};

const CORES: usize = 4;
const IMAGE_BYTES: usize = 32 << 20;

fn two_hosts() -> [Host; 2] {
    let mut token = String::new();
    [1, 2].map(|number| {
        let mut host = Host::new(number);
        host.blank("a", 8192);
        let flags = "--disk a --slices 8 --set spin_us=0";
        match number {
            1 => token = host.create(flags),
            _ => drop(host.ok(&host.join(&token, flags))),
        }
        host.edit("cores = 1", &format!("cores = {CORES}"));
        host.start();
        host
    })
}

/// The most cores of the other host to which a data core has a connection.
fn partners(host: &Host) -> usize {
    let mut cluster =
        admin_cluster::cluster::Cluster::at(&[format!("{}:7700", host.address).parse().unwrap()]).unwrap();
    let mut peers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for node in admin_reports::links::read(&mut cluster, None).unwrap() {
        let rows = node.links.into_iter().map(|link| link.row);
        for row in rows.filter(|row| row.outgoing && row.core != "control" && row.state != "down") {
            peers.entry((node.node, row.core)).or_default().insert(row.peer);
        }
    }
    peers.values().map(BTreeSet::len).max().unwrap_or(0)
}

#[test]
fn a_pool_moves_onto_rails_only_when_asked_and_then_each_core_has_one_partner() {
    isolated(|| {
        let [host, _other] = two_hosts();
        host.refuses("pool create p --copies 2 --pgs 12 --rails 8", "from 1 to 4 for 12 placement groups");
        host.refuses("pool create p --copies 2 --pgs 64 --rails 3", "a power of two");
        host.ok("pool create p --copies 2 --pgs 64 --rails 1");
        host.ok("status --wait-clean 60");
        host.ok(&format!("image create i --size {IMAGE_BYTES} --pool p"));

        let client = Cluster::connect(&["127.0.0.1:7700".parse().unwrap()], Default::default()).unwrap();
        let image = client.open("i", OpenMode::ReadWrite).unwrap();
        let data = pattern(1, IMAGE_BYTES);
        image.write_at(0, &data).unwrap();
        assert_eq!(partners(&host), CORES);

        let plan = host.ok("pool set p --rails 8 --dry-run");
        assert_says(&plan, "copies of PGs are to be made");
        assert_says(&plan, "8 rails");
        assert_eq!(host.json("pool ls")[0]["rails"], 1);

        host.ok("pool set p --rails 8 --yes");
        wait_until("each core to have one partner", || partners(&host) == 1);
        host.ok("status --wait-clean 60");
        let mut found = vec![0; IMAGE_BYTES];
        image.read_at(0, &mut found).unwrap();
        assert!(found == data);

        assert_eq!(host.json("pool create q --copies 2 --pgs 16")["rails"], 8);
        host.ok("status --wait-clean 60");
        assert_eq!(partners(&host), 1);
    });
}
