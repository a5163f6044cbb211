//! A serde serializer that splits an application row into fields.

use serde::ser::{
    Impossible, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeTuple,
    SerializeTupleStruct, Serializer,
};

use super::{ConversionError, Field};

/// Splits a struct, map, tuple or sequence into fields.
pub(super) struct RowSerializer;

/// The fields of a row.
pub(super) enum RowFields {
    /// The fields of a struct or a map, by name.
    Named(Vec<(String, Field)>),
    /// The fields of a tuple or a sequence, in column order.
    Listed(Vec<Field>),
}

/// Collects the fields of a struct or a map.
#[derive(Default)]
pub(super) struct Named {
    fields: Vec<(String, Field)>,
    key: Option<String>,
}

/// Collects the elements of a tuple or a sequence.
pub(super) struct Listed(Vec<Field>);

const INVALID_ROW_MESSAGE: &str =
    "a row is a struct or a map with a field for each column, or a tuple of all columns";

/// Implements the listed `Serializer` methods and `serialize_newtype_variant`, so that they fail with `$message`.
/// `-> Type` names the associated type that a method returns instead of `Ok`, which the `@` rules select.
macro_rules! refuse {
    ($message:expr; $($method:ident($($argument:ty),*) $(-> $part:ident)?),* $(,)?) => {
        $(fn $method(self $(, _: $argument)*) -> Result<refuse!(@ $($part)?), ConversionError> { Err(ConversionError($message.into())) })*

        fn serialize_newtype_variant<T: Serialize + ?Sized>(
            self,
            _: &'static str,
            _: u32,
            _: &'static str,
            _: &T,
        ) -> Result<Self::Ok, ConversionError> {
            Err(ConversionError($message.into()))
        }
    };
    (@) => { Self::Ok };
    (@ $part:ident) => { Self::$part };
}

impl Serializer for RowSerializer {
    type Ok = RowFields;
    type Error = ConversionError;
    type SerializeSeq = Listed;
    type SerializeTuple = Listed;
    type SerializeTupleStruct = Listed;
    type SerializeTupleVariant = Impossible<Self::Ok, ConversionError>;
    type SerializeMap = Named;
    type SerializeStruct = Named;
    type SerializeStructVariant = Impossible<Self::Ok, ConversionError>;

    refuse! { INVALID_ROW_MESSAGE;
        serialize_bool(bool), serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_f32(f32),
        serialize_f64(f64), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]), serialize_none(),
        serialize_unit(), serialize_unit_struct(&'static str),
        serialize_unit_variant(&'static str, u32, &'static str),
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant,
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant,
    }

    fn serialize_some<T: Serialize + ?Sized>(self, row: &T) -> Result<Self::Ok, ConversionError> {
        row.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        row: &T,
    ) -> Result<Self::Ok, ConversionError> {
        row.serialize(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Listed, ConversionError> {
        Ok(Listed(Vec::new()))
    }

    fn serialize_tuple(self, _: usize) -> Result<Listed, ConversionError> {
        Ok(Listed(Vec::new()))
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Listed, ConversionError> {
        Ok(Listed(Vec::new()))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Named, ConversionError> {
        Ok(Named::default())
    }

    fn serialize_struct(self, _: &'static str, len: usize) -> Result<Named, ConversionError> {
        Ok(Named { fields: Vec::with_capacity(len), key: None })
    }
}

impl SerializeMap for Named {
    type Ok = RowFields;
    type Error = ConversionError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), ConversionError> {
        match key.serialize(FieldSerializer)? {
            Field::Text(name) => self.key = Some(name),
            _ => return Err(ConversionError("map keys must be column names".into())),
        }
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), ConversionError> {
        let name = self.key.take().unwrap_or_default();
        self.fields.push(field(name, value)?);
        Ok(())
    }

    fn end(self) -> Result<Self::Ok, ConversionError> {
        Ok(RowFields::Named(self.fields))
    }
}

impl SerializeStruct for Named {
    type Ok = RowFields;
    type Error = ConversionError;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), ConversionError> {
        self.fields.push(field(name.to_owned(), value)?);
        Ok(())
    }

    fn end(self) -> Result<Self::Ok, ConversionError> {
        Ok(RowFields::Named(self.fields))
    }
}

/// Implements each of serde's traits for sequences on [`Listed`], given the trait's method that adds an element.
macro_rules! listed {
    ($($serializer:ident::$method:ident),*) => {
        $(impl $serializer for Listed {
            type Ok = RowFields;
            type Error = ConversionError;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), ConversionError> {
                self.0.push(value.serialize(FieldSerializer)?);
                Ok(())
            }

            fn end(self) -> Result<RowFields, ConversionError> {
                Ok(RowFields::Listed(self.0))
            }
        })*
    };
}

