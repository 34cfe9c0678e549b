//! For each kind of problem, the records that provoke it. A kind without a case does not compile.

use super::world::{DISK, IMAGE, NODE, NOW_MS, PG, POOL, SLICE, SLICE_BYTES, World, slices};
use meta::problems::ProblemKind;
use meta::txn::disks::PENDING_REPLACEMENT;
use placement::connectivity::{Exclusion, LinkFault, NETWORK_VERDICT, link_report_key};
use placement::layers::{self, key_of};
use placement::losses::{VOLUME_LOSSES, VolumeVerdict};
use placement::quotas::{Account, NodeUsage, USAGE};
use placement::stalls::{Blocker, MissTarget, StalledRequests, client_stalls_key};
use placement::trouble::{self, Job, Stall};
use placement::{access, files, key, layout, restored, split};
use serde_json::{Value, json};
use wire::{DiskUuid, ImageId, Layer, NodeId, PgId, PoolId, SessionId};

pub(super) const VOLUME: ImageId = ImageId(2);

#[allow(clippy::too_many_lines, reason = "a table with one row for each kind")]
pub(super) fn provoke(world: &mut World, kind: ProblemKind) {
    use ProblemKind::*;

    match kind {
        NoQuorum => world.has_lease = false,
        MetadataFull => world.patch(key::live(NODE), json!({"metadata_percent": 80})),
        MetadataRolledBack => {
            world.patch(key::live(NODE), json!({"diverged_metadata": "/backups/diverged-9.json"}))
        }
        CannotVote => world.patch(key::live(NODE), json!({"cannot_vote": "its disk is full"})),
        VoterLeaving => world.patch(key::drain(NODE), json!({"scope": "everything"})),
        VoterJoining => world.roster.joining.push(NodeId(4)),
        DiskCopyIncomplete => {
            world.patch(key::stats(NODE), json!({"copy_gaps": {"records": 5, "images": 2, "first_image": 9}}))
        }
        SingleVoter => world.roster.voters.truncate(1),
        VotersMissing => {
            provoke(world, SingleVoter);
            world.patch(key::VOTERS_WANTED, json!(3));
        }
        RestoreUnconfirmed => {
            let known = restored::Known::default();
            let record =
                json!({"at_ms": 1, "from": "a file", "of_ms": 1, "known_below": known, "new_pools": 2});
            world.patch(restored::RESTORED, record);
        }

        NodeDown | VoterDown | PgsDegraded => {
            world.kill(NODE);
            world.patch(key::pg(PG), json!({"acting": slices(&[1, 2]), "in_sync": slices(&[1, 2])}));
        }
        DomainDown => {
            for id in [4, 5] {
                world.add_node(id);
                world.patch(layout::node_key(NodeId(id)), json!({"rack": "r"}));
                world.kill(NodeId(id));
            }
        }
        NodeFault => world.patch(key::node(NODE), json!({"problems": ["/dev/sdc: no such file"]})),
        NodeDrained => world.patch(key::drain(NODE), json!({"scope": "primaries"})),
        MemoryExceeded => memory_budget(world, 4),
        MemoryShort => memory_budget(world, 18),
        ConnectionLimit => {
            world.patch(key::stats(NODE), json!({"limit_met": {"kind": "open_files", "limit": 1024}}))
        }
        WithoutIoUring => world.patch(key::stats(NODE), json!({"lacks_io_uring": true})),
        ClockWrong => world.patch(key::stats(NODE), json!({"wall_ms": 1})),
        MixedVersions => world.patch(key::node(NODE), json!({"version": "0.7.0"})),
        FlagSet => world.patch(key::SETTINGS, json!({"noout": true})),

        DiskFailed | PoolUnplaceable => world.patch(key::live(NODE), json!({"failed": [SLICE]})),
        HostFull => report_slice(world, json!({"lacks_space": true})),
        DiskFailing => report_slice(world, json!({"state": "failing: a page is damaged"})),
        DiskOpening => world.patch(key::live(NODE), json!({"opening": [SLICE]})),
        DiskSlow => report_slice(world, json!({"service_us": 65_536})),
        DiskReadErrors => report_slice(world, json!({"read_errors": 2})),
        DiskDrained => world.patch(layout::disk_key(DISK), json!({"weight": layout::Weight::NONE})),
        DriveWarning => {
            let health = placement::NvmeHealth { critical_warning: 1, ..Default::default() };
            world.patch(key::stats(NODE), json!({"nvme": {DISK.to_string(): health}}));
        }
        DiskGrown => world.patch(key::live(NODE), json!({"grown": {DISK.to_string(): 1 << 30}})),
        SsdShareFull => world.patch(key::live(NODE), json!({"ssd_share_full": [SLICE]})),
        DiskRolledBack => {
            world.patch(key::disk(DISK), json!({"gone_back": true}));
            world.patch(key::pg(PG), json!({"in_sync": slices(&[1, 2])}));
        }
        MergeBlocked => {
            provoke(world, NodeDown);
            world.patch(key::pg(PG), json!({"primary": null, "merging": [SLICE]}));
        }
        ReplacementPending => {
            world.patch(layout::disk_key(DISK), json!({}));
            let retired = json!({"at_ms": NOW_MS, "replaced_by": PENDING_REPLACEMENT});
            world.patch(key::disk(DISK), json!({"retired": retired}));
        }

        NodeExcluded => {
            exclude(world, NODE);
            world.patch(key::pg(PG), json!({"acting": slices(&[1, 2]), "in_sync": slices(&[1, 2])}));
        }
        DomainExcluded => {
            for id in [4, 5] {
                world.add_node(id);
                world.patch(layout::node_key(NodeId(id)), json!({"room": "b"}));
                exclude(world, NodeId(id));
            }
            world.patch(NETWORK_VERDICT, json!({"domain": {"level": layout::Level::Room, "label": "b"}}));
        }
        NetworkDegraded => world.patch(NETWORK_VERDICT, json!({"widespread": lossy_links(NODE)})),
        NetworkPartitioned => {
            world.patch(
                link_report_key(NODE),
                json!({"peers": {"1": {"fault": "silent", "path": "cluster"}}}),
            );
            world.patch(NETWORK_VERDICT, json!({"partitioned_pgs": 1}));
        }
        ClientIsolated => report_miss(world, 1, &MissTarget::Cluster, LinkFault::Silent),
        ClientDistant => {
            report_miss(world, 1, &MissTarget::Cluster, LinkFault::Late { ms: 30, stalled_percent: None })
        }
        ClientLinkFaulty => report_miss(world, 1, &MissTarget::Node { node: NODE }, LinkFault::Silent),
        NodeUnreachable => {
            provoke(world, ClientLinkFaulty);
            report_miss(world, 2, &MissTarget::Node { node: NODE }, LinkFault::Silent);
        }

        RequestsStalled => report_stall(world, None, Blocker::UnreachableNode { node: NODE }),
        RequestsPaused => report_stall(world, None, Blocker::Space { pool: POOL }),
        KeyRequestsStalled => report_stall(world, Some("anna"), Blocker::UnreachableNode { node: NODE }),
        StallsOmitted => world.patch(client_stalls_key(NODE), json!({"stalls": [], "omitted_requests": 3})),

        SlicesFull => fill_slice(world, 96),
        SlicesBackfillFull => fill_slice(world, 91),
        SlicesNearlyFull => fill_slice(world, 86),
        DiskImbalanced => fill_slice(world, 60),
        Overcommitted => world.patch(key::image(IMAGE), json!({"size_bytes": 2 * SLICE_BYTES})),
        PoolBeyondSafeLevel => {
            world.add_node(4);
            world.patch(
                key::stats(NodeId(1)),
                json!({"pgs": {PG.to_string(): {"bytes": SLICE_BYTES / 10 * 9}}}),
            );
        }
        PoolAtQuota => use_quota(world, &Account::Pool(POOL), 100),
        PoolNearQuota => use_quota(world, &Account::Pool(POOL), 90),
        KeyAtQuota => use_quota(world, &Account::Key("anna".into()), 100),
        KeyNearQuota => use_quota(world, &Account::Key("anna".into()), 90),
        CountNearQuota => world.patch(Account::Pool(POOL).key(), json!({"quota": {"images": 1}})),

        PgsNotServing => {
            world.kill(NodeId(2));
            world.kill(NODE);
            world.patch(key::pg(PG), json!({"acting": slices(&[1]), "primary": null}));
        }
        PgsUnfound => report_pg(world, "active+clean+unfound"),
        PgsInconsistent => report_pg(world, "active+clean+inconsistent"),
        PgsMoving => report_pg(world, "active+misplaced"),
        RecoveryTooFull => report_pg(world, "active+recovering+toofull"),
        PoolSplitting => {
            world.patch(split::split_key(POOL), json!({"from": 1, "to": 2, "stage": split::Stage::Waiting}))
        }
        FewPgs => world.add_node(4),
        TooFewPgs => (4..=6).for_each(|id| world.add_node(id)),
        ScrubOverdue => world.patch(key::scrub(PG), json!({"deep_ms": 1})),
        ScrubDisabled => world.patch(key::pool(POOL), json!({"scrub": {"light_secs": 0, "deep_secs": 0}})),
        NoRedundancy => world.patch(key::pool(POOL), json!({"copies": 1, "min_copies": 1})),
        LabelMissing => {
            world.patch(layout::node_key(NodeId(2)), json!({"rack": "r", "room": "east"}));
            world.patch(layout::node_key(NODE), json!({"rack": "r"}));
        }
        ClassUnused => use_classes(world, &["ssd"]),
        ClassesMixed => use_classes(world, &["hdd", "ssd"]),

        Unreadable => world.patch(key::image(IMAGE), json!({"damaged": restored::Damage::Erased})),
        LostBlocks => {
            let object = json!({"image": IMAGE, "layer": 0, "index": 0, "blocks": 1});
            world.patch(trouble::lost_key(PG), json!({"objects": [object]}));
        }
        WritesInConflict | WritesRestored => {
            let list = if kind == WritesRestored { "restored" } else { "kept" };
            let object = json!({"image": IMAGE, "layer": 0, "index": 0});
            world.patch(placement::late::late_key(PG), json!({"1": {list: {"objects": [object]}}}));
        }
        ParentUnavailable => clone_into_other_pool(world),
        ScheduleOverdue => {
            world.patch(key_of(layers::OPTIONS, IMAGE), json!({"image": IMAGE, "schedule": {"60": 1}}));
            add_snapshot(world, IMAGE, json!({"period_s": 60}));
        }
        BackupFailing => {
            let target =
                json!({"route": 1, "description": "b", "started": false, "failures": 2, "error": "e"});
            world.patch(key_of("/send-history/", IMAGE), json!([target]));
        }
        BackupLate => world.patch("/backups/pullers/j@1", json!({"every_s": 60, "received_ms": 1})),
        BackupSplit => world.patch("/backups/status/j", json!({"behind": {"count": 1, "first": ["vm"]}})),
        BackupUnsent => add_snapshot(world, IMAGE, json!({"protected": true, "backup": "unsent"})),
        BackupLacksKey => world.patch("/backups/status/j", json!({"master_keys": ["0123"]})),
        FlattenStalled => {
            world.patch(key_of(layers::FLATTENING, IMAGE), json!(0));
            world.patch(Job::Flatten.stall_key(IMAGE), json!(Stall::Full));
        }
        ShrinkStalled => {
            world.patch(key::image(IMAGE), json!({"shrinking_from": 2 << 20}));
            world.patch(Job::Shrink.stall_key(IMAGE), json!(Stall::Full));
        }
        ImportStalled => {
            world.patch(key::image(IMAGE), json!({"importing": true, "removing": true}));
            world.patch(Job::Import.stall_key(IMAGE), json!(Stall::CutOff));
        }
        RemovalStalled => world.patch(key::image(IMAGE), json!({"removing": true})),

        FsUnserved => {
            add_volume(world, "fs/home", json!({}));
            world.patch(meta::mounts::key_of(NODE), json!({"file_systems": {"2": {"count": 1}}}));
        }
        FsStopped => {
            add_volume(world, "fs/home", json!({"stopped": true, "exports": [{"to": "10.0.0.0/8"}]}))
        }
        FsAddressUnheld => {
            add_led_volume(world, "fs/home", json!({"exports": [{"to": "10.0.0.0/8"}]}));
            world.patch(files::ADDRESS, json!("10.0.0.9/24"));
        }
        FsNearQuota => add_led_volume(world, "fs/home", json!({"quota_files": 10})),
        S3Unserved => add_volume(world, "s3/main", json!({"port": 9000})),
        S3Stopped => add_volume(world, "s3/main", json!({"port": 9000, "stopped": true})),
        TenantVolumeStopped => {
            add_volume(world, "s3/main", json!({"port": 9000, "stopped": true, "stopped_by_user": true}))
        }
        TenantVolumeNearQuota => {
            add_led_volume(world, "s3/main", json!({"quota_files": 10, "quota_by_user": true}))
        }
        S3Unanswered => add_led_volume(world, "s3/main", json!({"port": 9000})),
        S3NearQuota => add_led_volume(world, "s3/main", json!({"quota_files": 10})),
        DamagedNames => {
            add_led_volume(world, "fs/home", json!({}));
            world.patch(files::leader_key(VOLUME), json!({"has_damaged_names": true}));
        }
        LostData => {
            add_volume(world, "fs/home", json!({}));
            world.patch(VOLUME_LOSSES, json!({"accepted": [], "verdicts": {"2": VolumeVerdict::Damaged(3)}}));
        }
        RepairUnfinished => {
            add_volume(world, "s3/main", json!({"stopped": true}));
            add_snapshot(world, VOLUME, json!({"repair": true}));
        }

        ServicePartFailed | OptionalPartFailed => {
            let failure = json!({"sentence": "cannot start S3", "is_optional": kind == OptionalPartFailed});
            add_service(world, 1, json!({"details": {"part_failures": [failure]}}));
        }
        LifecycleWaiting => {
            add_volume(world, "s3/main", json!({}));
            add_service(world, 1, json!({"details": {"clock_waits": {"2": "the clock is ahead"}}}));
        }
        S3PolicyAmbiguous => {
            add_volume(world, "s3/main", json!({}));
            add_service(world, 1, json!({"details": {"repeated_key_buckets": {"2": "intranet"}}}));
        }
        S3ProxyUndeclared => {
            add_volume(world, "s3/main", json!({}));
            add_service(world, 1, json!({"details": {"source_ip_buckets": {"2": "intranet"}}}));
        }
        ServiceAddressRefused => {
            world.patch(files::ADDRESS, json!("10.0.0.9/24"));
            add_service(world, 1, json!({"address_failure": "it is not root"}));
        }
        ServiceAddressUncovered => {
            provoke(world, FsAddressUnheld);
            add_service(world, 1, json!({}));
            let holder = files::service_key(SessionId(1)).replace(files::SERVICES, "");
            world.patch(files::ADDRESS_HOLDER, json!(holder));
        }
        ServicesDiffer => {
            provoke(world, FsAddressUnheld);
            add_service(world, 1, json!({"nfs": "10.0.0.1:2049", "details": {"nfs_bound": "0.0.0.0"}}));
            add_service(world, 2, json!({"nfs": "10.0.0.2:2050", "details": {"nfs_bound": "0.0.0.0"}}));
        }

        AccessOpen => world.patch(access::ACCESS, json!({"clients": "both"})),
        DataUnencrypted => world.patch(access::ACCESS, json!({"clients": "keys", "encrypt": false})),
        SecretChanging => world.patch(access::SECRET_CHANGE, json!({"step": access::SecretStep::Asked})),
        SecretMissed => {
            world.kill(NODE);
            world.patch(
                access::SECRET_CHANGE,
                json!({"step": access::SecretStep::Done, "without_missing": true}),
            );
        }
    }
}

