//! A QEMU without a guest. The test plays the processor through QEMU's `qtest` socket, and can read all of the memory.

use crate::error::{GuestError, demand};
use crate::machine::{Machine, wait_for};
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub const MIB: u64 = 1 << 20;
pub const RAM_BYTES: u64 = 64 * MIB;
/// Memory modules that come and go lie one after the other from here.
pub const MODULES_START: u64 = 4 << 30;
pub const MODULE_BYTES: u64 = 4 * MIB;
pub const MODULES_MAX: usize = 3;
/// A further module, which nothing uses. It is the smallest and so migrates last, and it is larger than a socket's buffer.
const BALLAST_BYTES: u64 = 2 * MIB;
/// The firmware has only this instruction.
const HALT: u8 = 0xf4;
const FIRMWARE_BYTES: usize = 64 << 10;
/// ACPI's registers for memory modules: the slot, and the commands for it.
const SLOT_PORT: u64 = 0xa00;
const SLOT_COMMAND_PORT: u64 = 0xa14;
const EJECT: u64 = 8;
/// Registers of PCI's configuration space.
const PCI_ADDRESS_PORT: u64 = 0xcf8;
const PCI_DATA_PORT: u64 = 0xcfc;
const PCI_ENABLE: u64 = 1 << 31;
/// What a page takes in a migration's stream.
const PAGE_BYTES: u64 = 4096;
const STREAM_PAGE_BYTES: u64 = PAGE_BYTES + 8;
/// Longest silence of QEMU, on a slow machine.
const ANSWER_LIMIT: Duration = Duration::from_secs(120);

/// A range of the machine's memory, in a file that QEMU shares.
struct Bank {
    start: u64,
    len: u64,
    file: File,
}

impl Bank {
    fn new(start: u64, len: u64) -> Result<Self, GuestError> {
        let failed = || GuestError::io("make a machine's memory");
        let file = memfd_create("machine", MemfdFlags::CLOEXEC).map_err(|error| failed()(error.into()))?;
        let file = File::from(file);
        file.set_len(len).map_err(failed())?;
        Ok(Self { start, len, file })
    }

    fn backend(&self, id: &str) -> Value {
        let path = format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd());
        json!({ "qom-type": "memory-backend-file", "id": id, "size": self.len, "share": true, "mem-path": path })
    }

    /// Its backend and its device, as the module in a slot.
    fn module(&self, slot: usize) -> [Value; 2] {
        let backend = format!("memory{slot}");
        let id = format!("module{slot}");
        let device =
            json!({ "driver": "pc-dimm", "id": id, "memdev": backend, "slot": slot, "addr": self.start });
        [self.backend(&backend), device]
    }

    fn in_slot(slot: usize) -> Result<Self, GuestError> {
        Self::new(MODULES_START + slot as u64 * MODULE_BYTES, MODULE_BYTES)
    }
}

pub struct Qemu {
    pub machine: Machine,
    qtest: BufReader<UnixStream>,
    /// The main memory, and then the modules.
    banks: Vec<Bank>,
    /// QEMU opens it by its descriptor here.
    _ballast: Bank,
    dir: PathBuf,
    number: u32,
}

impl Qemu {
    /// Starts one with this disk and this many modules. `number` tells its files in `dir` from those of the others.
    pub fn start(
        dir: &Path,
        number: u32,
        disk: &[String],
        modules: usize,
        flags: &[&str],
    ) -> Result<Self, GuestError> {
        let firmware = dir.join(format!("firmware{number}"));
        std::fs::write(&firmware, vec![HALT; FIRMWARE_BYTES]).map_err(GuestError::io("write a firmware"))?;

        let mut command = Command::new("qemu-system-x86_64");
        command.arg("-bios").arg(firmware);
        command.args(["-accel", "tcg", "-nodefaults", "-display", "none", "-qtest-log", "none"]);
        command.args(disk).args(flags);

        let qtest = dir.join(format!("qtest{number}"));
        command.arg("-qtest").arg(format!("unix:{},server=on,wait=off", qtest.display()));

        let ram = Bank::new(0, RAM_BYTES)?;
        command.arg("-m").arg(format!("{}M,slots={},maxmem=1G", RAM_BYTES / MIB, MODULES_MAX + 1));
        command.args(["-machine", "pc,memory-backend=ram", "-object", &ram.backend("ram").to_string()]);

        let mut banks = vec![ram];
        for slot in 0..modules {
            banks.push(Bank::in_slot(slot)?);
        }
        let ballast = Bank::new(MODULES_START + MODULES_MAX as u64 * MODULE_BYTES, BALLAST_BYTES)?;
        for (slot, bank) in banks.iter().skip(1).enumerate().chain([(MODULES_MAX, &ballast)]) {
            let [backend, device] = bank.module(slot);
            command.args(["-object", &backend.to_string(), "-device", &device.to_string()]);
        }

        let machine = Machine::launch(command, dir, number)?;
        let qtest = wait_for("QEMU's qtest socket", || UnixStream::connect(&qtest).ok())?;
        qtest.set_read_timeout(Some(ANSWER_LIMIT)).map_err(GuestError::io("limit a wait"))?;
        Ok(Self { machine, qtest: BufReader::new(qtest), banks, _ballast: ballast, dir: dir.into(), number })
    }

