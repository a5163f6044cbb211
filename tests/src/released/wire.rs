//! Every message, field, value and call of a release still exists, unchanged.
//!
//! The golden file has one of them per line. New ones may be added. Existing ones are neither changed nor removed,
//! since old processes and programs send and read them.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use stela_golden as golden;

use super::level::levels;

fn field(of: &str, message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let kind = match field.r#type() {
        Type::Message | Type::Enum => field.type_name().trim_start_matches('.').to_owned(),
        kind => format!("{kind:?}").to_lowercase(),
    };
    let label = match field.label() {
        Label::Repeated => "repeated ",
        _ if field.proto3_optional() => "optional ",
        _ => "",
    };
    let one = field.oneof_index.filter(|_| !field.proto3_optional());
    let one = one.and_then(|at| message.oneof_decl.get(usize::try_from(at).ok()?));
    let one = one.map(|one| format!(", one of {}", one.name())).unwrap_or_default();
    format!("{of}.{} = {}: {label}{kind}{one}\n", field.name(), field.number())
}

fn message(of: &str, it: &DescriptorProto, text: &mut String) {
    let name = format!("{of}.{}", it.name());
    text.push_str(&format!("message {name}\n"));
    it.field.iter().for_each(|f| text.push_str(&field(&name, it, f)));
    it.nested_type.iter().for_each(|nested| message(&name, nested, text));
    it.enum_type.iter().for_each(|nested| values(&name, nested, text));
}

fn values(of: &str, it: &EnumDescriptorProto, text: &mut String) {
    for value in &it.value {
        text.push_str(&format!("enum {of}.{} {} = {}\n", it.name(), value.name(), value.number()));
    }
}

fn listing() -> String {
    let mut text = String::new();
    for file in FileDescriptorSet::decode(stela_proto::DESCRIPTOR).unwrap().file {
        let package = file.package();
        file.enum_type.iter().for_each(|it| values(package, it, &mut text));
        file.message_type.iter().for_each(|it| message(package, it, &mut text));
        for service in &file.service {
            for call in &service.method {
                let stream = |streams| if streams { "stream " } else { "" };
                text.push_str(&format!(
                    "call {package}.{}.{}({}{}) -> {}{}\n",
                    service.name(),
                    call.name(),
                    stream(call.client_streaming()),
                    call.input_type().trim_start_matches('.'),
                    stream(call.server_streaming()),
                    call.output_type().trim_start_matches('.'),
                ));
            }
        }
    }
    text
}

fn gone<'a>(released: &'a str, present: &str) -> Vec<&'a str> {
    let present: BTreeSet<&str> = present.lines().collect();
    released.lines().filter(|line| !present.contains(line)).collect()
}

#[test]
fn every_message_of_a_release_is_there_and_the_same() {
    let present = listing();
    for level in levels() {
        let kept = golden::text(&format!("{}/wire.txt", level.name()), || present.clone());
        let changed = gone(&kept, &present);
        assert!(changed.is_empty(), "a release has these, and this version has not:\n{changed:#?}");
    }
}

#[test]
fn messages_may_get_more_fields_and_keep_those_that_they_have() {
    let released = "message a.B\na.B.c = 1: string\n";
    assert_eq!(
        gone(released, &format!("message a.A\n{released}a.B.version = 2: string\n")),
        [""; 0]
    );
    assert_eq!(gone(released, "message a.B\na.B.c = 1: bytes\n"), ["a.B.c = 1: string"]);
    assert_eq!(gone(released, "message a.B\n"), ["a.B.c = 1: string"]);
}
