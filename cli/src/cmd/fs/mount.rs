//! `drystone fs mount` and `unmount`.

use crate::cmd::Global;
use admin::Error;
use std::path::PathBuf;
use std::process::Command;

/// A mount by FUSE.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone fs mount home /mnt --allow-other
  drystone fs mount home@monday /mnt/monday

It returns when the file system is mounted, and a process stays until `drystone fs unmount`.")]
pub struct MountArgs {
    /// The file system, or a snapshot of it, which can only be read
    #[arg(value_name = "NAME[@SNAPSHOT]")]
    name: String,
    /// Where
    dir: PathBuf,
    /// Let nobody change it through this mount
    #[arg(long)]
    read_only: bool,
    /// Let all users of this host in, as far as the files' permissions do. Always so when root mounts
    #[arg(long)]
    allow_other: bool,
    /// Do not go to the background
    #[arg(short, long)]
    foreground: bool,
}

pub(super) fn mount(global: &Global, args: MountArgs) -> Result<(), Error> {
    // Here, so that the error has its kind and its hint.
    let (mut cluster, spec) = (global.connect()?, &args.name);
    cluster.volume_spec(placement::files::Kind::FileSystem, spec).and_then(|spec| cluster.resolve(&spec))?;
    drop(cluster);
    if !args.foreground {
        // Flags may stand anywhere before a `--`.
        let mut words = Vec::from_iter(std::env::args_os().skip(1));
        words
            .insert(words.iter().position(|word| word == "--").unwrap_or(words.len()), "--foreground".into());
        let mut command =
            Command::new(std::env::current_exe().map_err(admin::error::doing("find this program"))?);
        command.args(words);
        return global.done(&files_fuse::detach(command)?);
    }
    let mut settings = files_fuse::Settings::default();
    (settings.name, settings.at) = (admin::files::own_name(spec).to_owned(), args.dir);
    (settings.read_only, settings.allow_other) = (args.read_only, args.allow_other);
    files_fuse::mount(&global.contact(), &settings, global)
}

/// Which mount ends.
#[derive(clap::Args, Debug)]
pub struct UnmountArgs {
    /// Where it is mounted
    dir: PathBuf,
    /// Also while programs use it: they get errors
    #[arg(long)]
    force: bool,
}

pub(super) fn unmount(global: &Global, args: &UnmountArgs) -> Result<(), Error> {
    files_fuse::unmount(&args.dir, args.force)?;
    global.done(&format!("{} unmounted", args.dir.display()))
}
