//! What the API costs with 10,000 images and 100 nodes.
//!
//! Three nodes are real. The others are records in the metadata, with leases, disks, placement groups and reports that change.
//! Their addresses are those of the real nodes, which answer in their place. They hold no data, so `usage` is asked only of the
//! real pool, and `explain full` not at all.
//!
//! | variable | |
//! |---|---|
//! | `DRYSTONE_SCALE_PROGRAM` | another `drystone` |
//! | `DRYSTONE_SCALE_API` | the service's address |
//! | `DRYSTONE_SCALE_KEEP_SECONDS` | measure nothing, and leave the cluster up for this long |

use crate::variable;
use admin_cluster::cluster::Cluster;
use meta::txn::put;
use placement::{Image, NextId, Node, PgRecord, key, layers, layout};
use serde_json::{Map, Value, json};
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch, wall_ms};
use support_os::procfs::{cpu_time, resident_bytes};
use testbed_rig::Service;
use testbed_system::many_images::commit;
use testbed_system::{TestCluster, wait_until};
use wire::control::{MetaRequest, Write};
use wire::{DiskUuid, ImageId, NodeId, SessionId, SliceId};

const IMAGES: u64 = 10_000;
/// The nodes that are only records.
const RECORDED: std::ops::RangeInclusive<u64> = 4..=100;
const DISKS: u64 = 4;
const SLICES: u64 = 2;
const SLICE_BYTES: u64 = 2 << 40;
const PGS: usize = 4096;
/// How often each of them reports.
const REPORT_EVERY: Duration = Duration::from_secs(5);
const PAGES: u32 = 10;
/// What a page with its overview open asks for, and every how many seconds.
const POLLS: [(&str, u64); 7] = [
    ("status", 1),
    ("session", 2),
    ("rates/history", 2),
    ("rates/images?limit=8", 2),
    ("tasks?limit=5", 2),
    ("settings", 30),
    ("capacity/history", 30),
];
/// How long each state's CPU time is measured.
const PHASE: Duration = Duration::from_secs(20);

fn session(node: u64) -> SessionId {
    SessionId(0x5ca1e000 + node)
}

fn slices(node: u64, disk: u64) -> impl Iterator<Item = SliceId> {
    (0..SLICES).map(move |slice| SliceId(node << 16 | disk << 8 | slice))
}

fn leased(node: u64, key: String, value: &Value) -> Write {
    Write::Put { key, value: value.to_string(), lease: Some(session(node).0) }
}

fn keep_lease(admin: &mut Cluster, node: u64) {
    admin.attempt(MetaRequest::LeaseKeep { lease: session(node).0, ttl_ms: 600_000 }).unwrap();
}

fn add_node(admin: &mut Cluster, node: u64, like: &Node) {
    let (id, mut writes, mut disks) = (NodeId(node), Vec::new(), Vec::new());
    for disk in 0..DISKS {
        let uuid = DiskUuid((node << 8 | disk).into());
        let own = Vec::from_iter(
            slices(node, disk).map(|id| json!({"id": id, "core": 0, "size_bytes": SLICE_BYTES})),
        );
        disks.push(json!({"uuid": uuid, "path": format!("/dev/nvme{disk}n1"), "slices": own}));
        let marks = Vec::from_iter(slices(node, disk).map(|id| json!({"slice": id, "generation": 1})));
        writes.push(
            put(key::disk(uuid), &json!({"node": id, "process": session(node), "slices": marks})).unwrap(),
        );
        writes.push(put(layout::disk_key(uuid), &json!({"class": "recorded"})).unwrap());
    }
    let disks = serde_json::from_value(disks.into()).unwrap();
    writes.extend([
        put(key::node(id), &Node { id, host: format!("host{node}"), disks, ..like.clone() }).unwrap(),
        put(layout::node_key(id), &json!({"rack": format!("rack{}", node % 10)})).unwrap(),
        leased(node, key::live(id), &json!({"session": session(node), "features": ["backup_jobs"]})),
        leased(node, format!("{}{node:010}", layers::SEEN), &json!({"revision": 1u64 << 60})),
    ]);
    keep_lease(admin, node);
    commit(admin, writes);
}

/// The placement groups that each recorded node leads, as it reports them.
fn led(admin: &mut Cluster) -> Vec<Map<String, Value>> {
    let mut led = vec![Map::new(); *RECORDED.end() as usize + 1];
    for (pg, record) in admin.by_pg::<PgRecord>(key::PGS, key::parse_pg).unwrap() {
        if let Some(node) = record.primary.map(|slice| slice.0 >> 16).filter(|node| RECORDED.contains(node)) {
            let stat = json!({"state": "active+clean", "epoch": record.epoch, "objects": 400_000, "bytes": 50u64 << 30, "missing": 0});
            led[node as usize].insert(pg.to_string(), stat);
        }
    }
    led
}

