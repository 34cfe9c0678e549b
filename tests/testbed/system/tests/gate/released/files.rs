//! File systems of volume format 1. Their folder has one node, which was killed together with its service and mounts, and in
//! `trees` what those mounts showed of `home`, its snapshot and its clone.

use super::volumes::{NODE, ok, with_node};
use files_protocol::*;
use testbed_system::LIMIT;
use testbed_system::files::user::User;
use testbed_system::hosts::assert_says;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gate/released/18fdcaf");

fn digest(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |sum, byte| sum.wrapping_mul(31).wrapping_add((*byte).into()))
}

/// A line for this file, and for each below it: mode, links, owners, length, time, device, contents and extended attributes.
fn list(user: &User, path: &str, attr: Attr, lines: &mut Vec<String>) {
    let Attr { handle, kind, mode, links, uid, gid, mtime, device: (major, minor), .. } = attr;
    let bytes_of = |op| match user.call(handle, op).unwrap().body {
        Body::Bytes(bytes) => bytes,
        other => panic!("{other:?}"),
    };
    let mut bytes = if kind == FileKind::Symlink { bytes_of(Op::ReadLink) } else { Vec::new() };
    while kind == FileKind::File && (bytes.len() as u64) < attr.size {
        let who = Credentials::default();
        let read = user.gateway.read(&who, handle, bytes.len() as u64, 1 << 20);
        bytes.extend(user.gateway.block_on(LIMIT, read).unwrap().unwrap().1.as_slice());
    }
    let names = bytes_of(Op::ListXattrs);
    let names = names.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let further =
        Vec::from_iter(names.flat_map(|name| [name, &bytes_of(Op::GetXattr { name: name.into() })].concat()));
    let mode = [0, 0o10, 0o04, 0o06, 0o02, 0o12, 0o14, 0o01][kind as usize] << 12 | mode;
    let (len, time, sums) = (bytes.len(), mtime.0, format!("{} {}", digest(&bytes), digest(&further)));
    lines.push(format!("{path} {mode:o} {links} {uid} {gid} {len} {time} {major}:{minor} {sums}"));
    if kind == FileKind::Directory {
        let listed = user.call(handle, Op::List { cookie: 0, limit: 100 }).unwrap().body;
        let Body::Entries { mut entries, is_end: true } = listed else { panic!("{listed:?}") };
        entries.sort_by(|one, other| one.name.cmp(&other.name));
        for entry in entries {
            let shown = |byte: &u8| {
                if byte.is_ascii_graphic() { char::from(*byte).into() } else { format!("%{byte:02x}") }
            };
            list(
                user,
                &format!("{path}/{}", String::from_iter(entry.name.iter().map(shown))),
                entry.attr,
                lines,
            );
        }
    }
}

#[test]
fn killed_file_systems_of_volume_format_1_open_whole() {
    with_node(FOLDER, || {
        let compact = |line: &str| String::from_iter(ok(&format!("--json {line}")).split_whitespace());
        let mut lines = Vec::new();
        for name in ["home", "home@monday", "twin"] {
            let user = User::of(vec![NODE.parse().unwrap()], name, drystone::KeySource::none());
            list(&user, name, user.call(user.root, Op::GetAttr).unwrap().attr, &mut lines);
            ok(&format!("fs check {name}"));
        }
        assert_eq!(
            lines,
            Vec::from_iter(std::fs::read_to_string(format!("{FOLDER}/trees")).unwrap().lines())
        );
        for (line, words) in [
            (
                "fs locks home",
                r#""path":"/last","inode":274,"write":true,"first":0,"last":null,"client":"3842f944ce5095b9""#,
            ),
            (
                "fs quota ls home",
                r#""id":1000,"path":null,"used_bytes":602112,"files":1,"quota_bytes":null,"quota_files":100"#,
            ),
            ("fs quota ls home", r#""path":"/project","used_bytes":606208,"files":4,"quota_bytes":10485760"#),
            ("fs info home", r#""quota_bytes":1073741824"#),
            ("fs info home", r#""to":"10.0.0.0/24","read_only":true"#),
            // One of them has no name, and is open.
            ("fs check home", r#""files":19,"directories":4,"used_bytes":626688"#),
        ] {
            assert_says(&compact(line), words);
        }

        let user = User::of(vec![NODE.parse().unwrap()], "home", drystone::KeySource::none());
        user.put("new", b"new").and_then(|_| user.remove("sparse")).unwrap();
        ok("fs check home");
    });
}
