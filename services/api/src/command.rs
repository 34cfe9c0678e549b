//! The command line that does what a request does. A request's fields are its command's arguments, so clap knows how each is typed.

use crate::fields::Fields;
use admin_cluster::operation::{Definition, Flow};
use clap::{Arg, Command};
use meta::txn::quoted;
use serde_json::Value;

/// Fields that count one unit, with the flag that takes the same time and the suffix of that unit.
const TIME_FIELDS: [(&str, &str, &str); 2] = [("minutes", "expires", "m"), ("retain_days", "retain", "d")];

/// The command line, quoted for a shell. Fields that no argument stands for are left out; all secrets are among them.
pub(crate) fn line(operation: &Definition, fields: &Fields) -> String {
    let command = (operation.augment_args)(Command::new("drystone"));
    let positionals = positionals(&command, operation.flow, fields);

    let mut flags = Vec::new();
    if let Some((flag, value)) = (operation.substitute_flag)(fields) {
        push_flag(&mut flags, flag, &value.into());
    }

    for (name, value) in fields {
        if let Some(flag) = argument_for(&command, name).and_then(Arg::get_long) {
            push_flag(&mut flags, flag, value);
        }
    }

    for (field, flag, unit) in TIME_FIELDS {
        if let Some(count) = fields.get(field).and_then(Value::as_u64) {
            push_flag(&mut flags, flag, &format!("{count}{unit}").into());
        }
    }

    let looks_like_flag = positionals.iter().any(|word| word.starts_with('-') && word != "-");
    let arguments = if looks_like_flag {
        [flags, vec!["--".to_owned()], positionals].concat()
    } else {
        [positionals, flags].concat()
    };

    let mut line = format!("drystone {}", operation.command_words().join(" "));
    for word in &arguments {
        line.push(' ');
        line.push_str(&quoted(word));
    }
    line
}

/// A field that serde renames, like `as`, has the name of its flag.
fn argument_for<'a>(command: &'a Command, field: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_id() == field || arg.get_long() == Some(field))
}

fn positionals(command: &Command, flow: Flow, fields: &Fields) -> Vec<String> {
    let mut positionals = Vec::new();
    for arg in command.get_positionals() {
        if let Some(value) = fields.get(arg.get_id().as_str()) {
            positionals.extend(words(value));
        }
    }

    // Standard input or output takes the place of the HTTP body.
    match flow {
        Flow::In => positionals.insert(0, "-".to_owned()),
        Flow::Out => positionals.push("-".to_owned()),
        Flow::Nowhere => {}
    }
    positionals
}

fn push_flag(line: &mut Vec<String>, flag: &str, value: &Value) {
    if *value == true {
        line.push(format!("--{flag}"));
    }

    for word in words(value) {
        if word.starts_with('-') {
            line.push(format!("--{flag}={word}"));
        } else {
            line.extend([format!("--{flag}"), word]);
        }
    }
}

/// A word for each value in a field.
fn words(value: &Value) -> Vec<String> {
    match value {
        Value::Null | Value::Bool(_) => Vec::new(),
        Value::Number(number) => vec![number.to_string()],
        Value::String(text) => vec![text.clone()],
        Value::Array(all) => all.iter().flat_map(words).collect(),
        Value::Object(all) => {
            all.iter().map(|(key, value)| format!("{key}={}", words(value).concat())).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fields::request_schema;
    use serde_json::json;

    fn line_of(route: &str, fields: Value) -> String {
        crate::command_of(route, fields.as_object().unwrap()).unwrap()
    }

    #[test]
    fn text_stays_one_word_and_never_becomes_a_flag() {
        let fields =
            json!({"name": "a b", "size": 512, "pool": null, "labels": {"k": "$(x)'"}, "force": false});
        assert_eq!(
            line_of("image/create", fields),
            r"drystone image create 'a b' --label 'k=$(x)'\''' --size 512"
        );

        let fields = json!({"name": "--force", "size": "-1G", "shrink": true});
        assert_eq!(line_of("image/resize", fields), "drystone image resize --shrink --size=-1G -- --force");

        let fields = json!({"level": "rack", "label": "r1", "downtime": "4h"});
        assert_eq!(line_of("node/drain-domain", fields), "drystone node drain --rack r1 --downtime 4h");
    }

    #[test]
    fn a_count_of_minutes_or_days_becomes_a_time_with_its_unit() {
        let fields = json!({"name": "vm", "host": "h", "minutes": 5});
        assert_eq!(line_of("image/admit", fields), "drystone attach admit vm --host h --expires 5m");

        let fields = json!({"name": "main", "retain_days": 30});
        assert_eq!(line_of("s3/repair", fields), "drystone s3 repair main --retain 30d");
    }

    /// The fields of all routes for whose argument something holds, sorted.
    fn fields_where(holds: fn(Option<&Arg>) -> bool) -> Vec<String> {
        let mut found = Vec::new();
        for operation in admin_transfer::all_operations() {
            let command = (operation.augment_args)(Command::new("drystone"));
            let schema = request_schema(operation.request_schema);

            for (name, _) in schema["properties"].as_object().into_iter().flatten() {
                if holds(argument_for(&command, name)) {
                    found.push(format!("{} {name}", operation.route));
                }
            }
        }

        found.sort();
        found
    }

    #[test]
    fn only_known_fields_lack_an_argument() {
        let known = [
            "backup/create from_key",
            "backup/restore to_key",
            "backup/set from_key",
            "cluster/admit control",
            "cluster/admit token",
            "disk/add disk",
            "image/admit minutes",
            "image/send to_key",
            "node/drain-domain label",
            "node/drain-domain level",
            "node/undrain-domain label",
            "node/undrain-domain level",
            "s3/key-create secret_key",
            "s3/repair retain_days",
        ];
        assert_eq!(fields_where(|arg| arg.is_none()), known);
    }

    #[test]
    fn no_field_names_a_file_of_the_service() {
        let paths = fields_where(|arg| {
            arg.is_some_and(|arg| {
                arg.get_value_parser().type_id() == clap::builder::ValueParser::path_buf().type_id()
            })
        });

        // The first lies on a node, and the second inside a file system.
        assert_eq!(paths, ["disk/add path", "fs/quota-set tree"]);
    }

    #[test]
    fn every_operation_refuses_unknown_fields() {
        for operation in admin_transfer::all_operations() {
            let schema = request_schema(operation.request_schema);
            assert_eq!(schema["additionalProperties"], false, "{}", operation.route);
        }
    }
}
