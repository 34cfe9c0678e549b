//! Mounts that come back after their clients have expired. Few seeds leave one idle for so long.

use super::*;
use crate::leases::promises::encode;
use files_gateway::mount::{AccessMode, Errno};
use std::cell::RefCell;

impl World {
    fn run_on<T: 'static>(&mut self, host: usize, work: impl AsyncFnOnce(Process) -> T + 'static) -> T {
        let mount = self.mounts[host].mount.clone();
        let result = Rc::new(RefCell::new(None));
        let slot = result.clone();
        mount.clone().env.spawn(async move { _ = slot.replace(Some(work(Process { mount, pid: 1 }).await)) });

        let end = self.now.mono.plus_ms(2 * LEASE_S * 1000);
        while result.borrow().is_none() && self.now.mono < end {
            self.step().unwrap();
        }
        result.take().expect("the program hangs")
    }
}

#[test]
fn only_the_descriptors_of_an_idle_mount_and_an_unchanged_file_go_on() {
    let [uncached, idle, overwritten, locking, broken, other] = [0, 1, 2, 3, 4, 5];
    let root = handle_of(Inode::ROOT);
    let mut world = World::new(2, None);
    world.set_up().unwrap();

    let mut create = |host, name: String| {
        world.run_on(host, async move |process| {
            let file = process.create(root, &name).await.unwrap();
            file.write(None, encode(0)).await.unwrap();
            file.fsync().await.unwrap();
            file
        })
    };
    let away = [uncached, idle, overwritten, locking, broken];
    let logs = away.map(|host| create(host, format!("log {host}")));
    let lock = create(locking, "guard".into());
    let _lock = world.run_on(locking, async move |_| lock.flock(false).await.map(|()| lock)).unwrap();

    for host in away {
        world.add_episode(host, Trouble::CutOff, world.now.mono_ms() + (LEASE_S + 10) * 1000);
    }
    world.evict(broken);
    world.run_on(other, async move |process| {
        let file = process.open(root, &format!("log {overwritten}"), AccessMode::WriteOnly).await.unwrap();
        file.write(Some(0), encode(1)).await.unwrap();
        process.mount.env.sleep(2 * DELAY_MS_MAX).await;
    });

    for (host, log) in logs.into_iter().enumerate() {
        let result = world.run_on(host, async move |_| {
            log.write(None, encode(2)).await?;
            log.fsync().await?;
            Ok(log.stat().await?.size as usize)
        });
        let expected =
            if host == uncached || host == idle { Ok(2 * encode(0).len()) } else { Err(Errno::IO) };
        assert_eq!(result, expected, "host {host}");
    }
}
