//! Encodes tuples. Each element has a size of four bytes, which is -1 for null, and then its own encoding.

use super::primitives::{Reader, put_nullable};
use crate::data::{BoxError, Data, DataContext};

const MALFORMED: &str = "the data is not a tuple with this number of elements";

/// Calls `convert` with the context of an element. A registry gets a subject for each position, because the elements'
/// schemas are not versions of each other.
fn in_context<T: Data, R>(
    tuple: &DataContext<'_>,
    index: usize,
    convert: impl FnOnce(&DataContext<'_>) -> R,
) -> R {
    if !T::HAS_SCHEMA_ID {
        return convert(tuple);
    }
    convert(&DataContext { topic: &format!("{}-element-{index}", tuple.topic), headers: None, ..*tuple })
}

fn put<T: Data>(
    out: &mut Vec<u8>,
    element: &T,
    index: usize,
    tuple: &DataContext<'_>,
) -> Result<(), BoxError> {
    let bytes = in_context::<T, _>(tuple, index, |context| context.encode(element))?;
    put_nullable(out, bytes.as_deref());
    Ok(())
}

fn read<T: Data>(reader: &mut Reader<'_>, index: usize, tuple: &DataContext<'_>) -> Result<T, BoxError> {
    let bytes = reader.nullable().ok_or(MALFORMED)?;
    in_context::<T, _>(tuple, index, |context| context.decode(bytes))
}

macro_rules! tuple {
    ($($index:tt $type:ident),*) => {
        impl<$($type: Data),*> Data for ($($type),*) {
            const HAS_SCHEMA_ID: bool = $($type::HAS_SCHEMA_ID)||*;

            fn encode(&self, out: &mut Vec<u8>, context: &DataContext<'_>) -> Result<(), BoxError> {
                $(put(out, &self.$index, $index, context)?;)*
                Ok(())
            }

            fn decode(bytes: &[u8], context: &DataContext<'_>) -> Result<Self, BoxError> {
                let mut reader = Reader(bytes);
                let tuple = ($(read::<$type>(&mut reader, $index, context)?),*);
                if reader.0.is_empty() { Ok(tuple) } else { Err(MALFORMED.into()) }
            }
        }
    };
}

tuple!(0 A, 1 B);
tuple!(0 A, 1 B, 2 C);
tuple!(0 A, 1 B, 2 C, 3 D);
tuple!(0 A, 1 B, 2 C, 3 D, 4 E);
tuple!(0 A, 1 B, 2 C, 3 D, 4 E, 5 F);
