//! A scene of the demonstration: files in a file system whose leader dies. The files go through a gateway in this process, as
//! those of NFS and FUSE do, so it needs neither root nor a kernel module.

use super::served::said;
use super::{Demo, POOL, REFRESH, STEP_LIMIT};
use admin_cluster::Error;
use admin_cluster::files::FsDetails;
use files_gateway::{ClientConfig, Gateway};
use files_protocol::{Create, Credentials, FileKind, Files, Handle, Op};
use std::fmt::Display;
use std::time::Duration;
use support_os::child::Child;
use support_os::deadline::Stopwatch;

const NAME: &str = "home";
const SNAPSHOT: &str = "home@monday";
const SERVICES: [&str; 2] = ["service1", "service2"];
const FILES: u32 = 32;
/// Each file is larger than the one before by this, so that some go through the leader, and some past it.
const STEP_BYTES: u32 = 30_000;

fn failed(why: impl Display) -> Error {
    Error::refused(format!("use file system {NAME}"), why.to_string())
}

fn name(number: u32) -> Vec<u8> {
    format!("file{number}").into_bytes()
}

fn content(number: u32, word: &str) -> Vec<u8> {
    format!("{word} {number}\n").bytes().cycle().take((number * STEP_BYTES) as usize).collect()
}

async fn find(gateway: &Gateway, root: Handle, number: u32) -> Result<Handle, files_protocol::Error> {
    let found = gateway.call(&Credentials::default(), root, Op::Lookup { name: name(number) }).await?;
    found.child.map(|file| file.handle).ok_or(files_protocol::Error::NotFound)
}

impl Demo<'_> {
    pub(super) fn share_files(&mut self) -> Result<(), Error> {
        self.say(&format!(
            "a file system {NAME} with two services; its leader will be killed while files are written"
        ))?;
        said(self.command().args(["fs", "create", NAME, "--pool", POOL]))?;
        let start = |host| {
            let args = ["serve", "--nfs", "none", "--portmap", "none", "--api", "none", "--host", host];
            Ok((host, self.spawn(&args, &self.dir.path().join(format!("{host}.log")))?))
        };
        let mut services: Vec<(&str, Child)> =
            SERVICES.into_iter().map(start).collect::<Result<_, Error>>()?;
        let gateway =
            &Gateway::start(&ClientConfig::new(self.fleet.controls(), "drystone demo")).map_err(failed)?;
        let (root, mut longest) = (self.wait(gateway, gateway.open(NAME))?, Duration::ZERO);
        for number in 1..=FILES {
            if number == FILES / 2 {
                let leader = self.leader()?;
                services.retain(|(host, _)| *host != leader);
                self.say(&format!("      the leader, {leader}, killed with SIGKILL"))?;
                longest = Duration::ZERO;
            }
            let (watch, create) =
                (Stopwatch::start(), Op::Create(Create::new(&name(number), FileKind::File, 0o644)));
            self.wait(gateway, gateway.call(&Credentials::default(), root, create))?;
            self.write_file(gateway, root, number, "old")?;
            longest = longest.max(watch.elapsed());
        }
        let leader = self.leader()?;
        self.say(&format!(
            "      {leader} has taken over: no error, and the longest file took {} ms",
            longest.as_millis()
        ))?;

        said(self.command().args(["snap", "create", &format!("fs/{SNAPSHOT}")]))?;
        (1..=FILES).try_for_each(|number| self.write_file(gateway, root, number, "new"))?;
        let snapshot = self.wait(gateway, gateway.open(SNAPSHOT))?;
        for (called, root, word) in [(SNAPSHOT, snapshot, "old"), (NAME, root, "new")] {
            (1..=FILES).try_for_each(|number| self.verify_file(gateway, root, number, word))?;
            self.say(&format!("      {called} has the {word} data: {FILES} files verified"))?;
        }
        let verdict = said(self.command().args(["fs", "check", NAME]))?;
        self.say(&format!("      fs check: {verdict}"))
    }

    /// Waits for a call, and for Ctrl-C.
    fn wait<T, E: Display>(
        &self,
        gateway: &Gateway,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Error> {
        let (mut call, watch) = (std::pin::pin!(call), Stopwatch::start());
        loop {
            self.audience.busy(Some(format!("files in {NAME}")));
            self.stop.check()?;
            match gateway.block_on(REFRESH, &mut call) {
                Err(files_gateway::Error::TimedOut) if watch.elapsed() < STEP_LIMIT => {}
                ended => return ended.map_err(failed)?.map_err(failed),
            }
        }
    }

    fn leader(&mut self) -> Result<String, Error> {
        let image = self.cluster.file_system(NAME)?.id;
        FsDetails::read(&mut self.cluster, image)?.status.leader.ok_or_else(|| failed("it has no leader"))
    }

    fn write_file(&self, gateway: &Gateway, root: Handle, number: u32, word: &str) -> Result<(), Error> {
        let file = self.wait(gateway, find(gateway, root, number))?;
        self.wait(gateway, gateway.write(&Credentials::default(), file, Some(0), &content(number, word)))
            .map(drop)
    }

    fn verify_file(&self, gateway: &Gateway, root: Handle, number: u32, word: &str) -> Result<(), Error> {
        let file = self.wait(gateway, find(gateway, root, number))?;
        let (_, read) =
            self.wait(gateway, gateway.read(&Credentials::default(), file, 0, FILES * STEP_BYTES))?;
        let is_right = read.as_slice() == content(number, word);
        is_right.then_some(()).ok_or_else(|| failed(format!("file{number} lacks the {word} data")))
    }
}
