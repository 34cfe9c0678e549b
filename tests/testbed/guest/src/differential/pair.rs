//! Two machines that live the same life, one on QEMU's own disk and one on an image, and the judge of their differences.

use super::Step;
use super::driver::{Driver, ENTRIES_MAX, Offered, QUEUES, RINGS_END, RINGS_START};
use super::qemu::{Departure, MODULE_BYTES, MODULES_MAX, Qemu, RAM_BYTES};
use super::requests::{Buffer, DISK_BYTES, Direction, Layout, Requests, Shape};
use super::service::{UnreliableHost, signal};
use crate::error::{GuestError, demand};
use crate::machine::{IMAGE, Setting};
use crate::prepare::Tools;
use crate::program;
use fastrand::Rng;
use rustix::process::Signal;
use serde_json::json;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use virtio_bindings::virtio_blk::VIRTIO_BLK_S_UNSUPP;

/// It has the greatest length: QEMU does not pad a shorter one.
const SERIAL: &str = "serial-of-20-letters";
/// Longest wait for a disk, on a slow machine.
const LIMIT: Duration = Duration::from_secs(90);
const LOOK: Duration = Duration::from_millis(2);
/// Each such look runs a command.
const LOOK_AT_REFUSALS: Duration = Duration::from_millis(100);
/// What buffers are filled with when their contents are not defined.
const FILLER: u8 = 0xa5;
/// The host bridge's register that puts the BIOS's last 64 KiB into RAM, which then adjoins the RAM above.
const SHADOW_REGISTER: u64 = 0x59;
const SHADOW_IN_RAM: u64 = 0x30;

/// The order of all pairs of things here.
const NAMES: [&str; 2] = ["QEMU's own disk", "the image"];

struct Migration {
    departures: [Departure; 2],
    destinations: [Qemu; 2],
}

/// What the destination of a migration has done with the image's machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arrival {
    Served,
    /// The machine has not run there, and continues at its source.
    Refused,
}

pub struct Pair {
    machines: [Qemu; 2],
    migration: Option<Migration>,
    /// The sources of the last migration. As under libvirt, they end only when their destinations have run.
    sources: Option<[Qemu; 2]>,
    /// That of the image's machine, and that of the host to which it migrates.
    services: [UnreliableHost; 2],
    setting: Setting,
    dir: PathBuf,
    random: Rng,
    driver: Driver,
    requests: Requests,
    /// The requests that have not been judged.
    offered: Vec<Offered>,
    is_paused: bool,
    is_shadowed: bool,
    /// The service has been away, or may have been, and no request beyond this many has been answered.
    doubt: Option<usize>,
    migrations_begun: u32,
    last_arrival: Option<Arrival>,
    requests_judged: usize,
}

/// Starts the two machines of a generation.
fn start_machines(
    setting: &Setting,
    service: &UnreliableHost,
    dir: &Path,
    generation: u32,
    modules: usize,
    flags: &[&str],
) -> Result<[Qemu; 2], GuestError> {
    let file = dir.join("disk").display().to_string();
    let own = format!(
        "-blockdev driver=file,node-name=disk,filename={file},discard=unmap,cache.no-flush=on,locking=off \
         -device virtio-blk-pci,drive=disk"
    );
    let way = if setting.vhost_user { "--for=vhost-user" } else { "--no-vhost-user" };
    let image = setting.shown(&service.host, &[way])?.replace("reconnect-ms=1000", "reconnect-ms=20");

    let settings = format!(
        "-global vhost-user-blk.queue-size={ENTRIES_MAX} -global virtio-blk-device.queue-size={ENTRIES_MAX} \
         -global virtio-blk-device.num-queues={QUEUES} -global virtio-blk-device.serial={SERIAL}"
    );
    let start = |dir: &Path, disk: &str| {
        let disk =
            Vec::from_iter(disk.split_whitespace().chain(settings.split_whitespace()).map(str::to_owned));
        Qemu::start(dir, generation, &disk, modules, flags)
    };
    Ok([start(dir, &own)?, start(&service.host.dir, &image)?])
}

