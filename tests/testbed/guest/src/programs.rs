//! What the guest runs, built here: the `drystone` program, fio's engine, and programs with tests.
//!
//! The guest sees the machine's files and maps them as they are at that moment. So it gets copies: a build that
//! replaces a program while the guest runs it would mix the pages of two programs, and end it by SIGSEGV.

use crate::error::GuestError;
use crate::manifest::TestProgram;
use crate::prepare::Tools;
use crate::program;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Packages whose tests run in the guest. A test of `inside` runs the program (`Manifest::test_program`).
const TEST_PACKAGES: [TestPackage; 3] = [
    TestPackage { package: "reactor", dir: "reactor", run_by: &["reactor_tests_pass_on_this_kernel"] },
    TestPackage {
        package: "net-rdma",
        dir: "net-rdma",
        run_by: &[
            "net_rdma_passes_the_conformance_suite",
            "net_rdma_encrypts_short_streams",
            "net_rdma_passes_the_suite_encrypted",
            "net_rdma_encrypts_without_windows_and_srq",
            "net_rdma_works_where_there_is_only_ipv6",
            "net_rdma_works_without_windows_and_srq",
        ],
    },
    TestPackage { package: "drystone", dir: "client/native", run_by: &["registered_memory_is_not_copied"] },
];
/// One build of everything, as `make everything` makes it, and this program with it: nothing is left to do.
const EVERYTHING: [&str; 6] =
    ["build", "--workspace", "--all-targets", "--all-features", "--message-format", "json"];

/// A package whose test programs the guest needs.
struct TestPackage {
    package: &'static str,
    /// Where it is in the repository.
    dir: &'static str,
    /// The tests of `inside` that run them.
    run_by: &'static [&'static str],
}

/// A line of cargo's messages, as far as it matters here.
#[derive(Deserialize)]
struct Message {
    manifest_path: Option<PathBuf>,
    executable: Option<PathBuf>,
    target: Option<Target>,
    profile: Option<Profile>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Copies a program to a directory of this run's own.
pub fn keep(program: &Path, dir: &Path) -> Result<PathBuf, GuestError> {
    let missing = || GuestError::Missing(program.display().to_string());
    let copy = dir.join(program.file_name().ok_or_else(missing)?);
    std::fs::copy(program, &copy).map_err(GuestError::io(format!("copy {}", program.display())))?;
    Ok(copy)
}

/// What cargo says of everything that it has built.
pub struct Built {
    messages: Vec<Message>,
    /// A directory with programs that were built before.
    given: Option<PathBuf>,
}

impl Built {
    /// Asks cargo, unless the programs are given.
    pub fn all(tools: &Tools) -> Result<Self, GuestError> {
        if let Some(dir) = &tools.programs {
            return Ok(Self { messages: Vec::new(), given: Some(dir.clone()) });
        }
        let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        let text = program::run(command.args(EVERYTHING))?;
        Ok(Self {
            messages: text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect(),
            given: None,
        })
    }

    /// Programs, or those that test them: each with its name and the manifest of its package.
    fn programs(&self, tests: bool) -> impl Iterator<Item = (&str, &Path, &Path)> {
        self.messages.iter().filter_map(move |message| {
            let wanted = message.profile.as_ref().is_some_and(|profile| profile.test == tests);
            let name = message.target.as_ref()?.name.as_str();
            wanted.then_some((name, message.manifest_path.as_deref()?, message.executable.as_deref()?))
        })
    }

    /// Where a program of the workspace is.
    pub fn program(&self, wanted: &str) -> Result<PathBuf, GuestError> {
        if let Some(dir) = &self.given {
            return Ok(dir.join(wanted));
        }

        let found = self.programs(false).find(|(name, ..)| *name == wanted);
        found
            .map(|(.., path)| path.to_owned())
            .ok_or_else(|| GuestError::Missing(format!("the built program {wanted}")))
    }

    /// Copies of `drystone` and fio's engine.
    pub fn drystone(&self, dir: &Path) -> Result<(PathBuf, PathBuf), GuestError> {
        let drystone = self.program("drystone")?;
        Ok((keep(&drystone, dir)?, keep(&drystone.with_file_name("libdrystone_fio.so"), dir)?))
    }

    /// Copies of the test programs that these tests of `inside` run.
    pub fn tests(&self, tests: &[String], dir: &Path) -> Result<Vec<TestProgram>, GuestError> {
        let mut all = Vec::new();
        let needed =
            |test: &&TestPackage| test.run_by.iter().any(|name| tests.iter().any(|test| test == name));
        for TestPackage { package, dir: room, .. } in TEST_PACKAGES.iter().filter(needed) {
            let manifest = Path::new(room).join("Cargo.toml");
            let before = all.len();
            for (name, _, path) in self.programs(true).filter(|(_, of, _)| of.ends_with(&manifest)) {
                let (package, name) = ((*package).to_owned(), name.to_owned());
                all.push(TestProgram { package, name, path: keep(path, dir)? });
            }
            if all.len() == before {
                return Err(GuestError::Missing(format!("a test program of package {package}")));
            }
        }
        Ok(all)
    }
}
