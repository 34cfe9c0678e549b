//! The commands that mount an exported file system.

use super::services::{bracketed, reachable_host};
use meta::txn::quoted;
use meta::view::FileMap;
use schemars::JsonSchema;
use serde::Serialize;

/// The well-known port of NFS, which a mount command need not name.
pub(super) const NFS_PORT: u16 = 2049;

/// The shell commands that mount a file system by NFS, and the address for programs that build their own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "MountLines")]
pub struct MountCommands {
    /// The service address, or else the address or host name of one service. An IPv6 address is in brackets.
    pub host: String,
    /// The TCP port of NFS.
    pub port: u16,
    /// Whether `host` is the service address, which fails over to another service.
    pub moves: bool,
    /// The command for NFSv4.1.
    pub nfs4: String,
    /// The command for NFSv3, which is served without locks.
    pub nfs3: String,
}

impl MountCommands {
    /// Returns `None` if there is neither a service address nor a service that speaks NFS.
    pub(super) fn new(map: &FileMap, name: &str) -> Option<Self> {
        // The holder of the service address is preferred, because its port is the one that clients reach.
        let holder = map.address_holder.as_ref().and_then(|session| map.services.get(session));
        let service = holder.into_iter().chain(map.services.values()).find(|service| service.nfs.is_some());
        let nfs_address = service.and_then(|service| service.nfs);

        let host = match map.address {
            Some(service_address) => bracketed(service_address.address),
            None => reachable_host(service?, nfs_address.map(|address| address.ip())),
        };
        let port = nfs_address.map_or(NFS_PORT, |address| address.port());
        Some(Self { moves: map.address.is_some(), ..Self::at(host, port, name) })
    }

    /// The commands for the service that listens at `address`.
    pub fn of_service(address: std::net::SocketAddr, name: &str) -> Self {
        Self::at(bracketed(address.ip()), address.port(), name)
    }

    /// Whether the commands work only on the service's own host.
    pub fn is_loopback(&self) -> bool {
        self.host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    fn at(host: String, port: u16, name: &str) -> Self {
        let mut v4_options = "vers=4.1,timeo=20,retrans=5".to_owned();
        let mut v3_options = "vers=3,nolock,timeo=20".to_owned();
        if port != NFS_PORT {
            let netid = if host.starts_with('[') { "tcp6" } else { "tcp" };
            v4_options += &format!(",port={port}");
            v3_options += &format!(",port={port},proto={netid},mountport={port},mountproto={netid}");
        }

        let source = quoted(&format!("{host}:/{name}"));
        Self {
            host,
            port,
            moves: false,
            nfs4: format!("mount -t nfs -o {v4_options} {source} /mnt"),
            nfs3: format!("mount -t nfs -o {v3_options} {source} /mnt"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_mount_line_names_the_best_address_and_only_an_unusual_port() {
        let mut map = FileMap::default();
        assert_eq!(MountCommands::new(&map, "home"), None);

        let mut lines = |nfs: &str, address: Option<&str>, name| {
            let service = json!({"host": "host1", "version": "0.5.0", "nfs": nfs});
            map.services.insert("1".into(), serde_json::from_value(service).unwrap());
            map.address = address.map(|text| text.parse().unwrap());
            MountCommands::new(&map, name).unwrap()
        };
        assert_eq!(
            lines("[::]:2049", None, "a").nfs4,
            "mount -t nfs -o vers=4.1,timeo=20,retrans=5 host1:/a /mnt"
        );
        assert_eq!(
            lines("10.0.0.1:2049", Some("10.0.0.9/24"), "it's").nfs3,
            r"mount -t nfs -o vers=3,nolock,timeo=20 '10.0.0.9:/it'\''s' /mnt"
        );

        let other = lines("[fd00::1]:99", None, "a");
        assert!(other.nfs4.ends_with("retrans=5,port=99 '[fd00::1]:/a' /mnt"), "{other:?}");
        assert!(
            other.nfs3.contains("timeo=20,port=99,proto=tcp6,mountport=99,mountproto=tcp6 '"),
            "{other:?}"
        );
    }
}
