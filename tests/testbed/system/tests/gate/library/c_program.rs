//! C programs, compiled with `drystone.h` and linked with `libdrystone.so`.

use super::MIB;
use drystone::OpenMode;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use testbed_system::{TestCluster, pattern, temp_dir, wait_until};

/// The folder of `drystone.h`, from this crate's.
const INCLUDE: &str = "../../../client/native/include";

/// Compiles `smoke.c`; to be run with these arguments.
fn smoke(dir: &Path, args: &[&str]) -> Command {
    compile(dir, "tests/gate/library/smoke.c", args)
}

/// The same for any source file, named from this crate's folder.
fn compile(dir: &Path, file: &str, args: &[&str]) -> Command {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let program = dir.join("program");
    let library = testbed_system::build_dir();
    // The loader looks for the SONAME, and cargo makes no file of that name.
    std::os::unix::fs::symlink(library.join("libdrystone.so"), dir.join("libdrystone.so.1")).unwrap();
    let compiled = Command::new("cc")
        .args(["-std=c11", "-D_GNU_SOURCE", "-Wall", "-Wextra", "-Werror", "-O1", "-pthread", "-o"])
        .arg(&program)
        .arg(root.join(file))
        .arg("-I")
        .arg(root.join(INCLUDE))
        .arg("-L")
        .arg(&library)
        .arg("-ldrystone")
        .output()
        .expect("a C compiler");
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    let mut run = Command::new(&program);
    // Only there: the program does not start if the library has another SONAME, or none.
    run.env("LD_LIBRARY_PATH", dir).args(args);
    run
}

#[test]
fn the_c_example_writes_the_first_block() {
    let dir = temp_dir();
    let cluster = TestCluster::with_image(1, MIB);
    let address = cluster.fleet.cluster_flag();
    let args = [address.as_str(), "i"];
    let mut example = compile(dir.path(), "../../../client/native/examples/first_block.c", &args);
    let ran = example.output().unwrap();
    assert_eq!(ran.stdout, b"read CCCC\n", "{}", String::from_utf8_lossy(&ran.stderr));
    assert!(cluster.export("i").starts_with(&[b'C'; 4096]));
}

#[test]
fn a_c_program_opens_an_image_and_does_io() {
    let dir = temp_dir();
    let cluster = TestCluster::with_image(3, 8 * MIB);
    cluster.ok(&["snap", "create", "i@empty"]);
    let ran = smoke(dir.path(), &[&cluster.fleet.cluster_flag(), "i"]).output().unwrap();
    let (out, err) = (String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    assert!(ran.status.success() && out.trim() == "ok", "{out}{err}");
}

/// In an order in which none is ever above the next.
fn set_thresholds(cluster: &TestCluster, percent: [(&str, &str); 3]) {
    for (name, value) in percent {
        cluster.ok(&["set", name, value]);
    }
}

#[test]
fn a_c_program_on_a_full_cluster_gets_an_error_or_waits_as_it_chose() {
    const OBJECT: u64 = 128 << 10;
    const WRITTEN: u64 = 128 * MIB;
    let dir = temp_dir();
    let cluster = TestCluster::with_image(3, 512 * MIB);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    (0..WRITTEN / MIB).for_each(|nth| image.write_at(nth * MIB, &pattern(nth, MIB as usize)).unwrap());
    // Every slice holds far more than that by now.
    set_thresholds(&cluster, [("nearfull", "1%"), ("backfillfull", "2%"), ("full", "3%")]);
    let mut fresh = WRITTEN / OBJECT;
    wait_until("new data to be refused by every placement group", || {
        fresh += 64;
        (fresh - 64..fresh).all(|nth| image.write_at(nth * OBJECT, &pattern(nth, 4096)).is_err())
    });
    let mut run = smoke(dir.path(), &[&cluster.fleet.cluster_flag(), "i", "full"]);
    let mut running = run.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(running.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().as_deref(), Some("waiting"));
    set_thresholds(&cluster, [("full", "95%"), ("backfillfull", "90%"), ("nearfull", "85%")]);
    assert_eq!(lines.next().as_deref(), Some("ok"));
    assert!(running.wait().unwrap().success());
}
