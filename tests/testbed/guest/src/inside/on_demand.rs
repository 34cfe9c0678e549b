//! Devices that hold their images only while they are open, their owners, and the services that some have for themselves.

use super::Context;
use super::cluster::{IMAGE, POOL};
use super::map::{has, refused};
use super::mapping::{Device, Host, IMAGE_BYTES, NBD, UBLK};
use super::system::{Mount, text, tool, wait_until};
use crate::error::{GuestError, demand};
use attach_devices::Mapping;
use attach_service::map::export;
use serde_json::Value;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use testbed_rig::Service;

const ON_DEMAND: &[&str] = &[IMAGE, "--on-demand", "--owner", "a"];
const BLOCK_BYTES: usize = 4096;
/// How a write begins in NBD: the magic number, no flags, and the command.
const NBD_WRITE: [u8; 8] = [0x25, 0x60, 0x95, 0x13, 0, 0, 0, 1];
const SERVICES: &str = "/run/drystone/services";

fn shell(line: &str) -> Result<String, GuestError> {
    tool("sh", &["-ec", line])
}

fn write(device: &Device, word: &str) -> Result<(), GuestError> {
    shell(&format!("echo {word} | dd of={} bs=4k conv=sync,nocreat,fsync", device.path)).map(drop)
}

/// Reads through the page cache, which must not outlast a release.
fn read(device: &Device) -> Result<String, GuestError> {
    let block = tool("dd", &[&format!("if={}", device.path), "bs=4k", "count=1"])?;
    Ok(block.lines().next().unwrap_or_default().to_owned())
}

fn shows(device: &Device, word: &str) -> Result<(), GuestError> {
    let seen = read(device)?;
    demand(seen == word, || format!("{} shows {seen:?}, not {word}", device.path))
}

fn open(device: &Device) -> Result<File, GuestError> {
    File::options().read(true).open(&device.path).map_err(GuestError::io("open the device"))
}

/// What `drystone map ls` says of an image.
fn line(host: &Host, image: &str) -> Result<Value, GuestError> {
    let lines = host.nodes.command(&["--json", "map", "ls", "--no-users", image])?;
    Ok(serde_json::from_str::<Vec<Value>>(&lines).unwrap_or_default().pop().unwrap_or_default())
}

fn is_idle(host: &Host, image: &str) -> Result<bool, GuestError> {
    Ok(line(host, image)?["idle"] == true)
}

fn wait_idle(host: &Host, image: &str) -> Result<(), GuestError> {
    wait_until("the device to be idle", || is_idle(host, image))
}

fn wait_unmapped(host: &Host, image: &str) -> Result<(), GuestError> {
    wait_until("the device to go", || Ok(line(host, image)?.is_null()))
}

/// Runs a command as soon as the image has been given back.
fn change(host: &Host, args: &[&str]) -> Result<(), GuestError> {
    wait_until(&args.join(" "), || Ok(host.nodes.command(args).is_ok()))
}

/// The attach service of another host.
struct OtherHost {
    service: Service,
    socket: PathBuf,
}

/// A program there that has the image open.
struct OtherUser(UnixStream);

impl OtherHost {
    fn start(host: &Host, flags: &[&str]) -> Result<Self, GuestError> {
        let socket = host.files.path().join("other.sock");
        Ok(Self { service: host.start_on_other_host(&socket, flags)?, socket })
    }

    fn open(&self) -> Result<OtherUser, GuestError> {
        let mut opened = None;
        wait_until("the other host to get the image", || {
            opened = export::connect(&self.socket)
                .and_then(|stream| export::open(stream, &self.socket, IMAGE))
                .ok();
            Ok(opened.is_some())
        })?;
        opened
            .map(|export| OtherUser(export.connection))
            .ok_or_else(|| GuestError::Missing("the image".into()))
    }

    fn signal(&self, signal: &str) -> Result<(), GuestError> {
        shell(&format!("kill -{signal} {}", self.service.child.id())).map(drop)
    }
}

impl OtherUser {
    fn write(&mut self, word: &str) -> Result<(), GuestError> {
        let mut block = format!("{word}\n").into_bytes();
        block.resize(BLOCK_BYTES, 0);
        // The kind, a cookie and an offset of zero, and the length.
        let request = [&NBD_WRITE[..], &[0; 16], &(BLOCK_BYTES as u32).to_be_bytes(), &block].concat();

        let mut reply = [0; 16];
        let exchange = self.0.write_all(&request).and_then(|()| self.0.read_exact(&mut reply));
        exchange.map_err(GuestError::io("write on the other host"))?;
        demand(reply[4..8] == [0; 4], || format!("the other host's write has failed: {reply:?}"))
    }
}

