//! PostgreSQL and fio on ext4 on a mapped image, while the service is killed and upgraded and nodes die.

use super::mapping::{Device, Host, fio_verifies, under};
use super::system::{Mount, tool, utf8};
use super::{Context, say};
use crate::error::{GuestError, demand};
use crate::program;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use testbed_rig::Service;

/// Each round has this many kills and one upgrade. A node is dead during every other one.
const ROUNDS: usize = 10;
const KILLS: usize = 5;
/// Clients of each run of pgbench, and transactions of each.
const CLIENTS: u64 = 2;
const TRANSACTIONS: u64 = 50;
/// PostgreSQL refuses root.
const NOBODY: u32 = 65534;
/// Small, so that pages are written and checkpoints made all the time.
const SETTINGS: &str =
    "-k /tmp -c listen_addresses= -c shared_buffers=2MB -c max_wal_size=8MB -c min_wal_size=2MB -c jit=off";
/// How many transactions there were, and whether each is in all four tables.
const AUDIT: &str = "select count(*), sum(delta) = all (select sum(abalance) from pgbench_accounts \
    union select sum(tbalance) from pgbench_tellers union select sum(bbalance) from pgbench_branches) from pgbench_history";

/// A database's programs and files.
struct Database {
    programs: PathBuf,
    data: PathBuf,
}

impl Database {
    fn create(at: &Path) -> Result<Self, GuestError> {
        let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let programs =
            versions.map(|version| version.path().join("bin")).find(|bin| bin.join("initdb").exists());
        let programs = programs.ok_or_else(|| GuestError::Missing("PostgreSQL".into()))?;
        std::os::unix::fs::chown(at, Some(NOBODY), None)
            .map_err(GuestError::io("give the file system away"))?;
        let database = Self { programs, data: at.join("data") };
        database.run("initdb", &["--data-checksums", "--wal-segsize=1", "--no-sync"])?;
        tool("sync", &["-f", utf8(at)?])?;
        database.start()?;
        database.run("pgbench", &["--initialize"])?;
        Ok(database)
    }

    fn run(&self, name: &str, args: &[&str]) -> Result<String, GuestError> {
        let mut command = Command::new(self.programs.join(name));
        command.env_clear().envs([("PGHOST", "/tmp"), ("PGDATABASE", "postgres"), ("PGCTLTIMEOUT", "300")]);
        program::run(command.env("PGDATA", &self.data).uid(NOBODY).gid(NOBODY).current_dir("/").args(args))
    }

    fn start(&self) -> Result<String, GuestError> {
        self.run("pg_ctl", &["start", "--log", "/tmp/postgres.log", "-o", SETTINGS])
    }
}

pub fn endures(context: &Context, driver: &str) -> Result<(), GuestError> {
    let mut host = Host::new(context)?;
    let mut services = host.services(driver)?;
    let device = host.map(driver)?;
    let (path, at) = (Path::new(&device.path), Path::new("/run/mapped"));
    let _mount = Mount::fresh(path, at)?;
    let database = Database::create(at)?;

    let (clients, each) = (CLIENTS.to_string(), TRANSACTIONS.to_string());
    let pgbench = |_| database.run("pgbench", &["--no-vacuum", "-c", &clients, "-t", &each]).map(drop);
    let mut verified = 0;
    let runs = under(pgbench, || {
        verified = under(
            |run| fio_verifies(at, run),
            || disturb(context, &mut host, &device, &mut services).map_err(|error| host.explained(error)),
        )?;
        Ok(())
    });
    let committed = runs? * CLIENTS * TRANSACTIONS;

    // Without a checkpoint, and then without the page cache: the write-ahead log and the tables are read from the image.
    database.run("pg_ctl", &["stop", "--mode=immediate"])?;
    tool("umount", &[utf8(at)?])?;
    tool("e2fsck", &["-f", "-n", &device.path])?;
    let _mount = Mount::of(path, at)?;
    database.start()?;
    let audit = database.run("psql", &["-At", "-c", AUDIT])?;
    database.run("pg_ctl", &["stop"])?;
    demand(audit.trim() == format!("{committed}|t"), || {
        format!("{committed} were committed, and the audit says {audit}")
    })?;
    database.run("pg_checksums", &["--check"])?;
    tool("umount", &[utf8(at)?])?;
    say(
        &context.share,
        &format!(
            "  {committed} transactions are all there; {verified} runs of fio; {} requests",
            device.requests()?
        ),
    )?;
    host.unmap(device)?;
    host.nodes.end(&[])
}

fn disturb(
    context: &Context,
    host: &mut Host,
    device: &Device,
    [server, other]: &mut [Service; 2],
) -> Result<(), GuestError> {
    for round in 1..=ROUNDS {
        let dead = (round % 2 == 0).then_some(round % 3);
        device.goes_on()?;
        dead.map(|node| host.nodes.kill(node)).transpose()?;
        for _ in 0..KILLS {
            server.restart()?;
            device.goes_on()?;
        }
        server.upgrade()?;
        other.upgrade()?;
        if let Some(node) = dead {
            host.nodes.start(node)?;
            host.nodes.wait_ready(node)?;
            host.nodes.wait_clean()?;
        }
        say(
            &context.share,
            &format!("  kills: {}, upgrades: {round}, nodes killed: {}", round * KILLS, round / 2),
        )?;
    }
    device.goes_on()
}
