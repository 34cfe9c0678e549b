//! `mount.drystone`: under this name the program translates the arguments of mount(8) into a `drystone fs mount`.

use clap::Parser;
use cli_output as output;
use files_fuse::MountFlags;
use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// The kernel lists mounts as `fuse.drystone`, so that type works, too.
const NAMES: [&str; 2] = ["mount.drystone", "mount.fuse.drystone"];

// The exit codes of mount(8).
const EX_USAGE: u8 = 1;
const EX_FAIL: u8 = 32;

/// This ends before the 90 s that systemd gives a mount.
const DEFAULT_WAIT_S: u32 = 60;
const OPTIONS: &str = "writeback, nocache, ro, rw, noexec, exec, allow_other, deny_write, restart, remount, cluster=HOST:PORT, key_file=FILE, transport=NAME and wait=TIME";
/// Options for mount(8) and systemd, beside those that begin with `x-`.
const USERSPACE: &[&str] = &[
    "defaults", "_netdev", "auto", "noauto", "nofail", "user", "nouser", "users", "owner", "group", "comment",
];
/// Options that ask for no more than every mount does.
const IMPLIED: &[&str] = &[
    "nosuid",
    "nodev",
    "noatime",
    "nodiratime",
    "relatime",
    "async",
    "default_permissions",
    "acl",
    "user_xattr",
];
/// At a remount, mount(8) repeats these from the kernel's table.
const KERNEL: &[&str] = &["user_id", "group_id", "seclabel"];

/// Mount a Drystone file system. This is run by `mount -t drystone`.
#[derive(Parser)]
#[command(name = NAMES[0], version, after_help = format!("The mount options are {OPTIONS}."))]
struct HelperArgs {
    /// The file system, a snapshot, or a directory of either
    #[arg(value_name = "NAME[@SNAPSHOT][:/PATH]")]
    source: String,
    /// The directory to mount it on
    dir: PathBuf,
    /// Mount options, separated by commas
    #[arg(short, value_delimiter = ',')]
    options: Vec<String>,
    /// Ignore unknown options
    #[arg(short)]
    sloppy: bool,
    /// Check the options, and mount nothing
    #[arg(short)]
    fake: bool,
    /// Say what is mounted, and log more
    #[arg(short)]
    verbose: bool,
    #[arg(short = 'n', hide = true)]
    _no_mtab: bool,
    #[arg(short = 't', hide = true)]
    _type: Option<String>,
}

/// Whether the program runs under the name of a mount helper.
pub fn is_invoked() -> bool {
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    NAMES.iter().any(|name| program.ends_with(name))
}

/// Mounts, and returns the exit code that mount(8) passes on.
pub fn run() -> ExitCode {
    let args = match HelperArgs::try_parse() {
        Ok(args) => args,
        Err(error) if error.use_stderr() => return fail(EX_USAGE, error),
        Err(help) => help.exit(),
    };
    let command = match args.mount_command() {
        Ok(command) => command,
        Err(why) => return fail(EX_USAGE, why),
    };
    if args.fake {
        return ExitCode::SUCCESS;
    }
    if args.is_remount() {
        return args.remount().map_or_else(|error| fail(EX_FAIL, error), |()| ExitCode::SUCCESS);
    }

    match files_fuse::detach(command) {
        Ok(announcement) if args.verbose => output::aside(&announcement),
        Ok(_) => {}
        Err(files_fuse::Error::Reported) => return EX_FAIL.into(),
        Err(error) => return fail(EX_FAIL, error),
    }
    ExitCode::SUCCESS
}

fn fail(code: u8, why: impl std::fmt::Display) -> ExitCode {
    output::aside(&format!("{}: {why}", NAMES[0]));
    code.into()
}

impl HelperArgs {
    fn last_of(&self, names: &[&str]) -> Option<&str> {
        self.options.iter().map(String::as_str).rfind(|option| names.contains(option))
    }

    fn is_remount(&self) -> bool {
        self.last_of(&["remount"]).is_some()
    }

    fn remount(&self) -> Result<(), files_fuse::Error> {
        let flags = MountFlags {
            read_only: self.last_of(&["ro", "rw"]) == Some("ro"),
            no_exec: self.last_of(&["noexec", "exec"]) == Some("noexec"),
        };
        let sync = self.last_of(&["sync", "dirsync"]).map(|_| "sync");
        files_fuse::remount(&self.dir, flags, self.last_of(&["writeback", "nocache"]).or(sync))
    }

