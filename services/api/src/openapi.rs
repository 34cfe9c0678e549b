//! The OpenAPI document, from the list of routes.

#[cfg(test)]
mod tests;

use crate::answer::ApiError;
use crate::fields::schema_of;
use crate::paging::{ListingFields, Paging};
use crate::route::{Action, Flow, Route, ServiceRoute};
use crate::routes::{DryRun, PREFIX, RunOptions, TASK_ORDER};
use crate::tasks::TaskStatus;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

fn json_content(schema: Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

fn binary_content() -> Value {
    json!({ "schema": { "type": "string", "format": "binary" } })
}

/// The fields of a request as the parameters of a query, which has no null.
fn parameters(schema: &Value) -> Vec<Value> {
    let mut parameters = Vec::new();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let mut field = field.clone();
        let mut description = None;
        if let Some(keywords) = field.as_object_mut() {
            keywords.retain(|key, value| key != "default" || !value.is_null());
            description = keywords.remove("description");
        }

        if let Some(Value::Array(types)) = field.get_mut("type") {
            types.retain(|kind| kind != "null");
        }

        let required =
            schema["required"].as_array().is_some_and(|names| names.iter().any(|other| other == name));
        parameters.push(json!({
            "name": name,
            "in": "query",
            "required": required,
            "description": description.unwrap_or("".into()),
            "schema": field,
        }));
    }
    parameters
}

fn paging(order: ListingFields) -> Vec<Value> {
    let mut schema = schema_of::<Paging>();
    let fields = order.sortable.iter().map(|field| field.trim_start_matches('-'));
    let sort = &mut schema["properties"]["sort"];
    sort["enum"] = fields.flat_map(|field| [field.to_owned(), format!("-{field}")]).collect();
    sort["default"] = order.sortable[0].into();
    parameters(&schema)
}

fn page_of(item: &Value) -> Value {
    let properties = json!({
        "items": { "type": "array", "items": item },
        "total": { "type": "integer", "description": "The items on all pages." },
        "next": { "type": ["string", "null"], "description": "For `after`; null on the last page." },
    });
    json!({ "type": "object", "properties": properties, "required": ["items", "total", "next"] })
}

fn shared_parameter(name: &str) -> Value {
    json!({ "$ref": format!("#/components/parameters/{name}") })
}

/// The order of a route that answers a listing.
fn order_of(route: &Route) -> Option<ListingFields> {
    match &route.action {
        Action::Read { order, .. } => *order,
        Action::Own(ServiceRoute::Tasks) => Some(TASK_ORDER),
        _ => None,
    }
}

/// The flow of a route that changes something.
fn flow_of(route: &Route) -> Option<Flow> {
    match &route.action {
        Action::Change(change) => Some(change.flow),
        _ => None,
    }
}

fn route_parameters(route: &Route) -> Vec<Value> {
    let flow = flow_of(route);
    let mut all = order_of(route).map(paging).unwrap_or_default();
    if route.path.contains("{id}") {
        all.push(json!({ "name": "id", "in": "path", "required": true, "schema": { "type": "string" } }));
    }
    if !route.is_post() || flow == Some(Flow::In) {
        all.extend(parameters(&route.fields));
    }

    if flow.is_some() {
        all.push(shared_parameter("dry_run"));
    }
    if flow == Some(Flow::Nowhere) {
        all.extend(["wait", "as_task", "seal", "Idempotency-Key"].map(shared_parameter));
    }
    all
}

fn request_body(route: &Route) -> Value {
    if flow_of(route) == Some(Flow::In) {
        return json!({ "content": { "application/octet-stream": binary_content() } });
    }

    let is_required = route.fields.get("required").is_some();
    json!({ "required": is_required, "content": json_content(route.fields.clone()) })
}

fn success_response(route: &Route, generator: &mut SchemaGenerator) -> Value {
    if matches!(route.action, Action::Download) {
        return json!({ "description": "The data.", "content": { "application/octet-stream": binary_content() } });
    }

    let reply = (route.reply)(generator).to_value();
    let Some(flow) = flow_of(route) else {
        let schema = if order_of(route).is_some() { page_of(&reply) } else { reply };
        return json!({ "description": "The answer.", "content": json_content(schema) });
    };

    let plan = generator.subschema_for::<DryRun>().to_value();
    let content = if flow == Flow::Out {
        json!({ "application/json": { "schema": plan }, "application/octet-stream": binary_content() })
    } else {
        // Generated clients take the first that fits, and a plan also fits a reply that has no required fields.
        json_content(json!({ "anyOf": [plan, reply] }))
    };

    let note = json!({ "description": "A warning or a note; there may be several.", "schema": { "type": "string" } });
    json!({
        "description": "The result, or the plan of a dry run.",
        "content": content,
        "headers": { "Drystone-Note": note },
    })
}

fn path_item(route: &Route, generator: &mut SchemaGenerator) -> Value {
    let flow = flow_of(route);
    let mut operation = json!({
        "operationId": route.path.replace("{id}", "one").replace(['/', '-'], "_"),
        "summary": route.summary,
        "tags": [if flow.is_some() { route.path.split('/').next() } else { Some("reading") }],
        "parameters": route_parameters(route),
        "responses": {
            "200": success_response(route, generator),
            "default": { "$ref": "#/components/responses/Failure" },
        },
    });

    if flow == Some(Flow::Nowhere) {
        operation["responses"]["202"] = json!({ "$ref": "#/components/responses/Task" });
    }
    if matches!(route.action, Action::Own(ServiceRoute::Login | ServiceRoute::Logout)) {
        operation["security"] = json!([{}, { "key": [] }]);
    }
    if matches!(route.action, Action::Download) {
        operation["security"] = json!([]);
    }

    if !route.is_post() {
        return json!({ "get": operation });
    }

    operation["requestBody"] = request_body(route);
    json!({ "post": operation })
}

