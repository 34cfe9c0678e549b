//! The manual's pages, and a shell that runs their commands as they are typed.

use crate::{TestCluster, binary, said};
use std::process::{Command, Stdio};

/// A file by its path from the top of the repository.
pub fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../../../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// The text under a heading of the second level.
pub fn section<'a>(text: &'a str, heading: &str) -> &'a str {
    let mut sections = text.split("\n## ");
    sections.find_map(|section| section.strip_prefix(heading)?.strip_prefix('\n')).expect(heading)
}

/// The code blocks of one language.
pub fn blocks<'a>(text: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = text.split("```").skip(1).step_by(2);
    fenced.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

impl TestCluster {
    /// A shell in the cluster's directory that stops at the first failure, and in which `drystone` works on this cluster.
    pub fn shell(&self, script: &str) -> Command {
        let path = format!("{}:{}", binary().with_file_name("").display(), std::env::var("PATH").unwrap());

        let mut command = self.command_of("bash".as_ref(), &["-eo", "pipefail", "-c", script]);
        command.current_dir(self.dir.path()).env("PATH", path).stdin(Stdio::null());
        command
    }

    /// Runs a script and demands success; returns what it printed.
    #[track_caller]
    pub fn run_script(&self, script: &str) -> String {
        let output = self.shell(script).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{script}\n{printed}{}", said(&output));
        printed
    }
}
