//! Somebody with a shell, who has pasted what `drystone s3 key create` prints, and runs the functions of `s3-clients/scenes`.

use super::rig::S3Rig;
use rustix::process::{Pid, Signal, kill_process_group};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;

const SCENES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/s3-clients/scenes");
/// Of one scene.
pub const SCENE_LIMIT: Duration = Duration::from_secs(280);

pub struct User {
    pub home: crate::TestDir,
    /// The scenes' environment, which has nothing else but the key.
    pub variables: Vec<(&'static str, String)>,
}

/// Dropping it kills all that it has started.
pub struct Scene {
    child: Child,
    log: PathBuf,
}

impl User {
    pub fn of(rig: &S3Rig) -> Self {
        let home = crate::temp_dir();
        std::fs::write(home.path().join("key.env"), rig.cluster.ok(&["s3", "key", "create", "anna"]))
            .unwrap();
        let program = crate::binary();
        let mut variables = vec![
            ("DRYSTONE", program.display().to_string()),
            ("DRYSTONE_CLUSTER", rig.cluster.fleet.cluster_flag()),
            ("TOOLS", program.parent().unwrap().with_file_name("s3-tools").display().to_string()),
            ("HOME", home.path().display().to_string()),
            ("PATH", std::env::var("PATH").unwrap()),
        ];
        variables.extend(rig.tls.iter().map(|(cert, _)| ("CERT", cert.display().to_string())));
        Self { home, variables }
    }

    pub fn start(&self, scene: &str) -> Scene {
        let log = self.home.path().join(format!("{}.log", scene.replace([' ', '/'], "-")));
        let file = std::fs::File::options().create(true).append(true).open(&log).unwrap();
        let mut command = Command::new(SCENES);
        command.args(scene.split(' ')).env_clear().envs(self.variables.clone()).process_group(0);
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        Scene { child: command.spawn().unwrap(), log }
    }

    pub fn run(&self, scene: &str) {
        assert!(self.start(scene).passes_within(SCENE_LIMIT), "'{scene}' does not end");
    }
}

impl Scene {
    /// False while it runs. It must not fail.
    pub fn passes_within(&mut self, time: Duration) -> bool {
        let ended = wait_for_exit(&mut self.child, Deadline::after(time)).unwrap();
        ended.inspect(|status| assert!(status.success(), "{}", self.log.display())).is_some()
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        if !self.child.wait().unwrap().success() {
            let log = String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()).into_owned();
            eprintln!(
                "{}",
                Vec::from_iter(log.lines().skip(log.lines().count().saturating_sub(60))).join("\n")
            );
        }
    }
}
