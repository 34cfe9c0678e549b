//! Every operation is marked as growing or not, in the tables that the nightly tests run at every limit.

#![allow(dead_code, reason = "the nightly tests use more of the tables")]

#[path = "../../nightly/limits/mount.rs"]
mod mount;
#[path = "../../nightly/limits/steps.rs"]
mod steps;

use serde_json::Value;
use std::collections::BTreeSet;
use steps::{Mark, table};

/// These begin and end a mount. The steps run in one that is made and ended at the limit.
const OF_MOUNTING: [&str; 2] = ["init", "destroy"];

#[track_caller]
fn assert_same<'a>(marked: impl IntoIterator<Item = &'a str>, listed: impl IntoIterator<Item = &'a str>) {
    let marked = BTreeSet::from_iter(marked);
    let listed = BTreeSet::from_iter(listed);

    let unmarked = Vec::from_iter(listed.difference(&marked));
    let unknown = Vec::from_iter(marked.difference(&listed));
    assert!(
        unmarked.is_empty() && unknown.is_empty(),
        "in tests/nightly/limits, add {unmarked:?} and remove {unknown:?}"
    );
}

fn marked(steps: &[steps::Step]) -> impl Iterator<Item = &str> {
    steps.iter().filter(|step| step.mark != Mark::Setup).map(steps::Step::operation)
}

#[test]
fn every_route_of_the_api_is_marked_as_growing_or_not() {
    let document: Value = include_str!("../../../../../../services/api/openapi.json").parse().unwrap();
    let routes =
        document["paths"].as_object().unwrap().keys().map(|path| path.trim_start_matches("/api/v1/"));

    assert_same(marked(&table("api")), routes);
}

#[test]
fn every_operation_of_s3_is_marked_as_growing_or_not() {
    let listed: Vec<&str> = s3_http::internals::operation_names().collect();

    assert_same(marked(&table("s3")), listed);
}

#[test]
fn every_operation_of_a_mount_is_marked_as_growing_or_not() {
    // The methods with which a mount answers the kernel are its list.
    let source = include_str!("../../../../../../volumes/files/fuse/src/kernel.rs");
    let implementation = source.split("Filesystem for ").nth(1).unwrap().split("\n}\n").next().unwrap();
    let methods = implementation.split("\n    fn ").skip(1).map(|rest| rest.split('(').next().unwrap());

    let steps = mount::STEPS.iter().filter(|step| step.mark != Mark::Setup);
    assert_same(steps.flat_map(|step| step.operations.split(' ')).chain(OF_MOUNTING), methods);
}
