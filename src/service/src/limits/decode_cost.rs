//! Estimates the memory that decoding a protobuf message takes, without allocating.
//!
//! An element of a repeated field can take two bytes on the wire and hundreds in memory, so a message's size
//! says little about its cost.
//!
//! The same scan rejects unknown fields, which the decoder would discard. Any of them can change what a
//! request means: a metadata value of an unknown type would read as "delete this key", and a write with an
//! unknown condition would become unconditional.

use std::collections::HashMap;

use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::DescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};

/// The memory for one decoded record or metadata entry and its converted form, excluding their contents.
const MESSAGE_BYTES: u64 = 384;
/// The memory for one element of a repeated string or bytes field, excluding its contents.
const STRING_BYTES: u64 = 96;
/// The memory for one element of a repeated numeric field, and for its converted form.
const NUMBER_BYTES: u64 = 16;

/// The cost model of one message type.
#[derive(Default)]
pub(crate) struct DecodeCost {
    name: String,
    fields: Vec<Field>,
    ignores_unknown_fields: bool,
}

/// The reason why a message must not be decoded.
pub(crate) enum Undecodable<'a> {
    Malformed,
    /// The message type with this fully qualified name has no field with this number.
    UnknownField(&'a str, u32),
}

impl From<DecodeError> for Undecodable<'_> {
    fn from(_: DecodeError) -> Self {
        Undecodable::Malformed
    }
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
        let name = name.trim_start_matches('.').to_owned();
        // Health checks and reflection change nothing.
        DecodeCost { ignores_unknown_fields: name.starts_with("grpc."), name, fields: fields.collect() }
    }

    /// Returns the bytes needed in addition to copies of `message`. The scan stops once the result exceeds
    /// `limit`, so such a message must be rejected.
    pub(crate) fn estimate(&self, mut message: &[u8], limit: u64) -> Result<u64, Undecodable<'_>> {
        let mut cost = 0;
        while !message.is_empty() && cost <= limit {
            let (number, wire_type) = decode_key(&mut message)?;
            let mut contents = None;
            if wire_type == WireType::LengthDelimited {
                let len = usize::try_from(decode_varint(&mut message)?).unwrap_or(usize::MAX);
                contents = Some(message.split_off(..len).ok_or(Undecodable::Malformed)?);
            } else {
                skip_field(wire_type, number, &mut message, DecodeContext::default())?;
            }
            let field = match self.fields.iter().find(|field| field.number == number) {
                Some(field) => field,
                None if self.ignores_unknown_fields => continue,
                None => return Err(Undecodable::UnknownField(&self.name, number)),
            };
            if field.kind == Type::Message {
                cost += field.nested.estimate(contents.ok_or(Undecodable::Malformed)?, limit)?;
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
        Ok(cost)
    }
}
