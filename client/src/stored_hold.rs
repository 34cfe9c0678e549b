//! A hold's record, with the fields that only clients read. A node drops those when it rewrites the record.

use placement::{FromJson, Hold};
use serde::{Deserialize, Serialize};
use wire::HoldNumber;

/// The machine that a client runs on.
#[derive(Clone, Debug)]
pub struct Machine {
    /// Its host name.
    pub host: String,
    /// Its kernel's boot ID, which tells hosts of the same name apart.
    pub boot_id: Option<String>,
}

pub(crate) fn boot_checksum(boot_id: &str) -> u32 {
    wire::block_crc(boot_id.as_bytes())
}

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredHold {
    #[serde(flatten)]
    pub hold: Hold,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
    /// The number at which the image last got another user. It stays when a user returns under a new number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenure: Option<HoldNumber>,
    /// The holder has let go while its user still had the disk. Anybody may take the image at once, but nobody changes it without
    /// leaving a trace for that user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
    /// The holder's handle is private: see `hold`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
}

impl FromJson for StoredHold {
    fn from_json(text: &str) -> serde_json::Result<Self> {
        serde_json::from_str(text)
    }
}

impl StoredHold {
    pub(crate) fn is_of_other_boot(&self, machine: &Machine) -> bool {
        matches!((&self.boot_id, &machine.boot_id), (Some(stored), Some(own)) if stored != own)
    }

    pub(crate) fn is_on(&self, machine: &Machine) -> bool {
        self.hold.program.host == machine.host && !self.is_of_other_boot(machine)
    }
}
