//! The fields of a request, from its body or its query, and what is said when they are wrong.

use admin_cluster::Error;
use percent_encoding::percent_decode_str;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// A JSON object.
pub(crate) type Fields = Map<String, Value>;

/// More fields than any request has. Looking for the wrong one copies the body once for each.
const FIELDS_SEARCHED_MAX: usize = 16;

fn bad_request(why: impl Into<String>) -> Error {
    Error::refused("use this request", why)
}

/// The schema of a request, in one piece.
pub(crate) fn schema_of<T: JsonSchema>() -> Value {
    request_schema(SchemaGenerator::into_root_schema_for::<T>)
}

/// The schema that `generate` makes, with everything inlined.
pub(crate) fn request_schema(generate: fn(SchemaGenerator) -> Schema) -> Value {
    let mut settings = SchemaSettings::draft2020_12().for_deserialize();
    settings.inline_subschemas = true;
    settings.meta_schema = None;

    let mut schema = generate(settings.into_generator());
    schema.remove("title");
    schema.to_value()
}

/// An empty body has no fields.
pub(crate) fn of_body(body: &[u8]) -> Result<Fields, Error> {
    match serde_json::from_slice(if body.is_empty() { b"{}" } else { body }) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => Err(bad_request("its body has to be a JSON object")),
        Err(error) => Err(bad_request(format!("its body is not JSON: {error}"))),
    }
}

/// A query, from which its readers take what is theirs.
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let mut parameters = Vec::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            parameters.push((decode(name)?, decode(value)?));
        }
        Ok(Self(parameters))
    }

    /// The parameters that a schema names, with its types.
    pub fn take(&mut self, schema: &Value) -> Result<Fields, Error> {
        let properties = &schema["properties"];
        let mut fields = Fields::new();

        for (name, text) in self.0.extract_if(.., |(name, _)| properties.get(name.as_str()).is_some()) {
            let property = &properties[&name];
            if allows_type(property, "array") {
                if let Value::Array(items) = fields.entry(name).or_insert(Value::Array(Vec::new())) {
                    items.push(text.into());
                }
            } else if fields.insert(name.clone(), typed_value(property, &text)).is_some() {
                return Err(bad_request(format!("the parameter {name} is given twice")));
            }
        }
        Ok(fields)
    }

    /// Refuses what nobody has taken.
    pub fn end(self) -> Result<(), Error> {
        match self.0.first() {
            Some((name, _)) => Err(bad_request(format!("this route has no parameter {name:?}"))),
            None => Ok(()),
        }
    }
}

/// Undoes the encoding of a query's name or value.
fn decode(text: &str) -> Result<String, Error> {
    let spaced = text.replace('+', " ");
    let decoded =
        percent_decode_str(&spaced).decode_utf8().map_err(|_| bad_request("its query is not UTF-8"))?;
    Ok(decoded.into_owned())
}

fn allows_type(property: &Value, kind: &str) -> bool {
    match &property["type"] {
        Value::Array(kinds) => kinds.iter().any(|allowed| allowed == kind),
        only => only == kind,
    }
}

/// A parameter as the type that its schema names. What does not fit stays text, which the request's parser then refuses.
fn typed_value(property: &Value, text: &str) -> Value {
    match (text, text.parse::<u64>()) {
        ("true" | "True", _) if allows_type(property, "boolean") => Value::Bool(true),
        ("false" | "False", _) if allows_type(property, "boolean") => Value::Bool(false),
        (_, Ok(number)) if allows_type(property, "integer") => number.into(),
        _ => text.into(),
    }
}

/// The request that these fields make.
pub(crate) fn parse<T: DeserializeOwned>(fields: &Fields) -> Result<T, Error> {
    parse_with(serde_json::from_value, fields)
}

/// The request that `parser` makes of these fields. An error names the field that is wrong.
pub(crate) fn parse_with<T>(parser: fn(Value) -> serde_json::Result<T>, fields: &Fields) -> Result<T, Error> {
    let parse_error = |fields: Fields| parser(fields.into()).err().map(|error| error.to_string());
    parser(fields.clone().into()).map_err(|error| name_bad_field(fields, error.to_string(), &parse_error))
}

/// Serde does not say which value it has refused, so this finds it by parsing again.
fn name_bad_field(fields: &Fields, why: String, parse_error: &dyn Fn(Fields) -> Option<String>) -> Error {
    // Missing and unknown fields are named already.
    if why.contains(" field `") {
        return bad_request(why);
    }

    for (name, value) in fields {
        let alone = Fields::from_iter([(name.clone(), value.clone())]);
        if parse_error(alone).as_ref() == Some(&why) {
            return bad_request(format!("{name}: {why}"));
        }
    }

    // The field of a flattened struct is only read when the required ones are there.
    for name in fields.keys().take(FIELDS_SEARCHED_MAX) {
        let mut others = fields.clone();
        others.remove(name);
        if parse_error(others).is_none() {
            return bad_request(format!("{name}: {why}"));
        }
    }
    bad_request(why)
}
