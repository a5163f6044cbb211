//! Checks that every protobuf message, field, enum value and RPC of the last release still exists, unchanged.
//!
//! The golden file lists one item per line. Items may be added, but must not be changed or removed, because older
//! servers and clients still send and read them.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use stela_golden as golden;

fn describe_field(scope: &str, message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let kind = match field.r#type() {
        Type::Message | Type::Enum => field.type_name().trim_start_matches('.').to_owned(),
        kind => format!("{kind:?}").to_lowercase(),
    };
    let label = match field.label() {
        Label::Repeated => "repeated ",
        _ if field.proto3_optional() => "optional ",
        _ => "",
    };
    let oneof = field.oneof_index.filter(|_| !field.proto3_optional());
    let oneof = oneof.and_then(|at| message.oneof_decl.get(usize::try_from(at).ok()?));
    let oneof = oneof.map(|oneof| format!(", one of {}", oneof.name())).unwrap_or_default();
    format!("{scope}.{} = {}: {label}{kind}{oneof}\n", field.name(), field.number())
}

fn describe_message(scope: &str, descriptor: &DescriptorProto, text: &mut String) {
    let name = format!("{scope}.{}", descriptor.name());
    text.push_str(&format!("message {name}\n"));
    descriptor.field.iter().for_each(|f| text.push_str(&describe_field(&name, descriptor, f)));
    descriptor.nested_type.iter().for_each(|nested| describe_message(&name, nested, text));
    descriptor.enum_type.iter().for_each(|nested| describe_enum(&name, nested, text));
}

fn describe_enum(scope: &str, descriptor: &EnumDescriptorProto, text: &mut String) {
    for value in &descriptor.value {
        text.push_str(&format!(
            "enum {scope}.{} {} = {}\n",
            descriptor.name(),
            value.name(),
            value.number()
        ));
    }
}

fn describe_protocol() -> String {
    let mut text = String::new();
    for file in FileDescriptorSet::decode(stela_proto::DESCRIPTOR).unwrap().file {
        let package = file.package();
        file.enum_type.iter().for_each(|descriptor| describe_enum(package, descriptor, &mut text));
        file.message_type
            .iter()
            .for_each(|descriptor| describe_message(package, descriptor, &mut text));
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

fn missing_lines<'a>(released: &'a str, present: &str) -> Vec<&'a str> {
    let present: BTreeSet<&str> = present.lines().collect();
    released.lines().filter(|line| !present.contains(line)).collect()
}

#[test]
fn every_message_of_a_release_is_unchanged() {
    let present = describe_protocol();
    let released = golden::text("interface/wire.txt", || present.clone());
    let changed = missing_lines(&released, &present);
    assert!(changed.is_empty(), "these released items are missing or changed:\n{changed:#?}");
}

#[test]
fn messages_may_gain_fields_but_not_change_them() {
    let released = "message a.B\na.B.c = 1: string\n";
    assert_eq!(
        missing_lines(released, &format!("message a.A\n{released}a.B.version = 2: string\n")),
        [""; 0]
    );
    assert_eq!(missing_lines(released, "message a.B\na.B.c = 1: bytes\n"), ["a.B.c = 1: string"]);
    assert_eq!(missing_lines(released, "message a.B\n"), ["a.B.c = 1: string"]);
}
