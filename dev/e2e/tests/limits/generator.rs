//! Builds well-formed requests, for any API and version, that amplify memory use as much as possible.

use bytes::Bytes;
use klamm_e2e::raw::Batch;
use klamm_protocol::cost::request_cost;
use klamm_protocol::ids::Uuid;
use klamm_protocol::wire::{DecodeError, Decoder, Request, Source, Value, WireStr, encode_data};
use klamm_util::random::Rng;

/// The name of an existing topic, which is also used as the group ID.
pub const KNOWN_NAME: &str = "known";
const STRING_BYTES_MAX: usize = i16::MAX as usize;
/// Limits arrays of single bytes, which cost almost nothing.
const COUNT_MAX: usize = 100_000;

/// The shape of a request. One array is as long as the limit allows, and the others have at most one element.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The index of the long array, in the order in which the arrays begin.
    long_array: usize,
    count: usize,
    /// Whether the long array's elements differ in their names and, for the next field, in their numbers and
    /// IDs.
    has_distinct_names: bool,
    has_distinct_numbers: bool,
    /// A bit mask, by position, of the strings that have the maximum length.
    pub long_strings: u64,
    /// A bit mask, by position, of the arrays after the long one that are empty.
    empty_arrays: u64,
    topic_id: Uuid,
    seed: u64,
}

impl Shape {
    /// Returns a random shape whose cost is just within `bytes_max`, or occasionally just beyond it. The flag
    /// is `true` if the cost is within the limit.
    pub fn random<R: Request>(rng: &mut Rng, version: i16, topic_id: Uuid, bytes_max: usize) -> (Self, bool) {
        let mut shape = Self {
            long_array: usize::MAX,
            count: 1,
            has_distinct_names: rng.next_u64().is_multiple_of(2),
            has_distinct_numbers: rng.next_u64().is_multiple_of(2),
            long_strings: [0, 0, 1, 2, rng.next_u64(), u64::MAX][rng.next_u64() as usize % 6],
            empty_arrays: rng.next_u64(),
            topic_id,
            seed: rng.next_u64(),
        };

        let array_count = shape.build::<R>(version).1;
        if array_count == 0 {
            return (shape, true);
        }
        shape.long_array = rng.next_u64() as usize % array_count;

        let cost_of_one = Self { count: 1, ..shape.clone() }.cost::<R>(version);
        let cost_of_two = Self { count: 2, ..shape.clone() }.cost::<R>(version);
        let Some(spare_bytes) = bytes_max.checked_sub(cost_of_one) else { return (shape, false) };
        let count_max = spare_bytes / (cost_of_two - cost_of_one).max(1) + 1;
        shape.count = (count_max + usize::from(rng.next_u64().is_multiple_of(8))).min(COUNT_MAX);
        let is_within = shape.count <= count_max;
        (shape, is_within)
    }

    pub fn request<R: Request>(&self, version: i16) -> R {
        self.build(version).0
    }

    fn cost<R: Request>(&self, version: i16) -> usize {
        let body = encode_data(&self.request::<R>(version), version).expect(R::NAME);
        request_cost(R::API_KEY, version, &Decoder::new(body, 0), usize::MAX).expect(R::NAME)
    }

    /// Builds the request, and also returns the number of arrays in it.
    fn build<R: Request>(&self, version: i16) -> (R, usize) {
        let mut generator = Generator { shape: self, position: Position::default(), element: None };
        (R::read(&mut generator, version).expect(R::NAME), generator.position.arrays)
    }
}

/// The number of values of each kind generated so far. All elements of an array start from the same position.
#[derive(Clone, Copy, Default)]
struct Position {
    arrays: usize,
    strings: usize,
    numbers: u64,
}

struct Generator<'a> {
    shape: &'a Shape,
    position: Position,
    /// The index of the current element, while inside the long array.
    element: Option<usize>,
}

