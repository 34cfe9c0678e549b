//! Leaders and nodes that die, hang and stop; data that is freed or rolled back under its readers and writers.

use futures_util::future::join_all;
use rustix::process::Signal;
use s3_gateway::BlockingClient;
use s3_protocol::*;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use testbed_system::s3::rig::*;
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

/// Empty, small, and of several pieces.
fn contents(number: u64) -> Vec<u8> {
    pattern(number, if number % 8 == 1 { 700_001 } else { number as usize * 977 % 9000 })
}

/// Has four writers put objects into a bucket with versions while `harm` runs. That gets a function which waits for more of them.
fn write_through(rig: &mut S3Rig, harm: impl FnOnce(&mut S3Rig, &dyn Fn(&str))) {
    let (begun, made, goes_on) = (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(true));
    let setup = files_gateway::ClientConfig::new(rig.cluster.fleet.controls(), "test");
    let image = rig.cluster.admin().image("s3/main").unwrap().id;
    let write = || {
        BlockingClient::connect(&setup, image).unwrap().block_on(async |store| {
            let bucket = bucket(&store, "all").await;
            store
                .call::<()>(Op::SetBucket { bucket, setting: BucketSetting::Versioning(true) })
                .await
                .unwrap();
            let writer = async || {
                while goes_on.load(Relaxed) {
                    let number = begun.fetch_add(1, Relaxed);
                    put(&store, bucket, &number.to_string(), &contents(number)).await.unwrap();
                    made.fetch_add(1, Relaxed);
                }
            };
            join_all([(); 4].map(|()| writer())).await;
        });
    };
    let more = |what: &str| {
        let (before, began) = (made.load(Relaxed), support_os::deadline::Stopwatch::start());
        wait_until(what, || made.load(Relaxed) >= before + 12);
        eprintln!("{what}: {:?}", began.elapsed());
    };
    std::thread::scope(|scope| {
        scope.spawn(write);
        let harmed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            more("objects at first");
            harm(rig, &more);
        }));
        goes_on.store(false, Relaxed);
        harmed.unwrap();
    });

    rig.client().block_on(async |store| {
        for number in 0..made.load(Relaxed) {
            assert!(get(&store, "all", &number.to_string()).await.unwrap() == contents(number), "{number}");
        }
        // A call that was made twice would have left two versions.
        assert_eq!(store.call::<Usage>(Op::Usage).await.unwrap().objects, made.load(Relaxed));
    });
    rig.cluster.ok(&["s3", "check", "main"]);
}

#[test]
fn objects_that_were_acknowledged_are_there_once_after_leaders_die_hang_and_stop() {
    write_through(&mut S3Rig::start(2), |rig, more| {
        let leader = rig.leader("main");
        rig.kill(leader);
        more("objects after a death");
        rig.start_service(leader);
        rig.signal(1 - leader, Signal::STOP);
        more("objects after a hang");
        rig.signal(1 - leader, Signal::CONT);
        more("objects after its end");
        let leader = rig.leader("main");
        rig.stop(leader);
        more("objects after a stop");
    });
}

#[test]
fn a_store_in_a_coded_pool_outlives_a_host_with_its_node_and_its_leader() {
    use_short_leases();
    let cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--ec", "2+1", "--pgs", "8"]);
    write_through(&mut S3Rig::on(cluster, 2, false), |rig, more| {
        let leader = rig.leader("main");
        rig.cluster.fleet.kill(0).unwrap();
        rig.kill(leader);
        more("objects after a host's death");
    });
}

#[test]
fn a_download_outlasts_a_delete_and_fails_once_the_space_is_back() {
    let rig = S3Rig::start(1);
    let (client, data) = (rig.client(), [pattern(1, 3 << 20), vec![0; 1 << 20]].concat());
    let found = client.block_on(async |store| {
        let bucket = bucket(&store, "all").await;
        put(&store, bucket, "gone", &data).await.unwrap();
        put(&store, bucket, "zeroes", &[0; 300_000]).await.unwrap();
        let found = begin(&store, "all", "gone").await.unwrap();
        delete(&store, bucket, "gone").await.unwrap();
        assert!(read(&store, &found).await.unwrap() == data);
        found
    });
    let zeroes = client.block_on(async |store| begin(&store, "all", "zeroes").await.unwrap());
    rig.cluster.ok(&["s3", "set", "main", "--keep-deleted", "1s"]);
    wait_until("the data to be freed", || match client.block_on(async |store| read(&store, &found).await) {
        Ok(bytes) => {
            assert!(bytes == data, "a reader has got other bytes");
            false
        }
        Err(error) => error == Error::Freed,
    });
    assert!(client.block_on(async |store| read(&store, &zeroes).await.unwrap()) == [0; 300_000]);
    let image = rig.cluster.client().open("s3/main", drystone::OpenMode::ReadOnly).unwrap();
    wait_until("its blocks to be discarded", || {
        let mut first = [1; 4096];
        image.read_at(found.object.as_ref().unwrap().content.address, &mut first).unwrap();
        first == [0; 4096]
    });
}

