//! From a configuration to the plans of a node's cores.

use super::late::LatePlan;
use super::memo::Memo;
use super::memory::Memory;
use super::metrics::{DataCollector, LoopCollector};
use super::missing::MissingDisk;
use super::region;
use super::startup_disks::StartupDisks;
use crate::Error;
use crate::check::{self, network};
use crate::config::{NodeConfig, Poll, ZeroCopy, host_allows_locking};
use crate::disks::{self, OwnDisk};
use crate::layout::{CoreSettings, Drive, Layout, Processors};
use crate::secrets::SecretFile;
use admin_cluster::error::at;
use admin_reports::links;
use consensus::bounds::{REGION_BYTES_DEFAULT, REGION_BYTES_SMALL};
use engine::metrics::CoreMetrics;
use engine::{DataCore, DataCoreConfig, Planted, SliceConfig};
use engine_control::Thresholds;
use engine_control::{
    ControlConfig, ControlCore, ControlStatus, DiskLabel, LinksPage, MetaRegion, StartupCause,
    StartupProblem, Voter,
};
use engine_store::StoreOptions;
use net_rdma::Plan;
use net_tcp::TcpTransport;
use placement::files::Network;
use placement::{Disk, Slice};
use prometheus::Registry;
use reactor::DiskIndex;
use reactor::backend::{
    Backend, CoreOptions, CorePlan, CoreStats, Cpu, DiskFile, LateDisks, Polling, Transport,
};
use std::fs::OpenOptions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use support_os::in_place::make_sparse;
use support_os::paths::write_durably;
use support_os::procfs;
use wire::access::Keyring;
use wire::{CONTROL_CORE, CoreId, SliceId};

/// Buffers of the control core: connections of tools and nodes with messages of up to 1 MiB.
const CONTROL_BUFFER_BYTES: usize = 32 << 20;
/// What glommio locks for each core's executor, which counts against the same limit as our buffers.
const EXECUTOR_LOCKED_BYTES: u64 = 512 << 10;
/// What a ring itself may lock.
const RING_LOCKED_BYTES: u64 = 256 << 10;

/// A node that is ready to be launched.
pub struct Assembled {
    /// Its cores.
    pub plans: Vec<CorePlan>,
    /// What becomes of it.
    pub status: Arc<ControlStatus>,
    /// How it takes further disks.
    pub late: LatePlan,
    /// The disks that it starts with.
    pub disks: Vec<OwnDisk>,
    /// Disks of the configuration that are not there, or do not answer.
    pub missing: Vec<MissingDisk>,
    /// Its budget of memory.
    pub memory: Memory,
    /// Its file of secrets.
    pub secrets: SecretFile,
}

