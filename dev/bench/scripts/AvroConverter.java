import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Map;
import org.apache.avro.generic.GenericDatumReader;
import org.apache.avro.generic.GenericRecord;
import org.apache.avro.io.BinaryDecoder;
import org.apache.avro.io.DecoderFactory;
import org.apache.kafka.connect.data.Field;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.data.SchemaAndValue;
import org.apache.kafka.connect.data.SchemaBuilder;
import org.apache.kafka.connect.data.Struct;
import org.apache.kafka.connect.storage.Converter;

/** Reads flat Avro records of one schema, which its setting `schema` has. Confluent's converter is not on Maven Central. */
public class AvroConverter implements Converter {
    private static final int PREFIX_BYTES = 5;
    private GenericDatumReader<GenericRecord> reader;
    private BinaryDecoder decoder;
    private Schema schema;

    @Override
    public void configure(Map<String, ?> settings, boolean isKey) {
        var avro = new org.apache.avro.Schema.Parser().parse((String) settings.get("schema"));
        SchemaBuilder builder = SchemaBuilder.struct();
        for (var field : avro.getFields()) {
            builder.field(field.name(), switch (field.schema().getType()) {
                case INT -> Schema.INT32_SCHEMA;
                case LONG -> Schema.INT64_SCHEMA;
                case DOUBLE -> Schema.FLOAT64_SCHEMA;
                case BOOLEAN -> Schema.BOOLEAN_SCHEMA;
                default -> Schema.STRING_SCHEMA;
            });
        }
        reader = new GenericDatumReader<>(avro);
        schema = builder.build();
    }

    @Override
    public SchemaAndValue toConnectData(String topic, byte[] value) {
        try {
            decoder = DecoderFactory.get().binaryDecoder(value, PREFIX_BYTES, value.length - PREFIX_BYTES, decoder);
            GenericRecord record = reader.read(null, decoder);
            Struct struct = new Struct(schema);
            for (Field field : schema.fields()) {
                Object item = record.get(field.index());
                struct.put(field, item instanceof CharSequence ? item.toString() : item);
            }
            return new SchemaAndValue(schema, struct);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    @Override
    public byte[] fromConnectData(String topic, Schema schema, Object value) {
        throw new UnsupportedOperationException("only a sink has this converter");
    }
}
