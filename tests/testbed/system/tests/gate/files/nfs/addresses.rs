//! The addresses that clients come from, and what answers at those that they go to.

use super::{mounted, refused, session};
use std::net::{Ipv6Addr, SocketAddr};
use testbed_nfs_client::v4::Session;
use testbed_nfs_client::{Call, Connection, Reader, Status, rpc, v3};
use testbed_system::files::rig::Rig;
use testbed_system::hosts::{isolated, run};
use testbed_system::{TestCluster, wait_until};

#[test]
fn exports_know_a_host_in_both_families_while_it_holds_the_service_address() {
    isolated(|| {
        run("ip link add front up type veth peer name switch");
        run("ip link set switch up");
        // The host's own address, the service address as its holder has it, and one in another network.
        for address in ["192.0.2.1/24", "192.0.2.50/32", "198.51.100.1/32"] {
            run(&format!("ip address add {address} dev front"));
        }
        for address in ["2001:db8::1/64", "2001:db8::50/128", "2001:db8:1::1/128"] {
            run(&format!("ip address add {address} dev front nodad"));
        }

        let mut rig = Rig::unstarted(cluster_with_home(), None, 1);
        rig.services[0].nfs = (Ipv6Addr::UNSPECIFIED, 2049).into();
        rig.start_service(0);
        let connect = |to: &str| Connection::to(SocketAddr::new(to.parse().unwrap(), 2049)).unwrap();

        for (own, service, stranger) in
            [("192.0.2.1", "192.0.2.50", "198.51.100.1"), ("2001:db8::1", "2001:db8::50", "2001:db8:1::1")]
        {
            rig.cluster.run(&format!("fs export home --to {own} --any-port"));
            wait_until("the export", || connect(own).mount("/home").is_ok());
            assert_eq!(connect(stranger).mount("/home"), refused(Status::ACCESS));

            let mut client = connect(service);
            client
                .send(&Call::new([rpc::PORTMAP, 4, 3], |out| out.words(&[rpc::NFS, 3]).bytes(b"").u64(0)))
                .unwrap();
            let universal = format!("{service}.8.1");
            assert_eq!(Reader::bytes(&mut client.receive_results().unwrap()), Ok(universal.as_bytes()));
            let root = client.mount("/home").unwrap();
            client.run(&v3::create(&root, own.as_bytes(), 0o644)).unwrap();

            let mut session = Session::begin(connect(service), "host", 1).unwrap();
            let root = session.mount("home").unwrap();
            assert!(session.names(&root).unwrap().iter().any(|name| name == own));
        }
    });
}

fn cluster_with_home() -> TestCluster {
    let cluster = TestCluster::start(1);
    cluster.run("pool create p --copies 1 --pgs 8");
    cluster.settle();
    cluster.run("fs create home --pool p");
    cluster
}

#[test]
fn the_root_of_another_cluster_is_stale() {
    let rigs = [(); 2].map(|()| {
        let cluster = cluster_with_home();
        cluster.run("fs export home --to 127.0.0.1 --any-port");
        Rig::on(cluster, None, 1)
    });
    let (_, root) = mounted(&rigs[0], 0);
    assert_eq!(mounted(&rigs[1], 0).0.stat(&root), refused(Status::STALE));
    assert_eq!(session(&rigs[1], 0, "host").0.names(&root), refused(Status::STALE));
}