    pub fn execute(&mut self, command: &str, arguments: Value) -> Result<Value, GuestError> {
        self.machine.ask(json!({ "execute": command, "arguments": arguments }))
    }

    /// What QEMU has complained of.
    pub fn log(&self) -> Result<String, GuestError> {
        let path = self.dir.join(format!("log{}", self.number));
        std::fs::read_to_string(path).map_err(GuestError::io("read QEMU's log"))
    }

    /// One access of the processor. Returns what it has read, if anything.
    fn access(&mut self, line: &str) -> Result<u64, GuestError> {
        let failed = || GuestError::io("play QEMU's processor");
        self.qtest.get_mut().write_all(format!("{line}\n").as_bytes()).map_err(failed())?;
        let mut reply = String::new();
        self.qtest.read_line(&mut reply).map_err(failed())?;

        let refused = || GuestError::Demand(format!("QEMU answers an access with '{}'", reply.trim()));
        match reply.trim().strip_prefix("OK").ok_or_else(refused)?.strip_prefix(" 0x") {
            Some(number) => u64::from_str_radix(number, 16).map_err(|_| refused()),
            None => Ok(0),
        }
    }

    /// Reads a port or a register with an instruction such as `inb` or `readl`.
    pub fn get(&mut self, instruction: &str, address: u64) -> Result<u64, GuestError> {
        self.access(&format!("{instruction} {address:#x}"))
    }

    /// Writes one with an instruction such as `outb` or `writel`.
    pub fn put(&mut self, instruction: &str, address: u64, value: u64) -> Result<(), GuestError> {
        self.access(&format!("{instruction} {address:#x} {value:#x}")).map(drop)
    }

    /// Writes to the configuration of a PCI device, with an instruction such as `outb`.
    pub fn configure(
        &mut self,
        instruction: &str,
        slot: u64,
        register: u64,
        value: u64,
    ) -> Result<(), GuestError> {
        self.put("outl", PCI_ADDRESS_PORT, PCI_ENABLE | slot << 11 | register & !3)?;
        self.put(instruction, PCI_DATA_PORT + register % 4, value)
    }

    /// Writes to the memory as a processor does, so that a migration notices.
    pub fn store(&mut self, address: u64, bytes: &[u8]) -> Result<(), GuestError> {
        self.access(&format!("write {address:#x} {} 0x{}", bytes.len(), hex::encode(bytes))).map(drop)
    }

    /// The same with one value for a whole range.
    pub fn fill(&mut self, address: u64, len: u64, byte: u8) -> Result<(), GuestError> {
        self.access(&format!("memset {address:#x} {len} {byte}")).map(drop)
    }

    fn bank(&self, address: u64) -> Result<&Bank, GuestError> {
        let bank = self.banks.iter().find(|bank| (bank.start..bank.start + bank.len).contains(&address));
        bank.ok_or_else(|| GuestError::Missing(format!("memory at {address:#x}")))
    }

    /// Writes to a bank behind QEMU's back, which is fast.
    pub fn preload(&self, address: u64, bytes: &[u8]) -> Result<(), GuestError> {
        let bank = self.bank(address)?;
        bank.file.write_all_at(bytes, address - bank.start).map_err(GuestError::io("fill a machine's memory"))
    }

    /// Reads from a bank.
    pub fn load(&self, address: u64, bytes: &mut [u8]) -> Result<(), GuestError> {
        let bank = self.bank(address)?;
        bank.file
            .read_exact_at(bytes, address - bank.start)
            .map_err(GuestError::io("read a machine's memory"))
    }

    pub fn load_array<const N: usize>(&self, address: u64) -> Result<[u8; N], GuestError> {
        let mut bytes = [0; N];
        self.load(address, &mut bytes)?;
        Ok(bytes)
    }

    pub fn load_u16(&self, address: u64) -> Result<u16, GuestError> {
        self.load_array(address).map(u16::from_le_bytes)
    }