fn report(admin: &mut Cluster, node: u64, pgs: &Map<String, Value>) {
    let used = SLICE_BYTES / 100 * (30 + node % 15) + wall_ms() % (1 << 30);
    let stat = json!({"size_bytes": SLICE_BYTES, "used_bytes": used, "objects": used >> 17, "state": "open"});
    let own = (0..DISKS).flat_map(|disk| slices(node, disk));
    let slices = Map::from_iter(own.map(|slice| (slice.to_string(), stat.clone())));
    let stats = json!({"pgs": pgs, "slices": slices, "wall_ms": wall_ms()});
    commit(admin, vec![leased(node, key::stats(NodeId(node)), &stats)]);
}

/// Has all recorded nodes report in turn, for this long.
fn live(admin: &mut Cluster, led: &[Map<String, Value>], every: Duration, time: Duration) {
    let end = Deadline::after(time);
    for node in RECORDED.cycle().take_while(|_| !end.passed()) {
        let next = Deadline::after(every / RECORDED.count() as u32);
        keep_lease(admin, node);
        report(admin, node, &led[node as usize]);
        admin.pause(next.remaining()).unwrap();
    }
}

fn add_images(admin: &mut Cluster, like: &Image) {
    let next: NextId = admin.value(key::NEXT_ID).unwrap().unwrap();
    let ids = next.image.0..next.image.0 + IMAGES;
    let mut writes = vec![put(key::NEXT_ID.into(), &NextId { image: ImageId(ids.end), ..next }).unwrap()];
    for id in ids.map(ImageId) {
        let image =
            Image { id, name: format!("vm-{:05}", id.0), size_bytes: (1 + id.0 % 40) << 30, ..like.clone() };
        writes
            .extend([put(key::image(id), &image).unwrap(), put(key::image_name(&image.name), &id).unwrap()]);
    }
    commit(admin, writes);
}

#[allow(clippy::disallowed_methods, reason = "HTTP")]
fn get(api: SocketAddr, route: &str) -> std::io::Result<String> {
    let stream = std::net::TcpStream::connect(api)?;
    stream.set_read_timeout(Some(testbed_system::LIMIT))?;
    admin_cluster::scrape::page_from_stream(stream, "localhost", &format!("/api/v1/{route}"))
}

/// Every route that needs no file system, store or task, and what the page makes of the largest listing.
fn routes(api: SocketAddr) -> Vec<String> {
    let document: Value = serde_json::from_str(&get(api, "openapi.json").unwrap()).unwrap();
    let reads =
        document["paths"].as_object().unwrap().iter().filter(|(_, methods)| methods.get("get").is_some());
    let asked =
        reads.filter_map(|(path, _)| match path.trim_start_matches("/api/v1").trim_start_matches('/') {
            route @ ("image" | "image/family") => Some(format!("{route}?name=i")),
            "explain" => Some("explain?subject=pg".to_owned()),
            "usage" => Some("usage?pool=p".to_owned()),
            "file-system" | "quotas" | "locks" => None,
            "buckets" | "bucket" | "access-keys" | "objects" | "download" => None,
            route => (!route.contains('{')).then(|| route.to_owned()),
        });
    asked
        .chain(["images?search=vm-099", "images?sort=-disk_bytes", "explain?subject=slow"].map(str::to_owned))
        .collect()
}

fn poll_as_a_page(api: SocketAddr, end: Deadline) {
    let mut since = String::new();
    for second in (0..).take_while(|_| !end.passed()) {
        let next = Deadline::after(Duration::from_secs(1));
        for (route, _) in POLLS.iter().filter(|(_, every)| second % every == 0) {
            let is_history = *route == "rates/history";
            match get(api, &format!("{route}{}", if is_history { &since } else { "" })) {
                Ok(text) if is_history => {
                    since = format!(
                        "?since={}",
                        serde_json::from_str::<Value>(&text).unwrap()["next"].as_str().unwrap()
                    );
                }
                Ok(_) => {}
                Err(error) => println!("a page's poll has failed: {error}"),
            }
        }
        std::thread::park_timeout(next.remaining());
    }
}

/// The CPU seconds so far of a node's data cores, which serve the clients.
fn data_seconds(pid: &u32) -> f64 {
    let threads =
        std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().map(|thread| thread.unwrap().path());
    let seconds = |thread: std::path::PathBuf| {
        let read = |name| std::fs::read_to_string(thread.join(name)).ok();
        read("comm").filter(|name| name.starts_with("data"))?;
        Some(read("schedstat")?.split(' ').next()?.parse::<f64>().ok()? / 1e9)
    };
    threads.filter_map(seconds).sum()
}

