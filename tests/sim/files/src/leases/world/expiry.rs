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
fn the_descriptors_of_a_mount_go_on_unless_it_was_replaced() {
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
            if host == overwritten || host == broken { Err(Errno::IO) } else { Ok(2 * encode(0).len()) };
        assert_eq!(result, expected, "host {host}");
    }
}

/// Two mounts make the same directory as a lock, and the first loses it with its leader. Returns the results of its next two changes.
fn changes_after_a_lost_mkdir(bug: Option<Bug>, exists: bool) -> [Result<(), Errno>; 2] {
    let root = handle_of(Inode::ROOT);
    let mut world = World::new(2, bug);
    world.set_up().unwrap();
    let loser = (0..HOSTS).find(|host| world.mounts[*host].mount.is_write_back()).unwrap();
    let winner = (loser + 1) % HOSTS;

    let run = world.run_on(loser, async move |process| {
        let run = process.mkdir(root, "run").await.unwrap();
        process.mount.sync_all().await.unwrap();
        process.mkdir(run, "lock").await.unwrap();
        run
    });
    world.add_episode(loser, Trouble::CutOff, world.now.mono_ms() + 20_000);
    world.take_over().unwrap();

    let lock = files_protocol::Create::new(b"lock", files_protocol::FileKind::Directory, 0o755);
    world.run_on(winner, async move |process| {
        process.change(run, Op::Create(lock)).await.unwrap();
        process.create(run, "existing").await.unwrap();
    });

    world.run_on(loser, async move |process| {
        process.mount.env.sleep(30_000).await;
        let change = async || match exists {
            true => process.open(run, "existing", AccessMode::WriteOnly).await.map(drop),
            false => process.mkdir(run, "new").await.map(drop),
        };
        [change().await, change().await]
    })
}

#[test]
fn the_next_change_of_a_program_whose_mkdir_is_lost_fails() {
    let bug = Bug::Mount(files_gateway::mount::Bug::ChangeAfterLostName);
    for exists in [false, true] {
        assert_eq!(changes_after_a_lost_mkdir(None, exists), [Err(Errno::IO), Ok(())]);
        assert_eq!(changes_after_a_lost_mkdir(Some(bug), exists), [Ok(()), Ok(())]);
    }
}
