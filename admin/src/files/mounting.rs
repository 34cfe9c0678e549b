//! The commands that mount an exported file system.

use meta::txn::quoted;
use meta::view::FileMap;
use schemars::JsonSchema;
use serde::Serialize;
use std::net::IpAddr;

/// Clients need not be told this one.
pub(super) const NFS_PORT: u16 = 2049;

/// Lines for a shell on a client, and what programs need to make their own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct MountLines {
    /// The service address, or that of one service. An IPv6 address has its brackets.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Whether that is the service address, which another service takes over.
    pub moves: bool,
    /// With NFSv4.1.
    pub nfs4: String,
    /// With NFSv3, which has no locks here.
    pub nfs3: String,
}

impl MountLines {
    /// `None` without a service address and without a service that speaks NFS.
    pub(super) fn new(map: &FileMap, name: &str) -> Option<Self> {
        let holder = map.address_holder.as_ref().and_then(|session| map.services.get(session));
        let service =
            holder.into_iter().chain(map.services.values()).find_map(|it| Some((&it.host, it.nfs?)));
        let text = |ip: IpAddr| if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
        let host = match (map.address, service) {
            (Some(address), _) => text(address.address),
            (None, Some((host, nfs))) if nfs.ip().is_unspecified() => host.clone(),
            (None, Some((_, nfs))) => text(nfs.ip().to_canonical()),
            (None, None) => return None,
        };
        let port = service.map_or(NFS_PORT, |(_, nfs)| nfs.port());
        let tcp = if host.starts_with('[') { "tcp6" } else { "tcp" };
        let [four, three] =
            [format!(",port={port}"), format!(",port={port},proto={tcp},mountport={port},mountproto={tcp}")]
                .map(|options| if port == NFS_PORT { String::new() } else { options });
        let source = quoted(&format!("{host}:/{name}"));
        Some(Self {
            nfs4: format!("mount -t nfs -o vers=4.1,timeo=20,retrans=5{four} {source} /mnt"),
            nfs3: format!("mount -t nfs -o vers=3,nolock,timeo=20{three} {source} /mnt"),
            host,
            port,
            moves: map.address.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_mount_line_names_the_best_address_and_only_an_unusual_port() {
        let mut map = FileMap::default();
        assert_eq!(MountLines::new(&map, "home"), None);
        let mut lines = |nfs: &str, address: Option<&str>, name| {
            let service = json!({"host": "host1", "version": "0.5.0", "nfs": nfs});
            map.services.insert("1".into(), serde_json::from_value(service).unwrap());
            map.address = address.map(|text| text.parse().unwrap());
            MountLines::new(&map, name).unwrap()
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
