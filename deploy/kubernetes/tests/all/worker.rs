//! The guest as a Kubernetes node: the services of the chart's attach pod, and calls in the kubelet's order.

use crate::rig::*;

/// Of all encrypted volumes.
pub const PASSPHRASE: &str = "--correct\thorse'$(battery)\nstäple\n";

pub struct Worker {
    pub services: Vec<Process>,
    pub rig: Rig,
}

impl Worker {
    pub fn new() -> Self {
        assert!(
            std::env::var_os("DRYSTONE_GUEST_DRIVER").is_some(),
            "this takes /run/drystone: run it in the guest only"
        );
        // One node: the guest is slow, and copies do not matter here. `mkfs.ext4` writes 1 GiB to the largest volume.
        let mut worker = Self { services: Vec::new(), rig: Rig::with_disks(1, 1400 * MIB) };
        worker.restart_services();
        worker
    }

    pub fn restart_services(&mut self) {
        self.services.clear();
        for (flag, name) in [("", "nbd"), ("--shared", "shared"), ("--read-only", "read-only")] {
            let socket = format!("/run/drystone/{name}.sock");
            self.services.push(self.rig.service(&format!("attach {flag} --socket={socket}")));
            until(|| listens(&socket));
        }
        self.services.push(self.rig.service("map watch"));
    }

    /// Where a volume is staged, and where its pod has it.
    pub fn paths(&self, id: &str) -> [String; 2] {
        let id = id.replace('/', "-");
        [format!("staged {id}"), format!("pod-{id}")].map(|name| self.rig.files.path(&name))
    }

    pub fn staging(&self, id: &str, how: &VolumeCapability) -> NodeStageVolumeRequest {
        let [staged, _] = self.paths(id);
        std::fs::create_dir_all(&staged).unwrap();
        message!(NodeStageVolumeRequest {
            volume_id: id,
            staging_target_path: staged,
            volume_capability: how.clone(),
            secrets: pairs(&if id.contains("luks/") {
                format!("passphrase={PASSPHRASE}")
            } else {
                String::new()
            })
        })
    }

    pub fn publishing(&self, id: &str, how: &VolumeCapability) -> NodePublishVolumeRequest {
        let [staged, path] = self.paths(id);
        message!(NodePublishVolumeRequest {
            volume_id: id,
            staging_target_path: staged,
            target_path: path,
            volume_capability: how.clone()
        })
    }

    #[track_caller]
    pub fn up(&self, id: &str, how: &VolumeCapability) -> String {
        self.rig.call(self.staging(id, how)).unwrap();
        self.rig.call(self.publishing(id, how)).unwrap();
        self.publishing(id, how).target_path
    }

    #[track_caller]
    pub fn down(&self, id: &str) {
        let [staged, path] = self.paths(id);
        ok!(self.rig, NodeUnpublishVolumeRequest { volume_id: id, target_path: &path });
        ok!(self.rig, NodeUnstageVolumeRequest { volume_id: id, staging_target_path: &staged });
        assert!(!std::fs::exists(path).unwrap() && !self.is_mapped(id));
        std::fs::remove_dir(staged).unwrap();
    }

    pub fn is_mapped(&self, id: &str) -> bool {
        !self.mapping(id).is_null()
    }

    /// Its line of `drystone map ls`.
    pub fn mapping(&self, id: &str) -> Value {
        let image = id.rsplit('/').next().unwrap();
        self.rig.net.drystone(&format!("map ls --no-users {image}"))[0].clone()
    }

    #[track_caller]
    pub fn statistics(&self, id: &str) -> NodeGetVolumeStatsResponse {
        ok!(self.rig, NodeGetVolumeStatsRequest { volume_id: id, volume_path: &self.paths(id)[1] })
    }

    #[track_caller]
    pub fn expand(&self, id: &str, bytes: i64) {
        ok!(self.rig, ControllerExpandVolumeRequest { volume_id: id, capacity_range: range(bytes, 0) });
        ok!(
            self.rig,
            NodeExpandVolumeRequest {
                volume_id: id,
                volume_path: &self.paths(id)[1],
                capacity_range: range(bytes, 0)
            }
        );
    }
}

impl Drop for Worker {
    /// A device that a failed test has left would hold up the next one, and the guest's shutdown.
    fn drop(&mut self) {
        if std::env::var_os("DRYSTONE_GUEST_DRIVER").is_none() {
            return;
        }
        let script = format!(
            "dmsetup remove_all --force; for device in /dev/drystone/ssd/*; do {} unmap --force $device; done",
            drystone_program()
        );
        let _ = output(command("sh", "-c").arg(script));
    }
}
