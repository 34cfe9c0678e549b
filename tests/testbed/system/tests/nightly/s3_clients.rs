//! S3's clients as they come, and the manual's pages on nginx and MinIO. `deploy/install-tools s3-clients` installs them.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use support_os::deadline::Deadline;
use testbed_system::s3::rig::S3Rig;
use testbed_system::s3::user::{SCENE_LIMIT, Scene, User};
use testbed_system::wait_until;

const GATEWAYS: usize = 3;
/// Between deaths.
const PEACE: Duration = Duration::from_secs(2);

fn free_port() -> SocketAddr {
    support_os::ports::free_ports(1).unwrap()[0]
}

/// Starts a scene that is a server.
#[allow(clippy::disallowed_methods, reason = "as a client would")]
fn serve(user: &User, scene: &str, at: SocketAddr) -> Scene {
    let mut server = user.start(&format!("{scene} {at}"));
    wait_until(scene, || {
        assert!(!server.passes_within(Duration::ZERO));
        TcpStream::connect(at).is_ok()
    });
    server
}

/// Its user talks HTTPS to nginx, which has the manual's configuration.
fn behind_nginx() -> (S3Rig, User, Scene) {
    let (rig, at) = (S3Rig::start(GATEWAYS), free_port());
    let mut user = User::of(&rig);
    let gateways = Vec::from_iter((0..GATEWAYS).map(|index| rig.address(index).to_string())).join(" ");
    let nginx = serve(&user, &format!("be_nginx {gateways}"), at);
    user.variables.push(("ENDPOINT", format!("https://{at}")));
    user.variables.push(("CERT", user.home.path().join("nginx.crt").display().to_string()));
    (rig, user, nginx)
}

/// Repeats a scene until a leader, another gateway and a node have each died during it.
fn endures_deaths(scene: &str) {
    let (mut rig, user, _nginx) = behind_nginx();
    let (mut deaths, deadline) = (0, Deadline::after(2 * SCENE_LIMIT));
    while deaths < 3 {
        let mut running = user.start(scene);
        while !running.passes_within(PEACE) {
            assert!(!deadline.passed(), "'{scene}' does not end");
            if deaths % 3 == 2 {
                let node = deaths / 3 % 3;
                rig.cluster.fleet.kill(node).unwrap();
                running.passes_within(PEACE);
                rig.cluster.start_node(node);
                rig.cluster.settle();
            } else {
                let victim = (rig.leader("main") + deaths % 3) % GATEWAYS;
                rig.kill(victim);
                rig.leader("main");
                rig.start_service(victim);
            }
            deaths += 1;
        }
    }
    println!("{scene}: {deaths} deaths");
    rig.cluster.ok(&["s3", "check", "main"]);
}

/// Without a proxy. Clients frame and sign their bodies differently with TLS.
fn works_with_and_without_tls(scenes: &[&str]) {
    for start in [S3Rig::start, S3Rig::with_tls] {
        let rig = start(1);
        let user = User::of(&rig);
        scenes.iter().for_each(|scene| user.run(scene));
        rig.cluster.ok(&["s3", "check", "main"]);
    }
}

#[test]
fn the_new_awscli_endures_deaths() {
    endures_deaths("with_awscli conda");
}

#[test]
fn the_old_awscli_endures_deaths() {
    endures_deaths("with_awscli debian");
}

#[test]
fn s3cmd_endures_deaths() {
    endures_deaths("with_s3cmd");
}

#[test]
fn s5cmd_endures_deaths() {
    endures_deaths("with_s5cmd");
}

#[test]
fn restic_backs_up_prunes_checks_and_restores_through_deaths() {
    endures_deaths("with_restic");
}

#[test]
fn the_manuals_backups_into_a_bucket_restore_a_disk_and_a_store() {
    let rig = S3Rig::start(1);
    User::of(&rig).run("backup_with_restic");
}

#[test]
fn the_programs_work_without_a_proxy() {
    let aws = ["with_awscli conda", "with_awscli debian", "with_each_checksum"];
    works_with_and_without_tls(
        &[&aws[..], &["with_rclone conda", "with_s3cmd", "with_s5cmd", "with_restic"]].concat(),
    );
}

#[test]
fn the_libraries_of_other_languages_get_back_what_they_put() {
    works_with_and_without_tls(&["with_node sdk3.mjs", "with_node sdk2.mjs", "with_ruby", "with_cpp"]);
}

/// MinIO's clients send a customer key only over TLS.
fn works_with_a_master_key(scenes: &[&str]) {
    let mut rig = S3Rig::with_tls(1);
    rig.add_master_key();

    let user = User::of(&rig);
    scenes.iter().for_each(|scene| user.run(scene));
    rig.cluster.ok(&["s3", "check", "main"]);
}

#[test]
fn the_clients_of_minio_work() {
    works_with_a_master_key(&["with_mc", "with_minio_sdk"]);
}

#[test]
fn opentofu_keeps_its_state_encrypted_and_manages_a_bucket() {
    works_with_a_master_key(&["with_opentofu"]);
}

#[test]
fn the_manual_gets_a_temporary_key() {
    let rig = S3Rig::start(1);
    User::of(&rig).run("with_temporary_key");
}

#[test]
fn nginx_passes_everything_on() {
    let (_rig, user, _nginx) = behind_nginx();
    for scene in
        ["with_boto3", "with_rclone conda", "with_node sdk3.mjs", "with_cpp", "ask_health", "sign_expect"]
    {
        user.run(scene);
    }
}

#[test]
fn a_container_registry_takes_a_push_and_gives_a_pull() {
    let (rig, at) = (S3Rig::start(1), free_port());
    let user = User::of(&rig);
    let _registry = serve(&user, "be_registry", at);
    user.run(&format!("push_and_pull {at}"));
}

#[test]
fn the_manual_moves_a_bucket_from_minio() {
    let (rig, at) = (S3Rig::start(1), free_port());
    let user = User::of(&rig);
    let _minio = serve(&user, "be_minio", at);
    user.run(&format!("move_from_minio {at}"));
}
