//! Converts single option and default values between text and their encoded bytes.

use super::lexer::{float, integer};
use super::pool::{Kind, Pool};
use super::scalar::{Scalar, Value};
use super::syntax::Constant;

impl Pool {
    /// Returns the canonical form of `constant`, if it is a valid value of `kind`.
    pub(super) fn normalized_constant(&self, kind: Kind, constant: &Constant) -> Option<Constant> {
        let bytes = self.constant_bytes(kind, constant)?;
        match (kind, constant) {
            // Keep the name, so that an enum alias is not replaced by the first name for its number.
            (Kind::Enum(_), Constant::Word(word)) => integer(word).is_none().then(|| constant.clone()),
            _ => Some(self.constant(kind, kind.wire_scalar().read(&bytes).ok()?)),
        }
    }

    pub(super) fn constant_bytes(&self, kind: Kind, constant: &Constant) -> Option<Vec<u8>> {
        match (kind, constant) {
            (Kind::Scalar(Scalar::String | Scalar::Bytes), Constant::Text(bytes)) => Some(bytes.clone()),
            (Kind::Scalar(Scalar::Double), Constant::Word(word)) => Some(float(word)?.to_le_bytes().into()),
            (Kind::Scalar(Scalar::Float), Constant::Word(word)) => {
                Some((float(word)? as f32).to_le_bytes().into())
            }
            (Kind::Scalar(Scalar::Bool), Constant::Word(word)) => match word.as_str() {
                "true" | "True" | "t" | "1" => Some(vec![1]),
                "false" | "False" | "f" | "0" => Some(vec![0]),
                _ => None,
            },
            (Kind::Scalar(scalar), Constant::Word(word)) => scalar.write_integer(integer(word)?),
            (Kind::Enum(index), Constant::Word(word)) => {
                let named = self.enums[index].numbers.get(word).map(|number| (*number).into());
                Scalar::Int32.write_integer(named.or_else(|| integer(word))?)
            }
            _ => None,
        }
    }

    pub(super) fn constant(&self, kind: Kind, value: Value<'_>) -> Constant {
        let trim_float = |float: String| float.trim_end_matches(".0").to_ascii_lowercase();
        Constant::Word(match (kind, value) {
            (_, Value::Bytes(bytes)) => return Constant::Text(bytes.to_vec()),
            (Kind::Enum(index), Value::Integer(number)) => {
                self.enums[index].names.get(&number).cloned().unwrap_or_else(|| number.to_string())
            }
            (_, Value::Integer(number)) => number.to_string(),
            (_, Value::Bool(value)) => value.to_string(),
            (_, Value::Float(number)) => trim_float(format!("{number:?}")),
            (_, Value::Double(number)) => trim_float(format!("{number:?}")),
        })
    }
}
