//! The program `drystone`. Everything it does is in the library beside it; start reading at `lib.rs`.

#![forbid(unsafe_code)]

use std::io::IsTerminal;
use std::process::ExitCode;

/// Counts heap allocations per core for `/metrics`: on the data path there must be none.
#[global_allocator]
static HEAP: reactor::backend::CountingHeap = reactor::backend::CountingHeap;

fn main() -> ExitCode {
    // Every client thread takes a descriptor for each data core of its cluster, and the usual soft limit is 1,024.
    reactor::backend::open_files::raise_limit();

    if cli::mount_helper::is_invoked() {
        return cli::mount_helper::run();
    }

    let cli = cli::cmd::parse();
    start_logging(cli.global.verbose, cli.command.is_service());
    let json = cli.global.json;
    match cli::cmd::run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error.report(json);
            ExitCode::FAILURE
        }
    }
}

/// Log lines go to standard error; `RUST_LOG` overrides what `-v` chooses.
fn start_logging(verbose: u8, is_service: bool) {
    use tracing_subscriber::filter::{LevelFilter, Targets};
    use tracing_subscriber::layer::SubscriberExt;
    use tracing_subscriber::util::SubscriberInitExt;
    let level = match verbose {
        0 => LevelFilter::WARN,
        1 => LevelFilter::INFO,
        2 => LevelFilter::DEBUG,
        _ => LevelFilter::TRACE,
    };

    let wanted = std::env::var("RUST_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal() && !files_fuse::is_detached())
        .with_target(false);
    let of_service = if is_service { LevelFilter::INFO } else { level };
    let usual = Targets::new()
        .with_default(level)
        .with_target(engine_control::expiry::LOG, LevelFilter::INFO)
        .with_target(reactor::OUTAGE_LOG, of_service)
        .with_target(reactor::BACKEND_LOG, of_service)
        .with_target(files_fuse::LOG, LevelFilter::INFO)
        .with_target("fuser", LevelFilter::ERROR);
    let filter = wanted.unwrap_or(usual);
    tracing_subscriber::registry().with(lines).with(filter).init();
}
