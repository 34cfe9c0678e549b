//! Programs that know neither names pools nor ledgers. The peers here greet as those of 0.7.0 do.

use super::{CREATE, refused, run, two_pools, with_home};
use meta::txn::put;
use placement::layers::{LAYERS, Layers, OPTIONS, Parent, key_of};
use placement::{Image, Live, Node, Pool, key, pg_of};
use reactor::{Frame, frames};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use testbed_system::files::user::User;
use testbed_system::{LIMIT, TestCluster, losing, wait_until};
use wire::control::{ControlMsg, Hello, MetaReply, MetaRequest, Role};
use wire::frame::{FLAG_CODES, FLAG_LAYERS, FLAG_LAYOUT, FLAG_SPLITS};
use wire::{FrameKind, HEADER_BYTES, Header, ImageId, Layer, NodeId, ObjectId, SessionId, Status};

struct OlderPeer(TcpStream);

impl OlderPeer {
    #[allow(clippy::disallowed_methods, reason = "another release knows nothing of the seam")]
    fn greet(cluster: &TestCluster, at: SocketAddr, role: Role) -> Result<Self, Status> {
        let mut peer = Self(TcpStream::connect(at).unwrap());
        peer.0.set_read_timeout(Some(LIMIT)).unwrap();
        let hello = Hello {
            cluster: Some(cluster.fleet.cluster),
            role,
            session: SessionId(7),
            incarnation: 1,
            refused: 0,
        };
        let mut frame = reactor::session::hello_frame(&hello, 0).unwrap();
        frame.header.flags = FLAG_CODES | FLAG_LAYERS | FLAG_LAYOUT | FLAG_SPLITS;

        match Status::from_u8(Hello::decode(&peer.ask(frame).1).unwrap().refused) {
            Status::Ok => Ok(peer),
            status => Err(status),
        }
    }

    fn ask(&mut self, frame: Frame) -> (Header, Vec<u8>) {
        let mut bytes = Vec::new();
        frame.header.encode_into(&frame.crcs, &mut bytes);
        bytes.extend(frame.payload.iter().flat_map(|payload| payload.as_slice()));
        self.0.write_all(&bytes).unwrap();

        self.0.read_exact(&mut bytes[..HEADER_BYTES]).unwrap();
        let total = Header::peek(&bytes).unwrap().total();
        bytes.resize(total, 0);
        self.0.read_exact(&mut bytes[HEADER_BYTES..]).unwrap();
        let (header, _) = Header::decode(&bytes).unwrap();
        (header, bytes.split_off(total - header.payload_len as usize))
    }

