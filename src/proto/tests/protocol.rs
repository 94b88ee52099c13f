//! Compares the protocol with `v1.txt`, which lists everything that affects the wire.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

fn describe_types(scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) -> Vec<String> {
    let mut lines = Vec::new();
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        for field in &message.field {
            let kind = field.type_name.clone().unwrap_or_else(|| format!("{:?}", field.r#type()));
            let oneof = field.oneof_index.map(|index| message.oneof_decl[index as usize].name());
            let label = oneof.map_or_else(|| format!("{:?}", field.label()), |name| format!("oneof {name}"));
            lines.push(format!("{name}.{} = {}: {label} {kind}", field.name(), field.number()));
        }
        lines.extend(describe_types(&name, &message.nested_type, &message.enum_type));
    }
    for kind in enums {
        let values = kind.value.iter();
        lines.extend(
            values.map(|value| format!("{scope}.{}.{} = {}", kind.name(), value.name(), value.number())),
        );
    }
    lines
}

#[test]
fn protocol_matches_version_1() -> Result<(), prost::DecodeError> {
    let mut lines = Vec::new();
    for file in FileDescriptorSet::decode(stratalog_proto::DESCRIPTORS)?.file {
        lines.extend(describe_types(file.package(), &file.message_type, &file.enum_type));
        for service in &file.service {
            for method in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                let input = format!("{}{}", stream(method.client_streaming()), method.input_type());
                let output = format!("{}{}", stream(method.server_streaming()), method.output_type());
                lines.push(format!(
                    "{}.{}/{}: {input} -> {output}",
                    file.package(),
                    service.name(),
                    method.name()
                ));
            }
        }
    }
    let actual: BTreeSet<&str> = lines.iter().map(String::as_str).collect();
    let pinned: BTreeSet<&str> = include_str!("v1.txt").lines().collect();
    let removed = Vec::from_iter(pinned.difference(&actual).copied()).join("\n");
    assert!(removed.is_empty(), "changing or removing these breaks existing clients:\n{removed}\n");
    let added = Vec::from_iter(actual.difference(&pinned).copied()).join("\n");
    assert!(added.is_empty(), "add these lines to v1.txt:\n{added}\n");
    Ok(())
}
