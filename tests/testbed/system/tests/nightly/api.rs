//! schemathesis makes up requests from the OpenAPI document, and checks the answers against it. A generated client calls every route.

use std::process::Command;
use testbed_system::api::ApiRig;

/// These would have the service connect to a made-up address.
const OUTWARD: &str = "image/send|backup/(create|restore)";
/// These could end the cluster or the run's key, have a node open a made-up path, take an address or a port, or answer a petabyte.
/// They go to a cluster without keys, where the service plans them and changes nothing.
const ONLY_PLANNED: &str = "(meta|node|disk|cluster|pool|settings)/.*|key/(rm|set|edit|finish)|fs/address|s3/(create|set)|image/export|backup/demote";

fn schemathesis(rig: &ApiRig, flags: &[&str]) {
    for line in [
        "image create 0 --pool p --size 1M --label a=b",
        "snap create 0@0",
        "image clone 0@0 1",
        "image clone 0@0 2",
        "trash move 2",
        "fs create 0",
        "fs export 0 --to 127.0.0.1",
        "s3 create 0 --port none",
        "s3 key create 0",
        "s3 bucket create 000 --owner 0",
    ] {
        rig.ok(line);
    }
    let (url, examples) = (
        format!("http://{}", rig.service.address),
        std::env::var("DRYSTONE_EXAMPLES").unwrap_or("25".into()),
    );
    let mut command = Command::new("schemathesis");
    command.args(["run", &format!("{url}/api/v1/openapi.json"), "--url", &url, "--max-examples", &examples]);
    command
        .args(["--phases", "coverage,fuzzing", "--max-redirects", "0", "--request-timeout", "90"])
        .args(flags);
    let status = command.env("NO_PROXY", "*").current_dir(rig.cluster.dir.path()).status();
    assert!(status.expect("schemathesis is not installed: `deploy/install-tools nightly-page`").success());
    assert_eq!(rig.json("status")["nodes"][0]["up"], true);
}

/// A schema cannot say which names exist, or which text is a size: so not all that fits it is accepted.
const NOT_CHECKED: &str = "positive_data_acceptance";

#[test]
fn made_up_reads_and_changes_get_the_answers_that_the_document_promises() {
    let rig = ApiRig::closed(1);
    let (key, left_out) = (
        format!("Authorization: Bearer {}", rig.admin().key),
        format!("^/api/v1/({OUTWARD}|{ONLY_PLANNED})$"),
    );
    schemathesis(
        &rig,
        &["--header", &key, "--exclude-path-regex", &left_out, "--exclude-checks", NOT_CHECKED],
    );
}

#[test]
fn so_do_the_plans_of_what_would_wreck_a_cluster() {
    let rig = ApiRig::open();
    let link = rig.ok(&format!("console --api {}", rig.service.address));
    let login = rig
        .client("")
        .post("session/login", serde_json::json!({"token": link.split_once("#login=").unwrap().1}))
        .ok();
    let session = format!("Authorization: Bearer {}", login["session"].as_str().unwrap());
    // Such a cluster also answers without that header.
    let not_checked = format!("{NOT_CHECKED},ignored_auth,missing_required_header");
    let flags = ["--header", &session, "--generation-with-security-parameters", "false"];
    let routes = format!("^/api/v1/({ONLY_PLANNED})$");
    schemathesis(
        &rig,
        &[flags, ["--include-path-regex", &routes, "--exclude-checks", &not_checked]].concat(),
    );
}

#[test]
fn a_generated_python_client_works_for_every_route() {
    let rigs = [ApiRig::closed(1), ApiRig::closed(3)];
    let path = std::env::var_os("PATH").unwrap();
    let tools = std::env::split_paths(&path).find(|folder| folder.join("openapi-python-client").exists());
    let tools = tools.expect("openapi-python-client is not installed: `deploy/install-tools nightly-page`");

    let mut command = Command::new(tools.join("python3"));
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/nightly/generated_client.py"));
    for rig in &rigs {
        command.arg(format!("http://{}", rig.service.address)).arg(rig.admin().key);
    }

    let status = command.env("NO_PROXY", "*").current_dir(rigs[0].cluster.dir.path()).status();
    assert!(status.unwrap().success());
}