    fn put(&mut self, key: String, value: &Value) -> Status {
        let request = MetaRequest::Txn { compares: Vec::new(), writes: vec![put(key, value).unwrap()] };
        let (_, answer) = self.ask(frames::control(&ControlMsg::Meta { ticket: 1, request }).unwrap());
        match ControlMsg::decode(&answer).unwrap() {
            ControlMsg::MetaReply { reply: MetaReply::Applied { .. }, .. } => Status::Ok,
            ControlMsg::MetaReply { reply: MetaReply::Failed { status }, .. } => Status::from_u8(status),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn older_programs_do_not_drop_the_exports_that_they_do_not_know() {
    let rig = testbed_system::files::rig::Rig::small(0);
    let cluster = &rig.cluster;
    let image = cluster.admin().image("fs/home").unwrap().id;
    let mut control = OlderPeer::greet(cluster, cluster.fleet.controls()[0], Role::Client).unwrap();
    let mut write_back = || control.put(key_of(OPTIONS, image), &json!({ "image": image }));

    for flag in ["--directory /a", "--no-delegations", "--unstable-writes"] {
        run(cluster, &format!("fs export home --to 127.0.0.1 {flag}; fs exports"));
        assert_eq!(write_back(), Status::WrongVersion, "{flag}");
        run(cluster, "fs unexport home --all --yes; fs export home --to 127.0.0.1");
        assert_eq!(write_back(), Status::Ok);
    }
}

#[test]
fn older_programs_neither_read_nor_change_such_a_volume() {
    let cluster = &with_home();
    run(cluster, "image create i --pool p --size 1M; snap create fs/home@s");
    let mut admin = cluster.admin();
    let [home, disk] = ["fs/home", "i"].map(|name| admin.image(name).unwrap());
    let ssd = admin.pool("ssd").unwrap();
    let node = admin.list::<Node>(key::NODES).unwrap().remove(0);

    let mut data = OlderPeer::greet(cluster, node.cores[0], Role::Client).unwrap();
    for (image, status) in [(&home, Status::Invalid), (&disk, Status::Ok)] {
        let object = ObjectId { pool: image.pool, image: image.id, index: 0 };
        let pg = pg_of(object, 4);
        let epoch = admin.value::<placement::PgRecord>(&key::pg(pg)).unwrap().unwrap().epoch;
        for kind in [FrameKind::Read, FrameKind::List] {
            let header = Header { pg, epoch, object, blocks: 1, flags: FLAG_LAYERS, ..Header::new(kind, 1) };
            assert_eq!(data.ask(frames::bare(header)).0.status, status, "{kind:?} of {}", image.name);
        }
    }

    let mut control = OlderPeer::greet(cluster, node.control, Role::Client).unwrap();
    let parent = Parent {
        pool: home.pool,
        names_pool: None,
        image: home.id,
        layer: Layer::BASE,
        size_bytes: home.size_bytes,
    };
    let clone = Layers { image: ImageId(9), parent: Some(parent), ..Layers::default() };
    let answers = [
        control.put(key_of(LAYERS, clone.image), &json!(clone)),
        control.put(key::holder_alive(home.id), &json!(7)),
        control.put(key::image(home.id), &json!(Image { names_pool: None, ..home })),
        control.put(key::pool(ssd.id), &json!(Pool { removing: true, ..ssd })),
    ];
    assert_eq!(answers, [Status::WrongVersion; 4]);
    assert_eq!(control.put(key::image(disk.id), &json!(disk)), Status::Ok);

    assert_eq!(
        OlderPeer::greet(cluster, node.control, Role::Node(NodeId(9))).err(),
        Some(Status::WrongVersion)
    );
    assert!(run(cluster, "meta backup -").starts_with(r#"{"drystone":"metadata","version":2,"#));
}

#[test]
fn older_programs_neither_read_nor_lead_a_volume_with_lost_data() {
    let cluster = losing::with_one_copy(3);
    losing::create_exposed(&cluster, "fs", "home");
    let mut rig = losing::with_a_file(cluster);
    let cluster = &rig.cluster;
    losing::give_up(cluster);
    cluster
        .run(&format!("image send fs/home --as fs/copy --skip-lost --to {}", cluster.fleet.cluster_flag()));
    run(cluster, "image clone fs/home@before fs/clone; fs create later --pool p");

    let mut admin = cluster.admin();
    let node = admin.list::<Node>(key::NODES).unwrap().remove(0);
    let mut data = OlderPeer::greet(cluster, node.cores[0], Role::Client).unwrap();
    let mut control = OlderPeer::greet(cluster, node.control, Role::Client).unwrap();
    let mut await_reads = |name: &str, is_refused: bool| {
        let image = admin.image(name).unwrap();
        let object = ObjectId { pool: image.pool, image: image.id, index: 0 };
        let pg = pg_of(object, losing::PGS);
        let epoch = admin.value::<placement::PgRecord>(&key::pg(pg)).unwrap().unwrap().epoch;
        let header =
            Header { pg, epoch, object, blocks: 1, flags: FLAG_LAYERS, ..Header::new(FrameKind::Read, 1) };

        wait_until(name, || (data.ask(frames::bare(header)).0.status == Status::Invalid) == is_refused);
        image
    };

    for (name, is_refused) in [("fs/home", true), ("fs/copy", true), ("fs/clone", true), ("fs/later", false)]
    {
        let image = await_reads(name, is_refused);
        let hold = control.put(key::holder_alive(image.id), &json!(7));
        assert_eq!(hold == Status::WrongVersion, is_refused, "{name}");
    }

    rig.start_service(0);
    User::keyless(&rig, "home").remove("a").unwrap();
    await_reads("fs/home", false);
}

#[test]
fn the_first_names_pool_waits_until_every_node_is_known_to_be_new() {
    let cluster = &two_pools();
    let mut admin = cluster.admin();
    let own = admin.list::<Node>(key::NODES).unwrap().remove(0);
    let old = Node { id: NodeId(9), disks: Vec::new(), ..own };

    admin.txn(Vec::new(), vec![put(key::node(old.id), &old).unwrap()]).unwrap();
    refused(cluster, CREATE, "old_node", "node 9 is down");
    admin.txn(Vec::new(), vec![put(key::live(old.id), &Live::default()).unwrap()]).unwrap();
    refused(cluster, CREATE, "old_node", "node 9 runs a release");
    assert!(run(cluster, "meta backup -").starts_with(r#"{"drystone":"metadata","version":1,"#));
}
