//! The fields of a request, from its body or its query, and what is said when they are wrong.

use admin::Error;
use percent_encoding::percent_decode_str;
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// A JSON object.
pub(crate) type Fields = Map<String, Value>;

fn unusable(why: impl Into<String>) -> Error {
    Error::refused("use this request", why)
}

/// The schema of a request, in one piece.
pub(crate) fn schema_of<T: JsonSchema>() -> Value {
    let mut settings = SchemaSettings::draft2020_12().for_deserialize();
    (settings.inline_subschemas, settings.meta_schema) = (true, None);
    let mut schema = settings.into_generator().into_root_schema_for::<T>();
    schema.remove("title");
    schema.to_value()
}

/// An empty body has no fields.
pub(crate) fn of_body(body: &[u8]) -> Result<Fields, Error> {
    match serde_json::from_slice(if body.is_empty() { b"{}" } else { body }) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => Err(unusable("its body has to be a JSON object")),
        Err(error) => Err(unusable(format!("its body is not JSON: {error}"))),
    }
}

/// A query, from which its readers take what is theirs.
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let decode = |text: &str| {
            let decoded = percent_decode_str(&text.replace('+', " ")).decode_utf8().map(String::from);
            decoded.map_err(|_| unusable("its query is not UTF-8"))
        };
        let pair = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Ok((decode(name)?, decode(value)?))
        };
        text.split('&').filter(|pair| !pair.is_empty()).map(pair).collect::<Result<_, _>>().map(Self)
    }

    /// The parameters that a schema names, with its types.
    pub fn take(&mut self, schema: &Value) -> Result<Fields, Error> {
        let mut fields = Fields::new();
        for (name, text) in
            self.0.extract_if(.., |(name, _)| schema["properties"].get(name.as_str()).is_some())
        {
            let types = &schema["properties"][&name]["type"];
            let may_be = |kind: &str| {
                types == kind || types.as_array().is_some_and(|all| all.iter().any(|one| one == kind))
            };
            let value = match text.as_str() {
                _ if may_be("array") => {
                    let all = fields.entry(name).or_insert(Value::Array(Vec::new()));
                    all.as_array_mut().into_iter().for_each(|all| all.push(text.as_str().into()));
                    continue;
                }
                "true" | "True" if may_be("boolean") => Value::Bool(true),
                "false" | "False" if may_be("boolean") => Value::Bool(false),
                digits if may_be("integer") => {
                    digits.parse::<u64>().map_or_else(|_| digits.into(), Value::from)
                }
                text => text.into(),
            };
            if fields.insert(name.clone(), value).is_some() {
                return Err(unusable(format!("the parameter {name} is given twice")));
            }
        }
        Ok(fields)
    }

    /// Refuses what nobody has taken.
    pub fn end(self) -> Result<(), Error> {
        self.0
            .first()
            .map_or(Ok(()), |(name, _)| Err(unusable(format!("this route has no parameter {name:?}"))))
    }
}

/// The request that these fields make.
pub(crate) fn parse<T: DeserializeOwned>(fields: &Fields) -> Result<T, Error> {
    let read = |fields: Fields| serde_json::from_value::<T>(fields.into()).map_err(|error| error.to_string());
    read(fields.clone()).map_err(|why| {
        // The parser does not say which value it has refused: it is the one that alone is refused in the same words.
        let alone = |(name, value): &(&String, &Value)| {
            read(Fields::from_iter([((*name).clone(), (*value).clone())])).is_err_and(|same| same == why)
        };
        match fields.iter().find(alone).filter(|_| !why.contains(" field `")) {
            Some((name, _)) => unusable(format!("{name}: {why}")),
            None => unusable(why.clone()),
        }
    })
}
