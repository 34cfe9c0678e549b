//! The guest's side: the list of tests, and running those that the host asks for.
//!
//! `system` has what every test needs of the machine, `drive` finds drives, `rdma` makes an RDMA device, `cluster`
//! is nodes on drives, `load` a client that writes while something happens to them, `pattern` blocks that say who wrote
//! them, `hostile_peer` and `plain_peer` queue pairs without a transport. The tests themselves: `environment`, `disk`,
//! `serving`, `commands`, `doctor`, `fabric`, `compare` (with `plain`), `hostile` (with `keys` and `offers`), `map`, `database`,
//! `outage` and `figures` (all four with `mapping`), `roce`, `networks`, `scale` (with `crowd`), `vhost`, `udev`, `csi`, `nfs`,
//! `bond`, `encryption`, `power_cut`.

mod bond;
mod cluster;
mod compare;
#[cfg(feature = "rdma")]
mod crowd;
pub mod csi;
mod database;
mod disk;
mod doctor;
mod drive;
mod encryption;
mod environment;
mod fabric;
mod figures;
#[cfg(feature = "rdma")]
mod hostile;
#[cfg(feature = "rdma")]
mod hostile_peer;
#[cfg(feature = "rdma")]
mod keys;
mod load;
mod map;
mod mapping;
mod networks;
mod nfs;
// Built without RDMA, fewer tests talk to a node by themselves.
#[cfg_attr(not(feature = "rdma"), allow(dead_code))]
mod offers;
mod on_demand;
mod outage;
pub mod pattern;
#[cfg(feature = "rdma")]
mod plain;
#[cfg(feature = "rdma")]
mod plain_peer;
mod polling;
mod power_cut;
pub mod rdma;
mod roce;
#[cfg(feature = "rdma")]
mod scale;
mod serving;
mod snapshot;
mod system;
mod ublk_handover;
mod ublk_sharing;
mod udev;
mod vhost;

use crate::error::{GuestError, demand};
use crate::manifest::{EXIT, LOG, Manifest, Phase};
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use support_os::deadline::Stopwatch;

/// A test.
pub struct Test {
    /// Its name: a sentence.
    pub name: &'static str,
    /// What it is about.
    pub about: &'static str,
    /// The boots that run it.
    pub phases: &'static [Phase],
    /// Does it.
    pub run: fn(&Context) -> Result<(), GuestError>,
}

/// What a test is given.
pub struct Context {
    /// What the host says.
    pub manifest: Manifest,
    /// The directory shared with the host.
    pub share: PathBuf,
}

/// The test during which the power is cut: it never ends by itself, and the host says how it went.
pub const UNTIL_THE_CUT: &str = "a_cluster_writes_until_the_power_is_cut";

const ORDINARY: &[Phase] = &[Phase::Tests];
const BOTH_KERNELS: &[Phase] = &[Phase::Tests, Phase::OldKernel];
const NFS: &[Phase] = &[Phase::Nfs];
const COUNTED: &[Phase] = &[Phase::Counted];

