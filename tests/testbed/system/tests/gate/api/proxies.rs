//! Requests as load balancers and proxies deliver them.

use serde_json::json;
use testbed_system::api::{ApiRig, Client};
use testbed_system::wait_until;

fn log_in(client: &Client) -> Client {
    let answer = client.post("session/login", json!({"key": client.key})).ok();
    Client { key: answer["session"].as_str().unwrap().to_owned(), ..*client }
}

#[test]
fn a_session_and_its_downloads_hold_at_every_service_until_its_logout() {
    let rig = ApiRig::closed(1);
    rig.ok("s3 create main --port none --user anna --bucket photos");
    let tenant = rig.with_key("tenant --all-images");
    let early = log_in(&tenant);
    let other = rig.another_service();
    let elsewhere = |client: &Client| Client { address: other.address, ..client.clone() };
    elsewhere(&early).get("images").refuses(401, "denied", "another service");

    let log = rig.json("log");
    let session = log_in(&tenant);
    assert_eq!(elsewhere(&session).get("session").ok()["role"], "user");
    let records = rig.ok("meta get /api-tickets/");
    assert!(!records.is_empty() && !records.contains(&tenant.key) && !records.contains(&session.key));

    elsewhere(&session).send("POST", "s3/object-put?bucket=photos&key=a", &[], b"data").ok();
    let ticket = session.post("download/ticket", json!({"bucket": "photos", "key": "a"})).ok();
    let url = format!("/{}", ticket["url"].as_str().unwrap());
    assert_eq!(elsewhere(&rig.client("")).get(&url).body, b"data");
    let as_login = json!({"token": url.split_once('?').unwrap().1});
    elsewhere(&session).post("session/login", as_login).refuses(401, "denied", "");

    elsewhere(&session).post("session/logout", json!({})).ok();
    elsewhere(&session).get("session").refuses(401, "denied", "has ended");
    wait_until("the logout to reach the first service", || session.get("session").status == 401);
    assert_eq!(rig.json("log"), log);

    let orphan = log_in(&elsewhere(&tenant));
    drop(other);
    let task =
        rig.client(&orphan.key).post("image/create?wait=60&as_task=true", json!({"name": "a", "size": 4096}));
    assert_eq!((task.status, &task.json()["result"]["name"]), (202, &json!("a")));
}

#[test]
fn a_proxy_keeps_its_credentials_and_checks_the_health_without_any() {
    let rig = ApiRig::closed(1);
    let proxy = rig.client("");
    let basic = "Authorization: Basic YW5uYTpzZWNyZXQ=";
    let own = format!("Drystone-Authorization: Bearer {}", log_in(&rig.admin()).key);
    proxy.send("GET", "status", &[basic, &own], &[]).ok();
    proxy.send("GET", "status", &[basic], &[]).refuses(401, "denied", "has no key");

    assert_eq!(proxy.send("GET", "/healthz", &["Host: backend"], &[]).body, b"ok\n");
    for path in ["/", "/healthz", "openapi.json"] {
        let answer = proxy.send("PUT", path, &[], &[]);
        assert!(answer.status == 405 && answer.head.contains("allow: get, head"), "{}", answer.head);
    }
}

#[test]
fn a_repeated_request_takes_effect_once_at_all_services() {
    let rig = ApiRig::closed(1);
    rig.ok("image create a --pool p --size 1M");
    rig.ok("snap create a@s");
    let tenant = rig.with_key("tenant --all-images");
    let admin = rig.admin();
    let other = rig.another_service();
    let elsewhere = |client: &Client| Client { address: other.address, ..client.clone() };
    let send = |client: &Client, route: &str, body: &serde_json::Value| {
        let header = format!("Idempotency-Key: {route}");
        client.send("POST", &format!("{route}?wait=60"), &[&header], body.to_string().as_bytes())
    };

    let requests = [
        (&tenant, "snap/rollback", json!({"snapshot": "a@s"})),
        (&tenant, "image/resize", json!({"name": "a", "size": "+1M"})),
        (&admin, "cluster/token", json!({})),
    ];
    let answers = requests.each_ref().map(|(client, route, body)| send(client, route, body).ok());
    let log = rig.json("log");
    for ((client, route, body), answer) in requests.iter().zip(&answers) {
        assert_eq!(send(&elsewhere(client), route, body).ok(), *answer);
    }
    assert!(rig.json("log") == log && !log.to_string().contains("api-requests"), "{log}");
    assert!(!rig.ok("meta get /api-requests/").contains(answers[2]["token"].as_str().unwrap()));

    // Different requests all count, whether a node or the service plans them.
    let grow = |client: Client| client.post("image/resize?wait=60", requests[1].2.clone()).ok();
    std::thread::scope(|scope| {
        for client in [tenant.clone(), elsewhere(&tenant), admin.clone(), elsewhere(&admin)] {
            scope.spawn(move || grow(client));
        }
    });
    assert_eq!(grow(admin.clone())["disk_bytes"], 7 << 20);
}
