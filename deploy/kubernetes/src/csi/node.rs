//! The node service. The attach services carry the I/O, so this process may end at any time.

use super::device::{Local, wait};
use super::host::{self, Mount};
use super::ids::VolumeId;
use super::luks::{Crypt, Passphrase};
use super::proto::{node_server::Node, *};
use super::request::{Access, Sharing, absolute, required};
use super::staging::Staging;
use super::{Driver, Reply, names, reply, shares};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::{Request, Result, Status};

/// How long a device may take to follow its image's size, and how often it is looked at.
const GROWTH_LIMIT: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(100);

impl Driver {
    /// Once begun, the work continues without its caller: a repeated call waits for a long `mkfs`, and finds it done.
    async fn in_turn<T: Send + 'static>(
        &self,
        id: &str,
        work: impl FnOnce(Local) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let local = Local { clusters: self.clusters.clone(), id: VolumeId::parse(id)? };
        let turn = self.turns.wait(id).await;
        let task = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work(local)
        });
        task.await.map_err(|error| Status::internal(error.to_string()))?
    }
}

impl Local {
    /// The device, and its mount at this path.
    fn mounted(&self, path: &str) -> Result<(String, Mount)> {
        let found = self.device()?.zip(Mount::at(path)?).filter(|(device, mount)| mount.is_of(device));
        found.ok_or_else(|| Status::not_found(format!("volume {} is not at {path}", self.id)))
    }

    fn publish(&self, access: &Access, staged: &str, path: &str, read_only: bool) -> Result<()> {
        let (is_raw, stage) = (access.file_system.is_none(), Mount::at(staged)?);
        let device =
            self.device()?.filter(|device| is_raw || stage.as_ref().is_some_and(|mount| mount.is_of(device)));
        let device = device.ok_or_else(|| Status::failed_precondition("the volume is not staged"))?;
        let read_only = read_only
            || access.sharing == Sharing::ReadOnly
            || stage.as_ref().is_some_and(|mount| mount.read_only);
        if let Some(mount) = Mount::at(path)? {
            return match mount.is_of(&device) && (mount.is_raw(), mount.read_only) == (is_raw, read_only) {
                true => Ok(()),
                false => Err(Status::already_exists(format!("{path} is published in another way"))),
            };
        }
        let is_other = |mount: &Mount| {
            mount.is_of(&device) && stage.as_ref().is_none_or(|stage| stage.target != mount.target)
        };
        if access.one_pod && Mount::all()?.iter().any(is_other) {
            return Err(Status::failed_precondition("the volume is for one pod, and another has it"));
        }
        if is_raw {
            std::fs::File::options().create(true).append(true).open(path)?;
        } else {
            std::fs::create_dir_all(path)?;
        }
        let source = match is_raw {
            // A read-only mount does not stop writes to a device. The device of a reader mode refuses them, unless
            // another user of this host had mapped it first.
            true if read_only && !host::is_read_only(&device) => host::read_only_view(&device)?,
            true => device,
            false => staged.to_owned(),
        };
        host::bind(&source, path, read_only, stage.as_ref())
    }

    /// Each pod gets a mount of its own; the kernel shares their connection.
    fn publish_share(name: &str, server: SocketAddr, flags: &[String], path: &str) -> Result<()> {
        match Mount::at(path)? {
            Some(mount)
                if mount.is_share(name) && mount.read_only == flags.iter().any(|flag| flag == "ro") =>
            {
                Ok(())
            }
            Some(_) => Err(Status::already_exists(format!("{path} is published in another way"))),
            None => {
                std::fs::create_dir_all(path)?;
                host::mount_share(server, name, flags, path)
            }
        }
    }

    /// Unmounts a path, unless the volume is here and the path is another's.
    fn unmount(&self, path: &str) -> Result<()> {
        let device = self.device()?;
        let share = self.id.share();
        let is_other = |mount: &Mount| {
            device.as_ref().is_some_and(|device| !mount.is_of(device))
                || share.is_some_and(|name| !mount.is_share(name))
        };
        match Mount::at(path)? {
            Some(mount) if is_other(&mount) => {
                Err(Status::failed_precondition(format!("something else is mounted at {path}")))
            }
            _ => host::unmount(path),
        }
    }

