//! What the driver does with mounts and file systems, on any kernel: loop devices over files stand in for mapped images.

use crate::proto::volume_capability::{AccessType, MountVolume};
use crate::rig::*;
use crate::worker::Worker;

/// Takes the place of `drystone` for `map` and `unmap`, and notes those calls. Its devices have no owners, like those that a person has mapped.
const WRAPPER: &str = r#"
case $2 in map | unmap) ;; *) exec "$real" "$@" ;; esac
cd "$files"; echo "$*" >>calls
for last; do :; done
case "$2 $3" in
    "map ls") device=$(losetup -nONAME -j "$last.raw"); echo "[${device:+{\"path\": \"$device\"\}}]" ;;
    map*) truncate -s '>256M' "$last.raw"; device=$(losetup -nONAME -j "$last.raw")
          echo "{\"path\": \"${device:-$(losetup -f --show "$last.raw")}\"}" ;;
    "unmap --dry-run")
        if grep -qs " $last " /proc/[0-9]*/mountinfo || losetup -j "$last" | grep -q .; then
            echo '{"error": {"kind": "in_use", "message": "in use"}}' >&2; exit 1
        fi
        echo {} ;;
    *) losetup -d "$last"; echo {} ;;
esac
"#;

struct Host(Worker);

impl Host {
    fn new() -> Self {
        assert!(std::env::var_os("DRYSTONE_OWN_MOUNTS").is_some(), "this mounts: run `./test host`");
        let rig = Rig::with_disks(1, 512 * MIB);
        rig.wrap("drystone", WRAPPER);
        rig.restart_driver();
        Self(Worker { services: Vec::new(), rig })
    }

    fn device(&self, id: &str) -> String {
        sh(&format!("losetup -nONAME -j {}.raw", self.0.rig.files.path(id)))
    }
}

impl Drop for Host {
    /// Loop devices outlive the namespace of a test that has failed.
    fn drop(&mut self) {
        sh(&format!(
            "for file in {}; do for device in $(losetup -nONAME -j $file); do
                 losetup -d $(losetup -nONAME -j $device) $device || true
             done; done",
            self.0.rig.files.path("*.raw")
        ));
    }
}

#[test]
fn a_copy_of_the_mount_in_another_container_does_not_keep_the_volume() {
    let host = Host::new();
    let (worker, id) = (&host.0, &host.0.rig.create(blank("v", 256 * MIB)));
    worker.up(id, &access("ext4", SingleNodeWriter));
    let agent = Process::start(&mut command("unshare", "--mount sleep infinity"));
    until(|| std::fs::read_to_string(format!("/proc/{}/comm", agent.0.id())).unwrap() == "sleep\n");
    assert!(worker.statistics(id).usage[0].total > 0);
    worker.down(id);
    assert_eq!(host.device(id), "");
    let calls = std::fs::read_to_string(worker.rig.files.path("calls")).unwrap();
    let lists: std::collections::BTreeSet<_> = calls.lines().filter(|call| call.contains("map ls")).collect();
    assert_eq!(lists, ["--json map ls --no-users -- csi-v"].into());
}

#[test]
fn a_read_only_pod_keeps_the_mount_options_and_all_mounts_need_the_network() {
    let host = Host::new();
    let (worker, id) = (&host.0, &host.0.rig.create(blank("v", 256 * MIB)));
    let flags = message!(MountVolume { mount_flags: ["nosuid".to_owned(), "noexec".to_owned()] });
    let how = &VolumeCapability { access_type: Some(AccessType::Mount(flags)), ..block() };
    worker.rig.call(worker.staging(id, how)).unwrap();
    ok!(worker.rig, NodePublishVolumeRequest { readonly: true, ..worker.publishing(id, how) });
    let [staged, pod] = worker.paths(id).map(|path| sh(&format!("findmnt --mtab -no OPTIONS '{path}'")));
    assert!(pod.starts_with("ro,nosuid,noexec") && pod.contains("_netdev"), "{pod}");
    assert!(staged.starts_with("rw,") && staged.contains("_netdev"), "{staged}");
    worker.down(id);
}

#[test]
fn a_raw_volume_that_is_published_read_only_takes_no_writes() {
    let host = Host::new();
    let (worker, id, how) =
        (&host.0, &host.0.rig.create(blank("v", 256 * MIB)), &access("block", SingleNodeMultiWriter));
    let (writer, reader) = (worker.up(id, how), worker.rig.files.path("reader"));
    for _ in 0..2 {
        ok!(
            worker.rig,
            NodePublishVolumeRequest { readonly: true, target_path: &reader, ..worker.publishing(id, how) }
        );
    }
    let write = |path: &str| {
        output(command("sh", "-c").arg(format!("echo a | dd of={path} bs=4k conv=sync oflag=direct")))
    };
    assert!(write(&reader).is_err() && write(&writer).is_ok());
    assert_eq!(sh(&format!("dd if={reader} bs=4k count=1 iflag=direct | head -c1")), "a");

    sh(&format!("truncate -s 512M {}.raw; losetup -c {}", worker.rig.files.path(id), host.device(id)));
    worker.expand(id, 512 * MIB);
    assert_eq!(sh(&format!("blockdev --getsize64 {reader}")), (512 * MIB).to_string());
    ok!(worker.rig, NodeUnpublishVolumeRequest { volume_id: id, target_path: &writer });
    refused!(
        worker.rig,
        FailedPrecondition,
        NodeUnstageVolumeRequest { volume_id: id, staging_target_path: &worker.paths(id)[0] }
    );
    ok!(worker.rig, NodeUnpublishVolumeRequest { volume_id: id, target_path: &reader });
    worker.down(id);
    assert_eq!(host.device(id), "");
}

#[test]
fn ext4_trusts_the_zeroes_of_an_empty_image_only() {
    let host = Host::new();
    let how = &VolumeCapability {
        access_type: Some(AccessType::Mount(message!(MountVolume {
            mount_flags: ["noinit_itable".to_owned()]
        }))),
        ..block()
    };
    for (name, is_empty) in [("empty", true), ("written", false)] {
        let id = &host.0.rig.create(blank(name, 256 * MIB));
        if !is_empty {
            host.0.rig.io(id, "write -P1 2M 4k").unwrap();
        }
        host.0.up(id, how);
        let groups = sh(&format!("dumpe2fs {} | grep '^Group [0-9]'", host.device(id)));
        assert_eq!(groups.lines().all(|group| group.contains("ITABLE_ZEROED")), is_empty, "{groups}");
        host.0.down(id);
    }
}

#[test]
fn errors_of_ext4_make_a_volume_abnormal_until_it_is_staged_again() {
    let host = Host::new();
    let worker = &host.0;
    let id = &worker.rig.create(blank("v", 256 * MIB));
    // The mount then says `rw` on every kernel.
    let flags = message!(MountVolume { mount_flags: ["errors=continue".to_owned()] });
    let how = &VolumeCapability { access_type: Some(AccessType::Mount(flags)), ..block() };
    let is_abnormal = || worker.statistics(id).volume_condition.unwrap().abnormal;

    worker.up(id, how);
    assert!(!is_abnormal());
    sh(&format!("echo test >/sys/fs/ext4/$(basename {})/trigger_fs_error", host.device(id)));
    until(is_abnormal);

    worker.down(id);
    worker.up(id, how);
    assert!(!is_abnormal());
    worker.down(id);
}
