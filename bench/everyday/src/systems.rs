//! The file systems that are measured. Each keeps three copies, and is mounted twice.

use demo::fleet::FleetPlan;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use support_os::process::run_to_end;
use tempfile::TempDir;
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::{DISK_BYTES, TestCluster, wait_until};

/// MooseFS refuses 127.0.0.0/8, so the loopback device of our network namespace gets this address too.
const MOOSEFS_ADDRESS: &str = "192.0.2.1";
const CHUNK_SERVER_PORTS: [u16; 3] = [9431, 9432, 9433];
const HOSTS: [&str; 2] = ["a", "b"];

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum System {
    /// As it comes: it syncs neither data nor names
    Moosefs,
    /// Drystone without caches, or the program of --against
    Baseline,
    Default,
    Writeback,
    /// A directory in --dir
    Local,
}

pub fn configure_loopback() {
    run_to_end(Command::new("ip").args(["link", "set", "lo", "up"])).unwrap();
    run_to_end(Command::new("ip").args(["address", "add", MOOSEFS_ADDRESS, "dev", "lo"])).unwrap();
}

/// The mounts are dropped first.
pub struct Drystone {
    mounts: [Mounted; 2],
    pub rig: Rig,
}

impl Drystone {
    pub fn start(scratch: &Path, program: &Path, mount_flags: &[&str]) -> Self {
        let dir = testbed_system::TestDir::new_in(scratch);
        let plan = FleetPlan {
            binary: program.to_owned(),
            dir: dir.path().to_owned(),
            nodes: 3,
            disks: 1,
            disk_bytes: DISK_BYTES,
            slices: 1,
            flags: ["--cores", "1", "--cpus", "none"].map(String::from).to_vec(),
            log: "warn".into(),
        };
        let mut cluster = TestCluster::planned(plan, dir);
        cluster.fleet.start_all().unwrap();
        for line in ["pool create p --copies 3 --pgs 8", "status --wait-clean 60", "fs create home --pool p"]
        {
            run_to_end(cluster.command_of(program, &[]).args(line.split(' '))).unwrap();
        }

        let mut rig = Rig::unstarted(cluster, None, 1);
        rig.program = program.to_owned();
        rig.start_service(0);
        rig.leader("home");

        let mounts = HOSTS.map(|host| {
            let path = rig.cluster.dir.path().join(host);
            Mounted::by(rig.cluster.command_of(program, &[]), "home", path, mount_flags)
        });
        Self { mounts, rig }
    }

    pub fn paths(&self) -> [PathBuf; 2] {
        self.mounts.each_ref().map(|mount| mount.path.clone())
    }
}

pub struct MooseFs {
    mounts: Vec<Mounted>,
    servers: Vec<Child>,
    dir: TempDir,
}

impl MooseFs {
    pub fn start(scratch: &Path) -> Self {
        let mut own =
            Self { mounts: Vec::new(), servers: Vec::new(), dir: TempDir::new_in(scratch).unwrap() };
        let root = own.dir.path().to_owned();

        fs::write(root.join("metadata.mfs"), "MFSM NEW").unwrap();
        fs::write(root.join("exports"), "* / rw,alldirs,admin,maproot=0:0\n").unwrap();
        own.start_server("mfsmaster", &root, &format!("EXPORTS_FILENAME={}/exports", root.display()));
        own.wait_for("ss -ltn | grep -q :9421");

        for port in CHUNK_SERVER_PORTS {
            let dir = root.join(port.to_string());
            fs::create_dir_all(dir.join("disk")).unwrap();
            fs::write(dir.join("disks"), format!("{}/disk\n", dir.display())).unwrap();
            let settings = format!(
                "MASTER_HOST={MOOSEFS_ADDRESS}\nCSSERV_LISTEN_PORT={port}\nHDD_CONF_FILENAME={}/disks\nHDD_TEST_SPEED=0",
                dir.display()
            );
            own.start_server("mfschunkserver", &dir, &settings);
        }

        for path in own.paths() {
            fs::create_dir(&path).unwrap();
            let process = own.spawn(Command::new("mfsmount").arg(&path).args([
                "-f",
                "-H",
                MOOSEFS_ADDRESS,
                "-o",
                "mfsnice=0",
            ]));
            own.mounts.push(Mounted { path, process });
        }
        own.wait_for("mountpoint a; mountpoint b; mfssetgoal 3 a; mfssettrashtime 0 a");
        own.wait_for("rm -f a/probe; echo >a/probe; mfsfileinfo a/probe | grep 'copy 3'");
        own
    }

    pub fn paths(&self) -> [PathBuf; 2] {
        HOSTS.map(|host| self.dir.path().join(host))
    }

    fn start_server(&mut self, program: &str, dir: &Path, settings: &str) {
        let file = dir.join("settings");
        let common =
            format!("WORKING_USER=root\nWORKING_GROUP=root\nNICE_LEVEL=0\nDATA_PATH={}", dir.display());
        fs::write(&file, format!("{common}\n{settings}\n")).unwrap();

        let server =
            self.spawn(Command::new(Path::new("/usr/sbin").join(program)).args(["-f", "-c"]).arg(file));
        self.servers.push(server);
    }

    fn spawn(&self, command: &mut Command) -> Child {
        let log = || fs::File::options().create(true).append(true).open(self.dir.path().join("log")).unwrap();
        let child = command.stdout(log()).stderr(log()).spawn();
        child.unwrap_or_else(|error| panic!("{command:?}: {error}; run `deploy/install-tools files-peers`"))
    }

    fn wait_for(&self, script: &str) {
        wait_until(script, || {
            run_to_end(Command::new("sh").args(["-ec", script]).current_dir(&self.dir)).is_ok()
        });
    }
}

impl Drop for MooseFs {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", support_os::process::last_lines(&self.dir.path().join("log")));
        }
        for server in &mut self.servers {
            let _ = server.kill().and_then(|()| server.wait());
        }
    }
}