/// All tests, in the order in which a boot runs them.
pub const TESTS: &[Test] = &[
    Test {
        name: "modules_load",
        about: "rdma_rxe, rdma_ucm and nvme load and make their devices",
        phases: ORDINARY,
        run: environment::modules_load,
    },
    Test {
        name: "a_soft_roce_device_has_a_v2_gid",
        about: "rxe0 on a veth interface, with a GID of RoCE v2",
        phases: ORDINARY,
        run: environment::a_soft_roce_device_has_a_v2_gid,
    },
    Test {
        name: "nvme_drives_are_as_ordered",
        about: "sector size, volatile cache, atomic writes and poll queues reach the kernel",
        phases: ORDINARY,
        run: environment::nvme_drives_are_as_ordered,
    },
    Test {
        name: "reactor_tests_pass_on_this_kernel",
        about: "the reactor's own tests, built by the host",
        phases: ORDINARY,
        run: environment::reactor_tests_pass_on_this_kernel,
    },
    Test {
        name: "a_whole_drive_is_prepared_and_checked",
        about: "disk prepare, info, check on a drive without partitions",
        phases: ORDINARY,
        run: disk::a_whole_drive_is_prepared_and_checked,
    },
    Test {
        name: "a_partition_is_prepared_and_checked",
        about: "the same on a partition, with sectors of 512 bytes and of 4 KiB",
        phases: ORDINARY,
        run: disk::a_partition_is_prepared_and_checked,
    },
    Test {
        name: "a_drive_in_use_is_refused",
        about: "a mounted partition is not prepared",
        phases: ORDINARY,
        run: disk::a_drive_in_use_is_refused,
    },
    Test {
        name: "a_drive_is_taken_when_its_last_owner_lets_go",
        about: "an exclusive claim that ends in a moment, as that of a killed node does, and one that stays",
        phases: ORDINARY,
        run: disk::a_drive_is_taken_when_its_last_owner_lets_go,
    },
    Test {
        name: "disk_info_says_what_the_kernel_says",
        about: "sector size, cache, atomic writes and poll queues of drives and partitions",
        phases: ORDINARY,
        run: disk::disk_info_says_what_the_kernel_says,
    },
    Test {
        name: "a_zoned_drive_is_refused",
        about: "with a message that says why",
        phases: ORDINARY,
        run: disk::a_zoned_drive_is_refused,
    },
    Test {
        name: "three_nodes_serve_an_image_from_drives",
        about: "partitions and a whole namespace: import, export and compare, fio with verification; drives are polled",
        phases: ORDINARY,
        run: serving::three_nodes_serve_an_image_from_drives,
    },
    Test {
        name: "udev_settles_beside_a_node_with_whole_drives",
        about: "Debian's udev with its rules for disks: events of the node's drives are handled, and the drives stay the node's",
        phases: ORDINARY,
        run: udev::udev_settles_beside_a_node_with_whole_drives,
    },
    Test {
        name: "a_mounted_image_outlives_its_service",
        about: "drystone map: ext4 on an image under a verified load while drystone attach is killed; unmap",
        phases: ORDINARY,
        run: map::a_mounted_image_outlives_its_service,
    },
    Test {
        name: "an_nbd_device_waits_for_the_cluster",
        about: "the service restarts in an outage that is longer than the reconnect timeout, and no request fails",
        phases: &[Phase::Long],
        run: outage::an_nbd_device_waits_for_the_cluster,
    },
    Test {
        name: "a_device_by_ublk_outlives_a_crash_during_recovery",
        about: "a server dies between the driver's two steps of recovery, and the next one serves the device",
        phases: ORDINARY,
        run: map::a_device_by_ublk_outlives_a_crash_during_recovery,
    },
    Test {
        name: "a_ublk_server_that_stops_keeps_its_devices_until_its_threads_end",
        about: "the order that keeps the driver from losing requests in an upgrade",
        phases: ORDINARY,
        run: ublk_handover::a_ublk_server_that_stops_keeps_its_devices_until_its_threads_end,
    },
    Test {
        name: "a_ublk_server_lets_go_of_the_devices_of_threads_that_have_ended",
        about: "its clients are rejected by other metadata, and the process continues",
        phases: ORDINARY,
        run: ublk_handover::a_ublk_server_lets_go_of_the_devices_of_threads_that_have_ended,
    },
    Test {
        name: "a_mounted_image_outlives_who_serves_it_by_ublk",
        about: "drystone map --driver ublk: a file system under load while the server is killed",
        phases: ORDINARY,
        run: map::a_mounted_image_outlives_who_serves_it_by_ublk,
    },
    Test {
        name: "a_mapped_snapshot_stays_as_it_was",
        about: "both drivers: a snapshot is read-only, and keeps its content and size through a crash of the service",
        phases: ORDINARY,
        run: snapshot::a_mapped_snapshot_stays_as_it_was,
    },
    Test {
        name: "an_idle_nbd_device_blocks_nothing",
        about: "map --on-demand: rollback, resize, another host and removal, and restarts of the services",
        phases: ORDINARY,
        run: |context| on_demand::blocks_nothing(context, mapping::NBD),
    },
    Test {
        name: "an_idle_ublk_device_blocks_nothing",
        about: "the same with the ublk driver",
        phases: ORDINARY,
        run: |context| on_demand::blocks_nothing(context, mapping::UBLK),
    },
    Test {
        name: "idle_devices_keep_their_owners_and_come_back_after_a_restart",
        about: "both drivers: unmap --owner, open devices, fenced ones, and --persist beside another host",
        phases: ORDINARY,
        run: on_demand::owners_and_restarts,
    },
    Test {
        name: "a_failed_migration_to_a_device_leaves_no_admission",
        about: "both drivers: a device that was open ends it, and one that went idle before its machine does not",
        phases: ORDINARY,
        run: on_demand::admissions,
    },
    Test {
        name: "a_device_gets_a_service_of_its_own",
        about: "map --shared and --own-service, through a crash of drystone map watch",
        phases: ORDINARY,
        run: on_demand::own_services,
    },
    Test {
        name: "a_mapped_image_is_shrunk_and_removed",
        about: "both drivers: errors for what is gone, and the device can be given back",
        phases: ORDINARY,
        run: map::a_mapped_image_is_shrunk_and_removed,
    },
    Test {
        name: "an_image_mapped_by_ublk_takes_little_memory_and_is_given_back",
        about: "the server's memory under small requests; another program has the image right after unmap",
        phases: ORDINARY,
        run: map::an_image_mapped_by_ublk_takes_little_memory_and_is_given_back,
    },
    Test {
        name: "ublk_devices_share_their_connections",
        about: "four devices on two threads; one whose requests wait is unmapped beside the others",
        phases: ORDINARY,
        run: ublk_sharing::ublk_devices_share_their_connections,
    },
    Test {
        name: "nothing_is_mapped_without_the_module_and_stale_records_do_no_harm",
        about: "a kernel without nbd; records and links of a device that is gone",
        phases: ORDINARY,
        run: map::nothing_is_mapped_without_the_module_and_stale_records_do_no_harm,
    },
    Test {
        name: "postgres_endures_by_nbd",
        about: "only by name: PostgreSQL and fio through 50 kills, 10 upgrades and 5 dead nodes",
        phases: &[Phase::Long],
        run: |context| database::endures(context, mapping::NBD),
    },
    Test {
        name: "postgres_endures_by_ublk",
        about: "only by name: the same with the ublk driver",
        phases: &[Phase::Long],
        run: |context| database::endures(context, mapping::UBLK),
    },
    Test {
        name: "nfs_mounts_as_printed_and_without_options",
        about: "only by name: the usual ports, both versions, root squashed, showmount",
        phases: NFS,
        run: nfs::stock,
    },
    Test {
        name: "nfs3_passes_pjdfstest",
        about: "only by name: NFS 3 while gateways and leaders are killed",
        phases: NFS,
        run: |context| nfs::run(context, "posix 3"),
    },
    Test {
        name: "nfs3_passes_fsx",
        about: "only by name: the same, on two mounts",
        phases: NFS,
        run: |context| nfs::run(context, "exercise 3"),
    },
    Test {
        name: "nfs3_carries_git_tar_and_rsync",
        about: "only by name: the same, and a small build",
        phases: NFS,
        run: |context| nfs::run(context, "programs 3"),
    },
    Test {
        name: "nfs4_passes_pjdfstest",
        about: "only by name: NFS 4.1 while gateways and leaders are killed",
        phases: NFS,
        run: |context| nfs::run(context, "posix 4.1"),
    },
    Test {
        name: "nfs4_passes_fsx",
        about: "only by name: the same, on two mounts",
        phases: NFS,
        run: |context| nfs::run(context, "exercise 4.1"),
    },
    Test {
        name: "nfs4_carries_git_tar_and_rsync",
        about: "only by name: the same, and a small build",
        phases: NFS,
        run: |context| nfs::run(context, "programs 4.1"),
    },
    Test {
        name: "nfs4_locks_hold_between_gateways",
        about: "only by name: SQLite through two gateways; a lock outlives its gateway",
        phases: NFS,
        run: |context| nfs::run(context, "locks"),
    },
    Test {
        name: "nfs42_is_the_default_and_has_xattrs_and_holes",
        about: "only by name: mounts without a version, also while gateways die with changes",
        phases: NFS,
        run: |context| nfs::run(context, "default_version"),
    },
    Test {
        name: "nfs4_fails_evicted_writers_and_notifies_waiters",
        about: "only by name: dirty pages after a broken lock, and the wait for a lock",
        phases: NFS,
        run: |context| nfs::run(context, "evicted"),
    },
    Test {
        name: "nfs4_exports_grant_delegations",
        about: "only by name: cached opens cost no request, and read locks outlast the services",
        phases: NFS,
        run: |context| nfs::run(context, "delegations"),
    },
    Test {
        name: "nfs3_exports_take_unstable_writes",
        about: "only by name: fsync after the death of a gateway, and beyond a quota",
        phases: NFS,
        run: |context| nfs::run(context, "unstable 3"),
    },
    Test {
        name: "nfs4_exports_take_unstable_writes",
        about: "only by name: the same with NFS 4.2",
        phases: NFS,
        run: |context| nfs::run(context, "unstable 4.2"),
    },
    Test {
        name: "nfs_exports_confine_to_a_directory",
        about: "only by name: both versions mount a directory, and no other",
        phases: NFS,
        run: |context| nfs::run(context, "directory"),
    },
    Test {
        name: "nfs3_makes_changes_once",
        about: "only by name: a gateway of NFS 3 dies with changes that the leader then makes",
        phases: NFS,
        run: |context| nfs::run(context, "once 3"),
    },
    Test {
        name: "nfs4_makes_changes_once",
        about: "only by name: a gateway of NFS 4.1 dies with changes that the leader then makes",
        phases: NFS,
        run: |context| nfs::run(context, "once 4.1"),
    },
    Test {
        name: "consistency_of_v3_without_lookup_cache",
        about: "only by name: the consistency checker on two mounts by NFS 3, with lookupcache=none",
        phases: NFS,
        run: |context| nfs::run(context, "consistent 3 none"),
    },
    Test {
        name: "consistency_of_v3_with_lookup_cache",
        about: "only by name: the same with the default options, which promise less",
        phases: NFS,
        run: |context| nfs::run(context, "consistent 3 all"),
    },
    Test {
        name: "consistency_of_v4_without_lookup_cache",
        about: "only by name: the consistency checker on two mounts by NFS 4.1, with lookupcache=none",
        phases: NFS,
        run: |context| nfs::run(context, "consistent 4.1 none"),
    },
    Test {
        name: "consistency_of_v4_with_lookup_cache",
        about: "only by name: the same with the default options, which promise less",
        phases: NFS,
        run: |context| nfs::run(context, "consistent 4.1 all"),
    },
    Test {
        name: "consistency_of_v3_in_partitions",
        about: "only by name: the consistency checker cuts a mount by NFS 3 off",
        phases: NFS,
        run: |context| nfs::run(context, "partitioned 3 1"),
    },
    Test {
        name: "consistency_of_v4_in_partitions",
        about: "only by name: the same by NFS 4.1, where it also breaks that mount's locks",
        phases: NFS,
        run: |context| nfs::run(context, "partitioned 4.1 2"),
    },
    Test {
        name: "csi_mounts",
        about: "only by `make kubernetes-test`: ext4 and XFS through the CSI driver",
        phases: &[Phase::Kubernetes],
        run: |context| csi::run(context, "mounts::"),
    },
    Test {
        name: "csi_devices",
        about: "only by `make kubernetes-test`: raw block volumes, and a worker that dies",
        phases: &[Phase::Kubernetes],
        run: |context| csi::run(context, "devices::"),
    },
    Test {
        name: "csi_encryption",
        about: "only by `make kubernetes-test`: encrypted volumes",
        phases: &[Phase::Kubernetes],
        run: |context| csi::run(context, "encryption::"),
    },
    Test {
        name: "csi_owners",
        about: "only by `make kubernetes-test`: devices with several users, and further clusters",
        phases: &[Phase::Kubernetes],
        run: |context| csi::run(context, "owners::"),
    },
    Test {
        name: "figures_of_block_devices",
        about: "only by name: CPU and rate of ublk, nbd and fio's engine, and the pause after a crash",
        phases: &[Phase::Figures],
        run: figures::figures_of_block_devices,
    },
    Test {
        name: "fio_verifies_a_partition",
        about: "fio writes and verifies a partition with io_uring: the rig itself is sound",
        phases: ORDINARY,
        run: disk::fio_verifies_a_partition,
    },
    Test {
        name: "a_drive_is_pulled_and_its_node_lives_on",
        about: "hot removal: the disk goes out, clients continue, copies are made elsewhere",
        phases: ORDINARY,
        run: serving::a_drive_is_pulled_and_its_node_lives_on,
    },
    Test {
        name: "a_drives_critical_warning_is_a_problem",
        about: "the SMART logs of a sound namespace and of a worn drive's partition, in status, disk ls and metrics",
        phases: ORDINARY,
        run: serving::a_drives_critical_warning_is_a_problem,
    },
    Test {
        name: "an_ssd_is_pulled_and_takes_its_disks_out",
        about: "hot removal of the SSD in front of two disks: it is named, and clients continue",
        phases: ORDINARY,
        run: serving::an_ssd_is_pulled_and_takes_its_disks_out,
    },
    Test {
        name: "an_idle_ssd_is_pulled_and_named",
        about: "the same where nothing is read, written or probed",
        phases: ORDINARY,
        run: serving::an_idle_ssd_is_pulled_and_named,
    },
    Test {
        name: "disks_pass_the_conformance_suite",
        about: "NVMe partitions, interrupting and polled",
        phases: ORDINARY,
        run: polling::disks_pass_the_conformance_suite,
    },
    Test {
        name: "transfers_fit_a_drive_with_small_commands",
        about: "reads and writes of 1 MiB on NVMe that takes 128 KiB, interrupting and polled",
        phases: BOTH_KERNELS,
        run: polling::transfers_fit_a_drive_with_small_commands,
    },
    Test {
        name: "ways_to_a_drive_are_compared",
        about: "CPU per read and write, interrupting and polled, in one boot: figures, no limits",
        phases: ORDINARY,
        run: polling::ways_to_a_drive_are_compared,
    },
    Test {
        name: "the_doctor_knows_a_real_device",
        about: "drystone doctor on soft RoCE: all well, a small MTU, a port that is down",
        phases: ORDINARY,
        run: doctor::the_doctor_knows_a_real_device,
    },
    Test {
        name: "net_rdma_passes_the_conformance_suite",
        about: "the environment conformance suite over soft RoCE, in launched cores and foreign hosts",
        phases: ORDINARY,
        run: fabric::net_rdma_passes_the_conformance_suite,
    },
    Test {
        name: "net_rdma_encrypts_short_streams",
        about: "the suite in launched cores with encrypted connections, without its longest stream",
        phases: ORDINARY,
        run: fabric::net_rdma_encrypts_short_streams,
    },
    Test {
        name: "net_rdma_passes_the_suite_encrypted",
        about: "the same with that stream",
        phases: ORDINARY,
        run: |context| fabric::net_rdma_passes_the_suite_encrypted(context, ""),
    },
    Test {
        name: "net_rdma_encrypts_without_windows_and_srq",
        about: "the same as on a card that has neither",
        phases: ORDINARY,
        run: |context| fabric::net_rdma_passes_the_suite_encrypted(context, "windows,srq"),
    },
    Test {
        name: "an_encrypted_cluster_uses_rdma_and_shows_no_text",
        about: "verified I/O; no packet has the marked text, which is found without encryption",
        phases: ORDINARY,
        run: encryption::an_encrypted_cluster_uses_rdma_and_shows_no_text,
    },
    Test {
        name: "net_rdma_works_where_there_is_only_ipv6",
        about: "the suite in launched cores once more, on a link without any address of IPv4",
        phases: ORDINARY,
        run: fabric::net_rdma_works_where_there_is_only_ipv6,
    },
    Test {
        name: "three_nodes_serve_over_rdma_and_one_dies",
        about: "verified I/O over RDMA, small and large; a node is killed and comes back",
        phases: ORDINARY,
        run: fabric::three_nodes_serve_over_rdma_and_one_dies,
    },
    Test {
        name: "a_machine_is_served_over_rdma",
        about: "vhost-user with default settings: verified large requests, counted on the device",
        phases: ORDINARY,
        run: vhost::a_machine_is_served_over_rdma,
    },
    Test {
        name: "a_machines_memory_is_registered_for_rdma",
        about: "vhost-user with --register-memory: verified I/O, memory that is added, and more than may be locked",
        phases: ORDINARY,
        run: vhost::a_machines_memory_is_registered_for_rdma,
    },
    Test {
        name: "a_coded_pool_is_served_over_rdma",
        about: "the same with the code 2+1",
        phases: ORDINARY,
        run: fabric::a_coded_pool_is_served_over_rdma,
    },
    Test {
        name: "a_paused_node_is_replaced_and_wakes_over_rdma",
        about: "a stopped process is replaced; what it finds in its queues when it wakes does no harm",
        phases: ORDINARY,
        run: fabric::a_paused_node_is_replaced_and_wakes_over_rdma,
    },
    Test {
        name: "a_link_goes_down_and_tcp_takes_over_until_it_is_back",
        about: "the interface of RDMA goes down under I/O: TCP, then RDMA again",
        phases: ORDINARY,
        run: fabric::a_link_goes_down_and_tcp_takes_over_until_it_is_back,
    },
    Test {
        name: "only_rdma_loses_its_packets",
        about: "a node's packets of RDMA vanish under I/O, while its port stays up and TCP works",
        phases: ORDINARY,
        run: fabric::only_rdma_loses_its_packets,
    },
    Test {
        name: "a_bond_loses_a_link",
        about: "one of a node's two links loses its carrier under I/O, and later the other one its packets",
        phases: ORDINARY,
        run: bond::a_bond_loses_a_link,
    },
    Test {
        name: "a_device_is_removed_and_tcp_takes_over",
        about: "rdma link delete under I/O: everybody lets go of the device and continues over TCP",
        phases: ORDINARY,
        run: fabric::a_device_is_removed_and_tcp_takes_over,
    },
    Test {
        name: "offers_of_strangers_harm_nobody",
        about: "impossible ones, of a peer that is nowhere, steps out of order, and many that one host leaves open",
        phases: ORDINARY,
        run: fabric::offers_of_strangers_harm_nobody,
    },
    Test {
        name: "registered_memory_is_not_copied",
        about: "large payloads between a client's own memory and the nodes, counted; fio with verification",
        phases: ORDINARY,
        run: fabric::registered_memory_is_not_copied,
    },
    #[cfg(feature = "rdma")]
    Test {
        name: "hostile_peers_harm_nobody",
        about: "keys of others, garbage, withheld credits and receives, ends amid the handshake, over real queue pairs",
        phases: ORDINARY,
        run: hostile::hostile_peers_harm_nobody,
    },
    Test {
        name: "net_rdma_works_without_windows_and_srq",
        about: "the suite in launched cores, as on a card that has neither",
        phases: BOTH_KERNELS,
        run: fabric::net_rdma_works_without_windows_and_srq,
    },
    Test {
        name: "rdma_follows_the_route_and_the_traffic_class",
        about: "one thread on two devices; a device by setting; the nodes' class on every packet",
        phases: ORDINARY,
        run: roce::rdma_follows_the_route_and_the_traffic_class,
    },
    Test {
        name: "rdma_stays_out_of_the_management_network",
        about: "two networks: the storage network carries the data, by TCP if it has no RoCE, unless a device is named",
        phases: ORDINARY,
        run: networks::rdma_stays_out_of_the_management_network,
    },
    Test {
        name: "a_client_finds_its_rdma_device_among_many",
        about: "18 devices, of which a thread keeps few open: a connection uses the one that has its address",
        phases: ORDINARY,
        run: networks::a_client_finds_its_rdma_device_among_many,
    },
    Test {
        name: "tcp_takes_over_from_rdma_before_a_member_is_dropped",
        about: "RoCE alone is dropped, behind ports that stay up",
        phases: COUNTED,
        run: roce::tcp_takes_over_from_rdma_before_a_member_is_dropped,
    },
    #[cfg(feature = "rdma")]
    Test {
        name: "a_burst_beyond_the_shared_rdma_receives_is_served",
        about: "the shared receive queue runs empty, and no connection breaks",
        phases: ORDINARY,
        run: scale::a_burst_beyond_the_shared_rdma_receives_is_served,
    },
    #[cfg(feature = "rdma")]
    Test {
        name: "a_core_writes_beside_2000_rdma_connections",
        about: "with default buffers; counts the memory of an idle one",
        phases: ORDINARY,
        run: scale::a_core_writes_beside_2000_rdma_connections,
    },
    #[cfg(feature = "rdma")]
    Test {
        name: "a_crowded_rdma_core_outlives_a_node_with_windows",
        about: "verified fio onto polled NVMe, beside 300 connections, while a node dies",
        phases: BOTH_KERNELS,
        run: |context| scale::fio_verifies_through_a_death(context, ""),
    },
    #[cfg(feature = "rdma")]
    Test {
        name: "a_crowded_rdma_core_outlives_a_node_without_windows",
        about: "the same with large payloads in segments",
        phases: BOTH_KERNELS,
        run: |context| scale::fio_verifies_through_a_death(context, "windows"),
    },
    Test {
        name: "rdma_and_tcp_are_compared",
        about: "CPU per operation of both and of plain exchanges, in one boot, with limits",
        phases: COUNTED,
        run: compare::rdma_and_tcp_are_compared,
    },
    Test {
        name: "a_drive_loses_only_what_was_not_flushed",
        about: "what a cut does to a drive with a volatile cache and to one without; else it proves nothing",
        phases: &[Phase::Cut, Phase::AfterCut],
        run: power_cut::a_drive_loses_only_what_was_not_flushed,
    },
    Test {
        name: "acknowledged_writes_survive_a_power_cut",
        about: "disk check, start, and every acknowledged write of all boots before",
        phases: &[Phase::Cut, Phase::AfterCut],
        run: power_cut::acknowledged_writes_survive_a_power_cut,
    },
    Test {
        name: "disks_are_in_order_after_power_cuts",
        about: "disk check with all data, after an orderly stop",
        phases: &[Phase::AfterCut],
        run: power_cut::disks_are_in_order_after_power_cuts,
    },
    Test {
        name: UNTIL_THE_CUT,
        about: "writes are acknowledged and reported to the host, which kills QEMU",
        phases: &[Phase::FirstCut, Phase::Cut],
        run: power_cut::a_cluster_writes_until_the_power_is_cut,
    },
];

