//! The commands of the manual's two pages, in their order.

use testbed_system::sites::closed_site;
use testbed_system::{pattern, said};

const PAGES: [&str; 2] = [
    include_str!("../../../../../docs/operate/backups.md"),
    include_str!("../../../../../docs/operate/lost-site.md"),
];

#[test]
fn the_commands_of_the_manual_work() {
    let [main, other, new] = [(); 3].map(|()| closed_site().0);
    let contents = pattern(1, 8192);
    main.import("vm1", &contents);

    let dir = main.dir.path();
    main.run(&format!("key create boss --role admin --output {}", dir.join("main-admin.key").display()));
    new.run(&format!("key create boss --role admin --output {}", dir.join("new-admin.key").display()));

    let mut site = &main;
    let mut commands = 0;
    for line in PAGES.iter().flat_map(|page| page.lines()) {
        match line {
            "# At the main site" => site = &main,
            "# At the backup site" => site = &other,
            _ => {}
        }
        let Some(line) = line.strip_prefix("drystone ") else { continue };

        let line = line
            .replace("10.0.0.1:7400", &main.fleet.cluster_flag())
            .replace("10.0.1.1:7400", &other.fleet.cluster_flag())
            .replace("10.0.2.1:7400", &new.fleet.cluster_flag());
        let mut words = Vec::from_iter(line.split(' '));
        if ["promote", "demote", "restore", "--replace"].iter().any(|word| words.contains(word)) {
            words.push("--yes");
        }

        let output = site.command(&words).current_dir(dir).output().unwrap();
        assert!(output.status.success(), "{line}: {}", said(&output));
        commands += 1;
    }

    assert!(commands > 15);
    // The other site has never heard of this one.
    main.run("backup promote --force --yes --image vm1-old");
    assert!(
        main.export("vm1") == contents && main.export("vm1-old") == contents && new.export("vm1") == contents
    );
    assert!(other.run("backup ls main").contains("standby"));
}
