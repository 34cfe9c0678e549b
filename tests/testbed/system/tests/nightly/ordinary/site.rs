//! The cluster, a second one for its backups, and the data that fills it.

use crate::network::{Network, SERVICE_ADDRESS};
use drystone::{OpenMode, blocking};
use std::time::Duration;
use support_os::deadline::poll_until;
use testbed_system::disk_rig::{Loop, need_mounts};
use testbed_system::hosts::{Host, assert_says, in_network};
use testbed_system::{pattern, wait_until};
use wire::OBJECT_BYTES;

/// The hosts with which the cluster begins. On the switch they are followed by the one that is added, and by that of the backups.
pub const FIRST_HOSTS: usize = 3;
pub const NEW_HOST: usize = 3;
pub const BACKUP_HOST: usize = 4;

const DRIVES_PER_HOST: usize = 4;
const DRIVE_BYTES: u64 = 512 << 20;
const BACKUP_DISK_MEBIBYTES: u64 = 4096;
const FULL_PERCENT: u64 = 70;
const COPIES: u64 = 3;

/// The images that fill the cluster, and that nobody writes to afterwards.
pub const IDLE_IMAGES: [&str; 2] = ["vm1", "vm2"];
/// Those images are thin, with one object in each stripe. Whole stripes are so large beside these drives that they would fill them
/// far less evenly than real ones.
const STRIPE_BYTES: u64 = placement::PG_STRIPE_OBJECTS * OBJECT_BYTES as u64;

/// How long health may take to follow once all copies are there.
const HEALTH_LIMIT: Duration = Duration::from_secs(120);
const HEALTH_PAUSE: Duration = Duration::from_millis(500);

pub struct Site {
    pub network: Network,
    /// The drives that each host has had. They are block devices, so that one can die.
    pub drives: [Vec<Loop>; BACKUP_HOST],
    /// The hosts below this index belong to the cluster.
    pub members: usize,
    /// The length of each idle image.
    stripes: u64,
}

impl Site {
    /// A cluster with a pool of three copies and a service address, and nothing in it.
    pub fn install() -> Self {
        need_mounts();
        let mut network = Network::without_hosts();
        for _ in 0..=BACKUP_HOST {
            network.plug_in().use_defaults();
        }
        let mut site = Self { network, drives: Default::default(), members: 1, stripes: 0 };

        let disks = site.equip(0);
        site.found_cluster(0, &disks);
        while site.members < FIRST_HOSTS {
            site.join_next_host();
        }
        wait_until("three voters", || {
            site.network.hosts[..FIRST_HOSTS].iter().all(|host| host.voters() == [1, 2, 3])
        });

        site.ok(&format!("pool create ssd --copies {COPIES}"));
        site.ok(&format!("cluster service-address {}/24", SERVICE_ADDRESS.ip()));
        site.ok("status --wait-clean 1m");

        site.backup_host().blank("a", BACKUP_DISK_MEBIBYTES);
        site.found_cluster(BACKUP_HOST, "--disk a");
        site.ok_on(BACKUP_HOST, "pool create ssd --copies 1");
        site
    }

    /// Puts a blank drive into a host, and returns its path.
    pub fn insert_drive(&mut self, index: usize) -> String {
        let file = self.network.hosts[index].path(&format!("drive{}", self.drives[index].len()));
        let drive = Loop::new(&file, DRIVE_BYTES);

        let path = drive.device.display().to_string();
        self.drives[index].push(drive);
        path
    }

    /// Gives a host its drives, and returns the flags that name them.
    fn equip(&mut self, index: usize) -> String {
        let flags = [(); DRIVES_PER_HOST].map(|()| format!("--disk {}", self.insert_drive(index)));
        flags.join(" ")
    }

    fn found_cluster(&mut self, index: usize, disks: &str) {
        in_network(index, || self.network.hosts[index].create(disks));
        self.start_programs(index);
    }

    pub fn join_next_host(&mut self) {
        let index = self.members;
        let disks = self.equip(index);

        let printed = self.ok("cluster token");
        let mut words = printed.split_whitespace().skip_while(|word| *word != "--token");
        let token = words.nth(1).expect(&printed);

        let join = format!("join {} --token {token} {disks}", self.first_host().address);
        self.ok_on(index, &self.network.hosts[index].setup(&join));
        self.start_programs(index);
        self.members += 1;
    }

    /// Starts what systemd would, in its order.
    pub fn start_programs(&mut self, index: usize) {
        in_network(index, || self.network.hosts[index].start());
        self.network.start_service(index);
    }

