//! A killed node with a spare superblock, a log in two lanes, and parity in stripes. Both superblocks of its slice, all pages and two
//! commits of one lane were zeroed afterwards, so its only copy opens only if all three are understood.

use super::volumes::{ok, with_node};
use testbed_system::hosts::{assert_says, run};
use testbed_system::temp_dir;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gate/released/4a4bf4d");

#[test]
fn a_killed_node_that_has_lost_superblocks_pages_and_commits_opens_whole() {
    with_node(FOLDER, || {
        let dir = temp_dir();
        for line in include_str!("4a4bf4d/sha256").lines() {
            let (sum, image) = line.split_once("  ").unwrap();
            let file = dir.path().join(image);
            ok(&format!("image export {image} {}", file.display()));
            assert_says(&run(&format!("sha256sum {}", file.display())), sum);
        }
    });
}
