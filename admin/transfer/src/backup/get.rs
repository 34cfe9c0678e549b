//! `backup get`: one file or object from a point. It only reads, so the job continues meanwhile.

use super::operations::{parse_time, time_of};
use super::points::Chosen;
use super::request::CopyRequest;
use super::site::Site;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{RequiredRole, require};
use admin_reports::audit::Since;
use admin_volumes::master_key::MasterKeySource;
use admin_volumes::snapshot_files::{Fetched, SnapshotPath};
use clap::Args;
use meta::txn::last_word;
use placement::files::Kind;
use serde::Serialize;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Copies a file or an object out of a point, or lists a directory in it.
#[derive(Debug, Args)]
pub struct GetFile {
    /// The job's name.
    pub job: String,
    /// The file system as fs/NAME, or the store as s3/NAME. It may have been removed.
    pub volume: String,
    /// The file's path, or BUCKET/KEY. A directory, a bucket or a folder is listed.
    #[arg(default_value = "/")]
    pub path: PathBuf,
    /// A new file, or - for standard output [default: the file's name, in the current directory].
    pub target: Option<PathBuf>,
    /// Read the last point up to this date, or this long ago, like 2d [default: the last].
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub at: Option<Since>,
    #[command(flatten)]
    pub keys: MasterKeySource,
}

/// What `backup get` has read.
#[derive(Serialize)]
pub struct PointContents {
    /// The name of the point's snapshot.
    pub point: String,
    /// The point's time, in milliseconds since 1970.
    pub point_ms: u64,
    #[serde(flatten)]
    pub fetched: Fetched,
}

impl GetFile {
    /// The file to write, unless that is standard output.
    pub fn file(&self) -> Option<&Path> {
        match &self.target {
            Some(target) if target.as_os_str() == "-" => None,
            Some(target) => Some(target),
            // Only a directory has no name of its own, and that is not written.
            None => Some(self.path.file_name().map_or(&self.path, Path::new)),
        }
    }

    pub fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<PointContents, Error> {
        RequiredRole::Administrator.check(cluster)?;

        let site = Site::read(cluster)?;
        let request = CopyRequest {
            job: &self.job,
            images: std::slice::from_ref(&self.volume),
            groups: &[],
            at_ms: time_of(cluster, self.at)?,
            destination: None,
            verb: "read",
        };
        let found = request.find(cluster, &site)?;
        require(found.choice.all().count() == 1, "read several images", "name one")?;
        let Some(Chosen { entry, point }) = found.choice.all().next() else {
            return Err(Error::not_found("image", &self.volume));
        };

        let Some(kind) = Kind::of(entry.name()) else {
            let spec = last_word(&format!("{}@{}", entry.image.name, point.name));
            // Nothing in the trash can be mapped.
            let why = if entry.is_retired() {
                format!("it is a removed disk: `drystone image clone {spec} NAME` makes a disk of that point")
            } else {
                format!("it is a disk: `drystone map {spec}` makes that point a read-only block device")
            };
            return Err(Error::refused(format!("get a file from {}", entry.name()), why));
        };

        let path = SnapshotPath {
            image: &entry.image,
            kind,
            snapshot: point,
            path: self.path.as_os_str().as_bytes(),
        };
        let fetched = path.fetch(cluster, context, self.file(), &self.keys)?;
        Ok(PointContents { point: point.name.clone(), point_ms: point.created_ms, fetched })
    }
}
