//! The commands of the manual's pages, in their order.

use std::path::Path;
use testbed_system::pages::{read, section};
use testbed_system::sending::words;
use testbed_system::sites::{Place, closed_site, commands_of};
use testbed_system::{TestCluster, pattern, said};

/// Runs the commands of a text in one directory, as if the key files were carried from site to site.
fn follow(text: &str, dir: &Path, [main, backup, new]: [&TestCluster; 3]) {
    for (place, line) in commands_of(text) {
        let line = line
            .replace("10.0.0.1,10.0.0.2,10.0.0.3", "10.0.0.1")
            .replace("10.0.1.1,10.0.1.2,10.0.1.3", &backup.fleet.cluster_flag())
            .replace("10.0.0.1", &main.fleet.cluster_flag())
            .replace("10.0.2.1", &new.fleet.cluster_flag());

        let site = if place == Place::Main { main } else { backup };
        let output = site.command(&words(&line)).current_dir(dir).output().unwrap();
        assert!(output.status.success(), "{line}: {}", said(&output));
    }
}

#[test]
fn the_commands_of_the_manual_work() {
    let [main, backup, new, rebuilt] = [(); 4].map(|()| closed_site().0);
    let contents = pattern(1, 8192);
    main.import("vm1", &contents);

    let dir = main.dir.path();
    main.run(&format!("key create boss --role admin --output {}", dir.join("main-admin.key").display()));
    new.run(&format!("key create boss --role admin --output {}", dir.join("new-admin.key").display()));
    follow(&read("docs/backup/jobs.md"), dir, [&main, &backup, &new]);

    let restores = read("docs/backup/restore.md");
    backup.run("backup run main");
    main.run("image rm vm1 --yes");
    backup.run("backup run main");
    for heading in ["A disk", "A machine", "The whole cluster"] {
        follow(section(&restores, heading), dir, [&main, &backup, &new]);
        backup.run("backup run main");
    }
    main.import("late", &contents);

    let lost_site = read("docs/backup/lost-site.md");
    for (site, way_back) in
        [(&main, "When the main site returns"), (&rebuilt, "When the main site is gone for good")]
    {
        for heading in ["Taking over", way_back, "Changing sites without a loss"] {
            follow(section(&lost_site, heading), dir, [site, &backup, &new]);
        }
        assert!(site.export("vm1") == contents);
        assert!(backup.run("backup ls main").contains("standby"));
    }

    // The other site has never heard of this one.
    main.run("backup promote --force --yes --image late");
    assert!(main.export("late") == contents);
    assert!(rebuilt.export("vm1-old") == contents && new.export("vm1") == contents);
}
