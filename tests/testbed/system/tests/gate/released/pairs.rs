//! A hard disk with an SSD in front, killed while it wrote back. Its pool was split, and its node stands in a rack.

use super::volumes::{ok, with_node};
use testbed_system::hosts::{assert_says, run};
use testbed_system::temp_dir;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gate/released/fa405c3");

#[test]
fn a_killed_pair_opens_whole() {
    with_node(FOLDER, || {
        let sums = std::fs::read_to_string(format!("{FOLDER}/sha256")).unwrap();
        assert_eq!(sums.lines().count(), 2);
        for (sum, image) in sums.lines().map(|line| line.split_once(' ').unwrap()) {
            let dir = temp_dir();
            let file = dir.path().join("image").display().to_string();
            ok(&format!("image export {image} {file}"));
            assert_says(&run(&format!("sha256sum {file}")), sum);
        }
        ["r1", "hdd"].iter().for_each(|word| assert_says(&ok("node tree"), word));
        assert_says(&ok("pool ls --json").replace(' ', ""), "\"pg_count\":8");
    });
}
