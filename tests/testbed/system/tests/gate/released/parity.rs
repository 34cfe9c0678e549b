//! A killed node with commits that carry their predecessors, an index with parity, and volumes of format 2. One page of each
//! slice's index was damaged afterwards, so its only copy opens only if the stored parity is understood.

use super::stores::{CURL, ENDPOINT};
use super::volumes::{ok, with_node};
use testbed_system::hosts::{assert_says, run};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gate/released/0936f3a");

#[test]
fn a_killed_node_with_parity_and_volumes_of_format_2_opens_whole() {
    with_node(FOLDER, || {
        assert_says(&ok("fs check home"), "2 files");
        assert_says(&ok("s3 check main"), "11 objects");

        let get = |path: &str| run(&format!("{CURL} --retry 9 --retry-connrefused {ENDPOINT}/{path}"));
        assert_eq!(get("locked/later"), "retained later");
        assert_says(&get("locked/later?retention="), "2090-01-01");
    });
}
