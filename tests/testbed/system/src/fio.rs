//! Stock fio with our engine.

pub mod options;
pub mod signals;

use std::path::PathBuf;
use std::process::{Command, Output};

/// The engine, which cargo puts beside the program (`cargo build -p drystone_fio`).
pub fn engine() -> PathBuf {
    let path = crate::binary().with_file_name("libdrystone_fio.so");
    assert!(path.exists(), "{} is missing: cargo build -p drystone_fio", path.display());
    path
}

pub fn fio(cluster: &str, args: &[&str]) -> Output {
    let dir = crate::temp_dir();
    let output = Command::new("fio")
        .arg("--name=t")
        .arg(format!("--ioengine=external:{}", engine().display()))
        .arg(format!("--cluster={cluster}"))
        .args(args)
        .current_dir(dir.path())
        .output();
    output.expect("fio must be installed: apt-get install fio")
}
