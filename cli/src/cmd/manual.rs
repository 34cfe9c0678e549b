//! `drystone completion` and `man`: both are made from the definition of the command line.

use super::{Cli, Global, output};
use admin_cluster::Error;
use admin_cluster::error::at;
use clap::CommandFactory;
use std::path::Path;

pub(super) fn completion(shell: clap_complete::Shell) -> Result<(), Error> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "drystone", &mut script);
    output::line(String::from_utf8_lossy(&script).trim_end())
}

pub(super) fn man(global: &Global, dir: &Path) -> Result<(), Error> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .map_err(at("write man pages to", dir))?;
    global.done(&format!("man pages written to {}", dir.display()))
}