fn report_slice(world: &mut World, stat: Value) {
    world.patch(key::stats(NODE), json!({"slices": {SLICE.to_string(): stat}}));
}

fn report_pg(world: &mut World, state: &str) {
    world.patch(key::stats(NodeId(1)), json!({"pgs": {PG.to_string(): {"state": state}}}));
}

fn fill_slice(world: &mut World, percent: u64) {
    report_slice(world, json!({"used_bytes": SLICE_BYTES / 100 * percent}));
}

fn memory_budget(world: &mut World, mib: u64) {
    let memory = json!({"index_bytes": 8 << 20, "maps_bytes": 40 << 20, "budget_bytes": mib << 20});
    report_slice(world, json!({"memory": memory}));
}

fn use_quota(world: &mut World, account: &Account, percent: u64) {
    world.patch(access::key_of("anna"), json!({"name": "anna", "rights": {"role": "user"}, "secrets": []}));
    world.patch(account.key(), json!({"quota": {"bytes": 100 << 20}}));

    let mut usage = NodeUsage::default();
    usage.keys.insert("anna".into(), percent << 20);
    usage.pools.insert(POOL, percent << 20);
    world.patch(format!("{USAGE}{:010}", NODE.0), json!(usage));
}

fn use_classes(world: &mut World, classes: &[&str]) {
    for (disk, class) in (1..).zip(["ssd", "ssd", "hdd"]) {
        world.patch(layout::disk_key(DiskUuid(disk)), json!({"class": class}));
    }
    world.patch(layout::pool_key(POOL), json!({"classes": classes}));
}

