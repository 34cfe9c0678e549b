//! mount(8) and fstab, in namespaces that have their own `/sbin`, `/run` and journal socket.

use std::fs;
use std::io::Read;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Stdio};
use testbed_system::files::rig::Rig;
use testbed_system::{binary, said, wait_until};

const PRELUDE: &str = r#"
    mount -n --bind run /run
    mount -n --bind sbin /sbin
    fails() {
        code=$1 words=$2 status=0
        shift 2
        "$@" 2>said || status=$?
        cat said >&2
        [ $status = $code ] && grep -q "$words" said
    }
"#;

/// The script's mounts and processes end with its namespaces.
fn host(rig: &Rig, script: &str) -> (Command, UnixListener) {
    let dir = rig.cluster.dir.path().join("host");
    for name in ["sbin", "run/systemd/journal", "a", "b", "home"] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }
    for name in ["sbin/mount.drystone", "sbin/mount.fuse.drystone"] {
        symlink(binary(), dir.join(name)).unwrap();
    }
    let journal = UnixListener::bind(dir.join("run/systemd/journal/stdout")).unwrap();
    journal.set_nonblocking(true).unwrap();

    let mut command =
        rig.cluster.command_of(Path::new("unshare"), &["--mount-proc", "--pid", "--kill-child"]);
    command.args(["bash", "-exc", &format!("{PRELUDE}{script}")]).current_dir(dir);
    command.env("DRYSTONE", binary()).env("LC_ALL", "C").env_remove("RUST_LOG");
    (command, journal)
}

#[test]
fn mount_takes_options_and_directories_and_explains_what_it_refuses() {
    let rig = Rig::start(1);
    let script = r#"
        fails 1 "unknown option 'colour'" mount -t drystone -o colour home:/ a
        fails 1 "contradicts" mount -t drystone -o writeback,sync home:/ a
        fails 1 "a time like" mount -t drystone -o wait=long home:/ a
        fails 32 "no file system named" mount -t drystone other a
        fails 32 "no such file" mount -t drystone home:/missing a
        mount -f -t drystone home a
        fails 32 "not mounted" umount a

        mount -s -t drystone -o colour home a
        mkdir -p a/x/y/z
        echo old >a/x/y/file
        ln -s x a/link
        $DRYSTONE snap create fs/home@one
        fails 32 "not a directory" mount -t drystone home:/link b

        fails 32 "open for writing" mount -o remount,ro a 3>>a/x/y/file
        fails 32 "mount it again" mount -o remount,writeback a
        mount -o remount,ro,sync a
        fails 1 "Read-only" touch a/file
        mount -o remount,rw a
        touch a/file

        mount -t fuse.drystone -o writeback home:/x/y b
        echo new >b/file
        mv b/file b/z
        [ "$(ls -A b) $(cat a/x/y/z/file)" = "z new" ]
        [ $(stat -c %i b/z) = $(stat -c %i a/x/y/z) ]
        [ ! -e b/.snapshots ]
        umount b

        mount -t drystone home@one:/x b
        [ $(cat b/y/file) = old ]
        fails 32 "only be read" mount -o remount,rw b
        umount b

        mount -t drystone -o ro,noexec,nocache home:/x b
        grep "^home:/x .* fuse.drystone ro,nosuid,nodev,noexec" /proc/mounts
        fails 1 "Read-only" touch b/file
    "#;
    let (mut command, _journal) = host(&rig, script);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
}