/// Runs what the manifest asks for. True when all have passed.
pub fn run(share: &Path) -> Result<bool, GuestError> {
    let outcome = run_all(share);
    if let Err(error) = &outcome {
        say(share, &format!("FAILED before or between tests: {error}"))?;
    }
    let all_passed = matches!(outcome, Ok(true));
    let path = share.join(EXIT);
    let code = if all_passed { "0\n" } else { "1\n" };
    std::fs::write(&path, code).map_err(GuestError::io(format!("write {}", path.display())))?;
    outcome
}

fn run_all(share: &Path) -> Result<bool, GuestError> {
    let mut manifest = Manifest::read(share)?;
    say(share, "the guest is up")?;
    manifest.drystone = copy_into_memory(&manifest.drystone)?;
    for driver in ["nvme", "virtio_scsi", "sd_mod"] {
        system::module(driver, &[])?;
    }
    let context = Context { manifest, share: share.into() };
    let mut all_passed = true;
    for name in &context.manifest.tests {
        let test = TESTS.iter().find(|test| test.name == name);
        let test = test.ok_or_else(|| GuestError::Missing(format!("test {name}")))?;
        let watch = Stopwatch::start();
        let outcome = (test.run)(&context);
        let took = watch.elapsed().as_millis();
        match &outcome {
            Ok(()) => say(share, &format!("ok {name} ({took} ms)"))?,
            Err(error) => {
                say(share, &format!("FAILED {name}: {error}"))?;
                for line in system::crashes()? {
                    say(share, &format!("kernel: {line}"))?;
                }
            }
        }
        all_passed &= outcome.is_ok();
    }
    demand(!context.manifest.tests.is_empty(), || "the host asked for no test".into())?;
    Ok(all_passed)
}

/// The host's files are not cached, so each start of a program there would fetch its pages again, and have them emulated again. The
/// programs beside it are linked.
fn copy_into_memory(program: &Path) -> Result<PathBuf, GuestError> {
    const DIR: &str = "/var/programs";
    let failed = || GuestError::io(format!("copy {} into memory", program.display()));
    std::fs::create_dir(DIR).map_err(failed())?;
    let copy = crate::programs::keep(program, Path::new(DIR))?;

    for file in std::fs::read_dir(support_os::paths::directory_of(program)).map_err(failed())? {
        let file = file.map_err(failed())?;
        if file.path() != program {
            std::os::unix::fs::symlink(file.path(), Path::new(DIR).join(file.file_name()))
                .map_err(failed())?;
        }
    }
    Ok(copy)
}

/// Appends a line for the host.
fn say(share: &Path, line: &str) -> Result<(), GuestError> {
    let path = share.join(LOG);
    let file = OpenOptions::new().create(true).append(true).open(&path);
    file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()))
        .map_err(GuestError::io(format!("write {}", path.display())))
}
