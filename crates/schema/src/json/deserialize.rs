//! Deserializes a JSON tree into a serde type.
//!
//! A string is also accepted as a number, a boolean or base64 bytes if the target type requests one, because
//! Protobuf's JSON mapping writes map keys, NaN, decimals and bytes as strings.

use super::value::Json;
use crate::error::{InputError, PathContext, fail};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::value::{MapAccessDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};

fn visit_number<'de, V: Visitor<'de>>(text: &str, visitor: V) -> Result<V::Value, InputError> {
    if let Ok(number) = text.parse() {
        visitor.visit_u64(number)
    } else if let Ok(number) = text.parse() {
        visitor.visit_i64(number)
    } else if let Ok(number) = text.parse() {
        visitor.visit_f64(number)
    } else {
        visitor.visit_str(text)
    }
}

fn decode_base64(text: &str) -> Result<Vec<u8>, InputError> {
    BASE64_STANDARD
        .decode(text)
        .map_or_else(|_| fail!("expected bytes or a list, found the string `{text:.60}`"), Ok)
}

macro_rules! numbers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InputError> {
            match self {
                Json::String(text) => visit_number(text, visitor),
                _ => self.deserialize_any(visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &Json {
    type Error = InputError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InputError> {
        match self {
            Json::Null => visitor.visit_unit(),
            Json::Bool(value) => visitor.visit_bool(*value),
            Json::Number(text) => visit_number(text, visitor),
            Json::String(text) => visitor.visit_str(text),
            Json::Array(items) => SeqDeserializer::new(items.iter()).deserialize_any(visitor),
            Json::Object(object) => {
                visitor.visit_map(MemberAccess { remaining: object.iter(), current: None })
            }
        }
    }

    numbers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_f32 deserialize_f64
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InputError> {
        match self.as_str().and_then(|text| text.parse().ok()) {
            Some(value) => visitor.visit_bool(value),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InputError> {
        if *self == Json::Null { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InputError> {
        match self {
            Json::String(text) => visitor.visit_byte_buf(decode_base64(text)?),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InputError> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InputError> {
        match self {
            Json::String(text) => {
                SeqDeserializer::new(decode_base64(text)?.into_iter()).deserialize_any(visitor)
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, InputError> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, InputError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, InputError> {
        match self {
            // A Protobuf enum value that the schema does not define appears as a number. It can match a
            // `#[serde(other)]` variant.
            Json::String(text) | Json::Number(text) => visitor.visit_enum(text.as_str().into_deserializer()),
            Json::Object(object) if object.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(MemberAccess {
                    remaining: object.iter(),
                    current: None,
                }))
            }
            _ => self.deserialize_any(visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        char str string unit unit_struct tuple_struct map struct identifier ignored_any
    }
}

impl IntoDeserializer<'_, InputError> for &Json {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

struct MemberAccess<'a, I> {
    remaining: I,
    current: Option<(&'a str, &'a Json)>,
}

impl<'de, 'a, I: Iterator<Item = (&'a str, &'a Json)>> de::MapAccess<'de> for MemberAccess<'a, I> {
    type Error = InputError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, InputError> {
        self.current = self.remaining.next();
        self.current.map(|(name, _)| seed.deserialize(&Json::String(name.to_owned()))).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, InputError> {
        let Some((name, value)) = self.current.take() else { return fail!("the object has no more members") };
        seed.deserialize(value).within(name)
    }
}
