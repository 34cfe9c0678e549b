//! Jobs check their room first, and leave nothing behind at a limit that they could not see.

use super::tenants::Tenants;
use drystone::OpenMode;
use testbed_system::{pattern, wait_until};

const MIB: usize = 1 << 20;

/// Anna's image `anna` in pool `p` has 4 MiB and a snapshot `s`. Pool `q` has this quota.
fn with_small_pool(quota: &str) -> Tenants {
    let tenants = Tenants::single();
    std::fs::write(tenants.file("disk"), pattern(1, 4 * MIB)).unwrap();

    tenants.ok("root", &format!("pool create q --copies 1 --pgs 1 --quota {quota}; status --wait-clean 60"));
    tenants.ok(
        "anna",
        &format!("image import {} anna --pool p; snap create anna@s", tenants.file("disk").display()),
    );
    tenants
}

fn names_of_images(tenants: &Tenants) -> Vec<String> {
    tenants.admin("root").images().unwrap().into_iter().map(|image| image.name).collect()
}

#[test]
fn a_job_that_does_not_fit_in_a_quota_is_refused_before_it_writes() {
    let tenants = with_small_pool("3M");
    let [disk, stream] = ["disk", "stream"].map(|name| tenants.file(name).display().to_string());
    tenants.ok("root", &format!("image export anna@s {stream} --stream"));

    let jobs = [
        format!("image import {disk} new --pool q"),
        format!("image import {stream} received --pool q"),
        "image copy anna@s copied --pool q".to_owned(),
        "image move anna --pool q".to_owned(),
    ];
    std::thread::scope(|scope| {
        for job in &jobs {
            scope
                .spawn(|| tenants.refuses("root", job, "it needs 4MiB, and the quota of pool q leaves 3MiB"));
        }
    });
    wait_until("only the source to be left", || names_of_images(&tenants) == ["anna"]);

    // Zeroes take no space, although the file has allocated them.
    let mostly_zeroes = [vec![0; 7 * MIB], pattern(2, MIB)].concat();
    std::fs::write(&disk, &mostly_zeroes).unwrap();
    tenants.ok("root", &jobs[0]);
    assert!(tenants.command("root", "image export new -").output().unwrap().stdout == mostly_zeroes);
}

#[test]
fn a_move_into_a_full_pool_is_undone_and_a_pipe_is_told_the_limit() {
    let tenants = with_small_pool("1T");
    tenants.ok("root", "image create q/ballast --size 1T; set nearfull 1%; set backfillfull 1%; set full 1%");
    let ballast = tenants.open("root", "ballast", OpenMode::ReadWrite);
    let mut offset = 0;
    wait_until("the primary to refuse data", || {
        offset += MIB as u64;
        ballast.write_at(offset, &pattern(2, MIB)).is_err()
    });

    wait_until("the metadata to say so", || {
        let mut admin = tenants.admin("root");
        let pool = admin.pool("q").unwrap().id;
        admin.is_full(pool).unwrap()
    });

    // A user's key does not see how full the disks are.
    tenants.refuses("anna", "image move anna --pool q", "the move is undone");
    wait_until("the copy to go", || names_of_images(&tenants) == ["anna", "ballast"]);
    assert!(tenants.command("anna", "image export anna@s -").output().unwrap().stdout == pattern(1, 4 * MIB));

    let mut import = tenants.command("root", "image import - piped --pool q");
    let input = std::fs::File::options().read(true).open(tenants.file("disk")).unwrap();
    let said = testbed_system::said(&import.stdin(input).output().unwrap());
    assert!(said.contains("no space left: pool q is full"), "{said}");
}