/// Opens and checks everything that a node needs and plans its cores.
pub fn assemble(config: &NodeConfig) -> Result<Assembled, Error> {
    let failed = |why: String| Error::cannot_run(config.id, why);
    let backend = check::kernel(config)?;
    let memo = Memo::of(config).read();
    let status = Arc::new(ControlStatus::default());
    let StartupDisks { disks, drives, mut problems, missing } =
        StartupDisks::open(config, memo.is_some(), &status)?;
    let cluster_network = own_cluster_network(config, &mut problems);
    let labels: Vec<DiskLabel> = disks.iter().filter_map(label_of).collect();
    let remembered = labels.iter().chain(&memo).flat_map(|known| &known.voters).map(|voter| voter.node);
    let is_only_voter =
        config.voters.iter().map(|voter| voter.node).chain(remembered).all(|node| node == config.id);
    let (meta, lack) = region::open(config, is_only_voter)?;

    let slices: usize = drives.iter().map(|drive| drive.slices).sum();
    let mut layout = plan_layout(config, &drives, missing.len());
    let cores = layout.core_count();
    check::cpus(config.cpus.iter().flatten().copied().take(cores.into()))?;
    let config = &NodeConfig { data: check::data_address(config, cores), cluster_network, ..config.clone() };
    let hands = slices_by_core(&disks, &layout.deal(&drives), cores);
    let cpus: Vec<Cpu> = layout.cores().iter().map(|core| core.cpu).collect();
    let polling = match config.poll {
        Poll::Auto if backend == Backend::IoUring => Polling::Auto,
        Poll::Auto | Poll::Never => Polling::Never,
    };
    let rings = match disks::files(&disks).iter().any(|file| file.is_polled(polling)) {
        true => 2,
        false => 1,
    };
    let lock_limit = if procfs::locks_without_limit() { None } else { host_allows_locking() };
    let registered =
        if backend == Backend::IoUring { registered_bytes(config, lock_limit, cores, rings) } else { 0 };
    let locked = locked_besides_buffers(cores, rings) + u64::from(cores) * rings * registered as u64;
    let lockable_per_core = lock_limit.map(|limit| limit.saturating_sub(locked) / u64::from(cores.max(1)));
    let zero_copy = match backend {
        Backend::IoUring => zero_copy(config.zero_copy, config.buffer_bytes, lockable_per_core),
        Backend::Epoll => Default::default(),
    };
    tracing::info!(
        node = %config.id, cores, slices, ?cpus, registered_bytes_per_core = registered, "node starts"
    );

    let memory = Memory::new(config, cores);
    let registry = Registry::new();
    let secrets = SecretFile::open(&config.data_dir, config.cluster, &status)?;
    // Without this a node that has lost its directory would let anybody read its disks.
    if secrets.known.is_none() && status.get().catalogue.is_some_and(|catalogue| catalogue.is_closed()) {
        return Err(failed(engine_control::ControlError::NoSecret.to_string()));
    }
    let keyring = Arc::new(Keyring::of(secrets.known.as_ref()));
    let mut plans = Vec::new();
    let mut loops = Vec::new();
    let mut data = Vec::new();
    let files = disks::files(&disks);
    let late = LatePlan {
        disks: LateDisks::behind(files.len()),
        cluster: config.cluster,
        node: config.id,
        layout: Arc::new(Mutex::new(layout)),
        status: status.clone(),
        opened: Default::default(),
    };
    for (index, (hand, cpu)) in hands.iter().zip(cpus).enumerate() {
        let core = CoreId(index as u16);
        let stats = Arc::<CoreStats>::default();
        loops.push((core, stats.clone()));
        let ids: Vec<SliceId> = hand.iter().map(|slice| slice.geometry.slice).collect();
        let metrics = Arc::new(CoreMetrics::new(&ids));
        data.push((core, metrics.clone()));
        let options = CoreOptions {
            disks: files.clone(),
            late_disks: late.disks.clone(),
            disk_timeout: Duration::from_secs(u64::from(config.disk_timeout)),
            arena_bytes: config.buffer_bytes as usize,
            registered_bytes_max: registered,
            polling,
            spin: Duration::from_micros(u64::from(config.spin_us)),
            backend: Some(backend),
            stats,
            ..CoreOptions::default()
        };
        let scrub_rate = config.scrub_rate.per_core(hands.len() as u64);
        let service = data_config(config, core, hand.clone(), metrics, scrub_rate, &memory, keyring.clone());
        let network = network(config);
        plans.push(CorePlan {
            core,
            cpu,
            options,
            transport: Box::new(move || data_transport(&network, zero_copy)),
            service: Box::new(move || Box::new(DataCore::new(service))),
        });
    }
    let stats = Arc::<CoreStats>::default();
    loops.push((CONTROL_CORE, stats.clone()));
    let linked = loops.clone();
    let collector = LoopCollector::new(loops).map_err(|error| failed(error.to_string()))?;
    registry.register(Box::new(collector)).map_err(|error| failed(error.to_string()))?;
    let collector = DataCollector::new(data).map_err(|error| failed(error.to_string()))?;
    registry.register(Box::new(collector)).map_err(|error| failed(error.to_string()))?;

    let mut control = control_config(config, &disks, &hands, meta.as_deref(), registry, status.clone());
    control.last_voters.extend(memo.iter().flat_map(|memo| &memo.voters));
    // Disks that were prepared again may be meant for a new cluster: the directory does not bind them to the old one.
    control.disk_labels.extend(memo.filter(|_| disks.is_empty()));
    control.metrics_token = config.metrics_token()?;
    control.lease_ttl_ms = support_os::overrides::lease_ttl_ms()?.unwrap_or(control.lease_ttl_ms);
    if support_os::overrides::has_small_thresholds() {
        control.thresholds = Thresholds::SMALL;
    }
    control.lacks_io_uring = backend == Backend::Epoll;
    control.problems = problems;
    control.problems.extend(lack.map(|what| StartupProblem { disk: None, what, cause: StartupCause::Other }));
    control.links = Some(LinksPage::new(move || links::render_page(&linked)));
    plans.push(control_core(control, meta, stats, config.spin_us, backend));
    Ok(Assembled { plans, status, late, disks, missing, memory, secrets })
}

