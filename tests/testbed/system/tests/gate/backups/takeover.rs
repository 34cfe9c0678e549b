//! What a drill and the plans of a promotion foresee, and what a failback gives back.

use testbed_system::TestCluster;
use testbed_system::sending::script;
use testbed_system::sites::{Sites, closed_site, create_job};

fn port_of(site: &TestCluster, store: &str) -> Option<u16> {
    let mut admin = site.admin();
    let image = admin.image(&format!("s3/{store}")).unwrap();
    admin.options(image.id).unwrap().fs.port
}

#[test]
fn a_drill_and_both_plans_name_the_keys_that_would_not_find_their_disks() {
    let [first, second] = [(); 2].map(|()| closed_site().0);
    let key_file = |name: &str| first.dir.path().join(name).display().to_string();
    script(
        &first,
        &format!(
            "pool create ssd --copies 1 --pgs 4; image create vm -p ssd -s 1M; snap create vm@own; \
             image create scratch -p ssd -s 1M; \
             key create offsite --role backup --output {}; key create hypervisor --pool ssd --output {}; key create guest --pool p",
            key_file("offsite"),
            key_file("hypervisor")
        ),
    );
    create_job(&second, &first, &format!("--image vm --from-key-file {}", key_file("offsite")));
    second.run("backup run j");
    first.run("backup demote --yes --image vm");

    let drill = second.data("backup drill j --prefix drill-").to_string();
    assert!(drill.contains("the clones lack these snapshots") && drill.contains("vm@own"), "{drill}");
    let plans = ["backup promote j --dry-run", "backup promote j --force --dry-run"];
    for said in plans.map(|line| second.run(line)).iter().chain([&drill]) {
        assert!(
            said.contains("key hypervisor would lose its rights to vm (in pool p instead of ssd)"),
            "{said}"
        );
        assert!(said.contains("key guest would gain rights to vm"), "{said}");
        assert!(said.contains("leaves these images of the source out: scratch"), "{said}");
    }

    // The advice works.
    second.run("pool rename p ssd");
    assert!(!second.run(plans[0]).contains("hypervisor"));
    second.run("backup promote j --yes");
    second.run(&format!("image info vm --key-file {}", key_file("hypervisor")));
}

#[test]
fn a_store_whose_port_is_taken_at_the_other_site_has_it_again_after_the_failback() {
    let sites = Sites::new(&[], "--keep 9");
    let Sites { first, second } = &sites;
    first.run("s3 create main --port 19000");
    second.run("s3 create sample --port 19000");
    sites.run();

    let plan = second.run("backup promote j --force --dry-run");
    assert!(plan.contains("s3/main would lack what other stores have here: port 19000"), "{plan}");
    assert!(plan.contains("nothing would serve s3/main"), "{plan}");
    script(second, "backup promote j --force --yes; s3 set main --port 19001");

    first.run("backup demote --yes");
    create_job(first, second, "--keep 9");
    first.run("backup run j");
    second.run("backup demote --yes");
    let plan = first.run("backup promote j --dry-run");
    assert!(plan.contains("s3/sample would lack") && !plan.contains("s3/main would lack"), "{plan}");

    first.run("backup promote j --yes");
    assert_eq!(["main", "sample"].map(|store| port_of(first, store)), [Some(19000), None]);
}
