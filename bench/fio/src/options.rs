//! The engine's own options.

use crate::job::{Job, OwnOptions};
use crate::layout::OptionEntry;
use drystone::OnNoSpace;
use libc::{c_char, c_void};
use std::ffi::CStr;
use std::mem::offset_of;

/// A job's options as fio fills them in. `parent` must come first: fio keeps its own pointer there.
#[repr(C)]
pub struct Options {
    parent: *mut c_void,
    cluster: *mut c_char,
    image: *mut c_char,
    full: *mut c_char,
    transport: *mut c_char,
    key_file: *mut c_char,
    /// Ours: null until `init`, and again after `cleanup`. fio zeroes the block when it makes it.
    pub job: *mut Job,
    /// Ours: the job's buffers, null when there are none.
    pub memory: *mut c_void,
    pub memory_bytes: usize,
}

#[repr(transparent)]
pub struct OptionTable(pub [OptionEntry; 6]);

// SAFETY: the table is never written to, and all its pointers lead to constants.
unsafe impl Sync for OptionTable {}

pub static OPTIONS: OptionTable = OptionTable([
    OptionEntry::string(
        c"cluster",
        c"Drystone cluster",
        c"Any node, or several separated by commas, as HOST[:PORT] (default: DRYSTONE_CLUSTER, or the node of this host)",
        offset_of!(Options, cluster),
    ),
    OptionEntry::string(
        c"image",
        c"Drystone image",
        c"Name of the image, or IMAGE@SNAPSHOT",
        offset_of!(Options, image),
    ),
    OptionEntry::string(
        c"full",
        c"Drystone full",
        c"What a write does when there is no space: fail (error, the default) or wait until there is (wait)",
        offset_of!(Options, full),
    ),
    OptionEntry::string(
        c"transport",
        c"Drystone transport",
        c"How nodes are reached: auto (the default, or what DRYSTONE_TRANSPORT says), rdma or tcp",
        offset_of!(Options, transport),
    ),
    OptionEntry::string(
        c"key_file",
        c"Drystone key",
        c"File with the key (default: DRYSTONE_KEY_FILE, DRYSTONE_KEY, this node's secret, or /etc/drystone/client.key)",
        offset_of!(Options, key_file),
    ),
    OptionEntry::END,
]);

impl Options {
    /// Checks their values.
    pub fn parse(&self) -> Result<OwnOptions<'_>, String> {
        let text = |name: &str, value: *mut c_char| {
            // SAFETY: only fio makes this block. Each string is null, or a C string that lives as long as the block.
            let value = (!value.is_null()).then(|| unsafe { CStr::from_ptr(value) });
            value.map(CStr::to_str).transpose().map_err(|_| format!("--{name} is not valid UTF-8"))
        };

        let on_no_space = match text("full", self.full)? {
            None | Some("error") => OnNoSpace::Fail,
            Some("wait") => OnNoSpace::Wait,
            Some(other) => return Err(format!("--full must be error or wait, not {other}")),
        };
        let transport = text("transport", self.transport)?.map(str::parse).transpose();

        Ok(OwnOptions {
            cluster: text("cluster", self.cluster)?,
            image: text("image", self.image)?.ok_or("--image is missing: it names the image to work on")?,
            key_file: text("key_file", self.key_file)?,
            on_no_space,
            transport: transport.map_err(|error| format!("--transport: {error}"))?,
        })
    }
}