#[test]
fn a_mount_from_fstab_waits_for_a_leader_logs_and_covers_its_directory_after_sigterm() {
    let mut rig = Rig::start(1);
    rig.stop(0);
    let script = r#"
        nodes=cluster=${DRYSTONE_CLUSTER//,/,cluster=}
        unset DRYSTONE_CLUSTER
        echo "home:/ $PWD/a drystone defaults,_netdev,nofail,x-systemd.automount,$nodes 0 0" >fstab
        fails 32 "drystone.serve" mount -T fstab -o wait=0 a
        touch waiting
        mount -T fstab -a
        mount -T fstab -a
        echo kept >a/file

        process=$(pgrep --ns $$ -f "^drystone fs mount")
        kill -TERM $process
        timeout 60 tail -s 0.02 --pid $process -f /dev/null
        fails 1 "not connected" touch a/below

        mount -av -T fstab | grep "already mounted"
        mount -T fstab $PWD/a
        [ $(cat a/file) = kept ]
        $DRYSTONE fs unmount a
        rmdir a
    "#;
    let (mut command, journal) = host(&rig, script);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let marker = rig.cluster.dir.path().join("host/waiting");
    wait_until("the mount", || marker.exists() || child.try_wait().unwrap().is_some());
    rig.start_service(0);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", said(&output));

    let mut log = String::new();
    journal.accept().unwrap().0.read_to_string(&mut log).unwrap();
    assert!(log.starts_with("drystone-mount\n"), "{log}");
    assert!(log.contains("/a is mounted") && log.contains("/a was stopped"), "{log}");
}

#[test]
fn a_killed_mount_comes_back_with_its_flags_and_never_uncovers_its_directory() {
    let rig = Rig::small(1);
    let script = r#"
        touch a/below
        fails 32 "does not go with writeback" mount -t drystone -o restart,writeback home:/ a
        mount -t drystone -o restart home:/ a
        echo kept >a/file
        mount -o remount,ro a

        for _ in 1 2; do
            exec 3<a/file
            flock -s 3
            process=$(pgrep --ns $$ -f "^drystone fs mount")
            kill -KILL $process
            timeout 60 tail -s 0.02 --pid $process -f /dev/null
            timeout 60 bash -ec 'until cat a/file 2>/dev/null; do [ ! -e a/below ]; sleep 0.002; done' 3<&-

            [ "$($DRYSTONE fs locks home --json)" = "[]" ]
            fails 1 "Read-only" touch a/file
        done

        $DRYSTONE fs unmount a
        rm a/below
    "#;
    let (mut command, _journal) = host(&rig, script);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
}

#[test]
fn a_killed_mount_comes_back_with_its_own_directory_and_its_submounts() {
    let rig = Rig::small(1);
    let script = r#"
        soon() { timeout 60 bash -ec "until $1; do ${2:-:}; sleep 0.01; done"; }
        has_clones() {
            watchdog=$(pgrep --ns $$ -f "^drystone-watchdog.*/a$") || return
            [ $(grep -l '^flags:.012000000' /proc/$watchdog/fdinfo/* | wc -l) = $1 ]
        }
        export -f has_clones

        mount --make-rshared /
        mount -t drystone home:/ b
        mkdir -p "b/d/s b/bare" b/d/gone b/d/inner b/other/mine
        mount -t drystone -o restart home:/d a
        mount -t drystone -o restart home:/other a/inner
        mount -t tmpfs none a/gone
        mount -t tmpfs none "a/s b"
        mkdir "a/s b/deep"
        mount -t tmpfs none "a/s b/deep"
        touch "a/s b/deep/file" a/gone/file
        soon "has_clones 4"
        umount a/gone
        soon "has_clones 3"
        mv b/d b/e
        mkdir b/d

        for process in $(pgrep --ns $$ -f "^drystone fs mount.*--restart"); do
            kill -KILL $process
            timeout 60 tail -s 0.02 --pid $process -f /dev/null
        done
        soon 'touch a/new 2>/dev/null' '[ ! -e "a/s b/bare" ]'
        ls "a/s b/deep/file" b/e/new
        fails 2 "No such file" ls a/gone/file
        soon '[ -e a/inner/mine ]'
    "#;
    let (mut command, _journal) = host(&rig, script);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
}

#[test]
fn deny_write_keeps_a_running_program_and_its_writers_apart() {
    let rig = Rig::small(1);
    let script = r#"
        soon() { timeout 60 bash -c 'until "$@"; do :; done' bash "$@"; }
        mount -t drystone -o deny_write home:/ a
        mount -t drystone -o deny_write,writeback home:/ b
        cp /bin/bash b/bash
        fails 126 "Text file busy" a/bash -c : 3>>b/bash
        soon a/bash -c :

        # This open outlasts the program.
        exec 3<a/bash
        fails 1 "Text file busy" a/bash -c 'cp /bin/true b/bash; exit $?'
        fails 26 "Text file busy" a/bash -c 'perl -e "truncate(q(b/bash), 0) or die \$!"; exit $?'
        soon cp /bin/true b/bash
    "#;
    let (mut command, _journal) = host(&rig, script);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
}
