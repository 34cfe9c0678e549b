//! The termination message of a container that ran `drystone`: the end of its log, with `--json` including the error as an object.

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

/// The code with which `drystone cluster join` fails without a token, only on a host that is not a node.
const BLANK_HOST: &str = "blank_host";

/// The message of the first container that has failed.
pub fn message(pod: &Pod) -> Option<&str> {
    let status = pod.status.as_ref()?;
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let states = containers.flat_map(|container| container.state.iter().chain(&container.last_state));
    let failed = states.filter_map(|state| state.terminated.as_ref()).find(|end| end.exit_code != 0)?;
    failed.message.as_deref()
}

fn error_in(line: &str) -> Option<Value> {
    serde_json::from_str::<Value>(line).ok()?.get("error").cloned()
}

pub fn is_blank_host(message: &str) -> bool {
    let error = message.lines().rev().find_map(error_in);
    error.is_some_and(|error| error["code"] == BLANK_HOST)
}

/// The message without the line for programs, which repeats the others.
pub fn for_people(message: &str) -> String {
    message.split_inclusive('\n').filter(|line| error_in(line).is_none()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_counts_and_the_wording_does_not() {
        for (last_line, is_blank) in [
            (r#"{"error":{"code":"blank_host","message":"other words"}}"#, true),
            (r#"{"error":{"code":null,"message":"it needs --token"}}"#, false),
        ] {
            let message = format!("error: why\n{last_line}\n");
            assert_eq!(is_blank_host(&message), is_blank, "{message}");
            assert_eq!(for_people(&message), "error: why\n");
        }
        assert!(!is_blank_host("error: cannot set this host up: it needs --token"));
    }
}
