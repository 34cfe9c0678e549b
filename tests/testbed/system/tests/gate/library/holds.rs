//! Images that one client has to itself.

use drystone::blocking::Error;
use drystone::{IoError, OpenMode};
use testbed_system::{TestCluster, wait_until};

#[test]
fn only_its_holder_changes_an_image_until_another_client_takes_it() {
    let cluster = TestCluster::with_image(1, 4 << 20);
    let (one, other) = (cluster.client(), cluster.client());
    let image = one.open("i", OpenMode::Exclusive).unwrap();
    image.write_at(512, &[1; 512]).unwrap();
    for mode in [OpenMode::Exclusive, OpenMode::ReadWrite] {
        let refused = other.open("i", mode).err().unwrap().to_string();
        assert!(refused.contains(&format!("process {}", std::process::id())), "{refused}");
    }
    let mut block = [9; 4096];
    other.open("i", OpenMode::ReadOnly).unwrap().read_at(0, &mut block).unwrap();
    assert!(block[..512] == [0; 512] && block[512..1024] == [1; 512] && block[1024..] == [0; 3072]);
    let taken = other.open("i", OpenMode::TakeOver).unwrap();
    taken.write_at(1024, &[2; 512]).unwrap();
    let fenced = image.write_at(512, &[3; 512]).unwrap_err();
    assert!(matches!(fenced, Error::Io(IoError::FENCED)), "{fenced}");
    image.read_at(0, &mut block).unwrap();
    assert!(block[512..1024] == [1; 512] && block[1024..1536] == [2; 512]);
    drop((image, taken));
    wait_until("the image is given back", || one.open("i", OpenMode::ReadWrite).is_ok());
    one.open("i", OpenMode::ReadWrite).unwrap().write_at(0, &[4; 4096]).unwrap();
}

#[test]
fn a_successor_reads_beside_the_holder_and_has_the_image_with_its_first_write() {
    let cluster = TestCluster::with_image(1, 4 << 20);
    let [one, other, third] = [(); 3].map(|()| cluster.client());
    let source = one.open("i", OpenMode::Exclusive).unwrap();
    source.write_at(0, &[1; 4096]).unwrap();
    let destination = other.open("i", OpenMode::Successor).unwrap();
    source.write_at(512, &[2; 512]).unwrap();
    let mut block = [9; 4096];
    destination.read_at(0, &mut block).unwrap();
    assert!(block[..512] == [1; 512] && block[512..1024] == [2; 512]);
    assert!(third.open("i", OpenMode::Exclusive).is_err(), "the source has it still");

    destination.write_at(1024, &[3; 512]).unwrap();
    let fenced = source.write_at(512, &[4; 512]).unwrap_err();
    assert!(matches!(fenced, Error::Io(IoError::FENCED)), "{fenced}");
    destination.read_at(0, &mut block).unwrap();
    assert!(block[512..1024] == [2; 512] && block[1024..1536] == [3; 512]);
    assert!(third.open("i", OpenMode::Exclusive).is_err(), "the destination has it");
    drop((source, destination));
    wait_until("the image is given back", || third.open("i", OpenMode::Exclusive).is_ok());
}