/// An address, with the request that has it.
fn place(address: u64, offered: &[Offered]) -> String {
    let has_address =
        |buffer: &Buffer| (buffer.address..buffer.address + u64::from(buffer.len)).contains(&address);
    let owner = offered.iter().find(|offered| offered.request.buffers.iter().any(has_address));
    format!(
        "{address:#x}, which belongs to {}",
        owner.map_or("no open request", |owner| &owner.request.about)
    )
}

impl Pair {
    /// Two running machines with the same random memory, and the same random data at the start of their disks.
    pub fn new(tools: &Tools, dir: &Path, seed: u64, vhost_user: bool) -> Result<Self, GuestError> {
        let setting = Setting::new(tools, dir, &format!("{DISK_BYTES}B"), vhost_user)?;
        setting.command(&["image", "label", IMAGE, &format!("virtio.serial={SERIAL}")])?;
        let file = File::create_new(dir.join("disk"));
        file.and_then(|file| file.set_len(DISK_BYTES)).map_err(GuestError::io("make a disk"))?;

        let services =
            [setting.host(&dir.join("one"))?, setting.host(&dir.join("other"))?].map(UnreliableHost::new);
        let mut machines = start_machines(&setting, &services[0], dir, 0, 0, &[])?;

        let mut random = Rng::with_seed(seed);
        let driver = Driver::new(&mut random, true);
        let mut memory = vec![0; (RAM_BYTES - RINGS_END) as usize];
        random.fill(&mut memory);
        for qemu in &mut machines {
            qemu.preload(RINGS_END, &memory)?;
            driver.start(qemu)?;
        }

        let mut pair = Self {
            machines,
            migration: None,
            sources: None,
            services,
            setting,
            dir: dir.into(),
            requests: Requests::new(random.fork(), vhost_user),
            random,
            driver,
            offered: Vec::new(),
            is_paused: false,
            is_shadowed: false,
            doubt: None,
            migrations_begun: 0,
            last_arrival: None,
            requests_judged: 0,
        };
        pair.alone(Shape::Data(Direction::Write, Layout::Huge))?;
        Ok(pair)
    }

    /// Takes a step, after those that it needs first.
    pub fn take(&mut self, step: Step) -> Result<(), GuestError> {
        match step {
            Step::Offer(count) => (0..count).try_for_each(|_| {
                let shape = self.requests.deal();
                self.offer(shape).map(drop)
            }),
            Step::OfferReads => self.offer_reads(),
            Step::Alone(shape) => self.alone(shape),
            Step::Settle => self.settle(),
            Step::Pause => self.set_paused(true),
            Step::Resume => self.set_paused(false),
            Step::Reset => self.reset_amid_reads(),
            Step::BreakQueue => self.break_queue(),
            Step::SplitMemory => self.split_memory(),
            Step::Plug => self.plug(),
            Step::Unplug => self.unplug(),
            Step::BeginMigration => self.begin_migration(),
            Step::CancelMigration => self.cancel_migration(),
            Step::FinishMigration => self.finish_migration(),
            Step::Expect(arrival) => {
                let last = self.last_arrival;
                demand(last == Some(arrival), || format!("the migration has ended as {last:?}"))
            }
            Step::AwaitImage => self
                .await_both("answers", |driver, qemu, side| Ok(side == 0 || driver.unanswered(qemu)? == 0)),
            Step::StopService => self.end_service(Signal::TERM),
            Step::KillService => self.end_service(Signal::KILL),
            Step::StartService => self.services[0].revive(&self.setting).map(drop),
            Step::RestartOtherService => {
                self.services[1].end(Signal::TERM)?;
                self.services[1].revive(&self.setting).map(drop)
            }
            Step::Trap(call) => self.trap(call),
            Step::TrapSuccessor(call) => self.trap_successor(call),
        }
    }

    /// How many traps have killed a service.
    pub fn kills_by_traps(&self) -> u32 {
        self.services.iter().map(|service| service.kills_by_traps).sum()
    }

    fn on_both(&mut self, work: impl FnMut(&mut Qemu) -> Result<(), GuestError>) -> Result<(), GuestError> {
        self.machines.iter_mut().try_for_each(work)
    }