    fn unpublish(&self, path: &str) -> Result<()> {
        self.unmount(path)?;
        match if Path::new(path).is_dir() { std::fs::remove_dir(path) } else { std::fs::remove_file(path) } {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn expand(&self, path: &str, wanted_bytes: i64) -> Result<i64> {
        let (device, _) = self.mounted(path)?;
        let disk_bytes = wait(self.cluster()?.volume(&self.id))?.disk_bytes;
        let capacity_bytes = self.id.capacity_bytes(disk_bytes);
        if capacity_bytes < wanted_bytes {
            return Err(Status::out_of_range(format!("the volume has only {capacity_bytes} bytes")));
        }

        let mapping =
            self.mapping()?.ok_or_else(|| Status::failed_precondition("its device was taken away"))?;
        let begun = Instant::now();
        while host::size_bytes(&mapping.path)? < disk_bytes {
            if begun.elapsed() > GROWTH_LIMIT {
                return Err(Status::unavailable("the device has not grown: does `drystone map watch` run?"));
            }
            std::thread::sleep(LOOK);
        }

        if let Some(crypt) = Crypt::find(&self.id)? {
            crypt.grow()?;
        }
        if let Some(view) = host::view_of(&device)? {
            host::run("losetup", &["--set-capacity", &view])?;
        }
        // The pod's own mount may be read-only.
        let writable = Mount::all()?
            .into_iter()
            .find(|mount| !mount.is_raw() && !mount.read_only && mount.is_of(&device));
        writable.map_or(Ok(()), |mount| host::grow(&device, &mount)).map(|()| capacity_bytes)
    }

    fn statistics(&self, path: &str) -> Result<NodeGetVolumeStatsResponse> {
        use volume_usage::Unit;
        let answer = |usage: Vec<VolumeUsage>, problem: Option<String>| {
            Ok(NodeGetVolumeStatsResponse { usage, volume_condition: Some(super::condition(problem)) })
        };
        let mount = if let Some(name) = self.id.share() {
            let mount = Mount::at(path)?.filter(|mount| mount.is_share(name));
            mount.ok_or_else(|| Status::not_found(format!("volume {} is not at {path}", self.id)))?
        } else {
            if Mount::at(path)?.is_some() {
                let Some(mapping) = self.mapping()? else {
                    wait(self.cluster()?.volume(&self.id))?;
                    return answer(Vec::new(), Some("its device was taken away".into()));
                };
                if let Some(why) = mapping.problem {
                    return answer(Vec::new(), Some(format!("its device does not serve: {why}")));
                }
            }
            let (device, mount) = self.mounted(path)?;
            if mount.is_raw() {
                return answer(
                    vec![VolumeUsage {
                        total: host::size_bytes(&device)?,
                        unit: Unit::Bytes.into(),
                        ..Default::default()
                    }],
                    None,
                );
            }
            mount
        };
        let found = match rustix::fs::stat(path).and_then(|_| rustix::fs::statvfs(path)) {
            Ok(found) => found,
            Err(error) => return answer(Vec::new(), Some(format!("its file system has failed: {error}"))),
        };
        let usage = |unit: Unit, size: u64, counts: [u64; 3]| {
            let [total, free, available] = counts.map(|count| (count * size).cast_signed());
            VolumeUsage { total, available, used: total - free, unit: unit.into() }
        };
        let bytes = usage(Unit::Bytes, found.f_frsize, [found.f_blocks, found.f_bfree, found.f_bavail]);
        let inodes = usage(Unit::Inodes, 1, [found.f_files, found.f_ffree, found.f_favail]);
        let problem = if mount.frozen && !mount.read_only {
            Some("its file system has become read-only".into())
        } else {
            let errors = mount.error_count().filter(|count| *count > 0);
            errors.map(|count| {
                format!("its file system has errors ({count}), and is checked when it is staged again")
            })
        };
        answer(vec![bytes, inodes], problem)
    }
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Reply<NodeStageVolumeResponse> {
        let request = request.into_inner();
        let path = absolute("staging_target_path", request.staging_target_path)?;
        let id = VolumeId::parse(&request.volume_id)?;
        if id.share().is_some() {
            shares::mount_flags(request.volume_capability.as_ref())?;
            return reply(NodeStageVolumeResponse {});
        }
        let access = Access::of(request.volume_capability.as_ref())?;
        let passphrase = Passphrase::of(&id, &request.secrets)?;
        self.in_turn(&request.volume_id, move |local| {
            Staging { local: &local, access: &access, passphrase: passphrase.as_ref(), path: &path }.run()
        })
        .await?;
        reply(NodeStageVolumeResponse {})
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Reply<NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        let path = absolute("staging_target_path", request.staging_target_path)?;
        self.in_turn(&request.volume_id, move |local| {
            local.unmount(&path).and_then(|()| local.release(&path))
        })
        .await?;
        reply(NodeUnstageVolumeResponse {})
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Reply<NodePublishVolumeResponse> {
        let request = request.into_inner();
        let (path, staged) = (absolute("target_path", request.target_path)?, request.staging_target_path);
        if let Some(name) = VolumeId::parse(&request.volume_id)?.share().map(str::to_owned) {
            let mut flags = shares::mount_flags(request.volume_capability.as_ref())?;
            flags.extend(request.readonly.then(|| "ro".into()));
            let server = request.publish_context.get(shares::SERVER).and_then(|text| text.parse().ok());
            let server = server.ok_or_else(|| Status::invalid_argument("publish_context names no server"))?;
            self.in_turn(&request.volume_id, move |_| Local::publish_share(&name, server, &flags, &path))
                .await?;
            return reply(NodePublishVolumeResponse {});
        }
        let access = Access::of(request.volume_capability.as_ref())?;
        self.in_turn(&request.volume_id, move |local| {
            local.publish(&access, &staged, &path, request.readonly)
        })
        .await?;
        reply(NodePublishVolumeResponse {})
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Reply<NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        let path = absolute("target_path", request.target_path)?;
        self.in_turn(&request.volume_id, move |local| local.unpublish(&path)).await?;
        reply(NodeUnpublishVolumeResponse {})
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Reply<NodeGetVolumeStatsResponse> {
        let request = request.into_inner();
        required("volume_path", &request.volume_path)?;
        reply(self.in_turn(&request.volume_id, move |local| local.statistics(&request.volume_path)).await?)
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Reply<NodeExpandVolumeResponse> {
        let request = request.into_inner();
        required("volume_path", &request.volume_path)?;
        let wanted_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        let capacity_bytes = self
            .in_turn(&request.volume_id, move |local| local.expand(&request.volume_path, wanted_bytes))
            .await?;
        reply(NodeExpandVolumeResponse { capacity_bytes })
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Reply<NodeGetCapabilitiesResponse> {
        use node_service_capability::{Rpc, Type, rpc::Type::*};
        let all = [StageUnstageVolume, GetVolumeStats, ExpandVolume, VolumeCondition, SingleNodeMultiWriter];
        let all =
            all.map(|rpc| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: rpc.into() })) });
        reply(NodeGetCapabilitiesResponse { capabilities: all.into() })
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Reply<NodeGetInfoResponse> {
        let node = self
            .node
            .as_ref()
            .ok_or_else(|| Status::failed_precondition("the driver runs without --node"))?;
        reply(NodeGetInfoResponse {
            node_id: format!("{}{node}", names::NODE),
            max_volumes_per_node: super::VOLUMES_PER_NODE_MAX,
            accessible_topology: Some(Topology { segments: [super::segment()].into() }),
        })
    }
}
