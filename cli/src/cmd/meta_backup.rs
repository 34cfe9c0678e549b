//! `drystone meta backup`: the metadata as a file.

use super::Global;
use admin::context::Context;
use admin::deadline::wall_ms;
use control::MetaCopy;
use meta::date::date;
use node::Error;
use node::backup::{Backup, write_private};
use placement::key;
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
    let mut cluster = global.connect()?;
    // Any other key sees only a part.
    admin::operations::Need::Administrator.check(&mut cluster)?;
    let (revision, items) = cluster.copy_of("/")?;
    let missing = || admin::Error::not_found("key", key::CLUSTER);
    let backup = Backup::of(&MetaCopy { revision, items }, wall_ms()).ok_or_else(missing)?;
    if admin::access::lacks_keys(&mut cluster)? {
        global.note("WARNING: without a key, this backup lacks the clients' keys: run it as root on a node");
    }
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