    /// False if there is no room for it now.
    fn offer(&mut self, shape: Shape) -> Result<bool, GuestError> {
        let Some(request) = self.requests.make(shape) else { return Ok(false) };
        let offered =
            self.driver.offer(self.machines.each_mut(), &mut self.random, request, !self.is_paused)?;

        let has_room = offered.is_some();
        self.offered.extend(offered);
        Ok(has_room)
    }

    fn offer_reads(&mut self) -> Result<(), GuestError> {
        for layout in [Layout::Contiguous, Layout::Pages, Layout::Ragged].repeat(3) {
            self.offer(Shape::Data(Direction::Read, layout))?;
        }
        Ok(())
    }

    fn offer_first(&mut self, shape: Shape) -> Result<(), GuestError> {
        self.settle()?;
        let has_room = self.offer(shape)?;
        demand(has_room, || format!("an idle disk has no room for {shape:?}"))
    }

    fn alone(&mut self, shape: Shape) -> Result<(), GuestError> {
        self.offer_first(shape)?;
        self.settle()
    }

    /// Waits for a condition on each machine, and meanwhile replaces a service that has ended.
    fn await_both(
        &mut self,
        what: &str,
        mut holds: impl FnMut(&Driver, &mut Qemu, usize) -> Result<bool, GuestError>,
    ) -> Result<(), GuestError> {
        let deadline = Deadline::after(LIMIT);
        for (side, qemu) in self.machines.iter_mut().enumerate() {
            while !holds(&self.driver, qemu, side)? {
                demand(!deadline.passed(), || format!("{} owes {what}", NAMES[side]))?;
                self.services[0].revive(&self.setting)?;
                std::thread::park_timeout(LOOK);
            }
        }
        Ok(())
    }

    /// Waits for all answers, and demands that they and the memory agree.
    fn settle(&mut self) -> Result<(), GuestError> {
        self.set_paused(false)?;
        if !self.offered.is_empty() {
            self.await_both("answers", |driver, qemu, _| Ok(driver.unanswered(qemu)? == 0))?;
            self.await_both("an interrupt", |driver, qemu, _| driver.take_interrupt(qemu))?;
        }

        let offered = std::mem::take(&mut self.offered);
        for one in &offered {
            self.judge_answer(one)?;
        }
        self.judge_memory(&offered)?;

        self.sources.take_if(|_| !offered.is_empty());
        self.requests_judged += offered.len();
        self.doubt.take_if(|requests| self.requests_judged > *requests);
        self.driver.settle();
        self.requests.free_all(self.machines[0].module_range());
        Ok(())
    }

    fn judge_answer(&mut self, offered: &Offered) -> Result<(), GuestError> {
        let expected = self.driver.answers(&self.machines[0], offered)?;
        let found = self.driver.answers(&self.machines[1], offered)?;
        demand(expected.len() == 1 && found == expected, || {
            format!(
                "{}: {} answers {expected:?}, and {} {found:?}",
                offered.request.about, NAMES[0], NAMES[1]
            )
        })?;

        // QEMU fills in the replies to some of the commands that it refuses.
        if expected.iter().all(|answer| u32::from(answer.status) == VIRTIO_BLK_S_UNSUPP) {
            self.erase_buffers(offered)?;
        }
        Ok(())
    }

    fn erase_buffers(&mut self, offered: &Offered) -> Result<(), GuestError> {
        for buffer in offered.request.buffers.iter().filter(|buffer| buffer.is_writable) {
            self.on_both(|qemu| qemu.fill(buffer.address, buffer.len.into(), FILLER))?;
        }
        Ok(())
    }

    fn judge_memory(&self, offered: &[Offered]) -> Result<(), GuestError> {
        let Some(address) = self.machines[0].first_difference(&self.machines[1], RINGS_END)? else {
            return Ok(());
        };

        Err(GuestError::Demand(format!("the memory differs at {}", place(address, offered))))
    }

    fn set_paused(&mut self, is_paused: bool) -> Result<(), GuestError> {
        if std::mem::replace(&mut self.is_paused, is_paused) == is_paused {
            return Ok(());
        }
        self.on_both(|qemu| qemu.execute(if is_paused { "stop" } else { "cont" }, json!({})).map(drop))
    }

    /// Reads may or may not be carried out before a reset, but not after it.
    fn reset_amid_reads(&mut self) -> Result<(), GuestError> {
        self.settle()?;
        self.offer_reads()?;
        self.reset()
    }

