//! The committed document is today's, and keeps what was released. `DRYSTONE_BLESS=1` writes the first, and `make surface` adds to the second.

use super::document;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

#[test]
fn the_committed_document_is_that_of_the_routes() {
    let text = super::text(&crate::routes::all());
    if std::env::var_os("DRYSTONE_BLESS").is_some() {
        std::fs::write(file("openapi.json"), &text).unwrap();
    }

    let is_fresh = std::fs::read_to_string(file("openapi.json")).unwrap() == text;
    assert!(is_fresh, "services/api/openapi.json is stale: run `DRYSTONE_BLESS=1 cargo test -p api openapi`");
}

/// What a program may rely on in a schema, a line each. A request may take more, and need less; an answer may have more.
fn promises(place: &str, schema: &Value, is_request: bool, lines: &mut BTreeSet<String>) {
    let listed = |key: &str| {
        schema
            .get(key)
            .into_iter()
            .flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice))
    };

    let word = |value: &Value| {
        value.as_str().map_or(value.to_string(), |text| text.rsplit('/').next().unwrap().to_owned())
    };

    let types = Vec::from_iter(listed("type").chain(listed("$ref")).map(word));
    // An answer that may newly be null breaks its readers, so its types are one line.
    let types = if is_request || types.is_empty() { types } else { vec![types.join("|")] };
    lines.extend(types.iter().map(|kind| format!("{place}: {kind}")));
    lines.extend(listed("enum").chain(listed("const")).map(|value| format!("{place} = {}", word(value))));

    for variant in listed("anyOf").chain(listed("oneOf")) {
        promises(place, variant, is_request, lines);
    }
    for item in listed("items").chain(listed("additionalProperties")) {
        promises(&format!("{place}[]"), item, is_request, lines);
    }

    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let is_required = listed("required").any(|one| one == name);
        let mark = if is_request && is_required {
            "!"
        } else if !is_request && !is_required {
            "?"
        } else {
            ""
        };
        promises(&format!("{place}.{name}{mark}"), field, is_request, lines);
    }
}

fn surface(document: &Value) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for (name, schema) in document["components"]["schemas"].as_object().unwrap() {
        promises(name, schema, false, &mut lines);
    }

    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let route = format!("{method} {path} ");
            promises(
                &format!("{route}answer"),
                &operation["responses"]["200"]["content"]["application/json"]["schema"],
                false,
                &mut lines,
            );
            promises(
                &format!("{route}body"),
                &operation["requestBody"]["content"]["application/json"]["schema"],
                true,
                &mut lines,
            );

            for one in operation["parameters"].as_array().unwrap().iter().filter(|one| one["in"] == "query") {
                let mark = if one["required"] == true { "!" } else { "" };
                promises(
                    &format!("{route}query.{}{mark}", one["name"].as_str().unwrap()),
                    &one["schema"],
                    true,
                    &mut lines,
                );
            }
        }
    }
    lines
}

/// What is gone, and what a released route newly requires.
fn broken(released: &BTreeSet<String>, now: &BTreeSet<String>) -> Vec<String> {
    let route = |line: &str| line.splitn(3, ' ').take(2).collect::<String>();
    let routes = BTreeSet::from_iter(released.iter().map(|line| route(line)));
    let fields = BTreeSet::from_iter(released.iter().filter_map(|line| Some(line.split_once('!')?.0)));
    let is_gone = |line: &&String| !now.contains(*line) && !now.contains(&line.replace(['!', '?'], ""));
    let is_demanded = |line: &&String| {
        line.split_once('!').is_some_and(|(field, _)| !fields.contains(field))
            && routes.contains(&route(line))
    };
    released.iter().filter(is_gone).chain(now.iter().filter(is_demanded)).cloned().collect()
}

#[test]
fn what_was_released_stays() {
    let path = file("../../cli/tests/released/api.txt");
    let mut document = document(&crate::routes::all());
    let released = BTreeSet::from_iter(std::fs::read_to_string(&path).unwrap().lines().map(str::to_owned));
    let now = surface(&document);
    assert_eq!(broken(&released, &now), [""; 0]);
    if std::env::var_os("DRYSTONE_WRITE_SURFACE").is_some() {
        return std::fs::write(path, String::from_iter(now.iter().map(|line| format!("{line}\n")))).unwrap();
    }

    let body = "/paths/~1api~1v1~1image~1rm/post/requestBody/content/application~1json/schema/required";
    document.pointer_mut(body).unwrap().as_array_mut().unwrap().push("force".into());
    document["components"]["schemas"]["Done"]["properties"]["done"]["type"] = "integer".into();
    let found = broken(&now, &surface(&document));
    assert!(
        found.contains(&"Done.done: string".into()) && found.iter().any(|line| line.contains("force!")),
        "{found:?}"
    );
}
