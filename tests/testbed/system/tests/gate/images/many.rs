//! Clusters with many images: what a command reads, and what still works when the metadata is full.

use drystone::OpenMode;
use meta::selection::{ALL_TABLES, ImageSet};
use placement::{key, layers};
use serde_json::Value;
use testbed_system::{TestCluster, many_images, pattern, wait_until};
use wire::ImageId;
use wire::control::{MetaReply, Write};

const IMAGE_BYTES: u64 = 4 << 20;

#[test]
fn selections_have_their_images_alone_and_status_counts_all() {
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let images = many_images::add(&cluster, 400);
    let parent = many_images::name(images[7]);
    for command in [format!("snap create {parent}@s"), format!("image clone {parent}@s child")] {
        cluster.run(&command);
    }
    cluster.run("snap create child@s");
    cluster.run("image clone child@s grandchild");

    let mut admin = cluster.admin();
    let [child, grandchild] = ["child", "grandchild"].map(|name| admin.image(name).unwrap().id);
    let mut selected = |set: ImageSet, table: &str| {
        let items = admin.range(&set.in_table(table)).unwrap();
        Vec::from_iter(items.iter().map(|item| meta::rights::image_of_key(&item.key).unwrap()))
    };
    assert_eq!(selected(ImageSet::One(child), layers::LAYERS), [images[7], child]);
    assert_eq!(selected(ImageSet::Family(images[7]), key::IMAGES), [images[7], child, grandchild]);
    assert_eq!(selected(ImageSet::Notable(0), ALL_TABLES), []);

    // This one takes several pages.
    let all = selected(ImageSet::Page(images[0], 400), ALL_TABLES);
    assert_eq!(all.len(), 400 * (2 + many_images::SNAPSHOTS as usize) + 1);

    let status = cluster.data("status");
    assert_eq!((status["images"].as_u64(), status["pools"][0]["images"].as_u64()), (Some(403), Some(403)));
    assert_eq!(cluster.data("image info grandchild")["ancestors"], 2);
}

#[test]
fn pages_of_the_list_add_up_to_the_list() {
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let images = many_images::add(&cluster, 250);
    cluster.run("fs create home");
    cluster.run(&format!("trash move {}", many_images::name(images[119])));

    let ids = |list: Value| {
        Vec::from_iter(list.as_array().unwrap().iter().map(|image| image["id"].as_u64().unwrap()))
    };
    let mut paged = Vec::new();
    for expected in [120, 120, 10, 0] {
        let page = ids(cluster.data(&format!("image ls --limit 120 --after {}", paged.last().unwrap_or(&0))));
        assert_eq!(page.len(), expected);
        paged.extend(page);
    }
    assert_eq!(paged, ids(cluster.data("image ls")));
}

#[test]
fn a_client_with_hundreds_of_images_follows_each_of_them() {
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let images = many_images::add(&cluster, 120);
    let client = cluster.client();
    let open = |image: &ImageId| client.open(&many_images::name(*image), OpenMode::ReadWrite).unwrap();
    let mut handles = Vec::from_iter(images.iter().map(open));

    // One that was closed has changed meanwhile, and one that stayed open changes afterwards.
    drop(handles.pop());
    cluster.run(&format!("image resize {} --size 100G", many_images::name(images[119])));
    assert_eq!(open(&images[119]).info().unwrap().size_bytes, 100 << 30);

    cluster.run(&format!("image resize {} --size 200G", many_images::name(images[0])));
    wait_until("the new size", || handles[0].info().unwrap().size_bytes == 200 << 30);
    handles[0].write_at(150 << 30, &pattern(1, 4096)).unwrap();
}

/// Adds keys with this prefix until not even the smallest fits.
fn fill(cluster: &TestCluster, prefix: &str) {
    let mut admin = cluster.admin();
    for bytes in [100_000, 1_000, 1] {
        let filler = |number| Write::Put {
            key: format!("{prefix}filler/{bytes}/{number}"),
            value: "1".repeat(bytes),
            lease: None,
        };
        let mut fits = |write| matches!(admin.txn(Vec::new(), vec![write]), Ok(MetaReply::Applied { .. }));
        assert!((0..1_000).map(filler).any(|write| !fits(write)));
    }
}

#[test]
fn in_full_metadata_disks_open_and_change_hands_and_removals_work() {
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let images = many_images::add(&cluster, 20);

    fill(&cluster, "/");
    cluster.fails(&["image", "create", "new", "--size", "1G"]);

    let [first, second] = [cluster.client(), cluster.client()];
    for image in &images[..10] {
        let name = many_images::name(*image);
        let _held = first.open(&name, OpenMode::Exclusive).unwrap();
        second.open(&name, OpenMode::TakeOver).unwrap().write_at(0, &pattern(1, 4096)).unwrap();
    }

    // With the reserve used up, too, only a first open is refused.
    fill(&cluster, key::HOLDS);
    let open = |image: ImageId| first.open(&many_images::name(image), OpenMode::TakeOver);
    let refusal = open(images[10]).err().unwrap().to_string();
    assert!(refusal.contains("no space left"), "{refusal}");
    open(images[0]).unwrap();
    cluster.admin().txn(Vec::new(), vec![Write::DeletePrefix { prefix: "/holds/filler/".into() }]).unwrap();

    for image in &images[10..] {
        cluster.run(&format!("image rm {} --yes", many_images::name(*image)));
    }
    wait_until("room", || {
        cluster.command(&["image", "create", "new", "--size", "1G"]).status().unwrap().success()
    });
}
