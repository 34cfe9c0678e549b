//! ceph/s3-tests. `S3_TESTS` names a checkout of its commit 8f0ae7b, and `pytest` in the `PATH` has its requirements.

use std::collections::BTreeSet;
use std::process::Command;
use testbed_system::s3::http_client::small_cluster;
use testbed_system::s3::rig::S3Rig;

/// A reason, and below it, indented, the tests that fail for it.
const EXPECTED: &str = include_str!("suite-failures.txt");

/// A part of the suite.
struct Selection {
    markers: &'static str,
    names: &'static str,
    /// Fewer mean that it has not run to its end.
    passes_min: usize,
}

const SELECTIONS: [Selection; 2] = [
    Selection {
        markers: "conditional_write or not (fails_on_aws or bucket_logging or encryption or sse_s3 or bucket_encryption \
            or lifecycle_expiration or lifecycle_transition or cloud_transition or cloud_restore or iam_account or iam_user)",
        names: "",
        passes_min: 425,
    },
    Selection { markers: "encryption or sse_s3 or bucket_encryption", names: "not kms", passes_min: 75 },
];

/// The names of the tests that pytest has reported with one of these outcomes.
fn tests_with(report: &str, outcomes: &[&str]) -> BTreeSet<String> {
    let lines = report.lines().filter(|line| outcomes.iter().any(|outcome| line.starts_with(outcome)));
    lines.filter_map(|line| line.split_once("::test_")?.1.split(' ').next()).map(str::to_owned).collect()
}

#[test]
#[ignore = "needs a copy of ceph/s3-tests in S3_TESTS: docs/internals/testing.md has the command"]
fn the_suite_of_ceph_fails_only_where_it_is_known_to() {
    let suite = std::env::var("S3_TESTS").expect("S3_TESTS names the suite");
    let mut rig = S3Rig::on(small_cluster(), 1, false);
    rig.add_master_key();

    let (host, port, file) = (rig.address(0).ip(), rig.port, rig.cluster.dir.path().join("s3tests.conf"));
    let mut conf = format!(
        "[DEFAULT]\nhost = {host}\nport = {port}\nis_secure = False\n[fixtures]\nbucket prefix = t-{{random}}-\n"
    );
    for section in ["s3 main", "s3 alt", "s3 tenant", "iam", "iam root", "iam alt root"] {
        let user = section.replace(' ', "-");
        let key = rig.add_key(&user);
        conf += &format!("[{section}]\naccess_key = {}\nsecret_key = {}\n", key.id, key.secret);
        conf += &format!(
            "user_id = {user}\ndisplay_name = {user}\nemail = {user}@example.com\ntenant = t\napi_name = default\n"
        );
    }
    std::fs::write(&file, conf).unwrap();

    let mut failed = BTreeSet::new();
    let mut reports = String::new();
    for selection in SELECTIONS {
        let mut pytest = Command::new("pytest");
        pytest.current_dir(&suite).env("S3TEST_CONF", &file).env("AWS_EC2_METADATA_DISABLED", "true");
        pytest.args(["-q", "-rpfE", "--tb=line", "-p", "no:cacheprovider"]);
        pytest.args(["-m", selection.markers, "-k", selection.names]);
        pytest.args(["s3tests/functional/test_s3.py", "s3tests/functional/test_headers.py"]);
        let report = String::from_utf8_lossy(&pytest.output().unwrap().stdout).into_owned();

        assert!(tests_with(&report, &["PASSED "]).len() >= selection.passes_min, "{report}");
        println!("{}", report.lines().last().unwrap());
        failed.extend(tests_with(&report, &["FAILED ", "ERROR "]));
        reports += &report;
    }

    let expected = EXPECTED.lines().filter(|line| line.starts_with(' ')).flat_map(str::split_whitespace);
    let expected: BTreeSet<_> = expected.map(str::to_owned).collect();
    let surprises: Vec<_> = failed.symmetric_difference(&expected).collect();
    assert!(surprises.is_empty(), "{reports}\nnot as expected: {surprises:?}");
    rig.cluster.ok(&["s3", "check", "main"]);
}