pub fn blocks_nothing(context: &Context, driver: &str) -> Result<(), GuestError> {
    let host = Host::with_one_node(context)?;
    let mut services = host.services(driver)?;
    let device = host.map_with(driver, ON_DEMAND)?;

    let mut steps = || {
        is_rolled_back_and_resized(&host, driver, &device)?;
        yields_to_another_host(&host, &device)?;

        for service in &mut services {
            wait_idle(&host, IMAGE)?;
            service.restart()?;
            shows(&device, "there")?;
        }

        change(&host, &["image", "rename", IMAGE, "renamed"])?;
        wait_unmapped(&host, IMAGE)?;
        demand(!Path::new(&device.path).is_symlink(), || "its link is left".into())
    };
    steps().map_err(|error| host.explained(error))?;
    host.nodes.end(&[])
}

fn is_rolled_back_and_resized(host: &Host, driver: &str, device: &Device) -> Result<(), GuestError> {
    let snapshot = &format!("{IMAGE}@good");
    write(device, "good")?;
    host.nodes.command(&["snap", "create", snapshot])?;
    shows(&host.map_with(driver, &[snapshot, "--on-demand"])?, "good")?;
    wait_idle(host, IMAGE)?;
    write(device, "bad")?;
    shows(device, "bad")?;

    change(host, &["snap", "rollback", "--yes", snapshot])?;
    shows(device, "good")?;
    change(host, &["snap", "rm", "--yes", snapshot])?;
    wait_unmapped(host, snapshot)?;

    wait_idle(host, IMAGE)?;
    let bytes = 2 * IMAGE_BYTES;
    host.nodes.command(&["image", "resize", IMAGE, "--size", &bytes.to_string()])?;
    let sectors = format!("/sys/block/{}/size", device.name);
    wait_until("the new size", || {
        Ok(text(&sectors).is_ok_and(|sectors| sectors == (bytes / 512).to_string()))
    })?;

    // Mapping gives the present size, also before the device is idle.
    host.map_with(driver, ON_DEMAND)?;
    host.nodes.command(&["image", "resize", IMAGE, "--size", &(2 * bytes).to_string()])?;
    host.map_with(driver, ON_DEMAND)?;
    has(&text(&sectors)?, &[&(2 * bytes / 512).to_string()])?;
    shows(device, "good")
}

fn yields_to_another_host(host: &Host, device: &Device) -> Result<(), GuestError> {
    let other = OtherHost::start(host, &[])?;
    let mut user = other.open()?;
    user.write("first")?;
    has(&refused(host.nodes.command(&[&["--json", "map"], ON_DEMAND].concat()))?, &["in_use", "other"])?;

    // The read waits for longer than the silent host's lease lasts, and must not take the image from it.
    other.signal("STOP")?;
    refused(tool("dd", &[&format!("if={}", device.path), "bs=4k", "count=1", "iflag=direct"]))?;
    other.signal("CONT")?;
    user.write("there")?;

    drop(user);
    wait_until("the other host's data", || Ok(read(device).is_ok_and(|word| word == "there")))
}

pub fn owners_and_restarts(context: &Context) -> Result<(), GuestError> {
    let host = Host::with_one_node(context)?;
    host.nodes.command(&["image", "create", "clock", "--pool", POOL, "--size", "4MiB"])?;
    for driver in [NBD, UBLK] {
        let services = host.services(driver)?;
        stays_while_it_is_needed(&host, driver)
            .and_then(|()| is_mapped_again_after_a_fence(&host, driver))
            .and_then(|()| comes_back_idle(&host, driver, services))
            .map_err(|error| host.explained(error))?;
    }
    host.nodes.end(&[])
}

pub fn admissions(context: &Context) -> Result<(), GuestError> {
    let host = Host::with_one_node(context)?;
    host.nodes.command(&["image", "create", "clock", "--pool", POOL, "--size", "4MiB"])?;
    let other = OtherHost::start(&host, &[])?;
    let mut source = other.open()?;

    for driver in [NBD, UBLK] {
        let _services = host.services(driver)?;
        ends_its_admission(&host, driver).map_err(|error| host.explained(error))?;
        source.write("still here")?;
    }

    refuses_an_abandoned_admission(&host).map_err(|error| host.explained(error))?;
    source.write("still here")?;
    host.nodes.end(&[])
}

