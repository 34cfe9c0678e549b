//! The service address on a network of clients, and parts of a service that cannot start.

#![allow(clippy::disallowed_methods, reason = "the sockets of clients and of other programs")]

use admin_cluster::cluster::Cluster;
use admin_reports::health::ClusterStatus;
use meta::txn::edit::Edit;
use meta::txn::files::{FsChange, Port};
use placement::files::{CONNECTIONS, FsOptions, SERVICES};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use testbed_rig::Service;
use testbed_rig::lan::{self, SWITCH_MAC};
use testbed_system::disk_rig::log_file;
use testbed_system::files::mounted::Mounted;
use testbed_system::hosts::{Host, assert_says, create_lan, in_network, isolated, lan_host, plug_in, run};
use testbed_system::{TestCluster, libfaketime, wait_until};

/// The indexes of the two hosts. Their services are called s1 and s2.
const FIRST: usize = 0;
const SECOND: usize = 1;

fn start_service(mut command: Command, log: PathBuf) -> Service {
    command.args(["-v", "--portmap", "none", "--s3-threads", "1"]);
    command.stdout(Stdio::null()).stderr(log_file(&log));
    Service::start(command).unwrap()
}

/// Waits until the problems in the status, one on each line, are as expected.
fn wait_for_problems(admin: &mut Cluster, what: &str, holds: impl Fn(&str) -> bool) {
    let is_reached = |status: &ClusterStatus| holds(&status.problems.join("\n"));
    ClusterStatus::wait_for(admin, what, testbed_system::LIMIT, is_reached).unwrap();
}

fn wait_for_problem(admin: &mut Cluster, words: &str) {
    wait_for_problems(admin, words, |problems| problems.contains(words));
}

fn make_certificate(cert: &str, key: &str) {
    let algorithm = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
    run(&format!("openssl req -x509 {algorithm} -nodes -subj /CN=s -keyout {key} -out {cert}"));
}

/// Two hosts on the clients' switch, each with a second cable to the cluster's. The test has an address on both switches.
fn wire_two_hosts() {
    create_lan();
    run("ip link set switch type bridge mcast_snooping 0");
    run("ip address add 2001:db8::254/64 dev switch nodad");
    run("ip link add back address 02:00:00:00:01:fe up type bridge");
    run("ip address add 198.51.100.254/24 dev back");

    for number in [1, 2] {
        let host = lan_host(plug_in());
        let namespace = host.namespace.path();
        run(&format!("ip link add back{number} up master back type veth peer name back netns {namespace}"));

        for line in [
            "link set back up",
            &format!("address add 198.51.100.{number}/24 dev back"),
            &format!("address add 2001:db8::{number}/64 dev eth0 nodad"),
        ] {
            host.ip(line).unwrap();
        }
    }
}

fn holds(host: usize, address: &str) -> bool {
    in_network(host, || TcpListener::bind((address, 0)).is_ok())
}

fn wait_for_s3(address: &str) {
    let at = (address.parse::<IpAddr>().unwrap(), 9000).into();
    wait_until("S3 at the address", || TcpStream::connect_timeout(&at, Duration::from_secs(1)).is_ok());
}

/// Connections to NFS and S3, which send nothing by themselves.
fn silent_clients(address: &str) -> [TcpStream; 2] {
    [2049, 9000].map(|port| TcpStream::connect((address, port)).unwrap())
}

fn wait_for_resets(clients: [TcpStream; 2]) {
    for client in clients {
        wait_until(&format!("the reset of {client:?}"), || client.take_error().unwrap().is_some());
    }
}

/// Pulls the holder's cable. The client sends nothing meanwhile, so only an announcement can change its neighbour cache.
fn fail_over(admin: &mut Cluster, address: &str) {
    wait_for_s3(address);
    let clients = silent_clients(address);
    wait_until("the record of the connections", || {
        let record = json!(admin.list::<Value>(CONNECTIONS).unwrap()).to_string();
        clients.iter().all(|client| record.contains(&client.local_addr().unwrap().port().to_string()))
    });
    let [holder, heir] = if holds(FIRST, address) { [FIRST, SECOND] } else { [SECOND, FIRST] };

    lan_host(holder).set_link("down").unwrap();
    wait_until("the address to move", || holds(heir, address) && !holds(holder, address));
    wait_until("its announcement", || run(&format!("ip neigh show {address}")).contains(&lan::mac(heir)));
    wait_for_s3(address);
    wait_for_resets(clients);
    lan_host(holder).set_link("up").unwrap();
}