    pub fn first_host(&self) -> &Host {
        &self.network.hosts[0]
    }

    pub fn backup_host(&self) -> &Host {
        &self.network.hosts[BACKUP_HOST]
    }

    /// Gives a command at the administrator's desk, which has the first host's configuration.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        self.first_host().ok(line)
    }

    pub fn ok_on(&self, index: usize, line: &str) -> String {
        in_network(index, || self.network.hosts[index].ok(line))
    }

    /// The sum of a column of `disk ls`.
    fn bytes_of_drives(&self, field: &str) -> u64 {
        let disks = self.first_host().json("disk ls");
        disks.as_array().unwrap().iter().map(|disk| disk[field].as_u64().unwrap()).sum()
    }

    /// Writes the idle images, after which the drives are as full as an ordinary cluster's.
    pub fn fill(&mut self) {
        let wanted_bytes = self.bytes_of_drives("size_bytes") * FULL_PERCENT / 100;
        let missing_bytes = wanted_bytes - self.bytes_of_drives("used_bytes");
        self.stripes = missing_bytes.div_ceil(COPIES * (IDLE_IMAGES.len() * OBJECT_BYTES) as u64);

        for name in IDLE_IMAGES {
            self.ok(&format!("image create {name} --size {}", self.stripes * STRIPE_BYTES));
        }
        self.for_each_idle_object(
            self.first_host(),
            str::to_owned,
            OpenMode::ReadWrite,
            |image, offset, data| {
                image.write_at(offset, data).unwrap();
            },
        );
        wait_until("the drives to be full enough", || self.bytes_of_drives("used_bytes") >= wanted_bytes);
    }

    /// Reads the idle images in a host's cluster. `source` names the image or snapshot to open for each.
    pub fn verify_idle_images(&self, host: &Host, source: impl Fn(&str) -> String) {
        self.for_each_idle_object(host, source, OpenMode::ReadOnly, |image, offset, data| {
            let mut stored = vec![0; data.len()];
            image.read_at(offset, &mut stored).unwrap();
            assert!(stored == data, "byte {offset} of an idle image has changed, as {} reads it", host.name);
        });
    }

    /// `visit` gets an image, an offset, and the data that belongs there. Each image has a thread.
    fn for_each_idle_object(
        &self,
        host: &Host,
        source: impl Fn(&str) -> String,
        mode: OpenMode,
        visit: impl Fn(&blocking::Image, u64, &[u8]) + Sync,
    ) {
        let client = connect(host);
        let stripes = self.stripes;
        let visit = &visit;

        std::thread::scope(|scope| {
            for (name, number) in IDLE_IMAGES.into_iter().zip(0..) {
                let image = client.open(&source(name), mode).unwrap();
                scope.spawn(move || {
                    for stripe in 0..stripes {
                        visit(
                            &image,
                            stripe * STRIPE_BYTES,
                            &pattern(number * stripes + stripe, OBJECT_BYTES),
                        );
                    }
                });
            }
        });
    }

    /// Waits for all copies and for `health ok`, and returns that status.
    pub fn wait_until_healthy(&self) -> String {
        self.ok("status --wait-clean 5m");

        let mut status = String::new();
        let is_healthy = poll_until(HEALTH_LIMIT, HEALTH_PAUSE, || {
            status = self.ok("status");
            status.contains("health ok")
        });
        assert!(is_healthy, "{status}");
        status
    }

    /// Checks all that is stored, beyond what the clients have read back.
    pub fn verify(&self) {
        self.verify_idle_images(self.first_host(), str::to_owned);
        self.ok("fs check home");
        self.ok("s3 check main");
        assert_says(&self.ok("pg scrub --deep --pool ssd"), "all copies are there and equal");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        for line in ["status", "disk ls", "explain full"] {
            if let Ok(output) = self.first_host().command(line).output() {
                eprintln!("$ drystone {line}\n{}", String::from_utf8_lossy(&output.stdout));
            }
        }
    }
}

/// A client of the library, which knows the voters of a host's cluster.
pub fn connect(host: &Host) -> blocking::Cluster {
    blocking::Cluster::connect(&voter_addresses(host), drystone::Options::default()).unwrap()
}

pub fn voter_addresses(host: &Host) -> Vec<std::net::SocketAddr> {
    host.config().cluster.voters.unwrap().iter().map(|voter| voter.address).collect()
}
