//! `drystone attach` knows nothing of erasure codes: NBD works on a coded pool as on any other.

use std::process::Command;
use testbed_system::nbd::{Attached, Raw, run};
use testbed_system::{TestCluster, pattern, said, use_short_leases, wait_until};

const MIB: usize = 1 << 20;
const TRIM: u16 = 4;
const WRITE_ZEROES: u16 = 6;

fn coded(image_mib: usize) -> TestCluster {
    let cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--ec", "2+1", "--pgs", "8"]);
    cluster.settle();
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &format!("{image_mib}MiB")]);
    cluster
}

fn erase(disk: &mut Raw, command: u16, offset: usize, len: usize) {
    disk.send(command, offset as u64, len as u32).unwrap();
    assert_eq!(disk.reply(), 0);
}

/// Writes, discards and reads of any sectors, each compared with `model`.
fn use_at_random(disk: &mut Raw, model: &mut [u8], seed: u64) {
    for (step, draw) in pattern(seed, 8 * 300).chunks(8).enumerate() {
        let sectors = 1 + usize::from(draw[0]) % [3, 24, 256][usize::from(draw[1] % 3)]
            * (1 + usize::from(draw[2] % 2));
        let at = usize::from(u16::from_le_bytes([draw[3], draw[4]])) * 512 % model.len();
        let end = model.len().min(at + sectors * 512);
        let range = &mut model[at..end];
        match draw[5] % 8 {
            0..4 => {
                range.copy_from_slice(&pattern(seed << 16 | step as u64, range.len()));
                disk.write(at as u64, range).unwrap();
            }
            4 => {
                range.fill(0);
                erase(disk, WRITE_ZEROES, at, range.len());
            }
            5 => {
                // What is not a whole block stays.
                model.get_mut(at.next_multiple_of(4096)..end - end % 4096).unwrap_or_default().fill(0);
                erase(disk, TRIM, at, end - at);
            }
            _ => assert!(
                disk.read(at as u64, range.len() as u32).unwrap() == range,
                "seed {seed}, step {step}"
            ),
        }
    }
    assert!(disk.read(0, model.len() as u32).unwrap() == model, "seed {seed}");
}

#[test]
fn sectors_and_discards_by_nbd_outlast_a_node_of_a_coded_pool() {
    use_short_leases();
    let mut cluster = coded(8);
    let served = Attached::start(&cluster);
    let (mut disk, mut model) = (Raw::connect(&served.socket, "i"), vec![0; MIB]);
    use_at_random(&mut disk, &mut model, 1);
    cluster.fleet.kill(1).unwrap();
    use_at_random(&mut disk, &mut model, 2);
    cluster.start_node(1);
    wait_until("the node to be seen", || cluster.settle().nodes_up() == 3);
    // Now its rebuilt shards are needed.
    cluster.fleet.kill(2).unwrap();
    use_at_random(&mut disk, &mut model, 3);

    erase(&mut disk, TRIM, 0, MIB);
    disk.write(68 << 10, &[1; 512]).unwrap();
    drop(disk);
    let map = run("nbdinfo", &["--map", &served.uri("i")]);
    let data: Vec<Vec<&str>> = map
        .lines()
        .filter(|line| line.ends_with("data"))
        .map(|line| line.split_whitespace().take(2).collect())
        .collect();
    assert_eq!(data, [["69632", "4096"]], "{map}");
}

#[test]
fn a_full_coded_pool_refuses_new_data_by_nbd_and_takes_it_after_a_discard() {
    let cluster = coded(900);
    for (name, value) in [("nearfull", "6%"), ("backfillfull", "8%"), ("full", "10%")] {
        cluster.ok(&["set", name, value]);
    }
    let served = Attached::start(&cluster);
    let (mut disk, data) = (Raw::connect(&served.socket, "i"), pattern(1, MIB));
    disk.write(0, &data).unwrap();
    // QEMU is told. A client with simple replies, as the kernel's and ours here, would wait.
    let uri = served.uri("i");
    let is_refused = |at: &usize| {
        let write = Command::new("qemu-io")
            .args(["-f", "raw", "-c", &format!("write {at}M 16M"), &uri])
            .output()
            .unwrap();
        let words = String::from_utf8_lossy(&write.stdout);
        assert!(words.starts_with("wrote") || words.contains("No space left"), "{words}{}", said(&write));
        words.contains("No space left")
    };
    let full_at = (1..880).step_by(16).find(is_refused).expect("the pool fills up");

    // What has its place already continues.
    let mut model = data.clone();
    model[512..1024].fill(7);
    disk.write(512, &model[512..1024]).unwrap();
    model[8192..80 << 10].fill(0);
    erase(&mut disk, TRIM, 8192, 72 << 10);
    assert!(disk.read(0, MIB as u32).unwrap() == model);

    (1..full_at).for_each(|nth| erase(&mut disk, TRIM, nth * MIB, MIB));
    disk.write(899 << 20, &data).unwrap();
    assert!(disk.read(899 << 20, MIB as u32).unwrap() == data);
}