fn start_node_with_store() -> Host {
    wire_two_hosts();
    let mut node = Host::new(1);
    node.address = "198.51.100.254".to_owned();
    node.create("--disk a --slices 1");
    node.start();
    for line in ["pool create p --copies 1 --pgs 1", "status --wait-clean 60", "s3 create main"] {
        node.ok(line);
    }
    node
}

fn serve_on(node: &Host, host: usize, flags: &str) -> Service {
    let number = host + 1;
    let command = node.command(&format!("serve --host s{number} --api none{flags}"));
    let log = node.path(&format!("serve{number}.log"));
    in_network(host, || start_service(command, log))
}

#[test]
fn connections_that_a_hung_holder_has_never_seen_are_reset() {
    isolated(|| {
        let node = start_node_with_store();
        let holder = serve_on(&node, FIRST, "");
        wait_for_s3("192.0.2.1");
        kill_process(Pid::from_child(&holder.child), Signal::STOP).unwrap();

        // The test moves the addresses itself, so that it need not connect within their lifetime.
        let clients = ["192.0.2.50", "2001:db8::50"].map(|address| {
            let flags = if address.contains(':') { " nodad" } else { "" };
            lan_host(FIRST).ip(&format!("address add {address} dev eth0{flags}")).unwrap();
            let clients = silent_clients(address);

            lan_host(FIRST).ip(&format!("address flush to {address}")).unwrap();
            lan_host(SECOND).ip(&format!("address add {address} dev eth0{flags}")).unwrap();
            run(&format!("ip neigh replace {address} lladdr {} dev switch", lan::mac(SECOND)));
            clients
        });
        clients.into_iter().for_each(wait_for_resets);
    });
}

