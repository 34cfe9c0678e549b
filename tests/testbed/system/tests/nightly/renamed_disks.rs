//! A drive that comes late, under a name that no configuration has. Needs root, for a loop device.

use testbed_system::hosts::{Host, isolated, run};
use testbed_system::pattern;

struct Loop(String);

impl Drop for Loop {
    fn drop(&mut self) {
        run(&format!("losetup --detach {}", self.0));
    }
}

#[test]
fn a_late_drive_is_found_by_its_identity() {
    isolated(|| {
        let mut host = Host::new(1);
        let device = Loop(run(&format!("losetup --find --show {}", host.path("a").display())));
        // A /dev without the machine's own drives.
        let dev = host.path("dev").display().to_string();
        for line in ["mkdir @", "mount -t tmpfs none @", "mkdir @/shm @/away", "mount --bind /dev/shm @/shm"]
        {
            run(&line.replace('@', &dev));
        }
        run(&format!("cp -a /dev/null /dev/urandom {dev}"));
        run(&format!("cp -a {} {dev}/sdb", device.0));
        run(&format!("mount --move {dev} /dev"));
        let tried = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            host.create("--disk /dev/sdb");
            host.start();
            host.ok("pool create p --copies 1 --pgs 8");
            std::fs::write(host.path("in"), pattern(1, 8 << 20)).unwrap();
            host.ok("image import in i --pool p");
            host.kill();
            run("mv /dev/sdb /dev/away");
            host.start();
            host.wait_for_status("/dev/sdb");
            run("mv /dev/away/sdb /dev/sdq");
            host.wait_for_status("health ok");
            host.wait_for_log("/dev/sdb is /dev/sdq now");
            host.ok("image export i out");
            assert!(std::fs::read(host.path("out")).unwrap() == pattern(1, 8 << 20));
        }));
        run("umount --lazy /dev");
        tried.unwrap();
    });
}
