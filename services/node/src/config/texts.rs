//! The texts that are printed from the documented keys: the reference, and a file to start from.

use super::{ClusterSection, DEFAULT_CONTROL_PORT, KeyDoc, NodeSection};
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use wire::ClusterId;

/// A doc comment's lines as one paragraph.
pub(super) fn text_of(lines: &[&str]) -> String {
    lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ")
}

/// The tables of the file, each with what is said of it and its keys.
const TABLES: [(&str, &[&str], &[KeyDoc]); 2] = [
    ("cluster", ClusterSection::ABOUT, ClusterSection::KEYS),
    ("node", NodeSection::ABOUT, NodeSection::KEYS),
];

/// `docs/reference/config.md`.
pub fn reference() -> String {
    let mut out = String::from(
        "# Node configuration\n\n\
         Printed by `drystone node --print-config-reference` from the definitions in `services/node/src/config.rs`; do\n\
         not edit here.\n\n\
         `drystone node --config FILE` reads one TOML file. Every key can also be given as a flag of\n\
         `drystone node` (`drystone node --help`), and a flag wins over the file. Unknown keys, wrong types\n\
         and missing keys are errors that name the key. Sizes are numbers of bytes or text such as `\"64MiB\"`.\n\
         `drystone node --new-config` prints a file to start from, and `drystone node --config FILE --check` tries one.\n\n\
         Other commands find the cluster in `/etc/drystone/node.toml`, or in the file that `DRYSTONE_CONFIG` names.\n",
    );
    for (table, about, keys) in TABLES {
        let _ = write!(out, "\n## `[{table}]`\n\n{}\n", text_of(about));
        for key in keys {
            let _ = write!(
                out,
                "\n### `{}`\n\n{}\n\n- Default: {}.\n- Example: `{} = {}`\n",
                key.key,
                text_of(key.doc),
                key.default,
                key.key,
                key.example
            );
        }
    }
    out
}

/// A file to start from: one node that is also the only voter, everything else as comments.
pub fn starter(cluster: ClusterId, ip: IpAddr) -> String {
    let mut out = String::from("# Drystone node. The keys are explained in docs/reference/config.md.\n");
    for (table, about, keys) in TABLES {
        let _ = write!(out, "\n# {}\n[{table}]\n", text_of(about));
        for key in keys {
            let set = match (table, key.key) {
                ("cluster", "id") => format!("id = \"{cluster}\""),
                ("cluster", "voters") => {
                    format!(
                        "voters = [{{ node = 1, address = \"{}\" }}]",
                        SocketAddr::new(ip, DEFAULT_CONTROL_PORT)
                    )
                }
                ("node", "id") => "id = 1".to_string(),
                ("node", "data_dir") => "data_dir = \"/var/lib/drystone\"".to_string(),
                ("node", "disks") => "disks = []".to_string(),
                _ => format!("# {} = {}", key.key, key.example),
            };
            let _ = writeln!(out, "{set}");
        }
    }
    out
}
