//! The OpenAPI document, from the list of routes.

#[cfg(test)]
mod tests;

use crate::answer::Refusal;
use crate::fields::schema_of;
use crate::paging::{Order, Paging};
use crate::route::{Action, Flow, Own, Route};
use crate::routes::{DryRun, Manner, PREFIX, TASK_ORDER};
use crate::tasks::ShownTask;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

fn of_json(schema: Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

fn of_data() -> Value {
    json!({ "schema": { "type": "string", "format": "binary" } })
}

/// The fields of a request as the parameters of a query, which has no null.
fn parameters(schema: &Value) -> Vec<Value> {
    let one = |(name, field): (&String, &Value)| {
        let mut field = field.clone();
        let description = field.as_object_mut().and_then(|field| {
            field.retain(|key, value| key != "default" || !value.is_null());
            field.remove("description")
        });
        if let Some(Value::Array(types)) = field.get_mut("type") {
            types.retain(|kind| kind != "null");
        }
        let required = schema["required"].as_array().is_some_and(|all| all.iter().any(|one| one == name));
        json!({ "name": name, "in": "query", "required": required, "description": description.unwrap_or("".into()), "schema": field })
    };
    schema["properties"].as_object().into_iter().flatten().map(one).collect()
}

fn paging(order: Order) -> Vec<Value> {
    let (mut schema, fields) =
        (schema_of::<Paging>(), order.sorts.iter().map(|field| field.trim_start_matches('-')));
    let sort = &mut schema["properties"]["sort"];
    sort["enum"] = fields.flat_map(|field| [field.to_owned(), format!("-{field}")]).collect();
    sort["default"] = order.sorts[0].into();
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

fn operation(route: &Route, generator: &mut SchemaGenerator) -> Value {
    let reply = (route.reply)(generator).to_value();
    let (order, flow) = match &route.action {
        Action::Read { order, .. } => (*order, None),
        Action::Own(Own::Tasks) => (Some(TASK_ORDER), None),
        Action::Change(change) => (None, Some(change.flow)),
        _ => (None, None),
    };
    let mut asked = order.map(paging).unwrap_or_default();
    if route.path.contains("{id}") {
        asked.push(json!({ "name": "id", "in": "path", "required": true, "schema": { "type": "string" } }));
    }
    let mut described = json!({
        "operationId": route.path.replace("{id}", "one").replace(['/', '-'], "_"),
        "summary": route.summary,
        "tags": [if flow.is_some() { route.path.split('/').next() } else { Some("reading") }],
        "responses": { "default": { "$ref": "#/components/responses/Failure" } },
    });
    if !route.is_post() || flow == Some(Flow::In) {
        asked.extend(parameters(&route.fields));
    } else {
        described["requestBody"] = json!({ "required": route.fields.get("required").is_some(), "content": of_json(route.fields.clone()) });
    }
    let mut content = of_json(order.map_or(reply.clone(), |_| page_of(&reply)));
    if let Some(flow) = flow {
        let plan = generator.subschema_for::<DryRun>().to_value();
        content = of_json(if flow == Flow::Out { plan } else { json!({ "anyOf": [reply, plan] }) });
        asked.push(json!({ "$ref": "#/components/parameters/dry_run" }));
        match flow {
            Flow::In => {
                described["requestBody"] = json!({ "content": { "application/octet-stream": of_data() } })
            }
            Flow::Out => content["application/octet-stream"] = of_data(),
            Flow::Nowhere => {
                asked.extend(
                    ["wait", "seal", "Idempotency-Key"]
                        .map(|name| json!({ "$ref": format!("#/components/parameters/{name}") })),
                );
                described["responses"]["202"] = json!({ "$ref": "#/components/responses/Task" });
            }
        }
    }
    if matches!(route.action, Action::Own(Own::Login | Own::Logout)) {
        described["security"] = json!([{}, { "key": [] }]);
    }
    described["responses"]["200"] = json!({ "description": if flow.is_some() { "The result, or the plan of a dry run." } else { "The answer." }, "content": content });
    if flow.is_some() {
        let note = json!({ "description": "A warning or a note; there may be several.", "schema": { "type": "string" } });
        described["responses"]["200"]["headers"] = json!({ "Drystone-Note": note });
    }
    described["parameters"] = asked.into();
    json!({ (if route.is_post() { "post" } else { "get" }): described })
}

/// An answer may get more fields in any release.
fn leave_open(schema: &mut Value) {
    match schema {
        Value::Array(all) => all.iter_mut().for_each(leave_open),
        Value::Object(all) => {
            all.retain(|key, value| !(key.ends_with("Properties") && *value == false));
            all.values_mut().for_each(leave_open);
        }
        _ => {}
    }
}

pub(crate) fn document(routes: &[Route]) -> Value {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    let generator = &mut settings.into_generator();
    let paths = Map::from_iter(
        routes.iter().map(|route| (format!("{PREFIX}{}", route.path), operation(route, generator))),
    );
    let responses = json!({
        "Task": { "description": "It goes on as a task.", "content": of_json(generator.subschema_for::<ShownTask>().to_value()) },
        "Failure": { "description": "Why it has failed.", "content": of_json(generator.subschema_for::<Refusal>().to_value()) },
    });
    let repeat = json!({
        "name": "Idempotency-Key",
        "in": "header",
        "description": "A request that is repeated with the same value is carried out once.",
        "schema": { "type": "string", "minLength": 1, "maxLength": 255 },
    });
    let shared = parameters(&schema_of::<Manner>()).into_iter().chain([repeat]);
    let shared = Map::from_iter(shared.map(|one| (one["name"].as_str().unwrap_or_default().to_owned(), one)));
    let mut schemas = Value::from(generator.take_definitions(true));
    leave_open(&mut schemas);
    let key =
        json!({ "type": "http", "scheme": "bearer", "description": "A key of the cluster, or a session." });
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Drystone", "version": "1", "description": "The API of `drystone serve`. docs/api.md explains it." },
        "security": [{ "key": [] }],
        "paths": paths,
        "components": { "schemas": schemas, "responses": responses, "parameters": shared, "securitySchemes": { "key": key } },
    })
}
