//! The job's key, and the keys of clients, which have to be what they were after a takeover.

use super::Year;
use crate::said;

impl Year {
    pub(super) fn job_key_file(&self) -> String {
        self.active.file("offsite.key")
    }

    pub(super) fn create_job_key(&self) {
        // A file that has a key is not overwritten.
        let _ = std::fs::remove_file(self.job_key_file());
        self.active.run(&format!("key create offsite --role backup --output {}", self.job_key_file()));
    }

    /// Gives the job the key in the file, by either command that can. Nobody means to change anything else.
    pub(super) fn hand_key_over(&mut self) {
        // `--replace` takes the patterns again.
        if self.rng.bool() && self.job().prefixes == [""] {
            self.passive.run(&format!("backup create {} --replace {}", self.job().name, self.source_flags()));
        } else {
            self.set_job(&format!("--from-key-file {}", self.job_key_file()));
        }
    }

    pub(super) fn rotate_job_key(&mut self) {
        self.active.run(&format!("key rotate offsite --output {}", self.job_key_file()));
        self.hand_key_over();
        self.active.run("key rotate offsite --finish");
    }

    fn client_key_file(&self, name: &str) -> String {
        self.client_key_dir.path().join(name).display().to_string()
    }

    /// The run fetches the keys, as a service would within a minute.
    pub(super) fn replace_client_key(&mut self) {
        if let Some(former) = self.client_keys.last() {
            self.active.run(&format!("key rm {former}"));
        }

        let name = format!("host{}", self.next_number());
        self.active.run(&format!("key create {name} --pool ssd --output {}", self.client_key_file(&name)));
        self.client_keys.push(name);
        self.run_job();
    }

    /// The active site admits the newest key, and none of those that were removed at either site.
    pub(super) fn check_client_keys(&self) {
        for (age, name) in self.client_keys.iter().rev().enumerate() {
            let arguments = ["image", "ls", "--key-file", &self.client_key_file(name)];
            let output = self.active.cluster().command(&arguments).output().unwrap();
            assert_eq!(output.status.success(), age == 0, "key {name} after the takeover: {}", said(&output));
        }
    }
}
