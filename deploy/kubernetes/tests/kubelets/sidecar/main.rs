//! `sidecar ROLE FLAG...` stands in for the CSI sidecars, whose images the tests cannot pull. It runs in the chart's containers, with
//! their flags, socket and account. It polls, and elects no leader.

mod controller;
mod registrar;

mod csi {
    tonic::include_proto!("csi.v1");
}

use std::time::Duration;
use tonic::transport::Endpoint;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const DRIVER: &str = "csi.drystone.io";
const PAUSE: Duration = Duration::from_secs(2);

fn flag(name: &str) -> Result<String> {
    let value = std::env::args().find_map(|arg| Some(arg.strip_prefix(name)?.strip_prefix('=')?.to_owned()));
    Ok(value.ok_or(format!("{name} is missing"))?)
}

async fn run(role: &str) -> Result {
    let driver = Endpoint::try_from(format!("unix://{}", flag("--csi-address")?))?.connect_lazy();
    let mut identity = csi::identity_client::IdentityClient::new(driver.clone());
    while identity.probe(csi::ProbeRequest {}).await.is_err() {
        tokio::time::sleep(PAUSE).await;
    }

    if role == "node-driver-registrar" {
        let name = identity.get_plugin_info(csi::GetPluginInfoRequest {}).await?.into_inner().name;
        let socket = format!("/registration/{name}-reg.sock");
        let endpoint = flag("--kubelet-registration-path")?;
        return Ok(tokio::task::spawn_blocking(move || registrar::serve(&socket, &name, &endpoint)).await??);
    }

    let sidecar = controller::Sidecar::new(driver).await?;
    loop {
        if let Err(error) = sidecar.round(role).await {
            eprintln!("error: {error}");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let role = std::env::args().nth(1).ok_or("name a role")?;
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::select! {
        result = run(&role) => result,
        // The runtime would wait for the registrar's thread.
        _ = terminate.recv() => std::process::exit(0),
    }
}
