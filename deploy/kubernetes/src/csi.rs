//! The CSI driver: `controller` over `volumes`, `shares`, `snapshots`, `deleted` and `listing`, and `node` over `staging`, `device`,
//! `luks` and `host`. Their `ids` lead to one of the `clusters`.
//!
//! All state is in the `names` and labels of images, and in the kernel. Every call may be cut off anywhere and repeated.

mod clusters;
mod controller;
mod deleted;
mod device;
mod host;
mod ids;
mod listing;
mod luks;
mod names;
mod node;
mod request;
mod shares;
mod snapshots;
mod staging;
mod turns;
mod volumes;
mod whole_files;

mod proto {
    tonic::include_proto!("csi.v1");
}

use crate::drystone::{Drystone, Failure, Kind};
use clusters::{Clusters, NamedCluster};
use proto::*;
use std::error::Error;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Code, Request, Response, Status};

const NAME: &str = "csi.drystone.io";
/// Half of an attach service's connections: a device takes a second one while it reconnects.
const VOLUMES_PER_NODE_MAX: i64 = 256;

#[derive(clap::Args)]
pub struct Args {
    /// Where to listen
    #[arg(long)]
    socket: PathBuf,
    /// Control addresses of storage nodes, separated by commas
    #[arg(long, env = "DRYSTONE_CLUSTER")]
    cluster: String,
    /// A further cluster, which storage classes choose by its name; may be repeated
    #[arg(long, value_name = "NAME=ADDRESSES")]
    named_cluster: Vec<NamedCluster>,
    /// The folder with the keys of the further clusters, each as NAME.key
    #[arg(long, value_name = "DIR", default_value = "/etc/drystone-clusters")]
    named_keys: PathBuf,
    /// This host's name in Kubernetes; the controller needs none
    #[arg(long)]
    node: Option<String>,
}

#[derive(Clone)]
struct Driver {
    clusters: Arc<Clusters>,
    node: Option<String>,
    /// Those of the node service.
    turns: Arc<turns::Turns>,
}

type Reply<T> = tonic::Result<Response<T>>;

fn reply<T>(message: T) -> Reply<T> {
    Ok(Response::new(message))
}

fn condition(problem: Option<String>) -> VolumeCondition {
    VolumeCondition { abnormal: problem.is_some(), message: problem.unwrap_or_else(|| "healthy".into()) }
}

/// The one topology segment: every host that runs the driver reaches every volume.
fn segment() -> (String, String) {
    (format!("{NAME}/reachable"), "true".into())
}

fn reaches(topology: &Topology) -> bool {
    let (key, value) = segment();
    topology.segments.get(&key) == Some(&value)
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let code = match failure.kind {
            Kind::NotFound => Code::NotFound,
            Kind::Exists => Code::AlreadyExists,
            Kind::InUse | Kind::Invalid | Kind::Protected | Kind::OldNode => Code::FailedPrecondition,
            Kind::Denied => Code::PermissionDenied,
            Kind::Full => Code::ResourceExhausted,
            // Sidecars take this code to mean that the call may have had its effect.
            Kind::Unreachable | Kind::Busy | Kind::Other => Code::Unavailable,
        };
        Self::new(code, failure.message)
    }
}

pub async fn serve(program: PathBuf, args: Args) -> Result<(), Box<dyn Error>> {
    let Args { socket, cluster, named_cluster, named_keys, node } = args;
    let clusters = Arc::new(Clusters::new(&program, cluster, named_cluster, &named_keys));
    if node.is_some() {
        tokio::spawn(clusters.clone().follow_keys());
    }

    let driver = Driver { clusters, node, turns: Arc::default() };
    if socket.metadata().is_ok_and(|found| found.file_type().is_socket()) {
        std::fs::remove_file(&socket)?;
    }
    let listener = UnixListener::bind(&socket)
        .map_err(|error| format!("cannot listen at {}: {error}", socket.display()))?;
    let drystone = driver.clusters.default().impatient();
    let server = tonic::transport::Server::builder()
        .add_service(identity_server::IdentityServer::new(driver.clone()))
        .add_service(controller_server::ControllerServer::new(driver.clone()))
        .add_service(group_controller_server::GroupControllerServer::new(driver.clone()))
        .add_service(node_server::NodeServer::new(driver));
    tokio::select! {
        served = server.serve_with_incoming(UnixListenerStream::new(listener)) => Ok(served?),
        Some(failure) = unfit_kernel(&drystone) => Err(failure.into()),
    }
}

/// Why no command can work on this host, if so. A cluster that does not answer is no such reason.
async fn unfit_kernel(drystone: &Drystone) -> Option<Failure> {
    drystone.health().await.err().filter(|failure| failure.subject.as_deref() == Some("io_uring"))
}

#[tonic::async_trait]
impl identity_server::Identity for Driver {
    async fn get_plugin_info(&self, _: Request<GetPluginInfoRequest>) -> Reply<GetPluginInfoResponse> {
        reply(GetPluginInfoResponse {
            name: NAME.into(),
            vendor_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        })
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Reply<GetPluginCapabilitiesResponse> {
        use plugin_capability::{
            Service, Type, VolumeExpansion, service::Type::*, volume_expansion::Type::Online,
        };
        let services = [ControllerService, GroupControllerService, VolumeAccessibilityConstraints];
        let services = services.into_iter().map(|service| Type::Service(Service { r#type: service.into() }));
        let all = services.chain([Type::VolumeExpansion(VolumeExpansion { r#type: Online.into() })]);
        reply(GetPluginCapabilitiesResponse {
            capabilities: all.map(|kind| PluginCapability { r#type: Some(kind) }).collect(),
        })
    }

    /// Does not ask the cluster: restarting the driver would not bring that back.
    async fn probe(&self, _: Request<ProbeRequest>) -> Reply<ProbeResponse> {
        reply(ProbeResponse { ready: Some(true) })
    }
}