fn clone_into_other_pool(world: &mut World) {
    let pool = PoolId(2);
    world.patch(
        key::pool(pool),
        json!({"id": pool, "name": "q", "copies": 3, "min_copies": 2, "pg_count": 1}),
    );
    world.add_pg(PgId { pool, index: 0 }, &[1, 2, 3]);
    world.patch(key::pg(PG), json!({"primary": null, "primary_session": null}));

    let clone = ImageId(2);
    world.add_image(clone, "clone");
    world.patch(key::image(clone), json!({"pool": pool}));
    let parent = json!({"pool": POOL, "image": IMAGE, "layer": 0, "size_bytes": 1 << 20});
    let record =
        json!({"image": clone, "pool": pool, "head": {"layer": 1}, "snapshots": 0, "parent": parent});
    world.patch(key_of(layers::LAYERS, clone), record);
}

fn add_snapshot(world: &mut World, image: ImageId, fields: Value) {
    let key = layers::snapshot_key(image, Layer(0));
    world.patch(&key, json!({"image": image, "layer": 0, "name": "s", "disk_bytes": 1, "created_ms": 1}));
    world.patch(key, fields);
}

fn add_volume(world: &mut World, name: &str, options: Value) {
    world.add_image(VOLUME, name);
    world.patch(key_of(layers::OPTIONS, VOLUME), json!({"image": VOLUME, "fs": options}));
}

