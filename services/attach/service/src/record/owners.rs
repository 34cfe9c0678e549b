//! For whom a device is mapped, so that one user never unmaps the device of another.

use crate::own_image::is_over;
use rustix::process::Pid;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// Begins an owner's line. To udev, which takes only a few kilobytes from a record, it is a comment.
const LINE: &str = "#owner=";
/// Begins the name of an owner that lapses with a process.
const PROCESS: &str = "pid:";
const NAME_BYTES_MAX: usize = 200;

/// Somebody who needs a device: any text, or `pid:N` for a process.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct Owner(String);

impl Owner {
    /// Who maps an image without naming an owner.
    pub fn administrator() -> Self {
        Self("administrator".to_owned())
    }

    fn process(&self) -> Option<Pid> {
        Pid::from_raw(self.0.strip_prefix(PROCESS)?.parse::<u32>().ok()?.try_into().ok()?)
    }
}

impl FromStr for Owner {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.is_empty() || text.len() > NAME_BYTES_MAX || text.contains(char::is_control) {
            return Err(format!("an owner's name is one line of 1 to {NAME_BYTES_MAX} bytes"));
        }

        let owner = Self(text.to_owned());
        if text.starts_with(PROCESS) && owner.process().is_none() {
            return Err(format!("the number of a process has to follow `{PROCESS}`"));
        }
        Ok(owner)
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The owners of one device.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize)]
pub struct Owners(BTreeSet<Owner>);

impl Owners {
    /// Adds one, unless it is there.
    pub fn add(&mut self, owner: Owner) {
        self.0.insert(owner);
    }

    /// Removes one, if it is there.
    pub fn remove(&mut self, owner: &Owner) {
        self.0.remove(owner);
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Owner> {
        self.0.iter()
    }

    /// All but the processes that have ended.
    pub fn living(&self) -> Self {
        Self(self.iter().filter(|owner| !owner.process().is_some_and(is_over)).cloned().collect())
    }

    pub(super) fn without_processes(&self) -> Self {
        Self(self.iter().filter(|owner| owner.process().is_none()).cloned().collect())
    }

    pub(super) fn lines(&self) -> String {
        self.iter().map(|owner| format!("{LINE}{owner}\n")).collect()
    }

    pub(super) fn parse(record: &str) -> Self {
        Self(record.lines().filter_map(|line| line.strip_prefix(LINE)?.parse().ok()).collect())
    }
}

impl fmt::Display for Owners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.iter().map(|owner| owner.0.as_str())).join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_an_owner_until_it_ends() {
        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let mut owners = Owners::default();
        owners.add("vm 1".parse().unwrap());
        owners.add(format!("pid:{}", child.id()).parse().unwrap());
        assert_eq!(owners.living(), owners);

        child.wait().unwrap();
        assert_eq!(owners.living().to_string(), "vm 1");
    }

    #[test]
    fn a_name_is_one_line() {
        for bad in ["", "a\nDRYSTONE_IMAGE=b", "pid:", "pid:0", "pid:-1", "pid:x", &"x".repeat(201)] {
            assert!(bad.parse::<Owner>().is_err(), "{bad}");
        }
    }
}
