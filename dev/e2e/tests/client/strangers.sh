# Each codec is written by each of three clients and read by each, and equal keys meet in one partition.
klamm topic create mixed crc fnv turns -p 7
seq -f 'key-ä%g:the same words, to be packed' 0 37 11000 > lines
for codec in none gzip snappy lz4 zstd; do
  klamm produce mixed -K : -z $codec lines
  kcat -b $B -t mixed -P -K : -z $codec -X partitioner=murmur2_random < lines
  kafka-console-producer.sh --bootstrap-server $B --topic mixed --compression-codec $codec \
    --reader-property parse.key=true --reader-property key.separator=: < lines
done
klamm consume mixed -o ..end -f 'Partition:%p\t%k\t%s\n' | sort > ours
says '^ 15|$' eval 'uniq -c ours | cut -c1-7 | uniq'
kcat -b $B -t mixed -C -e -f 'Partition:%p\t%k\t%s\n' | sort | cmp - ours
kafka-console-consumer.sh --bootstrap-server $B --topic mixed --from-beginning --max-messages $((15 * $(wc -l < lines))) \
  --formatter-property print.partition=true --formatter-property print.key=true | sort | cmp - ours
for pair in crc:consistent_random fnv:fnv1a; do
  klamm produce ${pair%:*} -K : -X partitioner=${pair#*:} lines
  kcat -b $B -t ${pair%:*} -P -K : -X partitioner=${pair#*:} < lines
done
says '^|$' eval "klamm consume crc fnv -o ..end -f '%t %p %k\n' | sort | uniq -u"

# Three producers take turns with one transactional id; the first is fenced with its transaction open.
mkfifo input
klamm produce turns --transactional-id one < input &
exec 3> input; echo fenced >&3
soon says fenced klamm consume turns -o ..end --isolation-level read_uncommitted
echo librdkafka | kcat -m 60 -b $B -t turns -P -X transactional.id=one
exec 3>&-; wait $! && exit 1
echo ours | klamm produce turns --transactional-id one
kafka-producer-perf-test.sh --bootstrap-server $B --topic turns --num-records 1 --payload-monotonic --throughput -1 --transactional-id one
echo again | klamm produce turns --transactional-id one
soon says '^0|again|librdkafka|ours|$' eval 'klamm consume turns -o ..end --isolation-level read_committed | sort'
