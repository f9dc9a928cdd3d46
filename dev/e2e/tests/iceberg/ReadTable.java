import java.nio.ByteBuffer;
import java.time.temporal.Temporal;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import org.apache.hadoop.conf.Configuration;
import org.apache.iceberg.data.IcebergGenerics;
import org.apache.iceberg.data.Record;
import org.apache.iceberg.hadoop.HadoopTables;
import org.apache.iceberg.util.ByteBuffers;
import org.apache.iceberg.util.JsonUtil;

/** Prints the rows of each table in its arguments as one line of JSON. */
public class ReadTable {
    public static void main(String[] locations) throws Exception {
        for (String location : locations) {
            var rows = new java.util.ArrayList<Object>();
            for (Record row : IcebergGenerics.read(new HadoopTables(new Configuration()).load(location)).build()) {
                rows.add(plain(row));
            }
            System.out.write(JsonUtil.mapper().writeValueAsBytes(rows));
            System.out.println();
        }
    }

    static Object plain(Object value) {
        var object = new LinkedHashMap<String, Object>();
        if (value instanceof Record record) {
            record.struct().fields().forEach(field -> object.put(field.name(), plain(record.getField(field.name()))));
            return object;
        } else if (value instanceof Map<?, ?> map) {
            map.forEach((key, item) -> object.put(key.toString(), plain(item)));
            return object;
        } else if (value instanceof List<?> list) {
            return list.stream().map(ReadTable::plain).toList();
        } else if (value instanceof ByteBuffer bytes) {
            return HexFormat.of().formatHex(ByteBuffers.toByteArray(bytes));
        } else if (value instanceof Temporal time) {
            return Map.of(time.getClass().getSimpleName(), time.toString());
        } else if (value instanceof java.math.BigDecimal decimal) {
            return Map.of("BigDecimal", decimal.toPlainString());
        }
        return value;
    }
}