/// Waits until this host's admission is at a stage, or with `None` until it has ended.
fn wait_admission(host: &Host, stage: Option<&str>) -> Result<(), GuestError> {
    let mut cluster = host.nodes.admin()?;
    let key = placement::key::successor(cluster.image(IMAGE)?.id);
    wait_until(&format!("the admission to be {stage:?}"), || {
        Ok(match (cluster.value::<Value>(&key)?, stage) {
            (Some(record), Some(stage)) => {
                let noted = record.pointer("/progress/stage");
                noted.is_some_and(|noted| noted == stage || noted.get(stage).is_some())
            }
            (record, stage) => record.is_none() && stage.is_none(),
        })
    })
}

fn ends_its_admission(host: &Host, driver: &str) -> Result<(), GuestError> {
    host.nodes.command(&["attach", "admit", IMAGE])?;
    let device = host.map_with(driver, ON_DEMAND)?;
    wait_idle(host, IMAGE)?;
    wait_admission(host, Some("unopened"))?;

    let machine = open(&device)?;
    read(&device)?;
    stays_held(host)?;
    drop(machine);
    wait_admission(host, None)?;

    has(&refused(host.nodes.command(&[&["map"], ON_DEMAND].concat()))?, &["other"])?;
    host.nodes.command(&["unmap", IMAGE]).map(drop)
}

/// The service cannot tell a new device of the NBD client from one that reconnects.
fn refuses_an_abandoned_admission(host: &Host) -> Result<(), GuestError> {
    let [mut attach, _watch] = host.services(NBD)?;
    host.nodes.command(&["attach", "admit", IMAGE])?;
    let device = host.map(NBD)?;
    wait_admission(host, Some("open"))?;

    // Its own device comes back.
    attach.restart()?;
    shows(&device, "still here")?;

    attach.kill();
    host.nodes.command(&["unmap", "--force", IMAGE])?;
    attach.restart()?;
    host.map_with(NBD, &["clock", "--on-demand"])?;
    has(&refused(host.nodes.command(&["map", IMAGE, "--driver", NBD]))?, &["other"])?;
    host.nodes.command(&["unmap", "clock"]).map(drop)
}

/// Whether the image is still held when a device that was mapped later has released its own.
fn stays_held(host: &Host) -> Result<(), GuestError> {
    for _ in 0..2 {
        host.map_with(NBD, &["clock", "--on-demand"])?;
        wait_idle(host, "clock")?;
    }
    host.nodes.command(&["unmap", "clock"])?;
    demand(!is_idle(host, IMAGE)?, || "the image is released".into())
}

fn stays_while_it_is_needed(host: &Host, driver: &str) -> Result<(), GuestError> {
    let unmap_for = |owner| host.nodes.command(&["unmap", IMAGE, "--owner", owner]);
    let device = host.map_with(driver, ON_DEMAND)?;

    // Under another name, as in a container, and then below a loop device.
    let node = host.files.path().join("disk-of-a-container").display().to_string();
    shell(&format!("cp -aL --remove-destination /dev/{} /dev/alias; ln -sf /dev/alias {node}", device.name))?;
    let file = open(&Device { path: node, name: device.name.clone() })?;
    host.map_with(driver, &[IMAGE, "--on-demand", "--owner", "b"])?;
    stays_held(host)?;
    let above = shell(&format!("modprobe loop; losetup --find --show {}", device.path))?;
    drop(file);
    stays_held(host)?;

    has(&unmap_for("a")?, &["stays mapped, for b"])?;
    has(&unmap_for("b")?, &["stays mapped", above.trim()])?;
    tool("losetup", &["--detach", above.trim()])?;
    wait_idle(host, IMAGE)?;

    stays_for_hidden_users(host, driver)?;

    // Without the flag the device holds its image for good, and no owner takes it from the administrator.
    host.map(driver)?;
    stays_held(host)?;
    has(&unmap_for("a")?, &["stays mapped, for administrator"])?;
    has(&unmap_for("administrator")?, &["unmapped"])
}

