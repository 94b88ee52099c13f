//! Estimates the memory that decoding a protobuf message takes, without allocating.
//!
//! An element of a repeated field can take two bytes on the wire and hundreds in memory, so a message's size
//! says little about its cost.

use std::collections::HashMap;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::DescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};

use super::MESSAGE_BYTES;

/// The memory for one element of a repeated string or bytes field, excluding its contents.
const STRING_BYTES: u64 = 96;
/// The memory for one element of a repeated numeric field, and for its converted form.
const NUMBER_BYTES: u64 = 16;

/// The cost model of one message type.
#[derive(Default)]
pub(crate) struct DecodeCost {
    fields: Vec<Field>,
}

struct Field {
    number: u32,
    kind: Type,
    is_repeated: bool,
    nested: DecodeCost,
}

impl DecodeCost {
    /// Builds the model for the type with the fully qualified `name`, which must not be recursive.
    pub(crate) fn new(name: &str, types: &HashMap<String, &DescriptorProto>) -> Self {
        let fields = types.get(name).into_iter().flat_map(|message| &message.field).map(|field| Field {
            number: field.number().unsigned_abs(),
            kind: field.r#type(),
            is_repeated: field.label() == Label::Repeated,
            nested: DecodeCost::new(field.type_name(), types),
        });
        DecodeCost { fields: fields.collect() }
    }

    /// Returns the bytes needed in addition to copies of `message`, or `None` if it is malformed. The scan
    /// stops once the result exceeds `limit`.
    pub(crate) fn estimate(&self, mut message: &[u8], limit: u64) -> Option<u64> {
        let mut cost = 0;
        while !message.is_empty() && cost <= limit {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            let mut contents = None;
            if wire_type == WireType::LengthDelimited {
                let len = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                contents = Some(message.split_off(..len)?);
            } else {
                skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
            }
            let Some(field) = self.fields.iter().find(|field| field.number == number) else { continue };
            if field.kind == Type::Message {
                cost += field.nested.estimate(contents?, limit)?;
            }
            if field.is_repeated {
                cost += match field.kind {
                    Type::Message => MESSAGE_BYTES,
                    Type::String | Type::Bytes => STRING_BYTES,
                    Type::Bool | Type::Float | Type::Double => 0,
                    // A packed integer can be as short as one byte.
                    _ => NUMBER_BYTES * contents.map_or(1, <[u8]>::len) as u64,
                };
            }
        }
        Some(cost)
    }
}
