//! Which changes of another host keep a late buffer or replay from landing.

use super::scene::*;
use super::*;

fn set(change: impl Fn(&mut AttrChanges)) -> Op {
    let mut changes = AttrChanges::default();
    change(&mut changes);
    Op::SetAttr { changes, ctime: None }
}

fn ask(scene: &mut Scene, gateway: u64, file: Handle, command: &str, wrap: fn(Op) -> Op) -> bool {
    let rename =
        Op::Rename { name: "file".into(), to: ROOT, to_name: "moved".into(), mode: RenameMode::Replace };
    let (handle, op) = match command {
        "append" => (file, write(None, b"a")),
        "extend" => (file, write(Some(BLOCK), b"a")),
        "overwrite" => (file, write(Some(0), b"a")),
        "overwrite beside" => (file, write(Some(1), b"a")),
        "truncate" => (file, set(|it| it.size = Some(0))),
        "chmod" => (file, set(|it| it.mode = Some(0o600))),
        "chmod u+s" => (file, set(|it| it.mode = Some(0o4755))),
        "chown" => (file, set(|it| it.uid = Some(1))),
        "touch" => (file, set(|it| it.mtime = Some(SetTime::Now))),
        "touch -d" => (file, set(|it| it.mtime = Some(SetTime::At(Time(1))))),
        "setfattr" => (file, Op::SetXattr { name: "user.a".into(), value: vec![1], mode: XattrMode::Any }),
        "chmod ." => (ROOT, set(|it| it.mode = Some(0o700))),
        "touch -d ." => (ROOT, set(|it| it.mtime = Some(SetTime::At(Time(1))))),
        "ln" => (ROOT, Op::Link { name: "link".into(), file }),
        "mv" => (ROOT, rename),
        "rm" => (ROOT, remove("file")),
        _ => panic!("{command}"),
    };
    scene.ask(gateway, handle, wrap(op)).is_ok()
}

fn flush_lands(late: &str, others: &[&str], afterwards: &str) -> bool {
    let mut scene = Scene::new(None);
    let (file, _) = scene.create(MOUNT, "file");
    scene.flush(file, None, &[1; BLOCK as usize]).unwrap();
    scene.outage("w");
    assert!(others.iter().all(|command| ask(&mut scene, OTHER, file, command, Op::into_plain)));
    scene.outage(afterwards);
    ask(&mut scene, MOUNT, file, late, Op::into_flush)
}

fn replay_lands(late: &str, others: &[&str]) -> bool {
    let mut scene = Scene::new(None);
    let file = scene.volume.put("file");
    assert!(ask(&mut scene, MOUNT, file, late, Op::into_plain));
    assert_eq!(scene.replays.len(), 1, "{late}");
    scene.outage("tw");
    assert!(others.iter().all(|command| ask(&mut scene, OTHER, file, command, Op::into_plain)));
    scene.replay() == [None]
}

#[test]
fn changes_that_commute_land() {
    let cases: [(&str, &[&str]); 4] = [
        ("append", &["append", "overwrite", "chmod", "chown", "touch", "setfattr", "ln", "mv"]),
        ("extend", &["chmod", "chown", "touch", "setfattr", "ln", "rm"]),
        ("chmod", &["truncate", "append", "chown", "touch -d", "mv"]),
        ("touch -d", &["chmod", "ln"]),
    ];
    for (late, others) in cases {
        assert!(flush_lands(late, others, "") && flush_lands(late, others, "t"), "{late}");
        assert!(replay_lands(late, others), "{late}");
    }

    assert!(flush_lands("overwrite", &["overwrite beside", "append", "extend", "rm"], ""));
    assert!(replay_lands("ln", &["chmod", "truncate", "mv"]));
    assert!(replay_lands("chmod .", &["mv"]));
}

#[test]
fn changes_that_do_not_commute_are_refused_in_either_order() {
    let pairs = [
        ("append", "extend"),
        ("append", "truncate"),
        ("extend", "truncate"),
        ("append", "chmod u+s"),
        ("append", "touch -d"),
        ("chmod", "chmod"),
    ];
    for (late, other) in pairs.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]) {
        let others = &["setfattr", other, "setfattr"];
        assert!(!flush_lands(late, others, "") && !flush_lands(late, others, "t"), "{late}, {other}");
        assert!(!replay_lands(late, others), "{late}, {other}");
    }

    assert!(!flush_lands("overwrite", &["overwrite", "overwrite beside"], ""));
    for (late, other) in [("rm", "append"), ("mv", "chmod"), ("chmod .", "chmod ."), ("touch -d .", "ln")] {
        assert!(!replay_lands(late, &[other]), "{late}, {other}");
    }
}