impl Generator<'_> {
    fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        self.position.numbers += 1;
        values[Rng::new(self.shape.seed ^ self.position.numbers).next_u64() as usize % values.len()]
    }

    /// Returns a small number, which is valid as an index, count, ID or timeout.
    fn number(&mut self) -> i32 {
        let constant = self.one_of(&[0, 0, 1, 1, -1, 7]);
        let is_distinct = self.one_of(&[true, true, false]) && self.shape.has_distinct_numbers;
        self.element.filter(|_| is_distinct).map_or(constant, |index| index as i32)
    }
}

impl Source for Generator<'_> {
    fn bool(&mut self) -> Result<bool, DecodeError> {
        Ok(self.one_of(&[false, true]))
    }

    fn i8(&mut self) -> Result<i8, DecodeError> {
        Ok(self.one_of(&[0, 0, 1, 1, 2, 2, 4, 16, 32]))
    }

    /// Never returns 0, because a request with `acks=0` gets no response.
    fn i16(&mut self) -> Result<i16, DecodeError> {
        Ok(self.one_of(&[1, -1]))
    }

    fn u16(&mut self) -> Result<u16, DecodeError> {
        Ok(1)
    }

    fn i32(&mut self) -> Result<i32, DecodeError> {
        Ok(self.number())
    }

    fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(1)
    }

    fn i64(&mut self) -> Result<i64, DecodeError> {
        Ok(self.number().into())
    }

    fn f64(&mut self) -> Result<f64, DecodeError> {
        Ok(1.0)
    }

    fn uuid(&mut self) -> Result<Uuid, DecodeError> {
        Ok(match self.element.filter(|_| self.shape.has_distinct_numbers) {
            Some(index) => Uuid(index as u128 + 100),
            None => self.one_of(&[self.shape.topic_id, self.shape.topic_id, Uuid::ZERO]),
        })
    }

    fn nullable_string(&mut self, flexible: bool) -> Result<Option<WireStr>, DecodeError> {
        let text = self.string(flexible)?;
        Ok(self.one_of(&[true, true, false]).then_some(text))
    }

    fn string(&mut self, _: bool) -> Result<WireStr, DecodeError> {
        let is_long = self.shape.long_strings >> (self.position.strings % 64) & 1 == 1;
        self.position.strings += 1;
        let name = match self.element.filter(|_| self.shape.has_distinct_names) {
            Some(index) => format!("{index:06}"),
            None => KNOWN_NAME.to_owned(),
        };
        Ok(if is_long { "x".repeat(STRING_BYTES_MAX - name.len()) + &name } else { name }.into())
    }

    fn nullable_bytes(&mut self, _: bool) -> Result<Option<Bytes>, DecodeError> {
        static BATCH: std::sync::LazyLock<Bytes> =
            std::sync::LazyLock::new(|| Batch::with_one_record().bytes().into());
        Ok(Some(BATCH.clone()))
    }

    fn nullable_array<T: Value>(
        &mut self,
        flexible: bool,
        version: i16,
    ) -> Result<Option<Vec<T>>, DecodeError> {
        let index = self.position.arrays;
        self.position.arrays += 1;
        if index != self.shape.long_array {
            let is_empty = index > self.shape.long_array && self.shape.empty_arrays >> (index % 64) & 1 == 1;
            return T::get_many(self, usize::from(!is_empty), flexible, version).map(Some);
        }
        let start = self.position;
        let mut elements = Vec::with_capacity(self.shape.count);
        for element in 0..self.shape.count {
            self.position = start;
            self.element = Some(element);
            elements.push(T::get(self, flexible, version)?);
        }
        self.element = None;
        Ok(Some(elements))
    }

    fn presence(&mut self, _: bool) -> Result<bool, DecodeError> {
        Ok(true)
    }

    fn tagged_fields(
        &mut self,
        mut field: impl FnMut(&mut Self, u32) -> Result<bool, DecodeError>,
    ) -> Result<(), DecodeError> {
        (0..4).try_for_each(|tag| field(self, tag).map(drop))
    }
}