    fn reset(&mut self) -> Result<(), GuestError> {
        for qemu in &mut self.machines {
            self.driver.reset(qemu)?;
        }
        for offered in std::mem::take(&mut self.offered) {
            self.erase_buffers(&offered)?;
        }

        self.driver = Driver::new(&mut self.random, false);
        self.machines.iter_mut().try_for_each(|qemu| self.driver.start(qemu))
    }

    /// Neither disk answers a request without a status, and QEMU says so.
    fn break_queue(&mut self) -> Result<(), GuestError> {
        self.make_sure_of_service()?;
        let logs = [self.machines[0].log()?, self.machines[1].log()?];
        self.offer_first(Shape::Broken)?;
        self.await_both("a complaint", |_, qemu, side| Ok(qemu.log()? != logs[side]))?;

        for (name, qemu) in NAMES.iter().zip(&self.machines) {
            let is_unanswered = self.driver.unanswered(qemu)? == 1;
            demand(is_unanswered, || format!("{name} has answered {}", self.offered[0].request.about))?;
        }
        self.reset()
    }

    /// Moves the start of the region that has the rings, as firmware does. QEMU removes the region and adds another.
    fn split_memory(&mut self) -> Result<(), GuestError> {
        self.set_paused(false)?;
        self.is_shadowed = !self.is_shadowed;
        let value = if self.is_shadowed { SHADOW_IN_RAM } else { 0 };
        self.on_both(|qemu| qemu.configure("outb", 0, SHADOW_REGISTER, value))
    }

    /// QEMU adds no device during a migration.
    fn plug(&mut self) -> Result<(), GuestError> {
        self.cancel_migration()?;
        if self.machines[0].modules() == MODULES_MAX {
            self.unplug()?;
        }

        let mut contents = vec![0; MODULE_BYTES as usize];
        self.random.fill(&mut contents);
        self.on_both(|qemu| qemu.plug(&contents))
    }

    fn unplug(&mut self) -> Result<(), GuestError> {
        self.cancel_migration()?;
        if self.machines[0].modules() == 0 {
            self.plug()?;
        }

        self.settle()?;
        self.on_both(Qemu::unplug)?;
        self.requests.free_all(self.machines[0].module_range());
        Ok(())
    }

    fn begin_migration(&mut self) -> Result<(), GuestError> {
        if self.migration.is_some() {
            return Ok(());
        }
        self.sources = None;
        self.migrations_begun += 1;
        self.services[1].revive(&self.setting)?;
        self.setting.admit(&self.services[1].host)?;

        let modules = self.machines[0].modules();
        let flags = ["-incoming", "defer", "-S"];
        let destinations = start_machines(
            &self.setting,
            &self.services[1],
            &self.dir,
            self.migrations_begun,
            modules,
            &flags,
        )?;

        // QEMU before 10.1 aborts if the service dies just when it is asked to log.
        self.services[0].disarm()?;
        let departures = [self.machines[0].depart()?, self.machines[1].depart()?];
        self.migration = Some(Migration { departures, destinations });
        Ok(())
    }

    fn cancel_migration(&mut self) -> Result<(), GuestError> {
        let Some(_migration) = self.migration.take() else { return Ok(()) };
        self.on_both(|qemu| {
            qemu.execute("migrate_cancel", json!({}))?;
            qemu.await_migration("cancelled")
        })
    }

    /// Ends with the machines paused. Only a machine whose service was in doubt may be refused.
    fn finish_migration(&mut self) -> Result<(), GuestError> {
        self.begin_migration()?;
        let Some(Migration { departures, mut destinations }) = self.migration.take() else { return Ok(()) };

        let [own, image] = departures;
        let streams = [self.machines[0].leave(own)?, self.machines[1].leave(image)?];
        destinations[0].arrive(&streams[0])?;
        self.judge_copy(0, &destinations[0])?;

        let arrival = if self.doubt.is_some() {
            // A service that returns may still change the source, so the copy is judged with the next answers.
            self.try_destination(&mut destinations[1], &streams[1])?
        } else {
            destinations[1].arrive(&streams[1])?;
            self.judge_copy(1, &destinations[1])?;
            Arrival::Served
        };
        self.last_arrival = Some(arrival);
        self.is_paused = true;

        if arrival == Arrival::Refused {
            drop(destinations);
            // QEMU does not migrate a machine again before it has run.
            return self.set_paused(false);
        }

        self.sources = Some(std::mem::replace(&mut self.machines, destinations));
        self.services.swap(0, 1);
        self.doubt = None;
        self.services[1].revive(&self.setting)?;
        self.services[1].disarm()
    }

