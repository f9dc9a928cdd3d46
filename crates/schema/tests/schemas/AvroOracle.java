// Apache Avro's answers for oracles.rs. A line in: reader, writer, a record of the writer in hexadecimal. A line out:
// the reader's text, whether it reads the writer, the record as JSON. Tabs are between them.

import java.io.ByteArrayOutputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import org.apache.avro.Schema;
import org.apache.avro.SchemaCompatibility;
import org.apache.avro.generic.GenericDatumReader;
import org.apache.avro.generic.GenericDatumWriter;
import org.apache.avro.io.DecoderFactory;
import org.apache.avro.io.EncoderFactory;

class AvroOracle {
    public static void main(String[] arguments) throws Exception {
        for (String line : Files.readAllLines(Path.of(arguments[0]))) {
            String[] cells = line.split("\t", -1);
            Schema reader = new Schema.Parser().parse(cells[0]);
            Schema writer = new Schema.Parser().parse(cells[1]);
            var verdict = SchemaCompatibility.checkReaderWriterCompatibility(reader, writer).getType();
            var decoder = DecoderFactory.get().binaryDecoder(HexFormat.of().parseHex(cells[2]), null);
            var json = new ByteArrayOutputStream();
            var encoder = EncoderFactory.get().jsonEncoder(writer, json);
            new GenericDatumWriter<>(writer).write(new GenericDatumReader<>(writer).read(null, decoder), encoder);
            encoder.flush();
            String answer = reader + "\t" + verdict + "\t" + json.toString(StandardCharsets.UTF_8) + "\n";
            System.out.write(answer.getBytes(StandardCharsets.UTF_8));
        }
        System.out.flush();
    }
}
