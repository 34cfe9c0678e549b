//! `deploy/install-tools` with the real apt and dpkg, which have a root directory of their own here.

use rustix::fs::{FlockOperation, fcntl_lock};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/install-tools");
const CANNOT_INSTALL: i32 = 77;
const ROOT: u32 = 0;
const USER: u32 = 1000;

/// Makes a mirror in the current directory, with an empty package for each one that the script in `$0` misses.
const MAKE_MIRROR: &str = r#"
    mkdir -p mirror package/DEBIAN etc/apt/apt.conf.d etc/apt/preferences.d var/log/apt var/lib/dpkg var/lib/apt/lists var/cache/apt/archives
    chmod 755 package/DEBIAN
    touch var/lib/dpkg/status
    echo "deb [trusted=yes] file:$PWD/mirror ./" >etc/apt/sources.list
    echo "Dir \"$PWD\"; APT::Sandbox::User root; DPkg::Options { \"--root=$PWD\"; \"--log=/dev/null\"; };" >apt.conf
    for name in $("$0" -n build | cut -d: -f2); do
        printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: -\nDescription: -\n' $name | tee package/DEBIAN/control
        dpkg-deb --root-owner-group --build package mirror/$name.deb >/dev/null
        printf 'Filename: ./%s.deb\nSize: %s\nSHA256: %.64s\n\n' $name $(stat -c %s mirror/$name.deb) "$(sha256sum mirror/$name.deb)"
    done >mirror/Packages
"#;

/// A machine on which no package is installed.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new() -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        machine.shell(MAKE_MIRROR);
        machine
    }

    /// Takes variables and a program as its arguments, like `env`.
    fn run_as(&self, uid: u32) -> Command {
        let root = self.0.path();
        let mut command = Command::new("unshare");
        command.args([&format!("--map-user={uid}"), &format!("--map-group={uid}"), "env"]).current_dir(root);
        command.env("APT_CONFIG", root.join("apt.conf")).env("DPKG_ADMINDIR", root.join("var/lib/dpkg"));
        command.env_remove("SKIP_PACKAGES");
        command
    }

    fn shell(&self, lines: &str) -> String {
        let output = self.run_as(ROOT).args(["sh", "-ec", lines, SCRIPT]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The script, with a `PATH` that has these programs and the basic ones.
    fn install_with_only(&self, programs: &str, uid: u32) -> Command {
        self.shell(&format!(
            "mkdir bin; for name in id grep dirname realpath {programs}; do ln -s $(command -v $name) bin; done"
        ));

        let mut command = self.run_as(uid);
        command.args(["PATH=bin", SCRIPT, "build"]);
        command
    }
}

fn refusal(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(CANNOT_INSTALL), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn it_waits_for_each_lock_of_apt_and_dpkg() {
    let machine = Machine::new();
    let names = ["var/lib/apt/lists/lock", "var/lib/dpkg/lock-frontend"];
    let locks = names.map(|name| {
        let file = File::create_new(machine.0.path().join(name)).unwrap();
        fcntl_lock(&file, FlockOperation::LockExclusive).unwrap();
        file
    });

    let mut script = machine.run_as(ROOT).args([SCRIPT, "build"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(script.stdout.take().unwrap()).lines();
    for (name, lock) in names.into_iter().zip(locks) {
        assert!(lines.any(|line| line.unwrap().contains(name)), "it did not wait for {name}");
        drop(lock);
    }

    assert!(script.wait().unwrap().success());
    assert_eq!(machine.shell(r#""$0" -n build"#), "");
}

#[test]
fn another_failure_of_apt_ends_it_with_the_reason() {
    let machine = Machine::new();
    machine.shell(": >mirror/Packages");

    let output = machine.run_as(ROOT).args([SCRIPT, "build"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("nasm"), "{output:?}");
}

#[test]
fn a_source_that_is_gone_and_a_package_on_hold_do_no_harm() {
    let machine = Machine::new();
    machine.shell(r#"echo "deb [trusted=yes] file:$PWD/gone ./" >>etc/apt/sources.list; "$0" build"#);

    machine.shell(r#"echo nasm hold | dpkg --root="$PWD" --log=/dev/null --set-selections"#);
    assert_eq!(machine.shell(r#""$0" -n build"#), "");
}

#[test]
fn without_root_it_prints_a_command_that_installs_what_is_missing() {
    let machine = Machine::new();
    let message = refusal(&mut machine.install_with_only("apt-get dpkg-query", USER));

    machine.shell(message.lines().last().unwrap());
    assert_eq!(machine.shell(r#""$0" -n build"#), "");
}

#[test]
fn without_apt_it_names_the_packages_and_the_way_on() {
    let machine = Machine::new();
    let mut script = machine.install_with_only("", ROOT);

    let message = refusal(&mut script);
    assert!(message.contains("nasm") && message.contains("SKIP_PACKAGES=1"), "{message}");
    assert!(script.env("SKIP_PACKAGES", "1").status().unwrap().success());
}
