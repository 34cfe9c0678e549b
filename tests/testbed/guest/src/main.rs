//! `guest`: a virtual machine with what this machine's kernel lacks, NVMe drives and RDMA, and tests in it.
//!
//! Two programs in one. On the host, `prepare` fetches kernel and tools (`apt` without touching the machine's
//! sources), `programs` builds what the guest runs, `run` boots (`boot`, `drives`) and follows what the guest writes
//! into the directory that both share (`manifest`, `follow`). In the guest the same program runs as `guest inside`:
//! `inside/` has the tests, by subject. docs/internals/guest.md explains how to add one. Two commands need no guest of that kind, but a
//! `machine` with an image as its disk: `migrate` moves one to and fro, and `debian` boots a whole system. So do
//! the tests `uefi` and `luks`. `differential` plays the driver of two machines that boot nothing.
//!
//! This room may know the parts of `demo` that start nodes, and the client. Start reading at `run`.

mod apt;
mod boot;
mod debian;
mod differential;
mod drives;
mod error;
mod follow;
mod inside;
mod luks;
mod machine;
mod manifest;
mod migrate;
mod prepare;
mod program;
mod programs;
mod run;
mod served;
mod uefi;

use clap::{Parser, Subcommand};
use cli_output as output;
use error::GuestError;
use prepare::Tools;
use run::{Run, TestSelection};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Boots a guest with NVMe drives and RDMA, and runs tests in it.
#[derive(Parser, Debug)]
#[command(name = "guest")]
struct Cli {
    /// What to do.
    #[command(subcommand)]
    command: Command,
    /// Build nothing, and take `drystone` and fio's engine from this directory, such as target/release
    #[arg(long, global = true, value_name = "DIR")]
    programs: Option<PathBuf>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Fetch what is needed; the second time, nothing is
    Prepare,
    /// Run the tests
    Run {
        /// Only tests with this in their names; commas separate alternatives
        #[arg(long)]
        filter: Option<String>,
        /// Only the conformance suites, a machine over RDMA, and one power cut, in two boots: the form for every change
        #[arg(long, conflicts_with = "filter")]
        short: bool,
    },
    /// Move a virtual machine that writes between two services, some of which are killed
    Migrate {
        /// How often
        #[arg(long, default_value_t = 20)]
        times: u32,
        /// Its disk comes by vhost-user instead of NBD
        #[arg(long)]
        vhost_user: bool,
    },
    /// Send the same requests to QEMU's own disk and to an image, amid resets, migrations and restarts of the service
    Differential(differential::Options),
    /// Boot Debian from an image, by NBD and by vhost-user, and try the units of deploy/ under its systemd
    Debian,
    /// A shell in the guest
    Shell,
    /// Run one program in the guest
    Exec {
        /// Further options of QEMU, as a shell reads them
        #[arg(long, default_value = "", value_name = "OPTIONS")]
        qemu_options: String,
        /// A directory that the guest can write to; the file `console` is written beside it
        share: PathBuf,
        /// The program and its arguments
        #[arg(last = true, required = true)]
        program: Vec<OsString>,
    },
    /// List the tests
    Ls,
    /// The guest's side: started by `run`
    #[command(hide = true)]
    Inside {
        /// The directory shared with the host
        share: PathBuf,
    },
}

fn main() -> ExitCode {
    match carry_out(Cli::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn carry_out(Cli { command, programs }: Cli) -> Result<bool, GuestError> {
    match command {
        Command::Prepare => with_tools(programs, |_, _| Ok(true)),
        Command::Run { filter, short } => {
            let named = filter.as_deref().map_or(TestSelection::All, TestSelection::Named);
            let wanted = if short { TestSelection::Short } else { named };
            with_tools(programs, |tools, cache| Run::new(tools, cache, wanted)?.all())
        }
        Command::Migrate { times, vhost_user } => {
            with_tools(programs, |tools, cache| migrate::run(tools, cache, times, vhost_user))
        }
        Command::Differential(options) => {
            with_tools(programs, |tools, cache| differential::run(tools, cache, &options))
        }
        Command::Debian => with_tools(programs, debian::run),
        Command::Shell => with_tools(programs, |tools, cache| run::shell(tools, cache).map(|()| true)),
        Command::Exec { qemu_options, share, program } => {
            with_tools(programs, |tools, _| run::exec(tools, &share, &qemu_options, program))
        }
        Command::Ls => {
            let inside = inside::TESTS.iter().map(|test| (test.name, test.about));
            for (name, about) in inside.chain([(uefi::NAME, uefi::ABOUT), (luks::NAME, luks::ABOUT)]) {
                output::line(&format!("{name:<44} {about}"))?;
            }
            Ok(true)
        }
        Command::Inside { share } => inside::run(&share),
    }
}

/// Fetches what is missing and does something with it, alone in the cache's directory.
fn with_tools(
    programs: Option<PathBuf>,
    work: impl FnOnce(&Tools, &Path) -> Result<bool, GuestError>,
) -> Result<bool, GuestError> {
    let cache = prepare::cache()?;
    let _lock = prepare::lock(&cache)?;
    work(&prepare::prepare(&cache, programs)?, &cache)
}