listed! {
    SerializeSeq::serialize_element, SerializeTuple::serialize_element, SerializeTupleStruct::serialize_field
}

/// Serializes a named field. An error names the column.
fn field<T: Serialize + ?Sized>(
    name: String,
    value: &T,
) -> Result<(String, Field), ConversionError> {
    match value.serialize(FieldSerializer) {
        Ok(value) => Ok((name, value)),
        Err(e) => Err(ConversionError(format!("column {name}: {e}"))),
    }
}

/// Serializes the value of one field.
pub(super) struct FieldSerializer;

/// Collects a sequence of integers from 0 to 255, which is how serde presents a `Vec<u8>`.
pub(super) struct BytesSerializer(Vec<u8>);

const INVALID_FIELD_MESSAGE: &str = "a column takes a single value";
/// The limit on the memory that is allocated for the length that a sequence announces.
const MAX_PREALLOCATED_BYTES: usize = 1 << 20;

/// Implements `Serializer` methods that convert their argument and wrap it in a variant of [`Field`].
macro_rules! scalar {
    ($($method:ident($input:ty) => $field:ident($convert:expr)),* $(,)?) => {
        $(fn $method(self, value: $input) -> Result<Field, ConversionError> { Ok(Field::$field($convert(value))) })*
    };
}

impl Serializer for FieldSerializer {
    type Ok = Field;
    type Error = ConversionError;
    type SerializeSeq = BytesSerializer;
    type SerializeTuple = BytesSerializer;
    type SerializeTupleStruct = Impossible<Field, ConversionError>;
    type SerializeTupleVariant = Impossible<Field, ConversionError>;
    type SerializeMap = Impossible<Field, ConversionError>;
    type SerializeStruct = Impossible<Field, ConversionError>;
    type SerializeStructVariant = Impossible<Field, ConversionError>;

    scalar! {
        serialize_bool(bool) => Bool(std::convert::identity),
        serialize_i8(i8) => Int(i128::from),
        serialize_i16(i16) => Int(i128::from),
        serialize_i32(i32) => Int(i128::from),
        serialize_i64(i64) => Int(i128::from),
        serialize_i128(i128) => Int(std::convert::identity),
        serialize_u8(u8) => Int(i128::from),
        serialize_u16(u16) => Int(i128::from),
        serialize_u32(u32) => Int(i128::from),
        serialize_u64(u64) => Int(i128::from),
        serialize_f32(f32) => Float(f64::from),
        serialize_f64(f64) => Float(std::convert::identity),
        serialize_char(char) => Text(String::from),
        serialize_str(&str) => Text(str::to_owned),
        serialize_bytes(&[u8]) => Bytes(<[u8]>::to_vec),
    }

    fn serialize_none(self) -> Result<Field, ConversionError> {
        Ok(Field::Null)
    }

    fn serialize_unit(self) -> Result<Field, ConversionError> {
        Ok(Field::Null)
    }

    refuse! { INVALID_FIELD_MESSAGE;
        serialize_unit_struct(&'static str),
        serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct,
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant,
        serialize_map(Option<usize>) -> SerializeMap,
        serialize_struct(&'static str, usize) -> SerializeStruct,
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant,
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Field, ConversionError> {
        value.serialize(self)
    }

    /// A unit variant is stored as its name.
    fn serialize_unit_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<Field, ConversionError> {
        Ok(Field::Text(variant.to_owned()))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<Field, ConversionError> {
        value.serialize(self)
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<BytesSerializer, ConversionError> {
        Ok(BytesSerializer(Vec::with_capacity(len.unwrap_or(0).min(MAX_PREALLOCATED_BYTES))))
    }

    fn serialize_tuple(self, len: usize) -> Result<BytesSerializer, ConversionError> {
        self.serialize_seq(Some(len))
    }
}

impl SerializeSeq for BytesSerializer {
    type Ok = Field;
    type Error = ConversionError;

    fn serialize_element<T: Serialize + ?Sized>(
        &mut self,
        value: &T,
    ) -> Result<(), ConversionError> {
        match value.serialize(FieldSerializer)? {
            Field::Int(byte @ 0..=255) => self.0.push(byte as u8),
            _ => return Err(ConversionError(INVALID_FIELD_MESSAGE.into())),
        }
        Ok(())
    }

    fn end(self) -> Result<Field, ConversionError> {
        Ok(Field::Bytes(self.0))
    }
}

impl SerializeTuple for BytesSerializer {
    type Ok = Field;
    type Error = ConversionError;

    fn serialize_element<T: Serialize + ?Sized>(
        &mut self,
        value: &T,
    ) -> Result<(), ConversionError> {
        SerializeSeq::serialize_element(self, value)
    }

    fn end(self) -> Result<Field, ConversionError> {
        SerializeSeq::end(self)
    }
}
