//! POSIX ACLs, compared with those of the local file system. These tests need root, `setfacl` and `rsync`.

#![allow(clippy::disallowed_methods, reason = "these tests are about files")]

mod damage;

use files_protocol::{AclKind, Credentials, Error, Files, Op};
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use testbed_nfs_client::v4::Session;
use testbed_nfs_client::{Connection, Status, v3};
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{LIMIT, run_cases, wait_until};

/// Each user, with the group that it has besides its own.
const USERS: [(u32, u32); 5] = [(1, 10), (2, 10), (3, 11), (4, 2), (5, 5)];
const RANDOM_FILES: usize = 24;
const PRELUDE: &str = r#"umask 022; by() { setpriv --reuid $1 --regid $1 --groups $2 sh -ec "$3"; }"#;
const DUMP: &str = "find . | sort | xargs getfacl -n; find . -printf '%p %m\n' | sort";

/// Entries of a tag, permissions and an id, as Linux encodes them.
fn encode(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend([&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    bytes
}

/// `u::rwx,g::-,m::rwx,o::r`, and no permission for this many users from 2 on.
fn denying(users: u32) -> Vec<u8> {
    let named = Vec::from_iter((0..users).map(|index| (2, 0, 2 + index)));
    encode(&[&[(1, 7, 0)][..], &named, &[(4, 0, 0), (16, 7, 0), (32, 4, 0)]].concat())
}

fn run(dir: &Path, script: &str) -> String {
    let output =
        Command::new("sh").arg("-ec").arg(format!("{PRELUDE}\n{script}")).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "in {dir:?}: {script}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

struct Hosts {
    mounts: [Mounted; 2],
    rig: Rig,
}

impl Hosts {
    /// Runs a script in a new local directory and on one host, and compares the results on the other host.
    fn compare(&self, name: &str, script: &str) -> PathBuf {
        let local = self.rig.cluster.dir.path().join(name);
        let [expected, found] = [&local, &self.mounts[0].at(name)].map(|dir| {
            fs::create_dir(dir).unwrap();
            run(dir, &format!("chmod 777 .\n{script}"))
        });
        assert_eq!(found, expected);
        assert_eq!(run(&self.mounts[1].at(name), DUMP), run(&local, DUMP));
        local
    }

    fn nfs(&self) -> Connection {
        let mut client = Connection::to(self.rig.services[0].nfs).unwrap();
        wait_until("the export", || client.mount("/home").is_ok());
        client
    }
}

/// The cases share a cluster.
#[test]
fn permissions_work_as_on_a_local_file_system() {
    let rig = Rig::start(1);
    rig.cluster.run("fs export home --to 127.0.0.0/8 --any-port --no-root-squash");
    let hosts = Hosts { mounts: Mounted::two(&rig.cluster), rig };

    run_cases!(
        &hosts,
        inheritance_chmod_and_rsync,
        set_group_id_is_cleared_for_strangers_to_the_group,
        random_acls_are_enforced_on_every_path,
        a_change_holds_at_once_on_the_other_host,
        bad_acls_are_refused,
        fallocate_respects_quotas,
        a_replaced_open_directory_keeps_its_attributes,
    );
    hosts.rig.cluster.run("fs check home");
}

fn inheritance_chmod_and_rsync(hosts: &Hosts) {
    let script = "
        mkdir -m 777 none minimal shared; chgrp 11 shared; chmod g+s shared
        setfacl -dm o::-,g::rwx minimal; setfacl -dm u:2:rwx,g:10:rx,g::-,o::r shared
        for dir in none minimal shared; do
            by 1 10 \"cd $dir; umask 027; touch f; mkdir d; mkfifo p; ln -s f l; umask 077; touch d/f\"
        done
        cp -a shared copy; cp -p none/f shared/kept; mv none/p shared/moved
        chmod 741 shared/f; chown 3 shared/p; setfacl -k shared/d; touch shared/d/later
        setfacl -b copy/f; setfacl -x u:2,g:10 copy/d/f; setfacl -m m::r copy/d
        by 2 10 '! setfacl -m u:2:rwx shared/f'; ls -ld shared/* | cut -c1-11";
    let local = hosts.compare("tree", script);

    rustix::fs::setxattr(local.join("shared/f"), "user.note", b"kept", XattrFlags::empty()).unwrap();
    let [there, elsewhere] = hosts.mounts.each_ref().map(|mount| mount.at("synced"));
    assert_eq!(run(&local, &format!("rsync -aAX ./ {there:?}; rsync -aAXni ./ {elsewhere:?}")), "");
    assert_eq!(run(&elsewhere, DUMP), run(&local, DUMP));

    let mut nfs = hosts.nfs();
    let root = nfs.mount("/home").unwrap();
    let shared = ["tree", "shared"].iter().fold(root, |dir, name| nfs.lookup(&dir, name.as_bytes()).unwrap());
    nfs.make(&v3::create(&shared, b"new", 0o666)).unwrap();
    assert_eq!(
        run(&hosts.mounts[1].at("tree/shared"), "getfacl -n new"),
        run(&local.join("shared"), "touch new; getfacl -n new")
    );
}

fn set_group_id_is_cleared_for_strangers_to_the_group(hosts: &Hosts) {
    let script = r#"
        for group in 10 11; do for mode in 6777 6767; do
            for change in 'setfacl -m u:2:r' 'fallocate -l 9' 'fallocate -p -l 1' 'echo >>'; do
                file="$group-$mode-$(echo "$change" | tr -dc a-z)"
                echo > $file; chown 1:10 $file; setfacl -m u:3:- $file; chmod $mode $file
                by 1 $group "$change $file"
            done
        done; done"#;
    hosts.compare("set-id", script);
}

fn is_granted<T>(result: Result<T, testbed_nfs_client::Error>) -> bool {
    result.map_err(|error| assert_eq!(error, testbed_nfs_client::Error::Status(Status::ACCESS))).is_ok()
}

fn random_acls_are_enforced_on_every_path(hosts: &Hosts) {
    let mut script = String::new();
    for file in 0..RANDOM_FILES {
        let draw = |what: &str| wire::block_crc(format!("{file} {what}").as_bytes()) as usize % 1009;
        // NFS lets those read who may execute, so nobody may.
        let entries = ["u:2", "u:3", "g:", "g:2", "g:11", "m:", "o:"]
            .into_iter()
            .filter(|entry| draw(entry) % 3 != 0)
            .map(|entry| format!(",{entry}:{}", ["-", "r", "w", "rw", "rw"][draw(entry) % 5]));
        script += &format!("echo > {file}; setfacl -m u::rw{} {file}\n", String::from_iter(entries));
    }
    let local = hosts.compare("random", &(script + "chown 9:10 *"));
    hosts.rig.cluster.run("snap create fs/home@random");

    let mut nfs = hosts.nfs();
    let root = nfs.mount("/home").unwrap();
    let dir = nfs.lookup(&root, b"random").unwrap();
    let mut session = Session::begin(hosts.nfs(), "acls", 1).unwrap();
    let user = User::keyless(&hosts.rig, "home");
    let kernel = Credentials { is_kernel_checked: true, ..Credentials::default() };
    let look_up = |dir, name: &str| {
        let call = user.gateway.call(&kernel, dir, Op::Lookup { name: name.into() });
        user.gateway.block_on(LIMIT, call).unwrap().unwrap().child.unwrap()
    };
    let handle = look_up(user.root, "random").handle;

    for (uid, group) in USERS {
        let opened = |dir: &Path, how: &str| {
            let script =
                format!("by {uid} {group} 'for f in *; do true 2>&- {how}$f && echo $f; done; true'");
            Vec::from_iter(run(dir, &script).lines().map(str::to_owned))
        };
        let [readable, writable, both] = ["<", ">>", "<>"].map(|how| {
            let expected = opened(&local, how);
            assert!((1..RANDOM_FILES).contains(&expected.len()));
            assert_eq!(opened(&hosts.mounts[1].at("random"), how), expected, "{uid} {how}");
            expected
        });
        assert_eq!(opened(&hosts.mounts[1].at(".snapshots/random/random"), "<"), readable);

        nfs.be(uid, uid, &[group]);
        session.connection.be(uid, uid, &[group]);
        for name in (0..RANDOM_FILES).map(|file| file.to_string()) {
            let file = nfs.lookup(&dir, name.as_bytes()).unwrap();
            assert_eq!(nfs.stat(&file).unwrap().mode, local.join(&name).metadata().unwrap().mode() & 0o7777);
            assert_eq!(is_granted(nfs.contents(&file)), readable.contains(&name), "{uid} {name}");
            assert_eq!(
                is_granted(nfs.run(&v3::write(&file, 0, b"x"))),
                writable.contains(&name),
                "{uid} {name}"
            );
            let open = session.open(&dir, &name, 0o600, 0).and_then(|open| session.close(&open));
            assert_eq!(is_granted(open), both.contains(&name), "{uid} {name}");

            // The kernel of an older mount decides by these bits alone.
            let bits = look_up(handle, &name).mode >> if group == 10 { 3 } else { 0 };
            assert!(bits & 4 == 0 || readable.contains(&name), "{uid} {name}");
            assert!(bits & 2 == 0 || writable.contains(&name), "{uid} {name}");
        }
    }
}

fn a_change_holds_at_once_on_the_other_host(hosts: &Hosts) {
    let [a, b] = &hosts.mounts;
    run(&a.path, "mkdir dir; touch dir/file");
    for (changed, used) in [("dir/file", "dir/file"), ("dir", "dir/file"), (".", "."), (".", ".snapshots")] {
        for (change, expected) in
            [("-b", "yes"), ("-m u:2:-", "no"), ("-m u:2:rx", "yes"), ("-m u:2:-", "no"), ("-b", "yes")]
        {
            run(&a.path, &format!("setfacl {change} {changed}"));
            let found = run(
                &b.path,
                &format!("exec 3<{used}; by 2 2 'true 2>&- <{used} && echo yes || echo no' 2>&-"),
            );
            assert_eq!(found.trim(), expected, "{change} {used}");
        }
    }
}

fn bad_acls_are_refused(hosts: &Hosts) {
    let user = User::keyless(&hosts.rig, "home");
    let file = user.put("bad", b"x").unwrap();
    let name = AclKind::Access.xattr_name();
    let by_mount =
        |value: &[u8]| rustix::fs::setxattr(hosts.mounts[0].at("bad"), name, value, XattrFlags::empty());
    let set = |kind, value| Op::SetAcl { kind, value: Some(value) };

    by_mount(&denying(507)).unwrap();
    assert_eq!(by_mount(&denying(508)), Err(Errno::TOOBIG));
    assert_eq!(user.call(file, set(AclKind::Access, denying(508))), Err(Error::TooLarge));
    assert_eq!(user.call(file, set(AclKind::Default, denying(1))), Err(Error::Denied));
    assert_eq!(user.call(file, Op::RemoveXattr { name: name.into() }), Err(Error::Unsupported));

    let [owner, group, mask, other] = [1, 4, 16, 32].map(|tag| (tag, 7, 0));
    for malformed in [
        vec![2],
        [denying(1), vec![0]].concat(),
        encode(&[owner, group]),
        encode(&[group, owner, other]),
        encode(&[owner, group, mask, mask, other]),
        encode(&[owner, (2, 7, 5), group, other]),
        encode(&[owner, (2, 8, 5), group, mask, other]),
        encode(&[owner, (3, 7, 5), group, mask, other]),
        encode(&[owner, (2, 7, u32::MAX), group, mask, other]),
    ] {
        assert_eq!(by_mount(&malformed), Err(Errno::INVAL));
        assert_eq!(user.call(file, set(AclKind::Access, malformed)), Err(Error::Invalid));
    }
    assert_eq!(run(&hosts.mounts[1].path, "getfacl -n bad | grep -c '^user:[0-9]'"), "507\n");
}

fn fallocate_respects_quotas(hosts: &Hosts) {
    hosts.rig.cluster.run("fs quota set home --user 7 --quota 64KiB");
    let script =
        "by 7 7 'head -c 48K /dev/zero > limited; fallocate -l 64K limited; ! fallocate -l 65K limited'";
    assert!(run(&hosts.mounts[0].path, script).contains("quota exceeded"));
    assert_eq!(hosts.mounts[1].at("limited").metadata().unwrap().len(), 64 << 10);
}

fn a_replaced_open_directory_keeps_its_attributes(hosts: &Hosts) {
    for replacer in &hosts.mounts {
        run(&hosts.mounts[0].path, "mkdir -p old new");
        let dir = fs::File::open(hosts.mounts[0].at("old")).unwrap();
        let number = dir.metadata().unwrap().ino();

        fs::rename(replacer.at("new"), replacer.at("old")).unwrap();
        assert_eq!(dir.metadata().map(|found| (found.ino(), found.nlink())).unwrap(), (number, 0));
    }
}