    /// The first address from `start` on, which is a multiple of a MiB, at which another machine's memory differs.
    pub fn first_difference(&self, other: &Self, start: u64) -> Result<Option<u64>, GuestError> {
        let mut own = vec![0; MIB as usize];
        let mut others = vec![0; MIB as usize];

        let pieces =
            self.banks.iter().flat_map(|bank| (bank.start..bank.start + bank.len).step_by(MIB as usize));
        for address in pieces.filter(|address| *address >= start) {
            self.load(address, &mut own)?;
            other.load(address, &mut others)?;
            if own != others {
                let place = own.iter().zip(&others).position(|(own, other)| own != other);
                return Ok(place.map(|place| address + place as u64));
            }
        }
        Ok(None)
    }

    pub fn modules(&self) -> usize {
        self.banks.len() - 1
    }

    /// The addresses of all modules.
    pub fn module_range(&self) -> Range<u64> {
        MODULES_START..MODULES_START + self.modules() as u64 * MODULE_BYTES
    }

    /// Adds a module with these contents after the others.
    pub fn plug(&mut self, contents: &[u8]) -> Result<(), GuestError> {
        let slot = self.modules();
        let bank = Bank::in_slot(slot)?;
        let [backend, device] = bank.module(slot);
        let start = bank.start;
        self.banks.push(bank);
        self.preload(start, contents)?;

        self.execute("object-add", backend)?;
        self.execute("device_add", device).map(drop)
    }

    /// Ejects the last module, as a guest's ACPI code does.
    pub fn unplug(&mut self) -> Result<(), GuestError> {
        self.banks.pop();
        let slot = self.modules();
        self.put("outl", SLOT_PORT, slot as u64)?;
        self.put("outb", SLOT_COMMAND_PORT, EJECT)?;

        // QEMU lets go of a device a moment after its removal.
        let backend = json!({ "id": format!("memory{slot}") });
        wait_for("a module to go", || self.execute("object-del", backend.clone()).ok()).map(drop)
    }

    /// Begins a migration, and holds it up when every page but those of the ballast has been sent once.
    pub fn depart(&mut self) -> Result<Departure, GuestError> {
        let failed = || GuestError::io("receive a migration");
        let socket = self.dir.join("departure");
        let listener = UnixListener::bind(&socket).map_err(failed())?;

        // With any downtime, QEMU would stop the machine for the rest, and answer nothing while that is held up.
        let parameters =
            json!({ "downtime-limit": 0, "zero-page-detection": "none", "max-bandwidth": 1u64 << 40 });
        self.execute("migrate-set-parameters", parameters)?;
        self.execute("migrate", json!({ "uri": format!("unix:{}", socket.display()) }))?;
        let (stream, _) = listener.accept().map_err(failed())?;
        stream.set_read_timeout(Some(ANSWER_LIMIT)).map_err(failed())?;
        std::fs::remove_file(socket).map_err(failed())?;

        let pages: u64 = self.banks.iter().map(|bank| bank.len / PAGE_BYTES).sum();
        let wanted = (pages + 1) * STREAM_PAGE_BYTES;
        let saved =
            File::from(memfd_create("stream", MemfdFlags::CLOEXEC).map_err(|error| failed()(error.into()))?);
        let departure = Departure { stream, saved };
        let received = departure.receive(wanted)?;
        demand(received == wanted, || format!("the migration has ended after {received} bytes"))?;
        Ok(departure)
    }

    /// Waits until its migration has ended in this way.
    pub fn await_migration(&mut self, status: &str) -> Result<(), GuestError> {
        let outcome = self.machine.outcome()?;
        demand(outcome["status"] == status, || format!("the migration is not {status}: {outcome}"))
    }

    /// Lets its migration end, and returns the whole stream.
    pub fn leave(&mut self, departure: Departure) -> Result<File, GuestError> {
        self.execute("migrate-set-parameters", json!({ "downtime-limit": 1000 }))?;
        departure.receive(u64::MAX)?;
        self.await_migration("completed")?;
        Ok(departure.saved)
    }

    /// Has a machine that waits for a migration take this one.
    pub fn arrive(&mut self, stream: &File) -> Result<(), GuestError> {
        let uri = format!("file:/proc/{}/fd/{}", std::process::id(), stream.as_raw_fd());
        self.execute("migrate-incoming", json!({ "uri": uri }))?;
        self.await_migration("completed")
    }

    /// Waits until all its sockets are connected.
    pub fn await_connections(&mut self) -> Result<(), GuestError> {
        wait_for("QEMU's connections", || match self.execute("query-chardev", json!({})) {
            Ok(devices) if devices.to_string().contains("disconnected:") => None,
            end => Some(end.map(drop)),
        })?
    }
}

/// A migration that is under way.
pub struct Departure {
    stream: UnixStream,
    saved: File,
}

impl Departure {
    fn receive(&self, bytes_max: u64) -> Result<u64, GuestError> {
        let mut part = std::io::Read::take(&self.stream, bytes_max);
        std::io::copy(&mut part, &mut &self.saved).map_err(GuestError::io("receive a migration"))
    }
}