#[test]
fn a_download_with_zeroes_outlasts_an_overwrite_and_a_takeover_until_it_is_freed() {
    let (mut rig, s3) = testbed_system::s3::http_client::start(1);
    let data = [pattern(1, 300_000), vec![0; 1 << 20], pattern(2, 5000), vec![0; 100]].concat();
    let part = [&data[..], &vec![0; 4 << 20]].concat();
    s3.put("/box/whole").body(&data).ok();
    s3.upload("/box/parts", &[], &[&part, &data]);

    let client = rig.client();
    let [whole, parts] =
        ["whole", "parts"].map(|key| client.block_on(async |store| begin(&store, "box", key).await.unwrap()));
    let size = (part.len() + data.len()) as u64;
    let mut reader = client.block_on(async |store| store.reader(&parts, 0..size).unwrap());
    let mut received = client.block_on(async |_| reader.next().await.unwrap().unwrap().as_ref().to_vec());

    s3.put("/box/whole").body("new").ok();
    s3.put("/box/parts").body("new").ok();
    rig.kill(0);
    rig.start_service(0);

    client.block_on(async |store| {
        while let Some(chunk) = reader.next().await.unwrap() {
            received.extend_from_slice(chunk.as_ref());
        }
        assert!(received == [&part[..], &data].concat());
        assert!(read(&store, &whole).await.unwrap() == data);

        // These zeroes share their block with other bytes.
        let mut reader = store.reader(&whole, 300_000..300_010).unwrap();
        assert_eq!(reader.next().await.unwrap().unwrap().as_ref(), [0; 10]);
    });

    rig.cluster.ok(&["s3", "set", "main", "--keep-deleted", "1s"]);
    wait_until("the data to be freed", || match client.block_on(async |store| read(&store, &whole).await) {
        Ok(bytes) => {
            assert!(bytes == data, "a reader has got other bytes");
            false
        }
        Err(error) => error == Error::Freed,
    });
}

/// To the snapshot `empty`. The client runs meanwhile, so that it closes the store.
fn roll_back(rig: &S3Rig, client: &BlockingClient) {
    rig.cluster.ok(&["s3", "stop", "main"]);
    wait_until("the rollback", || {
        let mut command = rig.cluster.command(&["snap", "rollback", "s3/main@empty", "--yes"]);
        let run = move || command.output().unwrap().status.success();
        client.block_on(async |_| tokio::task::spawn_blocking(run).await.unwrap())
    });
    rig.cluster.ok(&["s3", "start", "main"]);
}

#[test]
fn after_a_rollback_readers_and_writers_of_before_fail_though_addresses_are_used_again() {
    let rig = S3Rig::start(1);
    let client = rig.client();
    let bucket = client.block_on(async |store| bucket(&store, "all").await);
    rig.cluster.ok(&["snap", "create", "s3/main@empty"]);
    let (found, mut writer) = client.block_on(async |store| {
        put(&store, bucket, "old", &pattern(1, 5000)).await.unwrap();
        (begin(&store, "all", "old").await.unwrap(), store.writer(5000).await.unwrap())
    });
    roll_back(&rig, &client);
    client.block_on(async |store| {
        for key in ["new", "newer"] {
            put(&store, bucket, key, &pattern(2, 5000)).await.unwrap();
        }
        let new = begin(&store, "all", "new").await.unwrap().object.unwrap();
        assert_eq!(new.content.address, found.object.as_ref().unwrap().content.address);
        assert_eq!(read(&store, &found).await, Err(Error::Freed));
        writer.write(&pattern(3, 5000)).await.unwrap();
        assert_eq!(writer.commit::<Usage>(|_| Op::Usage).await, Err(Error::ReservationLost));
        assert!(get(&store, "all", "newer").await.unwrap() == pattern(2, 5000));
    });
}

#[test]
fn a_gateway_goes_on_when_an_earlier_generation_comes_back() {
    let mut rig = S3Rig::on(TestCluster::with_image(1, 1 << 20), 1, false);
    let client = rig.client();
    let bucket = client.block_on(async |store| bucket(&store, "all").await);
    rig.cluster.ok(&["snap", "create", "s3/main@empty"]);
    roll_back(&rig, &client);
    let before = client.block_on(async |store| {
        put(&store, bucket, "old", &pattern(1, 5000)).await.unwrap();
        begin(&store, "all", "old").await.unwrap().mark.generation
    });

    // What a restore from before the rollback does. A real one turns away most gateways, but not all.
    rig.stop(0);
    let mut admin = rig.cluster.admin();
    let key = placement::key::generation(admin.image("s3/main").unwrap().id);
    admin.txn(Vec::new(), vec![drystone::Write::Delete { key }]).unwrap();
    rig.start_service(0);
    client.block_on(async |store| {
        let found = begin(&store, "all", "old").await.unwrap();
        assert!(found.mark.generation < before);
        assert!(read(&store, &found).await.unwrap() == pattern(1, 5000));
        put(&store, bucket, "new", &pattern(2, 5000)).await.unwrap();
    });
}