fn add_led_volume(world: &mut World, name: &str, options: Value) {
    add_volume(world, name, options);
    world.patch(files::leader_key(VOLUME), json!({"host": "h1", "address": "127.0.0.1:1", "files": 9}));
}

fn add_service(world: &mut World, id: u64, fields: Value) {
    let key = files::service_key(SessionId(id));
    world.patch(&key, json!({"host": format!("h{id}"), "version": "0.8.0", "may_lead": true}));
    world.patch(key, fields);
}

fn report_stall(world: &mut World, key: Option<&str>, blocker: Blocker) {
    let reporter = json!({"restricted_key": key, "address": "192.0.2.9", "host": "hv9", "program": "fio"});
    let requests = StalledRequests::new(IMAGE, blocker, 4, 12_000);
    world.patch(client_stalls_key(NODE), json!({"stalls": [{"reporter": reporter, "requests": requests}]}));
}

/// Hypervisor N reports through node N.
fn report_miss(world: &mut World, host: u64, target: &MissTarget, fault: LinkFault) {
    let reporter =
        json!({"address": format!("192.0.2.{host}"), "host": format!("hv{host}"), "program": "fio"});
    let entry = json!({"reporter": reporter, "miss": {"target": target, "fault": fault}});
    world.patch(client_stalls_key(NodeId(host)), json!({"stalls": [], "misses": [entry]}));
}

fn lossy_links(peer: NodeId) -> Value {
    let link =
        json!({"reporter": 1, "peer": peer, "fault": LinkFault::Lossy { percent: 10 }, "path": "public"});
    json!({"links": [link], "link_count": 2})
}

fn exclude(world: &mut World, node: NodeId) {
    let evidence = serde_json::from_value(lossy_links(node)).unwrap();
    let exclusion = Exclusion { evidence, probation_ms: 5_000, ..Exclusion::default() };
    world.patch(NETWORK_VERDICT, json!({"excluded": {node.to_string(): exclusion}}));
}
