//! A Parquet file that is being written in memory, with Iceberg's field IDs.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::{Compression, LogicalType, Repetition, TimeUnit, Type as Physical, ZstdLevel};
use parquet::column::writer::ColumnWriter;
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::{SchemaDescriptor, Type as Node, TypePtr};

use super::cells::{Cell, LONG_PRECISION_MAX, decimal_bytes};
use super::rows::{Leaf, Rows};
use super::types::{Column, LakeError, TableSchema, Type};

/// The default of Iceberg's Java library.
const ZSTD_LEVEL: i32 = 3;
/// The number of values that decide whether a column gets a dictionary.
const SAMPLE_COUNT: usize = 4_096;

pub struct ParquetFile(SerializedFileWriter<Vec<u8>>);

impl From<ParquetError> for LakeError {
    fn from(error: ParquetError) -> Self {
        Self(format!("cannot be written as Parquet: {error}"))
    }
}

impl ParquetFile {
    /// `first_rows` only guide the choice of encodings.
    pub fn new(table: &TableSchema, first_rows: &Rows) -> Result<Self, LakeError> {
        let root = Arc::new(Node::group_type_builder("table").with_fields(nodes(&table.columns)?).build()?);
        let mut properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::try_new(ZSTD_LEVEL)?))
            .set_statistics_enabled(EnabledStatistics::Chunk)
            .set_offset_index_disabled(true);
        for (column, leaf) in SchemaDescriptor::new(root.clone()).columns().iter().zip(&first_rows.leaves) {
            properties =
                properties.set_column_dictionary_enabled(column.path().clone(), has_repeated_values(leaf));
        }
        Ok(Self(SerializedFileWriter::new(Vec::new(), root, Arc::new(properties.build()))?))
    }

    /// Moves the rows into the file.
    pub fn add_row_group(&mut self, rows: &mut Rows) -> Result<(), LakeError> {
        let mut group = self.0.next_row_group()?;
        for leaf in &mut rows.leaves {
            let mut column = group.next_column()?.expect("the rows have the file's schema");
            write_column(column.untyped(), leaf.take())?;
            column.close()?;
        }
        group.close()?;
        self.0.inner_mut().shrink_to_fit();
        Ok(())
    }

    /// Includes what the footer takes in memory.
    pub fn size_bytes(&self) -> usize {
        const CHUNK_METADATA_BYTES: usize = 512;
        self.0.bytes_written()
            + CHUNK_METADATA_BYTES * self.0.flushed_row_groups().len() * self.0.schema_descr().num_columns()
    }

    pub fn finish(self) -> Result<Bytes, LakeError> {
        Ok(self.0.into_inner()?.into())
    }
}

/// A dictionary of values that are mostly distinct only costs time and space.
fn has_repeated_values(leaf: &Leaf) -> bool {
    let sample = &leaf.numbers[..leaf.numbers.len().min(SAMPLE_COUNT)];
    let mut distinct = BTreeSet::new();
    let mut start = 0;
    for &number in sample {
        let cell = match leaf.bytes.is_empty() {
            true => Cell::Number(number),
            false => Cell::Bytes(
                leaf.bytes[std::mem::replace(&mut start, number as usize)..number as usize].into(),
            ),
        };
        distinct.insert(cell.hash());
    }

    // A sample of n with r repeats comes from about n² / 2r values, and each should occur twice in the rows.
    let repeats = sample.len() - distinct.len();
    4 * repeats >= sample.len() || repeats * leaf.numbers.len() >= sample.len().pow(2)
}

