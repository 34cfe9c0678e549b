//! Pools with one copy, when hosts join.

use testbed_system::hosts::{Host, isolated};
use testbed_system::{pattern, wait_until};

#[test]
fn a_single_copy_stays_on_its_host_or_gains_copies_so_that_a_new_host_takes_nothing_with_it() {
    isolated(|| {
        let ([first], token) = Host::cluster([512]);
        let data = pattern(1, 16 << 20);
        std::fs::write(first.path("data"), &data).unwrap();
        for pool in ["stays", "gains", "spreads"] {
            first.ok(&format!("pool create {pool} --copies 1 --pgs 8"));
            first.ok(&format!("image import data {pool} --pool {pool}"));
        }
        first.ok("pool set gains --gain-copies");
        first.ok("pool set spreads --spread-single-copy");

        let [_second, mut third] = [2, 3].map(|number| {
            let mut host = Host::new(number);
            host.ok(&host.join(&token, "--disk a"));
            host.start();
            host
        });
        wait_until("three copies", || first.json("pool info gains")["copies"] == 3);
        wait_until("three voters", || first.voters().len() == 3);
        first.settle();

        third.kill();
        first.wait_for_status("pool spreads");
        for image in ["stays", "gains"] {
            first.ok(&format!("image export {image} {image}.raw"));
            assert!(std::fs::read(first.path(&format!("{image}.raw"))).unwrap() == data, "{image}");
        }
    });
}