#[test]
fn ten_thousand_images_and_a_hundred_nodes() {
    let program = variable("PROGRAM").unwrap_or_else(testbed_system::binary);
    let mut cluster = TestCluster::prepared_as(program.clone(), 3, &[]);
    cluster.fleet.start_all().unwrap();
    let command = |line: &str| {
        let mut command = Command::new(&program);
        command.args(line.split(' ')).env("DRYSTONE_CLUSTER", cluster.fleet.cluster_flag());
        command.stdin(std::process::Stdio::null());
        command
    };
    let run = |line: &str| assert!(command(line).status().unwrap().success(), "{line}");
    let mut admin = cluster.admin();
    let real: Vec<Node> = admin.list(key::NODES).unwrap();
    for disk in real.iter().flat_map(|node| &node.disks) {
        commit(&mut admin, vec![put(layout::disk_key(disk.uuid), &json!({"class": "real"})).unwrap()]);
    }
    run("pool create p --copies 3 --pgs 8 --class real");
    run("image create i --pool p --size 1G");
    RECORDED.for_each(|node| add_node(&mut admin, node, &real[node as usize % real.len()]));
    run(&format!("pool create large --copies 3 --pgs {PGS} --class recorded"));
    run("image create first --pool large --size 1G");
    let first = admin.image("first").unwrap();
    add_images(&mut admin, &first);
    wait_until("all placement groups have primaries", || {
        led(&mut admin).iter().map(Map::len).sum::<usize>() == PGS
    });
    let led = led(&mut admin);
    RECORDED.for_each(|node| report(&mut admin, node, &led[node as usize]));

    let api = variable("API").unwrap_or_else(|| support_os::ports::free_ports(1).unwrap()[0]);
    let serve = || {
        let mut command = command(&format!("serve --nfs none --portmap none --api {api} --listen"));
        command.arg(SocketAddr::new(api.ip(), 0).to_string());
        let service = Service::start(command).unwrap();
        wait_until("the service answers", || get(api, "rates").is_ok());
        service
    };
    if let Some(seconds) = variable("KEEP_SECONDS") {
        let _service = serve();
        println!("ready: http://{api}/ DRYSTONE_CLUSTER={}", cluster.fleet.cluster_flag());
        return live(&mut admin, &led, 6 * REPORT_EVERY, Duration::from_secs(seconds));
    }

    let nodes = Vec::from_iter((0..real.len()).map(|node| cluster.fleet.pid(node).unwrap()));
    let mut phase = |what: &str, service: Option<&Service>| {
        let used =
            |pids: &[u32]| pids.iter().map(|pid| cpu_time(*pid).unwrap().own.as_secs_f64()).sum::<f64>();
        let service = Vec::from_iter(service.map(|service| service.child.id()));
        let data = || nodes.iter().map(data_seconds).sum::<f64>();
        let (watch, before) = (Stopwatch::start(), [used(&nodes), used(&service), data()]);
        live(&mut admin, &led, REPORT_EVERY, PHASE);
        let ms = |now: f64, before: f64| (now - before) * 1000.0 / watch.elapsed().as_secs_f64();
        let (nodes, own, data) =
            (ms(used(&nodes), before[0]), ms(used(&service), before[1]), ms(data(), before[2]));
        let memory: u64 = service.iter().map(|pid| resident_bytes(*pid).unwrap() >> 20).sum();
        println!(
            "{what:<12} CPU ms/s: the three nodes {nodes:5.1}, their data cores {data:5.1}, the service {own:5.1}; its memory {memory} MiB"
        );
    };
    phase("no service", None);
    let service = serve();
    phase("no page", Some(&service));
    let mut failed = Vec::new();
    for route in routes(api) {
        let used = || cpu_time(service.child.id()).unwrap().own;
        let (watch, before) = (Stopwatch::start(), used());
        let bytes = get(api, &route)
            .map_err(|error| failed.push(format!("{route}: {error}")))
            .map_or(0, |text| text.len());
        let (ms, cpu_ms) = (watch.elapsed().as_millis(), (used() - before).as_millis());
        println!("{route:<28} {ms:5} ms, {cpu_ms:5} of them the service's CPU {bytes:8} bytes");
    }
    std::thread::scope(|scope| {
        let end = Deadline::after(PHASE + Duration::from_secs(2));
        for _ in 0..PAGES {
            scope.spawn(move || poll_as_a_page(api, end));
            std::thread::park_timeout(Duration::from_secs(2) / PAGES);
        }
        phase("ten pages", Some(&service));
    });
    assert!(failed.is_empty(), "{failed:#?}");
}