/// Disks that may still come count as much as the others.
fn plan_layout(config: &NodeConfig, present: &[Drive], missing: usize) -> Layout {
    let models = if present.is_empty() { &[Drive::UNKNOWN] } else { present };
    let expected: Vec<Drive> = models.iter().copied().cycle().take(present.len() + missing).collect();

    let settings = CoreSettings { cores: config.cores, cpus: config.cpus.as_deref() };
    Layout::plan(settings, &Processors::of_this_process(), &expected)
}

/// `owners` has the core of each slice, by disk.
fn slices_by_core(disks: &[OwnDisk], owners: &[Vec<u16>], cores: u16) -> Vec<Vec<SliceConfig>> {
    let mut hands = vec![Vec::new(); cores.into()];
    for (index, (disk, owners)) in disks.iter().zip(owners).enumerate() {
        for (entry, core) in disk.superblock.slices.iter().zip(owners) {
            let geometry = disk.superblock.geometry(entry, disks::ssd_index(disks, index));
            hands[usize::from(*core)].push(SliceConfig { disk: DiskIndex(index as u16), geometry });
        }
    }
    hands
}

/// The core that owns a slice.
fn owner(hands: &[Vec<SliceConfig>], slice: SliceId) -> u16 {
    let at = hands.iter().position(|hand| hand.iter().any(|own| own.geometry.slice == slice));
    at.and_then(|at| u16::try_from(at).ok()).unwrap_or(0)
}

/// The cluster network with this host's address in it. A dead card must not take the node's copies and its vote with it, so a host
/// without such an address serves by the public network, and says so.
fn own_cluster_network(config: &NodeConfig, problems: &mut Vec<StartupProblem>) -> Option<Network> {
    crate::cluster_network::find(config).unwrap_or_else(|error| {
        let what = format!("{error}. It replicates over the public network until it is restarted");
        tracing::warn!("{what}");
        problems.push(StartupProblem { disk: None, what, cause: StartupCause::Other });
        None
    })
}

fn data_config(
    config: &NodeConfig,
    core: CoreId,
    slices: Vec<SliceConfig>,
    metrics: Arc<CoreMetrics>,
    scrub_rate: engine::ScrubRate,
    memory: &Memory,
    keyring: Arc<Keyring>,
) -> DataCoreConfig {
    let listen = config.data_addresses(config.data.port()).nth(core.0.into()).unwrap_or(config.data);

    DataCoreConfig {
        cluster: config.cluster,
        node: config.id,
        listen,
        cluster_listen: config.cluster_network.map(|own| SocketAddr::new(own.address, listen.port())),
        slices,
        metrics,
        store: StoreOptions {
            cluster: Some(config.cluster),
            discard: config.discard,
            defrag: config.defrag,
            spare_catalog: true,
            ..StoreOptions::default()
        },
        memory: Some(memory.budget.clone()),
        scrub_rate,
        disk_timeout_s: config.disk_timeout,
        disk_probe_s: config.disk_probe,
        tombstones_s: engine::TOMBSTONES_S,
        window_objects: engine::WINDOW_OBJECTS,
        keyring,
        planted: Planted::default(),
    }
}

/// A data core's transport. That the device is there was checked when the node started.
fn data_transport(plan: &Plan, zero_copy: net_tcp::ZeroCopy) -> Box<dyn Transport> {
    let tcp = || TcpTransport::boxed_with(zero_copy);
    plan.transport(tcp, || TcpTransport::beneath_with(zero_copy)).unwrap_or_else(|error| {
        tracing::error!(%error, "RDMA cannot be used; this core uses TCP");
        tcp()
    })
}

