//! A serde deserializer for stored rows.

use bytes::Bytes;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use stela_types::row::Value;

use super::ConversionError;

/// Deserializes a stored row as a map by column name, or as a sequence in column order. The row's time comes last.
pub(super) struct RowDeserializer<'a>(pub(super) Vec<Cell<'a>>);

impl<'de> Deserializer<'de> for RowDeserializer<'_> {
    type Error = ConversionError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConversionError> {
        visitor.visit_map(MapDeserializer::new(self.0.into_iter().map(|cell| (cell.name, cell))))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConversionError> {
        visitor.visit_seq(SeqDeserializer::new(self.0.into_iter()))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, ConversionError> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, ConversionError> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ConversionError> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct map
        struct enum identifier ignored_any
    }
}

/// The content of one field of a stored row.
pub(super) struct Cell<'a> {
    pub(super) name: &'a str,
    pub(super) content: Content,
}

pub(super) enum Content {
    Value(Value),
    Bytes(Bytes),
    Time(u64),
}

impl IntoDeserializer<'_, ConversionError> for Cell<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Cell<'_> {
    type Error = ConversionError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConversionError> {
        let result = match self.content {
            Content::Time(ms) => visitor.visit_u64(ms),
            Content::Bytes(bytes) => match std::str::from_utf8(&bytes) {
                Ok(text) => visitor.visit_str(text),
                Err(_) => visitor.visit_bytes(&bytes),
            },
            Content::Value(value) => match value {
                Value::Null => visitor.visit_unit(),
                Value::Bool(flag) => visitor.visit_bool(flag),
                Value::SmallInt(number) => visitor.visit_i16(number),
                Value::Int(number) => visitor.visit_i32(number),
                Value::BigInt(number) | Value::Timestamp(number) => visitor.visit_i64(number),
                // Convert through the decimal form, so that 21.1 does not become 21.100000381469727.
                Value::Float(number) => {
                    visitor.visit_f64(number.to_string().parse().unwrap_or(f64::from(number)))
                }
                Value::Double(number) => visitor.visit_f64(number),
                Value::Varchar(text) => visitor.visit_string(text),
                Value::Date(_) => visitor.visit_string(value.text()),
            },
        };
        result.map_err(|e: ConversionError| ConversionError(format!("column {}: {e}", self.name)))
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConversionError> {
        match self.content {
            Content::Value(Value::Float(number)) => visitor.visit_f32(number),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConversionError> {
        match self.content {
            Content::Value(Value::Null) => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ConversionError> {
        visitor.visit_newtype_struct(self)
    }

    /// Serde treats a `Vec<u8>` as a sequence.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConversionError> {
        match self.content {
            Content::Bytes(bytes) => visitor.visit_seq(SeqDeserializer::new(bytes.into_iter())),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConversionError> {
        match self.content {
            Content::Bytes(bytes) => visitor.visit_bytes(&bytes),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, ConversionError> {
        self.deserialize_bytes(visitor)
    }

    /// A unit variant is stored as its name.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ConversionError> {
        match self.content {
            Content::Value(Value::Varchar(text)) => visitor.visit_enum(text.into_deserializer()),
            _ => self.deserialize_any(visitor),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f64 char str string unit unit_struct tuple tuple_struct map
        struct identifier ignored_any
    }
}