/// Users that have neither a descriptor of the device nor a mount.
fn stays_for_hidden_users(host: &Host, driver: &str) -> Result<(), GuestError> {
    let device = host.map_with(driver, ON_DEMAND)?;
    let file = open(&device)?;
    let mapping =
        Mapping::shared(&file, 0, BLOCK_BYTES).map_err(GuestError::io("map the device into memory"))?;
    drop(file);
    stays_held(host)?;

    let mount = Mount::fresh(Path::new(&device.path), Path::new("/run/lazy"))?;
    let file = File::options().read(true).open(mount.path()).map_err(GuestError::io("open a folder"))?;
    drop(mapping);
    shell("sync; umount --lazy /run/lazy")?;
    stays_held(host)?;
    has(&refused(host.nodes.command(&["unmap", IMAGE]))?, &["umount --lazy"])?;

    drop(file);
    wait_idle(host, IMAGE)
}

fn is_mapped_again_after_a_fence(host: &Host, driver: &str) -> Result<(), GuestError> {
    let device = host.map_with(driver, ON_DEMAND)?;
    let file = open(&device)?;
    write(&device, "here")?;

    let other = OtherHost::start(host, &[])?;
    host.nodes.command(&["attach", "admit", IMAGE, "--host", "other"])?;
    other.open()?.write("moved")?;
    demand(write(&device, "late").is_err(), || "the device is not fenced".into())?;
    has(&refused(host.nodes.command(&[&["map"], ON_DEMAND].concat()))?, &["fenced"])?;

    drop(file);
    shows(&host.map_with(driver, ON_DEMAND)?, "moved")
}

fn comes_back_idle(host: &Host, driver: &str, services: [Service; 2]) -> Result<(), GuestError> {
    host.nodes.command(&["image", "create", "gone", "--pool", POOL, "--size", "4MiB"])?;
    for image in [IMAGE, "gone"] {
        host.map_with(driver, &[image, "--on-demand", "--owner", "a", "--persist"])?;
    }

    // What a restart of the host leaves.
    shell("cp -a /etc/drystone/maps /etc/drystone/saved")?;
    for image in [IMAGE, "gone"] {
        has(&host.nodes.command(&["unmap", image, "--owner", "a"])?, &["not be mapped after a restart"])?;
    }
    change(host, &["image", "rm", "--yes", "gone"])?;
    let other = OtherHost::start(host, &[])?;
    let mut user = other.open()?;
    drop(services);
    shell("mv /etc/drystone/saved/* /etc/drystone/maps; rmdir /etc/drystone/saved")?;

    let _services = host.services(driver)?;
    wait_unmapped(host, "gone")?;
    let device = Device { path: format!("/dev/drystone/{POOL}/{IMAGE}"), name: String::new() };
    wait_until("the device", || Ok(Path::new(&device.path).exists()))?;
    user.write("evacuated")?;
    drop(user);

    wait_until("the other host's data", || Ok(read(&device).is_ok_and(|word| word == "evacuated")))?;
    has(&line(host, IMAGE)?.to_string(), &[r#""owners":["a"]"#, r#""persist":true"#])?;
    host.nodes.command(&["unmap", IMAGE]).map(drop)
}

pub fn own_services(context: &Context) -> Result<(), GuestError> {
    let host = Host::with_one_node(context)?;
    has(&refused(host.nodes.command(&["map", IMAGE, "--shared"]))?, &["restart drystone-map"])?;
    let mut watch = host.start(super::mapping::WATCH)?;

    let mut steps = || {
        let other = OtherHost::start(&host, &["--shared"])?;
        let mut user = other.open()?;
        let device = host.map_with(NBD, &[IMAGE, "--shared"])?;
        write(&device, "here")?;
        user.write("there")?;
        has(&refused(host.nodes.command(&["map", IMAGE]))?, &["mapped on this host already"])?;

        let file = open(&device)?;
        watch.restart()?;
        write(&device, "crashed")?;
        watch.upgrade()?;
        write(&device, "upgraded")?;
        user.write("still")?;
        drop((file, user));
        wait_until("the other host's data", || Ok(read(&device)? == "still"))?;
        host.nodes.command(&["unmap", IMAGE])?;

        // The host has no attach service of its own here.
        let device = host.map_with(NBD, &[IMAGE, "--own-service", "--on-demand"])?;
        wait_idle(&host, IMAGE)?;
        shows(&device, "still")?;
        host.nodes.command(&["unmap", IMAGE])?;
        wait_until("the services to end", || Ok(tool("ls", &[SERVICES])?.is_empty()))
    };
    steps().map_err(|error| host.explained(error))?;
    host.nodes.end(&[])
}
