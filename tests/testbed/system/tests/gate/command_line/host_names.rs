//! Clients are given several nodes so that one may be gone, together with its name.

use drystone::capi::{drystone_connect, drystone_free, drystone_last_error};
use serde_json::Value;
use std::ffi::CStr;
use std::net::TcpListener;
use std::process::Command;
use std::ptr::{null, null_mut};
use testbed_system::files::mounted::Mounted;
use testbed_system::fio::fio;
use testbed_system::nbd::{Attached, serving};
use testbed_system::{TestCluster, api, binary, said, temp_dir, wait_until};

const GONE: &str = "gone.invalid:7700";
const WARNING: &str = "cannot resolve gone.invalid:7700";
const EINVAL: i32 = 22;

fn with_missing_name(cluster: &TestCluster) -> String {
    format!("{GONE},{}", cluster.fleet.cluster_flag())
}

fn serves_image(attached: &Attached) -> bool {
    let output = Command::new("nbdinfo").arg("--size").arg(attached.uri("i")).output().unwrap();
    output.status.success()
}

#[test]
fn commands_and_fio_skip_a_missing_name_with_one_warning() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let list = with_missing_name(&cluster);

    let status = cluster.command(&["status", "--cluster", &list]).output().unwrap();
    assert!(status.status.success(), "{}", said(&status));
    assert_eq!(said(&status).matches(WARNING).count(), 1, "{}", said(&status));

    let job = fio(&list, &["--image=i", "--rw=read", "--bs=1m"]);
    assert!(job.status.success() && said(&job).contains(WARNING), "{}", said(&job));

    // The drivers take the last line for the error.
    let last_error = |list: &str| {
        let output =
            cluster.command(&["--json", "image", "info", "other", "--cluster", list]).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        said(&output).lines().last().unwrap().parse::<Value>().unwrap()["error"].take()
    };
    assert_eq!(last_error(&list)["kind"], "not_found");
    assert_eq!(last_error("gone.invalid:7700,lost.invalid")["kind"], "invalid");
}

#[test]
fn the_c_library_skips_a_missing_name() {
    let mut client = null_mut();

    // SAFETY: the strings are terminated, and the client is used between a successful connect and its end.
    unsafe {
        assert_eq!(drystone_connect(c"gone.invalid:7700".as_ptr(), null(), &raw mut client), -EINVAL);
        assert_eq!(drystone_connect(c"gone.invalid:7700,127.0.0.1:0".as_ptr(), null(), &raw mut client), 0);
        assert!(CStr::from_ptr(drystone_last_error(client)).to_str().unwrap().contains(WARNING));
        assert_eq!(drystone_free(&raw mut client), 0);
    }
}

#[test]
fn serve_and_a_mount_skip_a_missing_name() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let list = with_missing_name(&cluster);
    cluster.ok(&["fs", "create", "home", "--pool", "p"]);

    let mut serve = api::serve(&cluster, "--api 127.0.0.1:0");
    serve.env("DRYSTONE_CLUSTER", &list);
    let _service = api::ApiServer::start(serve);

    let mut mount = cluster.command(&[]);
    mount.env("DRYSTONE_CLUSTER", &list);
    let mounted = Mounted::by(mount, "home", cluster.dir.path().join("home"), &[]);
    std::fs::write(mounted.at("file"), "text").unwrap();
    assert_eq!(std::fs::read(mounted.at("file")).unwrap(), b"text");
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a node that accepts and never answers")]
fn attach_uses_a_name_that_resolves_only_after_its_start() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let node = cluster.fleet.controls()[0];
    let silent_node = TcpListener::bind("127.0.0.1:0").unwrap();
    let list = format!("late.invalid:{},{}", node.port(), silent_node.local_addr().unwrap());

    let dir = temp_dir();
    let hosts = dir.path().join("hosts");
    let socket = dir.path().join("nbd.sock");
    std::fs::write(&hosts, "").unwrap();

    let mut command = Command::new("unshare");
    command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
    command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]).arg(&hosts);
    command.arg(binary()).args(["--cluster", &list, "attach", "--socket"]).arg(&socket);
    let attached = Attached { child: serving(&mut command), dir, socket };

    std::fs::write(&hosts, format!("{} late.invalid\n", node.ip())).unwrap();
    wait_until("the service to reach the node", || serves_image(&attached));
}
