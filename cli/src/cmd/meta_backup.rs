//! `drystone meta backup`: the metadata as a file.

use super::Global;
use meta::date::date;
use node::Error;
use node::backup::write_private;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Where to.
#[derive(clap::Args, Debug)]
pub struct BackupArgs {
    /// The file, readable by its owner alone; `-` is standard output
    pub file: PathBuf,
}

/// Runs the command.
pub fn run(global: &Global, args: &BackupArgs) -> Result<(), Error> {
    let backup = node::backup::take(&mut global.connect()?, global)?;
    let text = backup.encode();
    if args.file == Path::new("-") {
        let mut out = std::io::stdout().lock();
        return out
            .write_all(text.as_bytes())
            .and_then(|()| out.flush())
            .map_err(|source| Error::io("print to standard output", source));
    }
    write_private(&args.file, &text)?;
    let (keys, revision, made) = (backup.keys.len(), backup.revision, date(backup.at_ms));
    Ok(global.done(&format!("{}: {keys} keys, revision {revision}, {made}", args.file.display()))?)
}
