//! Pages that need a token, and the commands that read them.
#![allow(clippy::disallowed_methods, reason = "the readers of pages, outside any loop")]

use admin_cluster::scrape::TOKEN_VARIABLE;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use testbed_system::nbd::{self, Attached, run};
use testbed_system::{LIMIT, TestCluster, failure, said, temp_dir, use_short_leases, wait_until};

const TOKEN: &str = "6f1d0c5e9b7a42c8d3e0";
/// More connections than a port takes at a time.
const SILENT: usize = 200;

/// The whole answer.
pub(super) fn get(at: SocketAddr, path: &str, token: Option<&str>) -> String {
    let mut stream = TcpStream::connect(at).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let shown = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
    stream.write_all(format!("GET {path} HTTP/1.1\r\n{shown}\r\n").as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

fn need_the_token(at: SocketAddr, paths: [&str; 2]) {
    for path in paths {
        for wrong in [None, Some(&TOKEN[1..])] {
            let answer = get(at, path, wrong);
            assert!(answer.starts_with("HTTP/1.1 401 "), "{answer}");
            assert!(answer.contains("\r\nWWW-Authenticate: Bearer "), "{answer}");
        }
        assert!(get(at, path, Some(TOKEN)).starts_with("HTTP/1.1 200 "), "{path}");
    }
    assert!(get(at, "/healthz", None).ends_with("\r\n\r\nok\n"));
}

fn write(dir: &Path, name: &str, text: &str) -> String {
    std::fs::write(dir.join(name), text).unwrap();
    dir.join(name).to_str().unwrap().to_owned()
}

#[test]
fn commands_find_the_token_or_say_that_they_need_it() {
    use_short_leases();
    let dir = temp_dir();
    let (file, other) =
        (write(dir.path(), "token", &format!("{TOKEN}\r\n")), write(dir.path(), "other", &"x".repeat(20)));
    let mut cluster = TestCluster::prepared_with(3, &["--metrics-token-file", &file]);
    cluster.fleet.start_all().unwrap();
    let http = cluster.fleet.nodes[0].addresses.as_ref().unwrap().http;
    need_the_token(http, ["/metrics", "/links"]);

    let config = |name: &str, id: &str| {
        write(
            dir.path(),
            name,
            &format!("[cluster]\nid = \"{id}\"\n[node]\nmetrics_token_file = \"{file}\"\n"),
        )
    };
    let (own, foreign) =
        (config("own", &cluster.fleet.cluster.to_string()), config("foreign", &"1".repeat(32)));
    let output = |cluster: &TestCluster, args: &[&str], variable: &str, value: &str| {
        let output = cluster.command(args).env(variable, value).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    for (variable, value, lack) in [
        (TOKEN_VARIABLE, &*file, None),
        ("DRYSTONE_CONFIG", &own, None),
        (TOKEN_VARIABLE, "", Some("a token is needed: set DRYSTONE_METRICS_TOKEN_FILE")),
        ("DRYSTONE_CONFIG", &foreign, Some("a token is needed: set")),
        (TOKEN_VARIABLE, &other, Some("other is not accepted")),
        (TOKEN_VARIABLE, &format!("{file}.gone"), Some("No such file")),
    ] {
        let text = output(&cluster, &["status", "--links"], variable, value);
        assert!(!text.contains("no answer") && text.contains(lack.unwrap_or("control")), "{value}: {text}");
        assert_eq!(text.contains("not shown"), lack.is_some(), "{value}: {text}");
    }
    assert!(cluster.ok(&["status", "--links", "--json"]).contains("needs_token"));
    assert!(cluster.ok(&["explain", "slow"]).contains(TOKEN_VARIABLE));

    // The problems come from the nodes' reports, and need no token.
    cluster.fleet.kill(2).unwrap();
    let status = |token| output(&cluster, &["status"], TOKEN_VARIABLE, token);
    wait_until("the node to be missed", || status("").contains("node 3 (host3) is down"));
    assert!(!status("").contains(TOKEN_VARIABLE) && status(&file).contains("node 3 (host3) is down"));

    cluster.fleet.kill(1).unwrap();
    wait_until("the reason", || get(http, "/healthz", Some(TOKEN)).contains("\nwaiting for"));
    let answer = get(http, "/healthz", None);
    assert!(["\r\n\r\nok\n", "\r\n\r\nnot registered\n"].iter().any(|all| answer.ends_with(all)), "{answer}");
}

#[test]
fn a_node_with_an_unusable_token_does_not_start() {
    let dir = temp_dir();
    let file = write(dir.path(), "token", "hunter2\n");
    let cluster = TestCluster::prepared_with(1, &["--metrics-token-file", &file]);
    for check in [None, Some("--check")] {
        let mut node = cluster.fleet.command(&cluster.fleet.nodes[0]);
        node.args(check);
        let said = failure(node);
        assert!(said.contains("node.metrics_token_file") && !said.contains("hunter2"), "{said}");
    }
}

#[test]
fn the_attach_service_needs_its_token_over_tcp_alone_and_silent_peers_keep_nobody_out() {
    let (cluster, dir) = (TestCluster::start(1), temp_dir());
    let (file, socket) = (write(dir.path(), "token", TOKEN), dir.path().join("nbd.sock"));
    let at = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let child = nbd::spawn(&cluster, &socket, &["--metrics", &at.to_string(), "--metrics-token-file", &file]);
    let served = Attached { dir, socket, child };
    need_the_token(at, ["/metrics", "/images"]);
    cluster.ok(&["attach", "top", "--rounds", "1", "--socket", served.socket.to_str().unwrap()]);

    for at in [at, cluster.fleet.nodes[0].addresses.as_ref().unwrap().http] {
        let connect = |_| TcpStream::connect(at).unwrap();
        let mut silent: Vec<TcpStream> = (0..SILENT).map(connect).collect();
        assert!(get(at, "/metrics", Some(TOKEN)).starts_with("HTTP/1.1 200 "));
        let newest = silent.last_mut().unwrap();
        newest.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").unwrap();
        assert!(std::io::read_to_string(newest).unwrap().ends_with("ok\n"), "the oldest are replaced");
    }
}

#[test]
fn prometheus_takes_the_setting_in_the_manual() {
    let page = include_str!("../../../../../../docs/operate/monitoring.md");
    let setting = page.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
    let (dir, named) = (temp_dir(), "/etc/prometheus/drystone.token");
    assert!(setting.contains(named), "{setting}");
    let setting = setting.replace(named, &write(dir.path(), "token", TOKEN));
    run("promtool", &["check", "config", &write(dir.path(), "prometheus.yml", &setting)]);
}
