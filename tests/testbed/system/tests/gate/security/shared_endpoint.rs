//! Tenants' stores on the port that all share: their names, their ports, their bills, and what one's state means for another.

#![allow(clippy::disallowed_methods, reason = "these tests are clients of sockets")]

use super::tenants::Tenants;
use rustix::process::{Pid, Signal, kill_process};
use s3_protocol::AccessKey;
use serde_json::{Value, json};
use std::net::{SocketAddr, TcpListener, TcpStream};
use testbed_system::api::ApiServer;
use testbed_system::hosts::assert_says;
use testbed_system::s3::http_client::{Request, S3};
use testbed_system::wait_until;

/// A service lets this many requests wait for a store that is down.
const WAITING_MAX: usize = 64;

fn with_tenants() -> Tenants {
    let rig = Tenants::single();
    for name in ["acme", "zeta"] {
        rig.ok("root", &format!("key create {name} --tenant --pool p --output {}", rig.file(name).display()));
    }
    rig
}

fn data(rig: &Tenants, who: &str, line: &str) -> Value {
    let output = rig.command(who, &format!("--json {line}")).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

fn free_address() -> SocketAddr {
    support_os::ports::free_ports(1).unwrap()[0]
}

/// The client of a tenant's store `TENANT.web`, which has the public object `pics/a`.
struct Site {
    s3: S3,
    host: String,
}

impl Site {
    fn create(rig: &Tenants, tenant: &str, address: SocketAddr) -> Self {
        let store = data(rig, tenant, &format!("s3 create {tenant}.web"));
        assert_eq!(store["port"], Value::Null);
        assert_eq!(store["endpoint"], format!("https://{tenant}--web.s3.test"));

        let made = data(rig, tenant, &format!("s3 key create app --store {tenant}.web"));
        let text = |field: &str| made[field].as_str().unwrap().to_owned();
        let key = AccessKey { id: text("access_key"), secret: text("secret_key"), ..AccessKey::default() };
        let site = Self { s3: S3 { address, key: Some(key) }, host: format!("{tenant}--web.s3.test") };

        wait_until("the store's name", || site.request("PUT", "/pics").send().status == 200);
        site.request("PUT", "/pics/a").body(tenant).ok();
        rig.ok(tenant, &format!("s3 allow pics --public --store {tenant}.web"));
        site
    }

    fn request(&self, method: &str, target: &str) -> Request {
        self.s3.request(method, target).with("host", &self.host)
    }
}

fn visit(address: SocketAddr, host: &str, target: &str) -> Request {
    S3 { address, key: None }.get(target).with("host", host)
}

fn start_shared(rig: &Tenants) -> (ApiServer, SocketAddr) {
    let service = rig.serve();
    let address = free_address();
    rig.ok("root", &format!("s3 endpoint set --port {} --domain S3.test --proxy https", address.port()));
    (service, address)
}

#[test]
fn one_connection_reaches_each_store_by_its_name_whatever_state_the_other_is_in() {
    let rig = with_tenants();
    let (_service, address) = start_shared(&rig);
    let [acme, zeta] = ["acme", "zeta"].map(|tenant| Site::create(&rig, tenant, address));
    rig.ok("zeta", "s3 set zeta.web --domain zeta.example");

    let mut proxy = acme.s3.connect();
    wait_until("the domain", || proxy.ask(&visit(address, "zeta.example", "/pics/a")).status == 200);
    for (host, target, text) in [
        ("acme--web.s3.test", "/pics/a", "acme"),
        ("pics.ZETA--web.s3.test:443", "/a", "zeta"),
        ("pics.acme--web.s3.test", "/a", "acme"),
        ("pics.zeta.example", "/a", "zeta"),
        ("10.0.0.1", "/_health", "ok\n"),
    ] {
        assert_eq!(proxy.ask(&visit(address, host, target)).text(), text, "{host}");
    }
    assert_eq!(proxy.ask(&visit(address, "s3.test", "/pics/a")).code(), "NoSuchBucket");
    assert_eq!(acme.s3.get("/pics/a").with("host", &zeta.host).code(), "InvalidAccessKeyId");

    rig.ok("acme", "s3 stop acme.web");
    let mut waiting = Vec::new();
    wait_until("a request to be refused at once", || {
        for _ in 0..WAITING_MAX / 4 {
            let connection = acme.request("GET", "/pics/a").open();
            connection.0.get_ref().set_nonblocking(true).unwrap();
            waiting.push(connection);
        }
        waiting.iter().any(|connection| connection.0.get_ref().peek(&mut [0]).is_ok())
    });
    assert!(waiting.len() > WAITING_MAX);
    assert_eq!(acme.request("GET", "/pics/a").code(), "SlowDown");
    assert_eq!(proxy.ask(&zeta.request("GET", "/pics/a")).text(), "zeta");

    rig.ok("root", "key edit acme --suspend");
    for connection in &mut waiting[..WAITING_MAX / 4] {
        connection.0.get_ref().set_nonblocking(false).unwrap();
        assert_eq!(connection.response().code(), "AllAccessDisabled");
    }
    for request in [acme.request("GET", "/pics/a"), visit(address, &acme.host, "/pics/a")] {
        wait_until("all threads to know", || proxy.ask(&request).status == 403);
        assert_says(&proxy.ask(&request).text(), "its tenant is suspended or removed");
    }
    assert_eq!(proxy.ask(&zeta.request("GET", "/pics/a")).text(), "zeta");

    rig.ok("root", "key edit acme --resume; s3 start acme.web");
    wait_until("the store to open", || proxy.ask(&acme.request("GET", "/pics/a")).text() == "acme");
}

#[test]
fn traffic_is_billed_once_across_restarts_and_after_its_store_is_gone() {
    let rig = with_tenants();
    let (service, address) = start_shared(&rig);
    let [acme, _] = ["acme", "zeta"].map(|tenant| Site::create(&rig, tenant, address));
    let stop = |mut service: ApiServer| {
        kill_process(Pid::from_child(&service.process.child), Signal::TERM).unwrap();
        assert!(service.process.child.wait().unwrap().success());
    };
    stop(service);

    let service = rig.serve();
    wait_until("the port", || TcpStream::connect(address).is_ok());
    acme.request("PUT", "/pics/b").body([0; 1000]).ok();
    visit(address, &acme.host, "/pics/b").ok();
    visit(address, &acme.host, "/_health").ok();
    assert_eq!(visit(address, &acme.host, "/pics").code(), "AccessDenied");
    rig.ok("acme", "s3 rm acme.web --yes");
    stop(service);

    let of_acme = json!({"tenant": "acme", "requests": 4, "received_bytes": 1004, "sent_bytes": 1000});
    let of_zeta = json!({"tenant": "zeta", "requests": 2, "received_bytes": 4, "sent_bytes": 0});
    assert_eq!(data(&rig, "root", "usage")["s3_traffic"], json!([of_acme, of_zeta]));
    assert_eq!(data(&rig, "zeta", "usage")["s3_traffic"], json!([of_zeta]));
    assert_eq!(data(&rig, "anna", "usage")["s3_traffic"], json!([]));
    assert_says(&rig.ok("root", "usage"), "S3 REQUESTS");

    rig.ok("root", "key rm acme --yes");
    assert_eq!(data(&rig, "root", "usage --key acme")["s3_traffic"], json!([of_acme]));
    let log = rig.ok("root", "log -n 100");
    assert!(log.contains("S3 endpoint") && !log.contains("/s3-") && !log.contains("wrote /"), "{log}");
}

#[test]
fn a_domain_has_one_owner_and_tenants_get_only_the_ports_that_are_theirs() {
    // No service runs, so nothing listens at these ports.
    let rig = with_tenants();
    let port_of = |name: &str| data(&rig, "root", &format!("s3 info {name}"))["port"].clone();
    rig.ok("acme", "s3 create acme.a --domain s3.acme.example");
    rig.ok("zeta", "s3 create zeta.a --port none");
    for domain in ["S3.acme.example", "acme.example", "x.s3.acme.example"] {
        rig.refuses("zeta", &format!("s3 set zeta.a --domain {domain}"), "a domain has one owner");
    }

    rig.ok("acme", "trash move s3/acme.a --yes");
    rig.ok("zeta", "s3 set zeta.a --domain acme.example --port auto");
    assert_eq!(port_of("zeta.a"), 9001);
    rig.ok("acme", "trash restore s3/acme.a");
    assert_eq!(data(&rig, "acme", "s3 info acme.a")["domains"], json!([]));

    rig.ok("root", "s3 rm acme.a --yes; s3 create zeta.b");
    assert_eq!(port_of("zeta.b"), 9002);
    rig.refuses("zeta", "s3 set zeta.a --port 9000", "another tenant has had it");
    rig.ok("acme", "s3 create acme.b --port 9000");

    rig.ok("acme", "s3 create acme.old --port 9050; trash move s3/acme.old --expires 1s --yes");
    wait_until("the store to expire", || data(&rig, "root", "trash ls") == json!([]));
    rig.refuses("zeta", "s3 set zeta.a --port 9050", "another tenant has had it");

    rig.refuses("acme", "s3 endpoint set --tenant-ports any", "administrator");
    rig.ok("root", "s3 endpoint set --tenant-ports 9100-9100");
    rig.refuses("acme", "s3 set acme.b --port 9101", "outside 9100-9100");
    rig.ok("acme", "s3 set acme.b --port 9000; s3 create acme.c");
    assert_eq!(port_of("acme.c"), 9100);
    rig.refuses("zeta", "s3 create zeta.c", "are taken or held back");

    rig.ok("root", "s3 endpoint set --tenant-ports none");
    rig.refuses("zeta", "s3 create zeta.c --port auto", "--port none");
    rig.ok("zeta", "s3 create zeta.c");
    assert_eq!(port_of("zeta.c"), Value::Null);

    rig.refuses("root", "s3 endpoint set --port 9100", "acme.c");
    rig.refuses("root", "s3 endpoint set --domain s3.acme.example", "zeta.a");
    rig.ok("root", "s3 endpoint set --port 8000 --domain s3.test --yes");
    rig.refuses("root", "s3 set zeta.c --port 8000", "all stores share");
    rig.refuses("root", "s3 set zeta.c --domain s3.test", "includes the base domain");
    rig.refuses("zeta", "s3 set zeta.c --domain x.acme--b.s3.test", "a domain has one owner");
    rig.refuses("zeta", "s3 set zeta.c --domain acme--later.s3.test", "takes an administrator's key");

    // An administrator may give such a name, and the store that is named so later takes it over.
    rig.ok("root", "s3 set zeta.c --domain acme--later.s3.test; s3 create acme.later");
    assert_eq!(data(&rig, "root", "s3 info zeta.c")["contested_domains"], json!(["acme--later.s3.test"]));
    assert_says(&data(&rig, "root", "status").to_string(), "does not answer for acme--later.s3.test");
}

#[test]
fn the_port_of_another_program_is_refused_and_nothing_changes() {
    let rig = with_tenants();
    let _service = rig.serve();
    let own = free_address();
    rig.ok("acme", &format!("s3 create acme.a --port {}", own.port()));

    let program = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = program.local_addr().unwrap().port();
    let refusal = "in use by another program";
    rig.refuses("acme", &format!("s3 set acme.a --port {port} --domain a.example --quota 1G"), refusal);
    rig.refuses("acme", &format!("s3 create acme.b --port {port}"), refusal);
    rig.refuses("root", &format!("s3 endpoint set --port {port}"), refusal);

    let stores = data(&rig, "root", "s3 ls");
    assert_eq!(stores.as_array().unwrap().len(), 1);
    assert_eq!(
        json!(["port", "domains", "quota_bytes"].map(|field| &stores[0][field])),
        json!([own.port(), [], null])
    );
    assert_eq!(data(&rig, "acme", "s3 endpoint show")["port"], Value::Null);
    visit(own, "any", "/_health").ok();
}
