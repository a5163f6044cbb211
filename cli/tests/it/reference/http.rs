//! Generates `http.md` from `openapi.json` and from the permissions of [`Route`].

use std::sync::LazyLock;

use serde_json::Value;
use stela_common::guard::Route;
use stela_common::guard::methods::RequiredAccess;

use super::check_page;
use super::http_examples::run_examples;
use super::markdown::{link, paragraph, sentence, table};

static API: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("../../../../common/rest/openapi.json")).unwrap()
});

/// The schemas that the page describes once, instead of at each route.
const OK_SCHEMA: &str = "#/components/schemas/Ok";
const ERROR_SCHEMA: &str = "#/components/schemas/Error";
const ROW_SCHEMA: &str = "#/components/schemas/Row";
/// The media type that the page names once, instead of at each message.
const DEFAULT_MEDIA_TYPE: &str = "application/json";

/// Follows a reference.
fn resolve(value: &Value) -> &Value {
    value["$ref"].as_str().map_or(value, |target| API.pointer(&target[1..]).unwrap())
}

/// Returns a string, or an empty one if the value is missing.
fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the elements of an array, or none if the value is missing.
fn elements(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns the entries of an object sorted by name, or none if the value is missing.
fn entries(value: &Value) -> Vec<(&String, &Value)> {
    let mut entries: Vec<_> = value.as_object().into_iter().flatten().collect();
    entries.sort_by_key(|(name, _)| *name);
    entries
}

fn operation(route: Route) -> &'static Value {
    &API["paths"][route.path()][route.method().as_str().to_lowercase()]
}

fn heading(route: Route) -> String {
    // The anchor would otherwise equal that of the path without the slash.
    let suffix = if route == Route::ConsoleIndex { " (trailing slash)" } else { "" };
    format!("{} {}{suffix}", route.method(), route.path())
}

fn required_role(route: Route) -> String {
    let name = |role| format!("`{role:?}`").to_lowercase();
    match route.need() {
        RequiredAccess::Nothing => "none".to_owned(),
        RequiredAccess::Login => "any user".to_owned(),
        RequiredAccess::Peer => "a server of the cluster".to_owned(),
        RequiredAccess::OtherCluster => "a server of a primary or standby cluster".to_owned(),
        RequiredAccess::Table(role) | RequiredAccess::Database(role, _) => {
            format!("{} in the database", name(role))
        }
        RequiredAccess::Cluster(role) => format!("{} in all databases", name(role)),
    }
}

fn literal(value: &Value) -> String {
    value.as_str().map_or_else(|| format!("`{value}`"), |string| format!("`{string}`"))
}

fn type_name(schema: &Value) -> String {
    if schema["$ref"] == ROW_SCHEMA {
        return link("row", "Row format");
    }
    let schema = resolve(schema);
    let parts = [elements(&schema["oneOf"]), elements(&schema["allOf"])].concat();
    let mut alternatives: Vec<String> = parts.iter().map(type_name).collect();
    alternatives.extend(elements(&schema["enum"]).iter().map(literal));
    if alternatives.is_empty() {
        alternatives.push(match text(&schema["type"]) {
            "" => "any".to_owned(),
            "array" => format!("array of {}", type_name(&schema["items"])),
            name => name.to_owned(),
        });
    }
    if schema["nullable"] == true {
        alternatives.push("`null`".to_owned());
    }
    alternatives.join(if alternatives.len() > 2 { ", " } else { " or " })
}

/// Appends the limits and the default of a schema to a description.
fn with_constraints(description: &Value, schema: &Value) -> String {
    let mut cell = text(description).to_owned();
    for name in ["minimum", "maximum", "default"] {
        if let Some(value) = schema.get(name) {
            cell += &format!(" {}", sentence(&format!("{name}: {}", literal(value))));
        }
    }
    cell
}

/// Returns a table row for each field of an object, required fields first, including the fields of nested objects.
fn field_rows(prefix: &str, schema: &Value) -> Vec<[String; 3]> {
    let schema = resolve(schema);
    let parts = elements(&schema["allOf"]).iter().filter(|part| part["$ref"] != OK_SCHEMA);
    let mut rows: Vec<_> = parts.flat_map(|part| field_rows(prefix, part)).collect();
    let is_required = |name: &str| elements(&schema["required"]).iter().any(|it| it == name);
    let mut fields = entries(&schema["properties"]);
    fields.sort_by_key(|(name, _)| !is_required(name));
    for (name, field) in fields {
        let emphasis = if is_required(name) { "**" } else { "" };
        let description = with_constraints(&field["description"], field);
        rows.push([format!("{emphasis}`{prefix}{name}`{emphasis}"), type_name(field), description]);
        rows.extend(field_rows(&format!("{prefix}{name}[]."), &field["items"]));
    }
    rows
}

/// Formats the fields of an object.
fn fields(schema: &Value) -> String {
    let is_described_once = schema["$ref"] == OK_SCHEMA || schema["$ref"] == ERROR_SCHEMA;
    let rows = if is_described_once { Vec::new() } else { field_rows("", schema) };
    if rows.is_empty() { String::new() } else { table(["Field", "Type", "Description"], rows) }
}