fn write_column(writer: &mut ColumnWriter<'_>, leaf: Leaf) -> Result<usize, ParquetError> {
    fn each<T>(numbers: &[i64], convert: impl FnMut(&i64) -> T) -> Vec<T> {
        numbers.iter().map(convert).collect()
    }

    let numbers = &leaf.numbers;
    let definitions = Some(&leaf.definitions[..]);
    let repetitions = Some(&leaf.repetitions[..]).filter(|levels| !levels.is_empty());
    let bytes = Bytes::from(leaf.bytes);
    let mut start = 0;
    let mut next_array =
        |end: &i64| ByteArray::from(bytes.slice(std::mem::replace(&mut start, *end as usize)..*end as usize));

    match writer {
        ColumnWriter::BoolColumnWriter(writer) => {
            writer.write_batch(&each(numbers, |flag| *flag == 1), definitions, repetitions)
        }
        ColumnWriter::Int32ColumnWriter(writer) => {
            writer.write_batch(&each(numbers, |number| *number as i32), definitions, repetitions)
        }
        ColumnWriter::Int64ColumnWriter(writer) => writer.write_batch(numbers, definitions, repetitions),
        ColumnWriter::FloatColumnWriter(writer) => {
            writer.write_batch(&each(numbers, |bits| f32::from_bits(*bits as u32)), definitions, repetitions)
        }
        ColumnWriter::DoubleColumnWriter(writer) => {
            writer.write_batch(&each(numbers, |bits| f64::from_bits(*bits as u64)), definitions, repetitions)
        }
        ColumnWriter::ByteArrayColumnWriter(writer) => {
            // The file keeps its bounds until it ends. If they were slices, it would keep all values with them.
            let values = each(numbers, next_array);
            let all = || values.iter().map(ByteArray::data);
            let [min, max] =
                [all().min(), all().max()].map(|bound| bound.map(|bound| ByteArray::from(bound.to_vec())));
            writer.write_batch_with_statistics(
                &values,
                definitions,
                repetitions,
                min.as_ref(),
                max.as_ref(),
                None,
            )
        }
        ColumnWriter::FixedLenByteArrayColumnWriter(writer) => writer.write_batch(
            &each(numbers, |end| next_array(end).data().to_vec().into()),
            definitions,
            repetitions,
        ),
        ColumnWriter::Int96ColumnWriter(_) => unreachable!("no column has this type"),
    }
}

fn nodes(columns: &[Column]) -> Result<Vec<TypePtr>, ParquetError> {
    columns.iter().map(|column| node(column, Repetition::OPTIONAL)).collect()
}

fn node(column: &Column, repetition: Repetition) -> Result<TypePtr, ParquetError> {
    let group = |logical, children| {
        let builder =
            Node::group_type_builder(&column.name).with_repetition(repetition).with_id(Some(column.id));
        builder.with_logical_type(logical).with_fields(children).build().map(Arc::new)
    };
    let repeated = |name, children| {
        Node::group_type_builder(name)
            .with_repetition(Repetition::REPEATED)
            .with_fields(children)
            .build()
            .map(Arc::new)
    };

    let (physical, logical) = match column.kind {
        Type::Struct => return group(None, nodes(&column.children)?),
        Type::List => {
            return group(Some(LogicalType::List), vec![repeated("list", nodes(&column.children)?)?]);
        }
        Type::Map => {
            let pair = vec![
                node(&column.children[0], Repetition::REQUIRED)?,
                node(&column.children[1], Repetition::OPTIONAL)?,
            ];
            return group(Some(LogicalType::Map), vec![repeated("key_value", pair)?]);
        }
        Type::Boolean => (Physical::BOOLEAN, None),
        Type::Int => (Physical::INT32, None),
        Type::Long => (Physical::INT64, None),
        Type::Float => (Physical::FLOAT, None),
        Type::Double => (Physical::DOUBLE, None),
        Type::Date => (Physical::INT32, Some(LogicalType::Date)),
        Type::Time => (Physical::INT64, Some(LogicalType::time(false, TimeUnit::MICROS))),
        Type::Timestamp => (Physical::INT64, Some(LogicalType::timestamp(false, TimeUnit::MICROS))),
        Type::TimestampTz => (Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::MICROS))),
        Type::String => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
        Type::Binary => (Physical::BYTE_ARRAY, None),
        Type::Decimal { precision, scale } => {
            let physical = match precision {
                ..=9 => Physical::INT32,
                10..=LONG_PRECISION_MAX => Physical::INT64,
                _ => Physical::FIXED_LEN_BYTE_ARRAY,
            };
            (physical, Some(LogicalType::decimal(scale.into(), precision.into())))
        }
    };

    let mut builder = Node::primitive_type_builder(&column.name, physical)
        .with_repetition(repetition)
        .with_id(Some(column.id));
    if let Type::Decimal { precision, scale } = column.kind {
        let length = if precision > LONG_PRECISION_MAX { decimal_bytes(precision) as i32 } else { -1 };
        builder = builder.with_precision(precision.into()).with_scale(scale.into()).with_length(length);
    }
    builder.with_logical_type(logical).build().map(Arc::new)
}