/// An answer may get more fields in any release.
fn allow_unknown_fields(schema: &mut Value) {
    match schema {
        Value::Array(all) => all.iter_mut().for_each(allow_unknown_fields),
        Value::Object(all) => {
            all.retain(|key, value| !(key.ends_with("Properties") && *value == false));
            all.values_mut().for_each(allow_unknown_fields);
        }
        _ => {}
    }
}

/// Rewrites each `oneOf` of string constants, which schemars makes of documented variants, as an `enum`. Generators of clients
/// fail on the former. The variants' descriptions move into that of the whole. Beside variants of other types, the `enum` is one variant.
fn simplify_enums(schema: &mut Value) {
    match schema {
        Value::Array(all) => all.iter_mut().for_each(simplify_enums),
        Value::Object(all) => all.values_mut().for_each(simplify_enums),
        _ => {}
    }

    let Some(variants) = schema["oneOf"].as_array() else { return };
    let mut values = Vec::new();
    let mut others = Vec::new();
    let mut lines = Vec::from_iter(schema["description"].as_str().map(str::to_owned));
    for variant in variants {
        match (&variant["const"], &variant["enum"]) {
            (Value::String(value), _) => {
                values.push(json!(value));
                lines.extend(variant["description"].as_str().map(|text| format!("- `{value}`: {text}")));
            }
            (_, Value::Array(all)) if variant["type"] == "string" => values.extend_from_slice(all),
            _ => others.push(variant.clone()),
        }
    }
    if values.is_empty() {
        return;
    }

    schema["description"] = lines.join("\n").into();
    if !others.is_empty() {
        others.insert(0, json!({ "type": "string", "enum": values }));
        schema["oneOf"] = others.into();
        return;
    }

    if let Some(keywords) = schema.as_object_mut() {
        keywords.remove("oneOf");
    }
    schema["type"] = "string".into();
    schema["enum"] = values.into();
}

/// Gives each route and each schema a line.
fn format_lines(value: &Value, depth: usize) -> String {
    const DEPTH_OF_SCHEMAS: usize = 3;
    let Some(all) = value.as_object().filter(|_| depth < DEPTH_OF_SCHEMAS) else { return value.to_string() };

    let indent = "  ".repeat(depth);
    let mut lines = Vec::new();
    for (name, value) in all {
        let text = if name.starts_with('/') { value.to_string() } else { format_lines(value, depth + 1) };
        lines.push(format!("{indent}  {name:?}: {text}"));
    }
    format!("{{\n{}\n{indent}}}", lines.join(",\n"))
}

/// The document as it is served and committed.
pub(crate) fn text(routes: &[Route]) -> String {
    // Generated clients decode a response by its first media type. That has to be the data, but a `Value` sorts its keys.
    let plan = r##""application/json":{"schema":{"$ref":"#/components/schemas/DryRun"}}"##;
    let data = format!(r#""application/octet-stream":{}"#, binary_content());

    format_lines(&document(routes), 0).replace(&format!("{plan},{data}"), &format!("{data},{plan}")) + "\n"
}

fn document(routes: &[Route]) -> Value {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    let generator = &mut settings.into_generator();

    let mut paths = Map::new();
    for route in routes {
        paths.insert(format!("{PREFIX}{}", route.path), path_item(route, generator));
    }
    let responses = shared_responses(generator);

    // The generator has all definitions only after the paths and responses are made.
    let mut schemas = Value::from(generator.take_definitions(true));
    allow_unknown_fields(&mut schemas);

    let key =
        json!({ "type": "http", "scheme": "bearer", "description": "A key of the cluster, or a session." });
    let mut document = json!({
        "openapi": "3.1.0",
        "info": { "title": "Drystone", "version": "1", "description": "The API of `drystone serve`. docs/reference/api.md explains it." },
        "security": [{ "key": [] }],
        "paths": paths,
        "components": { "schemas": schemas, "responses": responses, "parameters": shared_parameters(), "securitySchemes": { "key": key } },
    });
    simplify_enums(&mut document);
    document
}

fn shared_responses(generator: &mut SchemaGenerator) -> Value {
    let task = generator.subschema_for::<TaskStatus>().to_value();
    let failure = generator.subschema_for::<ApiError>().to_value();
    json!({
        "Task": { "description": "It continues as a task.", "content": json_content(task) },
        "Failure": { "description": "Why it has failed.", "content": json_content(failure) },
    })
}

/// The parameters that [`shared_parameter`] refers to, by name.
fn shared_parameters() -> Map<String, Value> {
    let idempotency_key = json!({
        "name": "Idempotency-Key",
        "in": "header",
        "description": "A request that is repeated with the same value is carried out once.",
        "schema": { "type": "string", "minLength": 1, "maxLength": 255 },
    });

    let mut by_name = Map::new();
    for parameter in parameters(&schema_of::<RunOptions>()).into_iter().chain([idempotency_key]) {
        if let Some(name) = parameter["name"].as_str() {
            by_name.insert(name.to_owned(), parameter);
        }
    }
    by_name
}
