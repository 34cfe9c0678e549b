//! Drystone on Kubernetes: the `csi` driver and the `operator`. Neither keeps state; both act through `drystone --json`.

mod csi;
mod drystone;
mod operator;

use clap::{Parser, Subcommand};
use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Parser)]
#[command(version, about)]
struct Cli {
    /// The drystone program
    #[arg(long, global = true, env = "DRYSTONE_PROGRAM", default_value = "drystone")]
    drystone: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serve the Container Storage Interface on a unix socket
    Csi(csi::Args),
    /// Run storage nodes and pools as the Cluster, Node and Pool resources of a namespace describe
    Operator(operator::Args),
    /// Put the keys that it lacks into a Secret: the operator runs this on a storage node's host
    Keys(operator::keys::Args),
}

async fn run(cli: Cli) -> Result<(), Box<dyn Error>> {
    // A container's first process ignores signals that it does not handle.
    let mut terminate = signal(SignalKind::terminate())?;
    let work = async {
        match cli.command {
            Command::Csi(args) => csi::serve(cli.drystone, args).await,
            Command::Operator(args) => Ok(operator::run(cli.drystone, args).await?),
            Command::Keys(args) => Ok(operator::keys::make(cli.drystone, args).await?),
        }
    };
    tokio::select! {
        result = work => result,
        _ = terminate.recv() => Ok(()),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run(Cli::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
