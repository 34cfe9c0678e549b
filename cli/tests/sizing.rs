//! What a large cluster takes of each bound, by the constants of the code. `docs/internals/scale.md` has the result.

use attach_service::threading::{DEFAULT_THREADS_MAX, UBLK_ARENA_BYTES};
use net_rdma::sizing as rdma;
use node::config::DEFAULT_BUFFER_BYTES;
use node::layout::{CoreSettings, Drive, Layout, LogicalCpu, NumaNode, Processors};
use reactor::backend::open_files::WANTED_LIMIT;
use reactor::{CORE_CONNECTIONS_MAX, ClientPriority};

const USE_MAX_PERCENT: usize = 70;

const HOSTS: usize = 50;
const SOCKETS: usize = 2;
const PHYSICAL_CORES: usize = 64;
const DRIVES: usize = 12;
const RDMA_PORTS: usize = 2;
/// Two for each of a host's 200 virtual machines.
const ATTACHED_DISKS: usize = 400;
const IMAGES: usize = 50_000;
const FILE_SYSTEMS: usize = 1000;

/// What is assumed of the hardware: a card's `max_qp` and `max_mw`, and an eighth of 512 GiB.
const CARD_QUEUE_PAIRS: usize = 1 << 17;
const CARD_WINDOWS: usize = 1 << 24;
const PINNED_MIB_MAX: usize = 64 << 10;
/// An allowance for the rings, eventfds and listeners of a thread.
const THREAD_FILES: usize = 16 + rdma::DESCRIPTORS_MAX;

/// Like threads of one host.
#[derive(Clone, Copy)]
struct Threads {
    count: usize,
    buffer_bytes: usize,
    connections: usize,
}

impl Threads {
    fn open_files(self) -> usize {
        self.count * (self.connections + THREAD_FILES)
    }

    /// The buffers count for each device, as they do against the limit on locked memory.
    fn pinned_bytes(self) -> usize {
        self.count * RDMA_PORTS * rdma::pinned_bytes(self.buffer_bytes, self.connections.div_ceil(RDMA_PORTS))
    }
}

struct Row {
    what: &'static str,
    needed: usize,
    bound: usize,
}

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn open_files_of(unit: &str) -> usize {
    let text = read(&format!("deploy/systemd/{unit}.service"));
    let limit = text.lines().find_map(|line| line.strip_prefix("LimitNOFILE=")).expect(unit);
    WANTED_LIMIT.min(limit.parse().unwrap())
}

fn data_cores_of_a_host() -> usize {
    let socket = |number: usize| Some(NumaNode(number % SOCKETS));
    let cpu =
        |number| (number, LogicalCpu { physical_core: number % PHYSICAL_CORES, numa_node: socket(number) });
    let cpus = 0..2 * PHYSICAL_CORES;
    let processors =
        Processors { online: cpus.clone().map(cpu).collect(), allowed: cpus.collect(), quota: None };

    let drives =
        Vec::from_iter((0..DRIVES).map(|number| Drive { numa_node: socket(number), ..Drive::UNKNOWN }));
    Layout::plan(CoreSettings::default(), &processors, &drives).cores().len()
}

fn rows() -> Vec<Row> {
    let cores = data_cores_of_a_host();
    let of_a_client = HOSTS * cores + 1;
    let clients = |count, buffer_bytes| Threads { count, buffer_bytes, connections: of_a_client };

    let attach = clients(DEFAULT_THREADS_MAX, attach_nbd::limits::ARENA_BYTES);
    let ublk = clients(DEFAULT_THREADS_MAX, UBLK_ARENA_BYTES);
    let s3 = clients(serve::S3_DEFAULT_WORKERS_MAX, serve::S3_BUFFER_BYTES / serve::S3_DEFAULT_WORKERS_MAX);
    let nfs_and_supervisor = clients(2, volume_client::ARENA_BYTES);
    let leaders = clients(FILE_SYSTEMS / HOSTS, volume_client::ARENA_BYTES);
    let client_threads =
        HOSTS * (attach.count + ublk.count + s3.count + nfs_and_supervisor.count + leaders.count);

    // Two cores have a connection for each direction.
    let peers = 2 * (HOSTS - 1) * cores;
    let data = Threads {
        count: cores,
        buffer_bytes: DEFAULT_BUFFER_BYTES.0 as usize,
        connections: peers + client_threads,
    };
    // At worst all ask the same node: also the other nodes, and the main threads of `attach` and `map watch`.
    let control = client_threads + 3 * HOSTS;

    let node_files = data.open_files() + control + THREAD_FILES + DRIVES;
    // Each image has a listening socket, and an attached one a connection, memory, and two eventfds for each queue.
    let attach_files =
        attach.open_files() + IMAGES + ATTACHED_DISKS * (3 + 2 * usize::from(attach_devices::vhost::QUEUES));
    // Each host's NFS gateway has a connection to each leader.
    let serve_files = s3.open_files()
        + nfs_and_supervisor.open_files()
        + leaders.open_files()
        + FILE_SYSTEMS
        + leaders.count * HOSTS;

    let all = [data, attach, ublk, s3, nfs_and_supervisor, leaders];
    let queue_pairs: usize = all.iter().map(|threads| threads.count * threads.connections).sum();
    let pinned_bytes: usize = all.into_iter().map(Threads::pinned_bytes).sum();

    let row = |what, needed, bound| Row { what, needed, bound };
    let before_reserve = |limit| ClientPriority::Data.ceiling(limit);
    vec![
        row("connections of a client thread", of_a_client, CORE_CONNECTIONS_MAX.min(rdma::CONNECTIONS_MAX)),
        row("connections of a data core", data.connections, before_reserve(CORE_CONNECTIONS_MAX)),
        row("connections of a control core", control, engine_control::CONNS_MAX),
        row("open files of a node", node_files, before_reserve(open_files_of("drystone"))),
        row("open files of `attach`", attach_files, open_files_of("drystone-attach")),
        row(
            "open files of `map watch`, without its devices",
            ublk.open_files(),
            open_files_of("drystone-map"),
        ),
        row("open files of `serve`, without its clients", serve_files, open_files_of("drystone-serve")),
        row("queue pairs of a data core", data.connections, rdma::CONNECTIONS_MAX),
        row("queue pairs of a host", queue_pairs, CARD_QUEUE_PAIRS),
        row("memory windows of a host", queue_pairs * usize::from(rdma::WINDOWS), CARD_WINDOWS),
        row("pinned memory of a host, in MiB", pinned_bytes >> 20, PINNED_MIB_MAX),
    ]
}

fn with_commas(number: usize) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", with_commas(thousands), number % 1000),
    }
}

#[test]
fn the_reference_cluster_fits_every_bound_as_the_manual_says() {
    let mut table = String::from("| what | needed | bound | use |\n|---|---|---|---|\n");
    for Row { what, needed, bound } in rows() {
        let percent = (100 * needed).div_ceil(bound);
        assert!(percent <= USE_MAX_PERCENT, "{what}: {needed} of {bound}");
        table += &format!("| {what} | {} | {} | {percent} % |\n", with_commas(needed), with_commas(bound));
    }
    assert!(read("docs/internals/scale.md").contains(&table), "docs/internals/scale.md must have:\n{table}");
}
