//! Encrypted volumes.

use crate::devices::first_byte;
use crate::rig::*;
use crate::worker::{PASSPHRASE, Worker};
use std::time::Duration;

fn encrypted(request: CreateVolumeRequest) -> CreateVolumeRequest {
    with("encrypted=true", request)
}

/// Whether the text is in any of these files.
fn is_in(text: &str, files: &str) -> bool {
    let status = command("sh", "-c").args([&format!(r#"grep -rqF -e "$0" {files}"#), text]).status().unwrap();
    assert!(matches!(status.code(), Some(0 | 1)));
    status.success()
}

fn has_crypt_devices() -> bool {
    sh("ls /sys/block").contains("dm-")
}

/// Writes the start of a raw volume, or a file.
fn write(path: &str, text: &str) {
    let file = if std::path::Path::new(path).is_dir() { format!("{path}/file") } else { path.to_owned() };
    sh(&format!("yes {text} | head -c64k | dd of={file} bs=64k iflag=fullblock conv=fsync"));
}

fn read(path: &str) -> String {
    sh(&format!("if [ -d {path} ]; then head -n1 {path}/file; else head -n1 {path}; fi"))
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn volumes_grow_and_are_copied_and_no_plain_text_reaches_the_disks() {
    let worker = Worker::new();
    let rig = &worker.rig;
    rig.wrap("cryptsetup", r#"echo "$*" >>"$files/commands"; env >>"$files/environment"; exec "$real" "$@""#);
    rig.note_commands();

    for (kind, bytes) in [("ext4", 16 * MIB), ("block", MIB)] {
        let how = &access(kind, SingleNodeWriter);
        let id = &rig.create(encrypted(blank(kind, bytes)));
        let path = &worker.up(id, how);
        write(path, "confidential-before");
        let snapshot = &rig.snapshot(id, kind);

        rig.restart_driver();
        worker.up(id, how);
        worker.expand(id, 2 * bytes);
        write(path, "confidential-after");
        let total = worker.statistics(id).usage[0].total;
        assert!(if kind == "block" { total == 2 * bytes } else { total > bytes }, "{total}");

        let copies =
            [("restored", snapshot, MultiNodeReaderOnly, "before"), ("clone", id, SingleNodeWriter, "after")];
        for (name, source, mode, text) in copies {
            let copy = &rig.create(encrypted(cloned(&format!("{kind}-{name}"), 4 * bytes, source)));
            let path = &worker.up(copy, &access(kind, mode));
            assert_eq!(read(path), format!("confidential-{text}"));
            if mode == SingleNodeWriter {
                assert!(worker.statistics(copy).usage[0].total > 2 * bytes);
                write(path, "confidential-copy");
            } else {
                assert!(
                    output(command("sh", "-c").arg(format!("echo >{path}/file || echo >{path}"))).is_err()
                );
            }
            worker.down(copy);
        }
        worker.down(id);
    }
    assert!(!has_crypt_devices());

    let control = &rig.create(blank("plain", 16 * MIB));
    write(&worker.up(control, &access("ext4", SingleNodeWriter)), "public-text");
    worker.down(control);
    let stored = format!("{} {}", rig.files.path("disk1"), rig.files.path("n1"));
    assert!(is_in("public-text", &stored));
    assert!(!is_in("confidential", &stored));

    // Labels are in the node's folder.
    assert!(
        rig.commands().iter().any(|line| line.starts_with("luksFormat")) && PASSPHRASE.contains("battery")
    );
    let traces = ["commands", "environment", "*.log"].map(|name| rig.files.path(name)).join(" ");
    assert!(!is_in("battery", &format!("{traces} {stored}")));
}

/// Kills the driver, as the end of its container does, after as many commands that change something as the file `countdown` says.
const KILLER: &str = r#"
"$real" "$@" || exit
case ${0##*/}:$2:$3 in drystone:map:ls | drystone:unmap:--dry-run | drystone:image:info | drystone:status:*) exit ;; esac
[ -e "$files/countdown" ] || exit 0
left=$(($(cat "$files/countdown") - 1))
echo $left >"$files/countdown"
[ $left != 0 ] || kill -KILL 0"#;

/// Makes a call whose driver is killed after so many steps. Returns whether it needed fewer.
fn survives<C: Call>(rig: &Rig, steps: u32, request: C) -> bool {
    let countdown = rig.files.path("countdown");
    std::fs::write(&countdown, steps.to_string()).unwrap();
    let result = rig.call_within(Duration::MAX, request).unwrap();
    let was_killed = std::fs::read_to_string(&countdown).unwrap().trim() == "0";
    std::fs::remove_file(countdown).unwrap();

    if was_killed {
        rig.restart_driver();
    } else {
        result.map(drop).unwrap();
    }
    !was_killed
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn staging_is_killed_after_every_step_and_repeated() {
    let worker = Worker::new();
    let rig = &worker.rig;
    for program in ["drystone", "cryptsetup", "dmsetup", "mkfs.ext4", "mount", "umount"] {
        rig.wrap(program, KILLER);
    }
    rig.restart_driver();

    for kind in ["ext4", "block"] {
        let how = &access(kind, SingleNodeWriter);
        let id = rig.create(encrypted(blank(kind, 16 * MIB)));
        // Each attempt finds what the last has left, and gets one step further.
        let count_kills =
            || (1..).take_while(|steps| !survives(rig, *steps, worker.staging(&id, how))).count();
        assert!(count_kills() >= 5);

        write(&worker.up(&id, how), "kept");
        let [staged, path] = &worker.paths(&id);
        ok!(rig, NodeUnpublishVolumeRequest { volume_id: &id, target_path: path });
        let name = sh("cat /sys/block/dm-*/dm/name");
        while !survives(
            rig,
            1,
            message!(NodeUnstageVolumeRequest { volume_id: &id, staging_target_path: staged }),
        ) {}
        assert!(!worker.is_mapped(&id) && !has_crypt_devices());

        // As a `cryptsetup open` that was killed leaves it.
        sh(&format!("DM_DISABLE_UDEV=1 dmsetup create --notable {name}"));
        assert!(count_kills() >= 2);
        assert_eq!(read(&worker.up(&id, how)), "kept");
        worker.down(&id);
    }
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn data_is_never_formatted_and_a_wrong_passphrase_is_named() {
    let worker = Worker::new();
    let rig = &worker.rig;
    let xfs = &access("xfs", SingleNodeWriter);

    // An image of zeroes but for one block, and one that begins with data.
    for (name, offset, words) in [("late", "8M", "no LUKS header"), ("early", "0", "not crypto_LUKS")] {
        rig.net.drystone(&format!("image create {name} --pool=ssd --size=302M"));
        rig.io(name, &format!("write -P1 {offset} 4k")).unwrap();
        for how in [xfs, &block()] {
            let request = worker.staging(&format!("luks/{name}"), how);
            says(refused!(rig, FailedPrecondition, NodeStageVolumeRequest { ..request }), words);
        }
        rig.io(name, &format!("read -P1 {offset} 4k")).unwrap();
        assert!(!worker.is_mapped(name));
    }

    // The same bytes as the remains of a killed `luksFormat`.
    let id = "luks/early";
    rig.net.drystone("image label early csi.formatting=luks");
    write(&worker.up(id, xfs), "kept");
    worker.expand(id, 400 * MIB);
    assert!(worker.statistics(id).usage[0].total > 300 * MIB);
    worker.down(id);

    let wrong =
        message!(NodeStageVolumeRequest { secrets: pairs("passphrase=wrong"), ..worker.staging(id, xfs) });
    says(
        refused!(rig, PermissionDenied, NodeStageVolumeRequest { ..wrong }),
        "does not unlock volume luks/early",
    );
    says(
        refused!(rig, FailedPrecondition, NodeStageVolumeRequest { ..worker.staging("early", xfs) }),
        "crypto_LUKS",
    );
    assert!(!worker.is_mapped(id));
    assert_eq!(read(&worker.up(id, xfs)), "kept");

    // A device that was taken away leaves no dm-crypt device behind.
    rig.net.drystone("unmap --force early");
    assert!(worker.statistics(id).volume_condition.unwrap().abnormal);
    worker.down(id);
    assert!(!has_crypt_devices());
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn one_worker_at_a_time_formats_a_shared_volume() {
    let worker = Worker::new();
    let rig = &worker.rig;
    let id = &rig.create(encrypted(blank("v", MIB)));
    let how = &access("block", MultiNodeMultiWriter);

    // Another worker is about to format it.
    let (mut service, mut client) = rig.client("csi-v", "");
    let client = Process::start(client.stdin(Stdio::piped()).stdout(Stdio::null()));
    until(|| rig.net.drystone("image info csi-v --no-space")["users"] != json!([]));
    refused!(rig, FailedPrecondition, NodeStageVolumeRequest { ..worker.staging(id, how) });
    assert_eq!(rig.net.drystone("image label csi-v").get("csi.formatting"), None);
    drop(client);
    service.end(Signal::TERM);

    until(|| rig.call(worker.staging(id, how)).is_ok());
    let path = &worker.up(id, how);
    write(path, "a");
    // The worker has given up its exclusive hold.
    rig.io("csi-v", "write -P1 2560k 4k").unwrap();
    worker.down(id);
    assert_eq!(first_byte(&worker.up(id, how)), "a");
    worker.down(id);
}