/// Returns the parameters of a route. The introduction describes `{db}` and `{table}`, which belong to the path.
fn parameters_of(route: Route) -> impl Iterator<Item = &'static Value> {
    elements(&operation(route)["parameters"]).iter().map(resolve)
}

/// Returns the distinct parameters that several routes have.
fn shared_parameters() -> Vec<&'static Value> {
    let all: Vec<&Value> = Route::ALL.iter().copied().flat_map(parameters_of).collect();
    let mut shared: Vec<&Value> = Vec::new();
    for parameter in &all {
        let is_repeated = all.iter().filter(|it| *it == parameter).count() > 1;
        // A route cites a shared parameter by its name, so only one variant of a name can be shared.
        if is_repeated && shared.iter().all(|it| it["name"] != parameter["name"]) {
            shared.push(parameter);
        }
    }
    shared
}

fn parameter_table(parameters: &[&Value]) -> String {
    let rows = parameters.iter().map(|parameter| {
        let schema = &parameter["schema"];
        let mut kind = match schema.get("items") {
            Some(items) => format!("{}, repeatable", type_name(items)),
            None => type_name(schema),
        };
        if parameter["in"] != "query" {
            kind += &format!(", in the {}", text(&parameter["in"]));
        }
        [literal(&parameter["name"]), kind, with_constraints(&parameter["description"], schema)]
    });
    table(["Parameter", "Type", "Description"], rows)
}

/// Names the shared parameters of a route, and describes its other ones.
fn parameters(route: Route) -> String {
    let all_shared = shared_parameters();
    let (shared, own): (Vec<&Value>, Vec<&Value>) =
        parameters_of(route).partition(|parameter| all_shared.contains(parameter));

    let mut section = String::new();
    if !shared.is_empty() {
        let names: Vec<String> = shared.iter().map(|it| literal(&it["name"])).collect();
        let label = link("Shared parameters", "Shared parameters");
        section += &paragraph(&format!("**{label}:** {}.", names.join(", ")));
    }
    if !own.is_empty() {
        section += &parameter_table(&own);
    }
    section
}

/// Formats a request body or a response: its media types, its description and its fields.
fn message(label: &str, message: &Value) -> String {
    let content = entries(&message["content"]);
    let types: Vec<String> = content.iter().map(|(name, _)| format!("`{name}`")).collect();
    let has_other_type = content.iter().any(|(name, _)| *name != DEFAULT_MEDIA_TYPE);
    let types = if has_other_type { format!(" ({})", types.join(" or ")) } else { String::new() };

    let description = message["description"].as_str().map(sentence).unwrap_or_default();
    let media = content.first().map_or(&Value::Null, |(_, media)| *media);
    let fields = fields(&media["schema"]);
    // A body without declared fields is described only by its example.
    let example = media.get("example").filter(|_| fields.is_empty());
    let example = example.map(|it| format!("For example: {}.", literal(it))).unwrap_or_default();
    paragraph(&format!("**{label}**{types}. {description} {example}")) + &fields
}

fn route_section(route: Route, examples: &[(Route, String)]) -> String {
    let operation = operation(route);
    let mut section = format!("### {}\n\n", heading(route));
    let summary = sentence(text(&operation["summary"]));
    section += &paragraph(&format!("{summary} {}", text(&operation["description"])));
    section += &parameters(route);
    if let Some(body) = operation.get("requestBody") {
        section += &message("Request body", body);
    }
    // The introduction describes the default response, which is an error.
    for (status, response) in entries(&operation["responses"]) {
        if status != "default" {
            section += &message(&format!("Response {status}"), resolve(response));
        }
    }

    let examples: Vec<&str> =
        examples.iter().filter(|(it, _)| *it == route).map(|(_, text)| text.as_str()).collect();
    assert!(
        !examples.is_empty() || operation["tags"][0] == "operations",
        "add an example of {route:?} to cli/tests/it/reference/http_examples.rs"
    );
    section + &examples.concat()
}

#[test]
fn the_page_is_current() {
    let examples = run_examples();
    let (mut index, mut sections) = (Vec::new(), String::new());
    for tag in elements(&API["tags"]) {
        sections += &format!("## {}\n\n", sentence(text(&tag["name"])).trim_end_matches('.'));
        sections += &tag["description"].as_str().map(paragraph).unwrap_or_default();
        for &route in Route::ALL.iter().filter(|route| operation(**route)["tags"][0] == tag["name"])
        {
            index.push([
                link(&format!("`{} {}`", route.method(), route.path()), &heading(route)),
                sentence(text(&operation(route)["summary"])),
                required_role(route),
            ]);
            sections += &route_section(route, &examples);
        }
    }
    assert_eq!(index.len(), Route::ALL.len(), "each route needs a tag that openapi.json declares");
    let schemas = &API["components"]["schemas"];
    check_page(
        "http.md",
        include_str!("templates/http.md.in"),
        &[
            ("introduction", paragraph(text(&API["info"]["description"]))),
            ("index", table(["Route", "Purpose", "Required role"], index)),
            ("error fields", fields(&schemas["Error"])),
            ("shared parameters", parameter_table(&shared_parameters())),
            ("row format", paragraph(text(&schemas["Row"]["description"]))),
            ("routes", sections),
        ],
    );
}
