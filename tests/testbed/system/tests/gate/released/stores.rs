//! A store of format 1. `answers` has paths, each with what a GET of it said before the store was killed.

use super::volumes::{ok, with_node};
use std::process::Command;
use testbed_system::hosts::{assert_says, run};
use testbed_system::{temp_dir, wait_until};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gate/released/2c6dbd7");
pub const ENDPOINT: &str = "http://127.0.0.1:9000";
pub const CURL: &str = "curl -sS --aws-sigv4 aws:amz:us-east-1:s3 -u STOREDKEY:stored-secret-of-a-test \
                    -H x-amz-content-sha256:UNSIGNED-PAYLOAD -H x-amz-checksum-mode:ENABLED";

#[test]
fn a_killed_store_of_format_1_opens_whole() {
    with_node(FOLDER, || {
        let is_public =
            || Command::new("curl").args(["-sf", &format!("{ENDPOINT}/plain/dir/small")]).output();
        wait_until("the store", || is_public().unwrap().status.success());
        let (dir, answers) = (temp_dir(), std::fs::read_to_string(format!("{FOLDER}/answers")).unwrap());
        let body = dir.path().join("body").display().to_string();
        let answers =
            Vec::from_iter(answers.trim().split("\n\n").map(|block| block.split_once('\n').unwrap()));
        assert_eq!(answers.len(), 18);
        for (path, stored) in answers {
            let headers = run(&format!("{CURL} -f -D - -o {body} {ENDPOINT}{path}"));
            let (md5, text) = (run(&format!("md5sum {body}")), std::fs::read_to_string(&body).unwrap());
            // A later release may say more.
            let all = format!("{headers} md5 {md5} {text}");
            stored.lines().flat_map(|line| line.split("><")).for_each(|words| assert_says(&all, words));
        }
        assert_says(&ok("s3 check main@monday"), "9 objects");

        let delete = |path: &str| run(&format!("{CURL} -X DELETE {ENDPOINT}/{path}"));
        assert_says(&delete("locked/kept?versionId=00066396f1b5e590"), "AccessDenied");
        assert_eq!(delete("plain/parts"), "");
        run(&format!("{CURL} -f -T {body} {ENDPOINT}/plain/new"));
        assert_says(&ok("s3 check main"), "10 objects");
    });
}
