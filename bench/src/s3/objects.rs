//! The scenes that put, get and copy objects.

use super::client::{Connection, key_of};
use super::{Load, MIB, Run, is_wanted, scattered};
use crate::Args;
use crate::setting::LIMIT;
use admin_cluster::Error;

/// Scenes with objects of one kind. They share a bucket, which has the name of `put`.
pub struct Workload {
    pub put: &'static str,
    pub get: &'static str,
    /// Like `get`, but no object is in the page cache.
    pub cold_get: Option<&'static str>,
    pub bytes: usize,
    pub connections: usize,
    /// The most objects that one run puts, and the most that a run of `cold_get` reads.
    objects_max: u64,
    /// The objects are encrypted with SSE-S3. Only Drystone runs such scenes.
    is_encrypted: bool,
}

pub const SMALL: Workload = Workload {
    put: "put-4k",
    get: "get-4k",
    cold_get: None,
    bytes: 4096,
    connections: 32,
    objects_max: 200_000,
    is_encrypted: false,
};
pub const SERIAL: Workload = Workload {
    put: "put-4k-serial",
    get: "get-4k-serial",
    cold_get: Some("get-4k-serial-cold"),
    connections: 1,
    objects_max: 20_000,
    ..SMALL
};
pub const LARGE: Workload = Workload {
    put: "put-64m",
    get: "get-64m",
    cold_get: Some("get-64m-cold"),
    bytes: 64 * MIB,
    connections: 4,
    objects_max: 16,
    is_encrypted: false,
};
pub const ENCRYPTED: Workload =
    Workload { put: "put-64m-sse", get: "get-64m-sse", cold_get: None, is_encrypted: true, ..LARGE };
const WORKLOADS: [Workload; 4] = [SMALL, SERIAL, LARGE, ENCRYPTED];

pub const COPY: &str = "copy-256m";
const COPY_BYTES: usize = 256 * MIB;
/// The most copies of one run.
const COPIES_MAX: u64 = 200;

impl Workload {
    fn is_wanted(&self, args: &Args) -> bool {
        [self.put, self.get].into_iter().chain(self.cold_get).any(|scene| is_wanted(args, scene))
    }

    /// Scenes that read need objects, so there is always one run.
    fn put_runs(&self, args: &Args, runs: usize) -> usize {
        if is_wanted(args, self.put) { runs } else { 1 }
    }

    async fn put_object(&self, connection: &mut Connection, object: u64) -> std::io::Result<u64> {
        if self.is_encrypted {
            connection.put_encrypted(self.put, object, self.bytes).await?;
        } else {
            connection.put(self.put, object, self.bytes).await?;
        }
        Ok(1)
    }
}

/// What the wanted scenes store in Drystone at most. Its copies take no space.
pub fn stored_bytes(args: &Args, runs: usize) -> u64 {
    let mut bytes = if is_wanted(args, COPY) { COPY_BYTES as u64 } else { 0 };
    for workload in WORKLOADS.iter().filter(|workload| workload.is_wanted(args)) {
        let objects =
            workload.put_runs(args, runs) as u64 * workload.objects_max + workload.connections as u64;
        bytes += objects * workload.bytes as u64;
    }
    bytes
}

impl Load<'_> {
    pub(super) fn objects(&mut self) -> Result<(), Error> {
        for workload in &WORKLOADS {
            if workload.is_wanted(self.args) && (self.server.own.is_some() || !workload.is_encrypted) {
                let count = self.puts(workload)?;
                self.gets(workload, count)?;
            }
        }

        if is_wanted(self.args, COPY) { self.copies() } else { Ok(()) }
    }

    /// Returns how many objects the bucket has afterwards.
    fn puts(&mut self, workload: &Workload) -> Result<u64, Error> {
        self.create_bucket(workload.put)?;

        let mut count = 0;
        let mut put_more = |load: &mut Self, limit| {
            let step = async |it: &mut Connection, index| workload.put_object(it, count + index).await;
            let run = load.run(workload.connections, limit, load.length, step)?;
            count += run.operations as u64;
            Ok::<Run, Error>(run)
        };

        // Buffers and connections inside the server are made now.
        put_more(self, workload.connections as u64)?;
        let runs = workload.put_runs(self.args, self.runs);
        self.repeat(workload.put, runs, |load| put_more(load, workload.objects_max))?;
        Ok(count)
    }

    fn gets(&mut self, workload: &Workload, count: u64) -> Result<(), Error> {
        let Workload { put: bucket, bytes, connections, .. } = *workload;

        if is_wanted(self.args, workload.get) {
            let step = async |it: &mut Connection, index| {
                it.get(bucket, scattered(index, count), bytes).await.map(|()| 1)
            };
            self.repeat(workload.get, self.runs, |load| load.run(connections, u64::MAX, load.length, step))?;
        }

        // A run reads each object once, so the eviction is outside of what is timed.
        if let Some(scene) = workload.cold_get.filter(|scene| is_wanted(self.args, scene)) {
            let step = async |it: &mut Connection, index| it.get(bucket, index, bytes).await.map(|()| 1);
            self.repeat(scene, self.runs, |load| {
                load.server.evict_from_page_cache(bucket)?;
                load.run(connections, count.min(workload.objects_max), load.length, step)
            })?;
        }
        Ok(())
    }

    /// Each copy replaces the one before it.
    fn copies(&mut self) -> Result<(), Error> {
        const SOURCE: u64 = 0;
        let target = key_of(SOURCE + 1);

        self.create_bucket(COPY)?;
        self.run(1, 1, LIMIT, async |it, _| it.put(COPY, SOURCE, COPY_BYTES).await.map(|()| 1))?;

        let step = async |it: &mut Connection, _| it.copy(COPY, SOURCE, &target).await.map(|()| 1);
        self.repeat(COPY, self.runs, |load| load.run(1, COPIES_MAX, load.length, step))?;

        let verify =
            async |it: &mut Connection, _| it.get_key(COPY, &target, SOURCE, COPY_BYTES).await.map(|()| 1);
        self.run(1, 1, LIMIT, verify).map(drop)
    }
}
