//! The command line that does what a request does. Fields are named as flags are, so a *pattern* only says what is otherwise:
//!
//! | word of a pattern | |
//! |---|---|
//! | `image`, `--wait` | stands for itself |
//! | `<name>` | that field is an argument |
//! | `<->` | the argument `-` |
//! | `to_key=--to-key-file:FILE` | that field is a secret, for which the command takes a file |
//! | `name=--abort` | that field's flag has another name |
//! | `label=level` | the field `level` says what the flag of `label` is called |
//! | `token=` | that field is left out |

use crate::fields::Fields;
use meta::txn::quoted;
use serde_json::Value;

/// Fields whose flags have another name in every command.
const FLAGS: [(&str, &str); 5] =
    [("labels", "label"), ("pools", "pool"), ("images", "image"), ("domains", "domain"), ("downtime", "for")];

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

/// See the module.
pub(crate) fn line(pattern: &str, fields: &Fields) -> String {
    let (mut fields, mut line) = (fields.clone(), vec!["drystone".to_owned()]);
    let (mut arguments, mut flags) = (Vec::new(), Vec::new());
    for word in pattern.split(' ') {
        let mut take = |name: &str| fields.remove(name).unwrap_or_default();
        match (word.strip_prefix('<'), word.split_once('=')) {
            (Some("->"), _) => arguments.push("-".to_owned()),
            (Some(name), _) => arguments.extend(words(&take(name.trim_end_matches('>')))),
            (_, Some((name, ""))) => drop(take(name)),
            (_, Some((name, flag))) => {
                let flag = flag.strip_prefix("--").map_or_else(|| words(&take(flag)).concat(), str::to_owned);
                flags.push(match (flag.split_once(':'), take(name)) {
                    (Some((flag, file)), Value::String(_)) => (flag.to_owned(), file.into()),
                    (_, value) => (flag.clone(), value),
                });
            }
            _ => line.push(word.to_owned()),
        }
    }
    flags.extend(fields.into_iter().map(|(name, value)| {
        (
            FLAGS
                .iter()
                .find(|(field, _)| *field == name)
                .map_or(name.replace('_', "-"), |(_, flag)| (*flag).into()),
            value,
        )
    }));
    if !arguments.iter().any(|word| word.starts_with('-') && word != "-") {
        line.append(&mut arguments);
    }
    for (flag, value) in flags {
        line.extend((value == true).then(|| format!("--{flag}")));
        for word in words(&value) {
            line.extend(if word.starts_with('-') {
                vec![format!("--{flag}={word}")]
            } else {
                vec![format!("--{flag}"), word]
            });
        }
    }
    line.extend((!arguments.is_empty()).then(|| "--".to_owned()));
    Vec::from_iter(line.iter().chain(&arguments).map(|word| quoted(word))).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn text_stays_one_word_and_never_becomes_a_flag() {
        let of = |pattern, fields: Value| line(pattern, fields.as_object().unwrap());
        let fields =
            json!({"name": "a b", "size": 512, "pool": null, "labels": {"k": "$(x)'"}, "force": false});
        assert_eq!(
            of("image create <name>", fields),
            r"drystone image create 'a b' --label 'k=$(x)'\''' --size 512"
        );
        let fields = json!({"name": "--force", "size": "-1G", "shrink": true});
        assert_eq!(of("image resize <name>", fields), "drystone image resize --shrink --size=-1G -- --force");
        let fields = json!({"level": "rack", "label": "r1", "downtime": "4h"});
        assert_eq!(of("node drain label=level", fields), "drystone node drain --rack r1 --for 4h");
    }
}
