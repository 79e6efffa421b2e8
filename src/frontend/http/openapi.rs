//! Generates the OpenAPI document from the routes.

use std::sync::LazyLock;

use hyper::Method;
use ratoon_api::rpc;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use super::call::Header;
use super::problem::{PROBLEM_TYPE, ProblemDocument};
use super::query::{Form, Parameter};
use super::route::{Description, Route};
use super::routes;

const NAME_PATTERN: &str = "^[a-z0-9][a-z0-9._-]{0,62}$";

/// Returns the text of `/openapi.json`.
pub fn openapi() -> &'static str {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", document()));
    &DOCUMENT
}

fn document() -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut generator = settings.into_generator();
    let mut paths = json!({});
    for route in routes::all() {
        paths[route.path][route.method.as_str().to_lowercase()] = operation(&route, &mut generator);
    }
    let problem = json!({PROBLEM_TYPE: {"schema": generator.subschema_for::<ProblemDocument>()}});
    let token = json!({"type": "http", "scheme": "bearer", "description": "From `ratoon client token create`."});
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "ratoon",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "A Raft-replicated key-value and file store. These routes suit curl and browsers; POST /ratoon.v1.SERVICE/METHOD serves the whole API.",
        },
        "security": [{"accessToken": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"accessToken": token},
            "responses": {"Problem": {"description": "The request has failed.", "content": problem}},
            "schemas": generator.take_definitions(true),
        },
    })
}

fn operation(route: &Route, generator: &mut SchemaGenerator) -> Value {
    let Description { request_body, mut responses } = (route.describe)(generator);
    for class in ["4XX", "5XX"] {
        responses[class] = json!({"$ref": "#/components/responses/Problem"});
    }
    let once = (route.method != Method::GET).then_some(&Header::IdempotencyKey);
    let headers = route.headers.iter().chain(once).map(|header| {
        json!({"in": "header", "name": header.name(), "description": header.meaning(), "schema": {"type": "string"}})
    });
    let parameters: Vec<Value> = route
        .parameter_names()
        .map(path_parameter)
        .chain(route.query.iter().map(query_parameter))
        .chain(headers)
        .collect();
    let mut operation = json!({"operationId": route.name, "summary": route.summary, "x-rpc": route.rule.name, "parameters": parameters, "responses": responses});
    if let Some(body) = request_body {
        operation["requestBody"] = body;
    }
    operation
}

fn path_parameter(name: &str) -> Value {
    let schema = match name {
        "key" => {
            json!({"type": "string", "minLength": 1, "description": "Up to 4 KiB of any bytes; may contain slashes."})
        }
        _ => json!({"type": "string", "pattern": NAME_PATTERN}),
    };
    json!({"in": "path", "name": name, "required": true, "schema": schema})
}

fn query_parameter(parameter: &Parameter) -> Value {
    let Parameter { name, form, field, meaning } = parameter;
    let field = field.as_ref().map(|field| field.full_name());
    let description = meaning.map(str::to_owned).or_else(|| rpc::comment(field?));
    let (name, kind) = match form {
        Form::Flag | Form::Stale => (name.clone(), "boolean"),
        Form::Unsigned { .. } | Form::Signed | Form::MinIndex | Form::Deadline => {
            (name.clone(), "integer")
        }
        Form::Entry => (format!("{name}.NAME"), "string"),
        _ => (name.clone(), "string"),
    };
    let description = description.unwrap_or_default();
    let field = field.unwrap_or_default();
    json!({"in": "query", "name": name, "description": description, "schema": {"type": kind}, "x-field": field})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_resolves_and_no_query_parameter_is_nullable() {
        let document = document();
        let text = openapi();
        let references: Vec<&str> =
            text.split("\"$ref\": \"#").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert!(references.len() > 20);
        for reference in references {
            assert!(document.pointer(reference).is_some(), "{reference}");
        }
        assert!(!document["paths"].to_string().contains("null"));
    }
}
