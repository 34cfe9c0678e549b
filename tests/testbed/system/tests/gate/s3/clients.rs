//! boto3 and rclone as they come. `deploy/install-tools test` installs them.

use testbed_system::s3::rig::S3Rig;
use testbed_system::s3::user::User;

#[test]
fn boto3_gets_back_what_it_puts_over_http() {
    User::of(&S3Rig::start(1)).run("with_boto3");
}

#[test]
fn boto3_gets_back_what_it_puts_with_trailers_over_https() {
    User::of(&S3Rig::with_tls(1)).run("with_boto3");
}

#[test]
fn rclone_syncs_and_checks_a_tree_with_odd_names() {
    User::of(&S3Rig::start(1)).run("with_rclone debian");
}
