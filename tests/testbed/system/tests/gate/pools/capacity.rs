//! Sizes and space are what the commands say.

use drystone::{OpenMode, Options, blocking};
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::nbd::{Attached, run};
use testbed_system::{TestCluster, pattern, wait_until};

const MIB: u64 = 1 << 20;

fn client() -> blocking::Cluster {
    blocking::Cluster::connect(&["127.0.0.1:7700".parse().unwrap()], Options::default()).unwrap()
}

/// Writes to image `i` until that is refused; returns how many bytes were taken.
fn fill() -> u64 {
    let (client, piece) = (client(), pattern(1, 128 << 10));
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    (0..).take_while(|stripe| image.write_at(stripe * 4 * MIB, &piece).is_ok()).count() as u64
        * piece.len() as u64
}

#[test]
fn what_fits_is_bounded_by_the_smallest_host_and_each_pool_counts_its_own_bytes() {
    isolated(|| {
        let ([host, _second, _third], _) = Host::cluster([80, 1024, 3072]);
        let slices: Vec<_> =
            host.json("disk ls").as_array().unwrap().iter().map(|disk| disk["slices"].clone()).collect();
        assert_eq!(slices, [1, 4, 8]);
        for (pool, image) in [("p", "i"), ("sparse", "j")] {
            host.ok(&format!("pool create {pool} --pgs 8"));
            host.ok(&format!("image create {image} --pool {pool} --size 10TiB"));
        }
        assert_says(
            &host.ok("status --wait-clean 60"),
            "pool p is overcommitted: its images may grow to 10TiB",
        );
        let of = |pool: usize, field: &str| host.json("pool ls")[pool][field].as_u64().unwrap();
        let client = client();
        let sparse = client.open("j", OpenMode::ReadWrite).unwrap();
        (0..100).for_each(|at| sparse.write_at(at * MIB, &[1; 4096]).unwrap());
        sparse.discard(0, 10 * MIB).unwrap();
        wait_until("the sparse pool's bytes", || of(1, "used_bytes") == 90 * 4096);

        let (fits, written) = (of(0, "capacity_bytes"), fill());
        assert!(
            (95..=108).contains(&(written * 100 / fits)),
            "{written} bytes were taken, {fits} were to fit"
        );
        wait_until("the full pool's bytes", || {
            of(0, "used_bytes").abs_diff(written) <= 128 << 10 && of(0, "available_bytes") < MIB
        });
        let page = admin_cluster::scrape::scrape("127.0.0.1:7780".parse().unwrap()).unwrap();
        assert_says(&page, "drystone_pool_provisioned_bytes{pool=\"p\"} 10995116277760");
        let beyond = page.split_once("drystone_pool_overcommitted_bytes{pool=\"p\"} ").unwrap().1;
        for bytes in [beyond.lines().next().unwrap().parse().unwrap(), of(0, "overcommitted_bytes")] {
            assert!(((10 << 40) - written).abs_diff(bytes) < 2 * MIB, "{bytes}");
        }
        assert_says(&page, "drystone_pool_available_bytes{pool=\"p\"}");
    });
}

#[test]
fn the_smallest_slices_are_called_full_when_they_refuse_writes() {
    isolated(|| {
        let mut host = Host::new(1);
        host.blank("a", 36);
        host.create("--disk a --slices 2");
        host.start();
        host.ok("pool create p --copies 1 --pgs 8");
        host.ok("image create i --pool p --size 1T");
        fill();
        host.wait_for_status("reached 95%, full");
    });
}

#[test]
fn a_length_in_sectors_is_kept_and_nothing_behind_it_is_lost() {
    let cluster = TestCluster::with_image(1, 4096);
    let data = pattern(1, (1 << 20) + 512);
    cluster.import("odd", &data);
    assert!(cluster.export("odd") == data);
    let mut served = Attached::start(&cluster);
    assert_eq!(run("nbdinfo", &["--size", &served.uri("odd")]).trim(), data.len().to_string());
    run(
        "qemu-img",
        &[
            "compare",
            "-f",
            "raw",
            "-F",
            "raw",
            &served.uri("odd"),
            cluster.dir.path().join("import").to_str().unwrap(),
        ],
    );
    served.end();
    assert_says(&cluster.ok(&["image", "info", "odd", "--json"]), "\"size_bytes\": 1052672");
    for (asked, has) in [(1_049_600, 1_049_600), (1_049_088, 1_049_600), (9_216, 12_288), (13_312, 13_312)] {
        let said =
            cluster.ok(&["image", "resize", "odd", "--shrink", "--force", "--size", &asked.to_string()]);
        assert_says(&said, &format!("({has} bytes)"));
        assert_eq!(cluster.export("odd").len(), has);
    }
    cluster.client().open("odd", OpenMode::ReadWrite).unwrap().write_at(12_288, &[7; 4096]).unwrap();
    assert!(cluster.export("odd") == [&data[..12_288], &[7; 4096]].concat());
    assert_says(
        &cluster.ok(&["image", "create", "g", "--pool", "p", "--size", "500GB"]),
        "536870912000 bytes",
    );
}

#[test]
fn explain_full_advises_only_on_pools_that_are_short() {
    isolated(|| {
        let mut host = Host::new(1);
        host.blank("a", 128);
        host.blank("b", 1024);
        host.create("--voters 1 --disk a --disk b");
        host.start();
        for (disk, name, bytes) in [("a", "short", 40 * MIB), ("b", "roomy", 4 * MIB)] {
            host.ok(&format!("disk set {} --class {name}", host.path(disk).display()));
            host.ok(&format!("pool create {name} --copies 1 --pgs 8 --class {name}"));
            std::fs::write(host.path("source"), pattern(1, bytes as usize)).unwrap();
            host.ok(&format!("image import source in-{name} --pool {name}"));
            host.ok(&format!("snap create in-{name}@s"));
        }
        host.ok("image import source old --pool roomy");
        host.ok("trash move old --force");
        let advice = || {
            let said = host.json("explain full");
            let findings = said["findings"].to_string();
            let is_whole = findings.matches("snapshots share").count() == 2;
            (is_whole && findings.contains("the trash holds")).then(|| said["advice"].to_string())
        };
        wait_until("both pools to be counted", || advice().is_some());
        assert!(!advice().unwrap().contains("remove"), "no pool is short yet");
        host.ok("set nearfull 25%");
        wait_until("advice", || advice().is_some_and(|it| it.contains("`drystone image info in-short`")));
        let advice = advice().unwrap();
        assert!(!advice.contains("in-roomy") && !advice.contains("trash"), "{advice}");
        assert!(!advice.contains("remove snapshots"), "that alone would free nothing: {advice}");
    });
}