fn control_config(
    config: &NodeConfig,
    disks: &[OwnDisk],
    hands: &[Vec<SliceConfig>],
    meta: Option<&DiskFile>,
    registry: Registry,
    status: Arc<ControlStatus>,
) -> ControlConfig {
    let published = |disk: &OwnDisk| Disk {
        uuid: disk.superblock.disk,
        path: disk.file.path().display().to_string(),
        slices: disk
            .superblock
            .slices
            .iter()
            .map(|entry| Slice { id: entry.slice, core: owner(hands, entry.slice), size_bytes: entry.len })
            .collect(),
    };
    ControlConfig {
        node: config.id,
        host: config.host.clone(),
        cluster: config.cluster,
        control_listen: config.control,
        advertise: config.control.ip(),
        cluster_network: config.cluster_network,
        http_listen: Some(config.http),
        metrics_token: None,
        lacks_io_uring: false,
        links: None,
        voters: config.voters.iter().map(|v| Voter { node: v.node, addr: v.address }).collect(),
        meta: meta.map(|meta| MetaRegion {
            disk: DiskIndex(0),
            offset: 0,
            len: meta.info().size_bytes,
            assumed_len: config.meta_bytes.unwrap_or(REGION_BYTES_SMALL),
        }),
        data_cores: hands.len() as u16,
        disks: disks.iter().map(published).collect(),
        last_voters: Vec::new(),
        disk_labels: disks.iter().filter_map(label_of).collect(),
        problems: Vec::new(),
        session: None,
        lease_ttl_ms: engine_control::LEASE_TTL_MS,
        lease_renew_ms: engine_control::LEASE_RENEW_MS,
        judges_slowness: !support_os::overrides::shares_processors(),
        thresholds: Thresholds::DEFAULT,
        registry,
        status,
        version: env!("CARGO_PKG_VERSION").to_string(),
        planted: Default::default(),
        meta_planted: Default::default(),
    }
}

/// What a disk remembers of its metadata.
fn label_of(disk: &OwnDisk) -> Option<DiskLabel> {
    let known = disk.superblock.belongs.as_ref()?;
    let voters = known.voters.iter().map(|(node, addr)| Voter { node: *node, addr: *addr }).collect();
    Some(DiskLabel { disk: disk.superblock.disk, group: known.group, revision: known.revision, voters })
}

fn control_core(
    config: ControlConfig,
    meta: Option<Arc<DiskFile>>,
    stats: Arc<CoreStats>,
    spin_us: u32,
    backend: Backend,
) -> CorePlan {
    let options = CoreOptions {
        disks: meta.into_iter().collect(),
        arena_bytes: CONTROL_BUFFER_BYTES,
        // Metadata writes are few: the locked memory is better spent on data.
        registered_bytes_max: 0,
        spin: Duration::from_micros(u64::from(spin_us)),
        backend: Some(backend),
        stats,
        ..CoreOptions::default()
    };
    CorePlan {
        core: CONTROL_CORE,
        cpu: Cpu::Floating,
        options,
        transport: Box::new(TcpTransport::boxed),
        service: Box::new(move || Box::new(ControlCore::new(config))),
    }
}

/// Only its owner reads the metadata region: each new secret of the cluster passes through it.
const META_MODE: u32 = 0o600;

/// A region of the default size is made only where so many times its size is free.
const META_ROOM_FACTOR: u64 = 8;
/// The `statfs` types of tmpfs and ramfs, where a region would take memory.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

fn meta_bytes_on(file_system_type: u32, free_bytes: u64) -> u64 {
    let is_scarce =
        IN_MEMORY.contains(&file_system_type) || free_bytes < META_ROOM_FACTOR * REGION_BYTES_DEFAULT;
    if is_scarce { REGION_BYTES_SMALL } else { REGION_BYTES_DEFAULT }
}

/// The size of a new metadata region in this directory, unless one is set.
fn default_meta_bytes(dir: &Path) -> Result<u64, Error> {
    let found = rustix::fs::statfs(dir).map_err(|error| at("examine", dir)(error.into()))?;
    let bytes = meta_bytes_on(found.f_type as u32, found.f_bavail.saturating_mul(found.f_bsize as u64));
    if bytes < REGION_BYTES_DEFAULT {
        tracing::info!(
            dir = %dir.display(), bytes,
            "this file system has little room, so the metadata region is small: node.meta_bytes chooses another size"
        );
    }
    Ok(bytes)
}

/// The metadata region: a file in the node's directory, made with its full size when the node first
/// starts, and locked like a disk. A node that does not vote has one, too, without contents: it may become a voter.
pub fn meta_file(config: &NodeConfig) -> Result<Arc<DiskFile>, Error> {
    let dir = &config.data_dir;
    std::fs::create_dir_all(dir).map_err(at("make directory", dir))?;
    let path = dir.join("meta");
    if !path.exists() {
        let bytes = match config.meta_bytes {
            Some(bytes) => bytes,
            None => default_meta_bytes(dir)?,
        };

        // A file under this name always has its full size.
        write_durably(&path, &[], META_MODE, |file| make_sparse(file, bytes))
            .and_then(|()| sync_names(dir))
            .map_err(at("make", &path))?;
    }
    let file = DiskFile::open(&path)?;
    if path
        .metadata()
        .is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o777 & !META_MODE != 0)
        && let Err(error) = std::fs::set_permissions(&path, PermissionsExt::from_mode(META_MODE))
    {
        tracing::warn!(path = %path.display(), %error, "other users can read the metadata region: chmod 600");
    }
    if let Some(configured) = config.meta_bytes.filter(|bytes| *bytes != file.info().size_bytes) {
        tracing::warn!(
            path = %path.display(),
            has = file.info().size_bytes,
            configured,
            "the metadata region keeps the size it was made with"
        );
    }
    Ok(file)
}

