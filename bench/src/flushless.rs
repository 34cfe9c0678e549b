//! A loop device that takes no flushes, like a drive with power-loss protection. It needs root.

use crate::setting::io;
use admin_cluster::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use support_os::process::run_to_end;

pub struct FlushlessDevice {
    pub path: PathBuf,
}

impl FlushlessDevice {
    pub fn over(file: &Path) -> Result<Self, Error> {
        let name =
            run_to_end(Command::new("losetup").args(["--find", "--show", "--direct-io=on"]).arg(file))?;
        let device = Self { path: String::from_utf8_lossy(&name).trim().into() };

        device.set_cache("write through").map_err(io("turn a loop device's flushes off"))?;
        Ok(device)
    }

    fn set_cache(&self, mode: &str) -> std::io::Result<()> {
        let name = self.path.file_name().unwrap_or_default();
        std::fs::write(Path::new("/sys/block").join(name).join("queue/write_cache"), mode)
    }
}

impl Drop for FlushlessDevice {
    fn drop(&mut self) {
        // The setting would outlast the file, and the device's next user may need flushes.
        let _ = self.set_cache("write back");
        let _ = Command::new("losetup").arg("--detach").arg(&self.path).status();
    }
}