    fn mount_command(&self) -> Result<Command, String> {
        let program =
            std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
        let dir =
            std::path::absolute(&self.dir).map_err(|error| format!("cannot find the directory: {error}"))?;

        // The process must not keep its caller's working directory busy.
        let mut command = Command::new(program);
        command.arg0("drystone").current_dir("/");
        command.args(["fs", "mount", "--foreground", "--keep-mounted", "--journal"]);
        command.args(self.flags()?).args(["--", self.typed_source()?]).arg(dir);
        Ok(command)
    }

    /// mount(8) makes a path of a source that exists in its working directory, as `home` does in `/`.
    fn typed_source(&self) -> Result<&str, String> {
        let path = Path::new(&self.source);
        if path.is_relative() {
            return Ok(&self.source);
        }

        let relative = std::env::current_dir().ok().and_then(|current| path.strip_prefix(current).ok());
        let name = relative.and_then(Path::to_str).filter(|name| !name.contains('/'));
        name.ok_or_else(|| format!("{} is a path of this host: write NAME:/ or NAME:/PATH", self.source))
    }

    /// Of two options that contradict each other, the later one counts.
    fn flags(&self) -> Result<Vec<String>, String> {
        let mut switches = BTreeMap::from([("--verbose", self.verbose)]);
        let mut values = BTreeMap::from([("--wait", DEFAULT_WAIT_S.to_string())]);
        let mut addresses = Vec::new();
        let mut is_sync = false;

        for option in self.options.iter().filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            let check = |is_valid: bool, wanted: &str| {
                if is_valid {
                    Ok(value.to_owned())
                } else {
                    Err(format!("bad option '{option}': it takes {wanted}"))
                }
            };

            match (name, value) {
                ("ro" | "rw", "") => {
                    switches.insert("--read-only", name == "ro");
                }
                ("noexec" | "exec", "") => {
                    switches.insert("--no-exec", name == "noexec");
                }
                ("writeback" | "nocache", "") => {
                    values.insert("--options", name.to_owned());
                }
                ("sync" | "dirsync", "") => is_sync = true,
                ("allow_other", "") => {
                    switches.insert("--allow-other", true);
                }
                ("deny_write", "") => {
                    switches.insert("--deny-write", true);
                }
                ("restart", "") => {
                    switches.insert("--restart", true);
                }
                ("cluster", _) => addresses.push(check(!value.is_empty(), "the address of a node")?),
                ("key_file", _) => {
                    let is_valid = value.starts_with('/') || value == "none";
                    values.insert("--key-file", check(is_valid, "an absolute path, or none")?);
                }
                ("transport", _) => {
                    let is_valid = value.parse::<net_rdma::Choice>().is_ok();
                    values.insert("--transport", check(is_valid, "auto, rdma or tcp")?);
                }
                ("wait", _) => {
                    values.insert(
                        "--wait",
                        check(value.parse::<admin_cluster::units::Wait>().is_ok(), "a time like 90s or 5m")?,
                    );
                }

                ("remount", "") => {}
                _ if KERNEL.contains(&name) && self.is_remount() => {}
                (_, "") if IMPLIED.contains(&name) => {}
                _ if USERSPACE.contains(&name) || name.to_lowercase().starts_with("x-") || self.sloppy => {}
                ("suid" | "dev", _) => return Err(format!("bad option '{option}': every mount is no{name}")),
                _ if name.contains(':') => {
                    return Err(format!("unknown option '{option}': repeat cluster= for each node"));
                }
                _ => return Err(format!("unknown option '{option}': the options are {OPTIONS}")),
            }
        }

        // mount(8) may reorder these, so neither can be taken for the later one.
        if is_sync && values.get("--options").is_some_and(|option| option == "writeback") {
            return Err("bad option 'writeback': it contradicts sync and dirsync".into());
        }
        if !addresses.is_empty() {
            values.insert("--cluster", addresses.join(","));
        }
        let set = switches.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned());
        Ok(set.chain(values.iter().map(|(flag, value)| format!("{flag}={value}"))).collect())
    }
}
