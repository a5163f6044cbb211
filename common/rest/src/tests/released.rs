//! Checks that clients written against, or generated from, the last release's OpenAPI description still work.
//!
//! The released and the current description are flattened into facts that a client may rely on, one per line.
//! Endpoints, parameters and fields may be added, but existing ones must not be removed or changed.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use stela_golden as golden;

use super::super::OPENAPI;

const METHODS: [&str; 5] = ["get", "post", "put", "delete", "patch"];

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The facts of an API description that a client may rely on.
struct Facts<'a> {
    api: &'a Value,
    all: BTreeSet<String>,
}

impl<'a> Facts<'a> {
    fn of(api: &'a Value) -> BTreeSet<String> {
        let mut facts = Self { api, all: BTreeSet::new() };
        for (path, calls) in api["paths"].as_object().into_iter().flatten() {
            for (method, call) in METHODS.iter().filter_map(|m| Some((m, calls.get(*m)?))) {
                facts.call(&format!("{method} {path}"), call, &calls["parameters"]);
            }
        }
        facts.all
    }

    fn add(&mut self, fact: String) {
        self.all.insert(fact);
    }

    /// Returns the target of a `$ref`, or the value itself if it is not a reference.
    fn resolved(&self, it: &'a Value) -> &'a Value {
        let target = it["$ref"].as_str().and_then(|to| to.strip_prefix('#'));
        target.map_or(it, |to| self.api.pointer(to).unwrap_or_else(|| panic!("no {to}")))
    }

    fn call(&mut self, location: &str, call: &'a Value, shared: &'a Value) {
        self.add(location.to_owned());
        self.add(format!("{location} is {}", text(&call["operationId"])));
        let own = call["parameters"].as_array().into_iter().flatten();
        for parameter in shared.as_array().into_iter().flatten().chain(own) {
            let parameter = self.resolved(parameter);
            let name = format!("{} {}", text(&parameter["in"]), text(&parameter["name"]));
            self.schema(&format!("{location} {name}"), &parameter["schema"]);
            if parameter["required"] == true {
                self.add(format!("{location} needs {name}"));
            }
        }
        let body = self.resolved(&call["requestBody"]);
        self.content(&format!("{location} body"), body);
        if body["required"] == true {
            self.add(format!("{location} needs body"));
        }
        for (status, answer) in call["responses"].as_object().into_iter().flatten() {
            let location = format!("{location} answers {status}");
            self.add(location.clone());
            self.content(&location, self.resolved(answer));
        }
    }

    fn content(&mut self, location: &str, of: &'a Value) {
        for (kind, content) in of["content"].as_object().into_iter().flatten() {
            self.schema(&format!("{location} {kind}"), &content["schema"]);
        }
    }

    fn schema(&mut self, location: &str, schema: &'a Value) {
        let schema = self.resolved(schema);
        self.add(location.to_owned());
        let answered = location.contains(" answers ");
        let nullable = schema["nullable"] == true;
        if let Some(kind) = schema["type"].as_str() {
            let null = if answered && nullable { " or null" } else { "" };
            self.add(format!("{location} is {kind}{null}"));
        }
        if nullable && !answered {
            self.add(format!("{location} = null"));
        }
        for value in schema["enum"].as_array().into_iter().flatten() {
            self.add(format!("{location} = {value}"));
        }
        // Required fields are always present in a response, and must be sent in a request.
        let word = if answered { "has" } else { "needs" };
        for name in schema["required"].as_array().into_iter().flatten() {
            self.add(format!("{location} {word} {}", text(name)));
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            self.schema(&format!("{location}.{name}"), field);
        }
        if let Some(items) = schema.get("items") {
            self.schema(&format!("{location}[]"), items);
        }
        for part in ["allOf", "oneOf"].iter().filter_map(|word| schema[word].as_array()).flatten() {
            self.schema(location, part);
        }
    }
}

/// Returns the released facts that no longer hold, and new requirements that released clients do not meet.
fn breaking_changes(released: &Value, present: &Value) -> Vec<String> {
    let (released, present) = (Facts::of(released), Facts::of(present));
    let gone = released.difference(&present).filter(|fact| !fact.contains(" needs "));
    let more = present.difference(&released).filter(|fact| {
        fact.split_once(" needs ").is_some_and(|(place, _)| released.contains(place))
    });
    gone.chain(more).cloned().collect()
}

#[test]
fn every_endpoint_of_a_release_is_still_supported() {
    let present = serde_json::from_str(OPENAPI).unwrap();
    let released = golden::text("interface/openapi.json", || OPENAPI.to_owned());
    let broken = breaking_changes(&serde_json::from_str(&released).unwrap(), &present);
    assert!(broken.is_empty(), "clients of the last release rely on something else:\n{broken:#?}");
}

#[test]
fn only_additive_api_changes_are_compatible() {
    let released: Value = serde_json::from_str(OPENAPI).unwrap();
    let after = |change: &dyn Fn(&mut Value)| {
        let mut present = released.clone();
        change(&mut present);
        breaking_changes(&released, &present)
    };
    let rows = "/paths/~1dbs~1{db}~1tables~1{table}~1rows";
    let new = json!({"name": "new", "in": "query", "schema": {"type": "string"}});
    let grown = after(&|api| {
        api["paths"]["/new"] = json!({"get": {"responses": {}}});
        api["components"]["schemas"]["Ok"]["properties"]["version"] = json!({"type": "string"});
        let fields = &mut api["components"]["schemas"]["NewTable"]["properties"];
        fields["new"] = json!({"type": "object", "required": ["a"], "properties": {"a": {}}});
        let call = api.pointer_mut(&format!("{rows}/get/parameters")).unwrap();
        call.as_array_mut().unwrap().push(new.clone());
    });
    assert_eq!(grown, [""; 0]);

    let without = |path: &str, name: &str| {
        after(&|api| _ = api.pointer_mut(path).unwrap().as_object_mut().unwrap().remove(name))
    };
    assert!(!without("/paths", "/dbs").is_empty());
    assert!(!without(rows, "put").is_empty());
    assert!(!without("/components/schemas/Ok/properties", "msg").is_empty());
    let needed = after(&|api| {
        let call = api.pointer_mut(&format!("{rows}/get/parameters")).unwrap();
        let mut needed = new.clone();
        needed["required"] = json!(true);
        call.as_array_mut().unwrap().push(needed);
    });
    assert_eq!(needed, ["get /dbs/{db}/tables/{table}/rows needs query new"]);
    let changed = after(&|api| {
        api["components"]["schemas"]["NewTable"]["properties"]["replicas"]["type"] =
            json!("string");
    });
    assert!(changed.iter().any(|fact| fact.ends_with("json.replicas is integer")), "{changed:?}");
}
