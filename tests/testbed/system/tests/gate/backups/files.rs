//! Single files and objects out of points.

use files_protocol::{Create, FileKind, Op};
use serde_json::json;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::pattern;
use testbed_system::sending::{MIB, script, words};
use testbed_system::sites::{Sites, past_instant};

#[test]
fn one_command_gets_a_file_or_an_object_of_an_earlier_day_and_changes_nothing() {
    let Sites { first, second } = Sites::new(&["disk", "gone"], "--keep 9");
    let dir = second.dir.path().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    let master_key = format!("--master-key {}", path("master.key"));
    first.run(&format!("s3 master-key create {}", path("master.key")));
    let mut rig = Rig::unstarted(first, None, 1);
    rig.services[0].flags = vec!["--s3-master-key".into(), path("master.key")];
    rig.start_service(0);
    let first = &rig.cluster;

    let object = pattern(1, 2 * MIB as usize + 77);
    std::fs::write(path("object"), &object).unwrap();
    script(first, "fs create home; s3 create main --port none; s3 key create anna");
    script(first, "s3 bucket create open --owner anna; s3 bucket create secret --owner anna");
    first.run(&format!("s3 bucket set secret --encryption on {master_key}"));
    for key in ["open 2031/cat", "open 2031/may/dog", "secret cat"] {
        first.run(&format!("s3 object put {} {key} {master_key}", path("object")));
    }

    // The file has a hole, ends within a block, and its later part lies first in the volume.
    let user = User::keyless(&rig, "home");
    let create = |at, name: &str, kind| {
        user.call(at, Op::Create(Create::new(name.as_bytes(), kind, 0o755))).unwrap().child.unwrap().handle
    };
    let file = create(create(user.root, "anna", FileKind::Directory), "report", FileKind::File);
    let mut report = vec![0; MIB as usize + 5000];
    for (offset, part) in [(MIB as usize, pattern(2, 5000)), (100, pattern(3, 70_000))] {
        user.write(file, offset as u64, &part).unwrap();
        report[offset..offset + part.len()].copy_from_slice(&part);
    }
    second.run("backup run j");
    let at = past_instant(&second);

    user.write(file, 0, b"spoiled").unwrap();
    drop(user);
    script(first, "s3 rm main --yes --force; image rm gone --yes");
    second.run("backup run j");
    let copies = second.data("backup ls j");

    let get = |arguments: &str| {
        let output =
            second.command(&words(&format!("backup get j {arguments}"))).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{}", testbed_system::said(&output));
        output.stdout
    };
    get(&format!("fs/home /anna/report --at {at}"));
    assert!(std::fs::read(path("report")).unwrap() == report);
    assert!(get(&format!("fs/home anna/report - --at {at}")) == report);
    assert!(get("fs/home anna/report -").starts_with(b"spoiled"));
    assert!(get("s3/main open/2031/cat -") == object);
    assert!(get(&format!("s3/main secret/cat - {master_key}")) == object);

    let names = |arguments: &str| {
        let listing = second.data(&format!("backup get j {arguments}"));
        json!(Vec::from_iter(listing["entries"].as_array().unwrap().iter().map(|entry| &entry["name"])))
    };
    assert_eq!(names("fs/home"), json!(["anna/"]));
    assert_eq!(names("s3/main"), json!(["open/", "secret/"]));
    assert_eq!(names("s3/main open/2031"), json!(["cat", "may/"]));

    second.refuses(&format!("backup get j s3/main secret/cat {}", path("cat")), "invalid", "--master-key");
    second.refuses("backup get j fs/home anna/none -", "not_found", "anna/none");
    second.refuses("backup get j disk etc/passwd -", "invalid", "`drystone map disk@backup-");
    second.fails(&words(&format!("backup get j fs/home anna/report {}", path("report"))));
    assert!(std::fs::read(path("report")).unwrap() == report && !dir.join("cat").exists());
    assert_eq!(second.data("backup ls j"), copies);

    // The hint for a removed disk works as it is printed.
    let refusal = second.fails(&words("backup get j gone etc/passwd -"));
    second.run(refusal.split('`').nth(1).unwrap().trim_start_matches("drystone "));
    assert!(second.export("NAME").starts_with(&pattern(2, MIB as usize)));
}
