//! Serializes a serde type into a JSON tree. Unlike serde_json, it preserves NaN and infinity, as the strings
//! that Avro and Protobuf use for them.

use super::value::Json;
use crate::error::{InputError, PathContext, fail};
use crate::limits::{NESTING_MAX, next_depth};
use serde::ser::{self, Serialize};

impl Json {
    pub(crate) fn from_serde<T: Serialize + ?Sized>(value: &T) -> Result<Self, InputError> {
        value.serialize(Serializer { depth: 0 })
    }
}

#[derive(Clone, Copy)]
struct Serializer {
    depth: usize,
}

/// An array or an object under construction, possibly as the content of an enum variant.
struct Compound {
    inner: Serializer,
    variant: Option<&'static str>,
    items: Vec<Json>,
    members: Vec<(String, Json)>,
    next_key: String,
}

impl Serializer {
    fn compound(self, variant: Option<&'static str>) -> Result<Compound, InputError> {
        let inner = Self { depth: next_depth(self.depth, NESTING_MAX / 2)? };
        Ok(Compound { inner, variant, items: Vec::new(), members: Vec::new(), next_key: String::new() })
    }
}

fn tagged(variant: Option<&str>, content: Json) -> Json {
    match variant {
        Some(name) => Json::Object([(name.to_owned(), content)].into_iter().collect()),
        None => content,
    }
}

fn float(value: f64, text: String) -> Json {
    match value {
        f64::INFINITY => Json::String("Infinity".to_owned()),
        f64::NEG_INFINITY => Json::String("-Infinity".to_owned()),
        _ if value.is_nan() => Json::String("NaN".to_owned()),
        _ => Json::Number(text),
    }
}

macro_rules! integers {
    ($($method:ident $type:ty,)*) => {$(
        fn $method(self, value: $type) -> Result<Json, InputError> {
            Ok(Json::Number(value.to_string()))
        }
    )*};
}

impl ser::Serializer for Serializer {
    type Ok = Json;
    type Error = InputError;
    type SerializeSeq = Compound;
    type SerializeTuple = Compound;
    type SerializeTupleStruct = Compound;
    type SerializeTupleVariant = Compound;
    type SerializeMap = Compound;
    type SerializeStruct = Compound;
    type SerializeStructVariant = Compound;

    integers! {
        serialize_i8 i8, serialize_i16 i16, serialize_i32 i32, serialize_i64 i64, serialize_i128 i128,
        serialize_u8 u8, serialize_u16 u16, serialize_u32 u32, serialize_u64 u64, serialize_u128 u128,
    }

    fn serialize_bool(self, value: bool) -> Result<Json, InputError> {
        Ok(Json::Bool(value))
    }

    fn serialize_f32(self, value: f32) -> Result<Json, InputError> {
        Ok(float(value.into(), format!("{value:?}")))
    }

    fn serialize_f64(self, value: f64) -> Result<Json, InputError> {
        Ok(float(value, format!("{value:?}")))
    }

    fn serialize_char(self, value: char) -> Result<Json, InputError> {
        Ok(Json::String(value.to_string()))
    }

    fn serialize_str(self, value: &str) -> Result<Json, InputError> {
        Ok(Json::String(value.to_owned()))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<Json, InputError> {
        value.serialize(self)
    }

    fn serialize_none(self) -> Result<Json, InputError> {
        Ok(Json::Null)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Json, InputError> {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<Json, InputError> {
        Ok(Json::Null)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Json, InputError> {
        Ok(Json::Null)
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<Json, InputError> {
        // As a plain string, `Null` would select the `string` branch of a union.
        if variant == "Null" { Ok(tagged(Some(variant), Json::Null)) } else { self.serialize_str(variant) }
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<Json, InputError> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Json, InputError> {
        Ok(tagged(Some(variant), value.serialize(self.compound(None)?.inner)?))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound, InputError> {
        self.compound(None)
    }

    fn serialize_tuple(self, _: usize) -> Result<Compound, InputError> {
        self.compound(None)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Compound, InputError> {
        self.compound(None)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound, InputError> {
        self.compound(Some(variant))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Compound, InputError> {
        self.compound(None)
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Compound, InputError> {
        self.compound(None)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound, InputError> {
        self.compound(Some(variant))
    }
}

macro_rules! arrays {
    ($($trait:ident $method:ident,)*) => {$(
        impl ser::$trait for Compound {
            type Ok = Json;
            type Error = InputError;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), InputError> {
                let item = value.serialize(self.inner).within(self.items.len())?;
                self.items.push(item);
                Ok(())
            }

            fn end(self) -> Result<Json, InputError> {
                Ok(tagged(self.variant, Json::Array(self.items)))
            }
        }
    )*};
}
arrays! {
    SerializeSeq serialize_element, SerializeTuple serialize_element,
    SerializeTupleStruct serialize_field, SerializeTupleVariant serialize_field,
}

macro_rules! structs {
    ($($trait:ident)*) => {$(
        impl ser::$trait for Compound {
            type Ok = Json;
            type Error = InputError;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), InputError> {
                ser::SerializeMap::serialize_entry(self, name, value)
            }

            fn end(self) -> Result<Json, InputError> {
                ser::SerializeMap::end(self)
            }
        }
    )*};
}
structs!(SerializeStruct SerializeStructVariant);

impl ser::SerializeMap for Compound {
    type Ok = Json;
    type Error = InputError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), InputError> {
        self.next_key = match key.serialize(self.inner)? {
            Json::String(text) | Json::Number(text) => text,
            Json::Bool(value) => value.to_string(),
            other => {
                return fail!(
                    "the key of a map must be a string, a number or a boolean, not {}",
                    other.summary()
                );
            }
        };
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), InputError> {
        let value = value.serialize(self.inner).within(&self.next_key)?;
        self.members.push((std::mem::take(&mut self.next_key), value));
        Ok(())
    }

    fn end(self) -> Result<Json, InputError> {
        Ok(tagged(self.variant, Json::Object(self.members.into_iter().collect())))
    }
}
