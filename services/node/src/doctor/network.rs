//! Whether this host sends jumbo frames, which every switch between the nodes then has to carry.

use super::{Finding, Host};

/// What every Ethernet switch carries.
const STANDARD_MTU: u32 = 1500;
/// Interfaces named for one MTU: a hypervisor has hundreds.
const NAMES_MAX: usize = 4;

/// The MTUs of the interfaces that are up; nothing where none is.
pub(super) fn mtu(host: &Host) -> Option<Finding> {
    const CHECK: &str = "network MTU";
    let mut by_mtu = std::collections::BTreeMap::<u32, Vec<String>>::new();
    for name in host.names("sys/class/net").into_iter().filter(|name| name != "lo") {
        let read = |file: &str| host.text(&format!("sys/class/net/{name}/{file}"));
        if matches!(read("operstate").as_deref(), Some("up" | "unknown"))
            && let Some(mtu) = read("mtu").and_then(|text| text.parse().ok())
        {
            by_mtu.entry(mtu).or_default().push(name);
        }
    }
    let largest = *by_mtu.last_key_value()?.0;
    let said = by_mtu.into_iter().map(|(mtu, mut names)| {
        let more = if names.len() > NAMES_MAX { " and others" } else { "" };
        names.truncate(NAMES_MAX);
        format!("{mtu} on {}{more}; ", names.join(", "))
    });
    let probing = host.text("proc/sys/net/ipv4/tcp_mtu_probing").unwrap_or_else(|| "unknown".to_owned());
    let found = format!("{}net.ipv4.tcp_mtu_probing is {probing}", said.collect::<String>());
    if largest <= STANDARD_MTU {
        return Some(Finding::ok(CHECK, found));
    }
    let why = "one switch port without jumbo frames drops large packets silently: nodes look alive and writes stall";
    let ping = admin_reports::links::full_size_ping(largest, None);
    let fix = format!(
        "try `{ping}` to each other node; `drystone status --links` names such paths. \
         tcp_mtu_probing is no substitute for the same MTU everywhere"
    );
    Some(Finding::note(CHECK, found, why, fix))
}

#[cfg(test)]
mod tests {
    use super::super::{FindingLevel, tree::Tree};
    use super::*;

    #[test]
    fn jumbo_frames_get_a_note() {
        let tree = Tree::with(&[("proc/sys/net/ipv4/tcp_mtu_probing", "0\n")]);
        for (name, state, mtu) in
            [("lo", "unknown", "65536"), ("eth0", "up", "1500"), ("eth1", "down", "9000")]
        {
            tree.put(&format!("sys/class/net/{name}/operstate"), state);
            tree.put(&format!("sys/class/net/{name}/mtu"), mtu);
        }
        let finding = || mtu(&tree.host()).unwrap();
        assert_eq!(finding().verdict, FindingLevel::Ok);
        tree.put("sys/class/net/eth1/operstate", "up");
        assert_eq!(finding().found, "1500 on eth0; 9000 on eth1; net.ipv4.tcp_mtu_probing is 0");
        assert!(finding().fix.unwrap().contains("ping -M do -s 8972 HOST"));
    }
}