#[test]
fn the_address_goes_where_clients_are_answered_and_is_never_a_neighbours() {
    isolated(|| {
        let node = start_node_with_store();
        let admin = &mut Cluster::at(&["198.51.100.254:7700".parse().unwrap()]).unwrap();
        let serve = |host, flags: &str| serve_on(&node, host, flags);

        node.ok("cluster service-address --yes 192.0.2.50/24");
        let without_s3 = serve(FIRST, " --s3 none");
        wait_for_problem(admin, "192.0.2.50 is on s1, which does not answer S3 there");
        let _second = serve(SECOND, "");
        wait_until("the address to follow S3", || holds(SECOND, "192.0.2.50") && !holds(FIRST, "192.0.2.50"));
        assert_says(&node.ok("s3 key create app"), "http://192.0.2.50:9000");

        drop(without_s3);
        let _first = serve(FIRST, "");
        fail_over(admin, "192.0.2.50");

        for (taken, bits) in [("192.0.2.254", 24), ("2001:db8::254", 64)] {
            node.ok("cluster service-address --yes none");
            wait_until("the failures to be forgotten", || {
                admin.list::<Value>(SERVICES).unwrap().iter().all(|it| it["address_failure"].is_null())
            });
            node.ok(&format!("cluster service-address --yes {taken}/{bits}"));
            wait_for_problems(admin, "two conflicts", |problems| problems.matches(SWITCH_MAC).count() == 2);
            assert!(!holds(FIRST, taken) && !holds(SECOND, taken));
        }

        node.ok("cluster service-address --yes 2001:db8::50/64");
        assert_eq!(node.json("s3 info main")["endpoint"], "http://[2001:db8::50]:9000");
        fail_over(admin, "2001:db8::50");
        for host in [FIRST, SECOND] {
            let route = in_network(host, || run("ip route get 2001:db8::51"));
            assert_says(&route, &format!("src 2001:db8::{} ", host + 1));
        }

        for host in [FIRST, SECOND] {
            lan_host(host).set_link("down").unwrap();
        }
        wait_for_problem(admin, "interface eth0 has no carrier");

        let [cert, key] = ["crt", "key"].map(|name| node.path(name).display().to_string());
        make_certificate(&cert, &key);
        node.ok("fs create home");
        node.ok("fs export home --to 2001:db8::/64");
        let _odd = serve(FIRST, &format!(" --nfs [::]:2050 --s3-cert {cert} --s3-cert-key {key}"));
        wait_for_problem(admin, "answer NFS at different ports");
        wait_for_problem(admin, "only some services answer S3 with TLS");
    });
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn is_open(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}

/// All four parts fail at first, while the service leads.
fn parts_start_when_they_can(cluster: &TestCluster) -> Service {
    let admin = &mut cluster.admin();
    let [cert, key] = ["crt", "key"].map(|name| cluster.dir.path().join(name).display().to_string());
    let squatters = [2049, 9100].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
    let line = format!(
        "serve --host s --nfs 127.0.0.1:2049 --metrics 127.0.0.1:9100 --s3 127.0.0.9 --s3-cert {cert} --s3-cert-key {key} \
         --api-cert {cert} --api-cert-key {key}"
    );
    let service = start_service(cluster.command(&words(&line)), cluster.dir.path().join("serve.log"));
    for part in ["NFS", "S3", "API", "metrics"] {
        wait_for_problem(admin, &format!("the service on s has no {part}: cannot"));
    }
    cluster.ok(&words("s3 key create app"));

    drop(squatters);
    make_certificate(&cert, &key);
    wait_for_problems(admin, "all parts", str::is_empty);
    assert!([2049, 9100, 7790].into_iter().all(is_open));
    // S3 has started after its leader, and reaches it.
    assert_says(&run("curl -sk --noproxy * https://127.0.0.9:9000/bucket/key"), "NoSuchBucket");

    std::fs::write(&key, "half of a renewal").unwrap();
    wait_for_problem(admin, "keeps its old API certificate");
    service
}

fn the_clusters_ports_are_refused(cluster: &TestCluster) {
    let admin = &mut cluster.admin();
    let control = cluster.fleet.controls()[0].port();
    assert_says(&cluster.fails(&words(&format!("s3 set main --port {control}"))), "a node needs");
    assert_says(&cluster.fails(&words("s3 set main --port 9100")), "a service needs");
    assert_says(&cluster.fails(&words("s3 create other --port 7711")), "by default");

    // An older command does not check. The port is free at S3's address.
    let image = admin.image("s3/main").unwrap().id;
    let port = Some(Port::Number(control.try_into().unwrap()));
    let change = FsChange::Store { port, domains: None, keep_deleted_s: None };
    admin.edit::<FsOptions>(Edit::FileSystem { image, change }).unwrap();
    wait_for_problem(admin, "a node needs that port");
    assert!(TcpStream::connect(("127.0.0.9", control)).is_err());

    let line = format!("serve --host clash --nfs {} --s3 none --api none", cluster.fleet.controls()[0]);
    let _clash = start_service(cluster.command(&words(&line)), cluster.dir.path().join("clash.log"));
    wait_for_problem(admin, "node 1 needs that port");
}

#[test]
fn status_names_what_does_not_work_and_the_rest_is_served() {
    isolated(|| {
        let cluster = &TestCluster::with_image(1, 1 << 20);
        let admin = &mut cluster.admin();
        cluster.ok(&words("fs create home"));
        wait_for_problems(admin, "no warning for a file system that nobody uses", str::is_empty);
        cluster.ok(&words("s3 create main"));
        // Services tell new volumes by this, and migrate them at once.
        assert!(admin.range(placement::key::HOLDS).unwrap().is_empty());

        let service = parts_start_when_they_can(cluster);
        let records: Vec<Value> = admin.list(SERVICES).unwrap();
        assert_eq!(records[0]["details"]["formats"], json!({"files": files::FORMAT, "s3": s3::FORMAT}));
        the_clusters_ports_are_refused(cluster);

        let mount = Mounted::new(cluster, "home", "mnt", &[]);
        drop(service);
        wait_for_problem(admin, "file system home is mounted by");
        wait_until("its metric", || {
            cluster.metrics(0).contains(r#"kind="fs_unserved",severity="error",subject="fs/home"} 1"#)
        });

        let foreign =
            cluster.command(&words("serve --listen 192.0.2.9:7800 --nfs none --s3 none --api none"));
        let foreign = start_service(foreign, cluster.dir.path().join("foreign.log"));
        wait_for_problem(admin, "cannot listen at 192.0.2.9");
        drop(foreign);

        let mut command = cluster.command(&words("serve --host late --nfs none --s3 none --api none"));
        command
            .env("LD_PRELOAD", libfaketime())
            .envs([("FAKETIME", "+30d"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
        let _service = start_service(command, cluster.dir.path().join("late.log"));
        wait_for_problem(admin, "store main: lifecycle waits for the clocks, because on late");
        drop(mount);
    });
}
