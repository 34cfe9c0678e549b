//! Live migration: a virtual machine that writes and verifies moves to and fro between two hosts' `drystone attach`, and sometimes
//! one side is killed on the way, or the service under it. Both hosts are this one: what counts is that each has a name and a service
//! of its own.

use crate::error::{GuestError, demand};
use crate::inside::pattern::Rng;
use crate::machine::{Machine, Setting, make_initrd, wait_for};
use crate::prepare::Tools;
use cli_output as output;
use serde_json::json;
use std::path::Path;
use std::time::Duration;
use support_os::deadline::Stopwatch;

/// Rounds of the writer that are waited for after each step: each reads what the last one has written.
const ROUNDS: u64 = 2;
/// What the writer says when a block is not what it was, or cannot be had.
const WRONG: &str = "WRONG";
const MEMORY: &str = "256M";

/// The guest's only program: writes blocks of half a KiB, three apart, and reads them again a round later. Meanwhile each of
/// its two processors does the same with 4 MiB on a queue of its own, which is enough for the service to use several threads.
const WRITER: &str = r#"#!/bin/busybox sh
/bin/busybox mount -t devtmpfs dev /dev
/bin/busybox mount -t proc proc /proc
/bin/busybox mount -t sysfs sys /sys
for module in /modules/*; do /bin/busybox insmod $module; done
while [ ! -b /dev/vda ]; do /bin/busybox sleep 1; done
[ "$(/bin/busybox cut -c 30 /sys/block/vda/device/features)" = 1 ] || echo "WRONG: the disk has no event index"
/bin/busybox dd if=/dev/urandom of=/dev/noise bs=1M count=5 iflag=fullblock 2>/dev/null
large() {
    dd="/bin/busybox taskset $1 /bin/busybox dd bs=4M count=1 status=none"
    if [ $round -gt 1 ]; then
        $dd if=/dev/vda of=/dev/read$1 skip=$1 iflag=direct
        [ "$(/bin/busybox md5sum < /dev/read$1)" = "$(/bin/busybox md5sum < /dev/written$1)" ] || echo "WRONG: queue $1 in round $round"
    fi
    $dd if=/dev/noise of=/dev/written$1 skip=$((2 * round + $1)) iflag=skip_bytes
    $dd if=/dev/written$1 of=/dev/vda seek=$1 oflag=direct conv=notrunc || echo "WRONG: queue $1 cannot write"
}
round=0
while :; do
    round=$((round + 1)) block=0
    echo 1 > /proc/sys/vm/drop_caches
    large 1 &
    large 2 &
    while [ $block -lt 24 ]; do
        at=$((block * 3))
        if [ $round -gt 1 ]; then
            said=$(/bin/busybox dd if=/dev/vda bs=512 skip=$at count=1 2>/dev/null | /bin/busybox head -n 1)
            [ "$said" = "$((round - 1)) $block" ] || echo "WRONG: block $block of round $((round - 1)): $said"
        fi
        echo "$round $block" | /bin/busybox dd of=/dev/vda bs=512 seek=$at conv=sync,fsync,notrunc 2>/dev/null ||
            echo "WRONG: block $block of round $round cannot be written"
        block=$((block + 1))
    done
    wait
    echo "round $round"
done
"#;

/// Migrates this many times. Every sixth time the destination is killed at a random moment, and every fourth time the service under
/// the machine.
pub fn run(tools: &Tools, cache: &Path, times: u32, vhost_user: bool) -> Result<bool, GuestError> {
    let dir = cache.join("migrate");
    let setting = Setting::new(tools, &dir, "16MiB", vhost_user)?;
    let initrd = make_initrd(tools, &dir, &["virtio_blk"], WRITER)?;
    let (kernel, initrd) = (tools.kernel.to_string_lossy(), initrd.to_string_lossy());
    let flags =
        ["-smp", "2", "-kernel", &kernel, "-initrd", &initrd, "-append", "console=ttyS0 quiet panic=-1"];
    let mut hosts = [setting.host(&dir.join("one"))?, setting.host(&dir.join("other"))?];

    let [mut here, mut there] = [0, 1];
    let mut machine = setting.boot(&hosts[here], 0, MEMORY, &flags)?;
    machine.writes_on(0)?;
    let (mut random, mut took) = (Rng::new(std::process::id().into()), Duration::ZERO);
    for time in 1..=times {
        if time % 4 == 0 {
            let seen = machine.rounds()?;
            hosts[here].service.kill();
            hosts[here].service = setting.service(&hosts[here].dir)?;
            machine.writes_on(seen)?;
            output::line(&format!(
                "migration {time}: the service was killed before, and the machine continued"
            ))?;
        }
        setting.admit(&hosts[there])?;
        let address = format!("unix:{}/in{time}", hosts[there].dir.display());
        // As under libvirt, a destination that is to die does not run by itself: the source can continue wherever it dies.
        let dies = time % 6 == 3;
        let flags = [&flags[..], &["-incoming", &address], if dies { &["-S"] } else { &[] }].concat();
        let target = setting.boot(&hosts[there], time, MEMORY, &flags)?;
        let seen = machine.rounds()?;
        machine.ask(json!({ "execute": "migrate", "arguments": { "uri": address } }))?;
        let begun = Stopwatch::start();
        if dies {
            let after = took * (random.bits() % 120) as u32 / 100;
            std::thread::park_timeout(after);
            drop(target);
            machine.ask(json!({ "execute": "migrate_cancel" }))?;
            machine.outcome()?;
            wait_for("the source to run", || machine.ask(json!({ "execute": "cont" })).ok())?;
            machine.writes_on(seen)?;
            output::line(&format!(
                "migration {time}: the destination was killed after {after:.2?}, and the machine stays"
            ))?;
            continue;
        }
        let outcome = machine.outcome()?;
        demand(outcome["status"] == "completed", || format!("it does not arrive: {outcome}"))?;
        took = begun.elapsed();
        let source = std::mem::replace(&mut machine, target);
        let mut wrong = source.wrong()?;
        // Every other time it is killed instead of told to end.
        if time % 2 == 0 {
            drop(source);
        } else {
            machine.writes_on(0)?;
            wrong.extend(source.wrong()?);
            drop(source);
        }
        machine.writes_on(0)?;
        demand(wrong.is_empty(), || wrong.join("\n"))?;
        (here, there) = (there, here);
        output::line(&format!("migration {time}: round {} of the writer", machine.rounds()?))?;
    }
    output::line(&format!(
        "migrate: {times} migrations, no wrong byte and no error; files in {}",
        dir.display()
    ))?;
    Ok(true)
}

impl Machine {
    /// What the writer or the kernel complain of.
    fn wrong(&self) -> Result<Vec<String>, GuestError> {
        let said = self.said()?;
        let is_wrong = |line: &&str| line.contains(WRONG) || line.contains("I/O error");
        Ok(said.lines().filter(is_wrong).map(str::to_owned).collect())
    }

    /// The last round of the writer that has come to its end here.
    fn rounds(&self) -> Result<u64, GuestError> {
        let said = self.said()?;
        let mut rounds = said.lines().filter_map(|line| line.trim().strip_prefix("round ")?.parse().ok());
        Ok(rounds.next_back().unwrap_or(0))
    }

    /// Waits until the writer has continued, and all was as it had been written.
    fn writes_on(&self, since: u64) -> Result<(), GuestError> {
        let first = wait_for("the writer", || self.rounds().ok().filter(|round| *round > since))?;
        wait_for("the writer", || self.rounds().ok().filter(|round| *round >= first + ROUNDS))?;
        let wrong = self.wrong()?;
        demand(wrong.is_empty(), || wrong.join("\n"))
    }
}