    /// A destination must have the very memory of its source.
    fn judge_copy(&self, side: usize, destination: &Qemu) -> Result<(), GuestError> {
        let Some(address) = self.machines[side].first_difference(destination, RINGS_START)? else {
            return Ok(());
        };

        let name = NAMES[side];
        let place = place(address, &self.offered);
        Err(GuestError::Demand(format!("the migration of {name} has missed a change at {place}")))
    }

    /// Lets the image's machine run for a moment at its destination, unless QEMU or the service there refuses it.
    fn try_destination(&self, destination: &mut Qemu, stream: &File) -> Result<Arrival, GuestError> {
        destination.await_connections()?;
        if let Err(error) = destination.arrive(stream) {
            let has_refused_queue = destination.log()?.contains("< last_avail_idx");
            return if has_refused_queue { Ok(Arrival::Refused) } else { Err(error) };
        }

        let refusal = format!("refused a machine (process {})", destination.machine.qemu.0.id());
        let resumption = json!({ "execute": "cont" });
        destination.machine.tell(&resumption)?;

        let deadline = Deadline::after(LIMIT);
        while !destination.machine.answers_within(&resumption, LOOK_AT_REFUSALS)? {
            if self.setting.notes(&self.services[1].host)?.contains(&refusal) {
                return Ok(Arrival::Refused);
            }
            demand(!deadline.passed(), || "the destination neither runs nor is refused".into())?;
        }

        destination.execute("stop", json!({}))?;
        Ok(Arrival::Served)
    }

    /// Has a service without a trap answer a request.
    pub fn make_sure_of_service(&mut self) -> Result<(), GuestError> {
        if self.doubt.take().is_some() {
            self.services[0].disarm()?;
            self.alone(Shape::Data(Direction::Read, Layout::Contiguous))?;
        }
        Ok(())
    }

    fn end_service(&mut self, how: Signal) -> Result<(), GuestError> {
        self.doubt = Some(self.requests_judged + self.offered.len());
        self.services[0].end(how)?;

        // QEMU's own block layer waits for its requests in a pause or a reset, and so would this thread.
        if !self.setting.vhost_user {
            self.services[0].revive(&self.setting)?;
        }
        Ok(())
    }

    /// NBD has no messages of that kind, so its service is killed at once.
    fn trap(&mut self, call: u32) -> Result<(), GuestError> {
        if !self.setting.vhost_user {
            return self.end_service(Signal::KILL);
        }

        self.doubt = Some(usize::MAX);
        self.services[0].revive(&self.setting)?;
        self.services[0].arm(call)
    }

    /// QEMU is held up, so that it does not reconnect before the trap is set.
    fn trap_successor(&mut self, call: u32) -> Result<(), GuestError> {
        signal(&self.machines[1].machine.qemu, Signal::STOP)?;
        self.end_service(Signal::KILL)?;
        self.trap(call)?;
        signal(&self.machines[1].machine.qemu, Signal::CONT)
    }

    /// Ends both machines, and demands that their disks agree. Returns the number of requests.
    pub fn compare_disks(mut self) -> Result<usize, GuestError> {
        self.settle()?;
        self.cancel_migration()?;
        self.make_sure_of_service()?;
        drop((self.machines, self.sources));

        // The service may not have noticed yet that its machine has gone, so this reads a snapshot.
        let snapshot = format!("{IMAGE}@end");
        self.setting.command(&["snap", "create", &snapshot])?;
        let uri = format!("nbd+unix:///{snapshot}?socket={}/nbd.sock", self.services[0].host.dir.display());
        let mut compare = Command::new("qemu-img");
        program::run(
            compare.args(["compare", "-f", "raw", "-F", "raw"]).arg(self.dir.join("disk")).arg(uri),
        )?;
        Ok(self.requests_judged)
    }
}