/// Makes the names on the way to a new file durable: without them a power cut takes the file, whatever was written to it.
fn sync_names(dir: &Path) -> std::io::Result<()> {
    let open = |dir: &Path| OpenOptions::new().read(true).open(dir);

    // A directory that this user may not read was there before.
    let above = dir.canonicalize()?;
    above.ancestors().skip(1).filter_map(|dir| open(dir).ok()).try_for_each(|dir| dir.sync_all())
}

/// Locked memory of a node with this many data cores, its buffers apart.
pub fn locked_besides_buffers(cores: u16, rings: u64) -> u64 {
    (u64::from(cores) + 1) * (EXECUTOR_LOCKED_BYTES + rings * RING_LOCKED_BYTES)
}

/// At most this much of a data core's buffers is registered. It is resident from the start, used or not, and buffers are
/// given out from there first: what lies beyond is for bursts of large operations.
const REGISTERED_BYTES_MAX: u64 = 16 << 20;

/// How much of each data core's buffers to register: all of that where the memlock limit allows, else nothing. All
/// processes of a user share the limit: what a node took of a low one would be missing where other nodes, tools and
/// clients make their rings, and without a ring they cannot run at all. The ring says so in the log when others have
/// taken what this one counts on.
///
/// A core that polls has two rings, and the kernel counts what is registered for each.
fn registered_bytes(config: &NodeConfig, limit: Option<u64>, cores: u16, rings: u64) -> usize {
    let wanted = config.buffer_bytes.min(REGISTERED_BYTES_MAX);
    let Some(limit) = limit else { return wanted as usize };
    let share =
        limit.saturating_sub(locked_besides_buffers(cores, rings)) / (u64::from(cores.max(1)) * rings);
    let fits = share >= wanted;
    if !fits {
        tracing::info!(
            limit_bytes = limit,
            wanted_bytes_per_core = wanted,
            "the memlock limit is too low to register buffers: they work without, a little slower \
             (LimitMEMLOCK= in systemd, or ulimit -l)"
        );
    }
    if fits { wanted as usize } else { 0 }
}

/// Zero-copy sends may hold one in so many of a data core's buffers.
const ZERO_COPY_BUFFER_PARTS: u64 = 8;

/// What zero-copy sends hold counts as locked memory. So, as with registered buffers, a low limit is left to others.
fn zero_copy(setting: ZeroCopy, buffer_bytes: u64, lockable_bytes: Option<u64>) -> net_tcp::ZeroCopy {
    let wanted = buffer_bytes / ZERO_COPY_BUFFER_PARTS;
    let is_used = match setting {
        ZeroCopy::Auto => lockable_bytes.is_none_or(|lockable| lockable >= wanted),
        ZeroCopy::Never => false,
        ZeroCopy::Always => true,
    };
    net_tcp::ZeroCopy {
        pinned_bytes_max: if is_used { wanted as usize } else { 0 },
        is_forced: setting == ZeroCopy::Always,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_copy_sends_leave_a_low_limit_on_locked_memory_to_others() {
        let pinned = |setting, lockable| zero_copy(setting, 64 << 20, lockable).pinned_bytes_max;
        assert_eq!(pinned(ZeroCopy::Auto, None), 8 << 20);
        assert_eq!(pinned(ZeroCopy::Auto, Some(8 << 20)), 8 << 20);
        assert_eq!(pinned(ZeroCopy::Auto, Some(6 << 20)), 0);
        assert_eq!(pinned(ZeroCopy::Never, None), 0);
    }

    #[test]
    fn a_region_is_small_only_where_room_is_scarce() {
        const EXT4: u32 = 0xef53;
        assert_eq!(meta_bytes_on(EXT4, 8 << 30), 1 << 30);
        assert_eq!(meta_bytes_on(EXT4, 7 << 30), 64 << 20);
        assert_eq!(default_meta_bytes(Path::new("/dev/shm")).unwrap(), 64 << 20);
    }
}
