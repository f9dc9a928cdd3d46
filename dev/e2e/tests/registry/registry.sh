# The registry as an operator meets it. $R is its URL.

# standalone OPTION…: starts `klamm registry`, and sets $R.
standalone() {
  local banner=$(mktemp -p .)
  klamm registry --set klamm.registry.listener=127.0.0.1:0 "$@" > $banner 2>> log &
  soon grep -q '^  registry ' $banner || { cat log; false; }
  R=$(grep -o 'http.*' $banner)
}

fixed() { echo '{"schema":"{\"type\":\"fixed\",\"name\":\"F\",\"size\":'$1'}"}'; }

# keep_registering URL FIRST: until there is a file `enough`. Each id that it is given is a line in `given`, with the size.
keep_registering() {
  for ((size = $2; ; size++)); do
    [ ! -e enough ] || break
    if [[ $(curl -s "$1/subjects/s/versions?force" -d $(fixed $size)) =~ ^..id..([0-9]+) ]]; then echo ${BASH_REMATCH[1]} $size >> given; fi
  done
}

# has_all_given URL…: and no record lies in the topic but those of the versions.
has_all_given() {
  for url; do
    curl -s $url/subjects/s/versions | jq -r ".[] | \"url=$url/subjects/s/versions/\(.)\"" | curl -sK - |
      jq -r '"\(.id) \(.schema | fromjson.size)"' | sort > held
    says '^|$' comm -23 <(sort given) held
    says "^$(wc -l < held)|" grep -c '"subject":"s"' <(klamm consume _schemas -o beginning -e)
  done
}

two_standalone_at_once() {
  local urls=() writers=()
  for _ in 1 2; do standalone -b $B; urls+=($R); done
  for index in 1 2 3 4; do keep_registering ${urls[index % 2]} ${index}00000 & writers+=($!); done
  soon awk 'END { exit NR < 60 }' given
  touch enough
  wait ${writers[@]}
  has_all_given ${urls[@]}
}

# Users log in at $LOGINS, with their names as passwords; at $B everything is allowed.
grant() {
  for pair in reader:read writer:write deleter:delete keeper:alter-configs keeper:describe; do
    klamm acl add --allow ${pair%:*} --operation ${pair#*:} --topic t
  done
  klamm acl add --allow keeper --operation alter-configs --operation describe --cluster
  klamm acl add --allow registry --operation={create,read,write,describe-configs} --topic _schemas
  klamm acl add --allow registry --operation describe --group schema-registry
  soon says schema-registry klamm acl list
  printf '%s\n' bootstrap.servers=$LOGINS security.protocol=SASL_PLAINTEXT sasl.{mechanism=PLAIN,username=registry,password=registry} > own
}

# The topic t does not exist. Each column is a user's: the error's code, or the length of a list, or ok.
rights() {
  local users=(nobody reader writer deleter keeper root) int='{"schema":"\"int\""}' level='{"compatibility":"FULL"}'
  local peek='{"schema":"\"F\"","references":[{"name":"F","subject":"no topic","version":1}]}' mode='{"mode":"READWRITE"}' none=
  local alias='{"alias":"other"}'
  says '"id":1' curl -su root:root $R/subjects/t-value/versions -d $int
  says '"id":2' curl -su root:root $R/subjects/no%20topic/versions -d $(fixed 1)
  local guid=$(curl -su root:root $R/schemas/ids/1 -H 'Confluent-Accept-Unknown-Properties: true' | jq -r .guid)
  says 'www-authenticate: Basic.*40101' curl -si $R/subjects
  says 40101 curl -su root:wrong $R/subjects
  while read -r method target body expected; do
    got=$(for user in ${users[@]}; do curl -su $user:$user -X $method "$R$target" -d "${!body}"; echo; done |
      jq -r '(arrays | length) // .error_code? // "ok"')
    [ "$(echo $got)" = "$(echo $expected)" ] || { echo "$method $target: not $expected, but" $got >&2; false; }
  done <<END
GET    /associations/resources/-/t                  none  0     0     0     0     0     0
GET    /v1/metadata/id                              none  ok    ok    ok    ok    ok    ok
GET    /subjects                                    none  0     1     1     1     1     2
GET    /schemas                                     none  0     1     1     1     1     2
GET    /schemas/ids/1                               none  40403 ok    ok    ok    ok    ok
GET    /schemas/ids/1/subjects                      none  40403 1     1     1     1     1
GET    /schemas/ids/1/versions                      none  40403 1     1     1     1     1
GET    /schemas/ids/2/schema?subject=t-value        none  40403 40403 40403 40403 40403 ok
GET    /schemas/guids/$guid                         none  40403 ok    ok    ok    ok    ok
GET    /schemas/guids/$guid/ids                     none  40403 1     1     1     1     1
GET    /subjects/t-value/versions                   none  40301 1     1     1     1     1
GET    /subjects/t-value/versions/1                 none  40301 ok    ok    ok    ok    ok
GET    /subjects/t-value/versions/1/schema          none  40301 ok    ok    ok    ok    ok
GET    /subjects/t-value/versions/1/referencedby    none  40301 0     0     0     0     0
GET    /subjects/t-value/metadata                   none  40301 ok    ok    ok    ok    ok
GET    /subjects/unknown/versions                   none  40301 40301 40301 40301 40301 40401
POST   /subjects/t-value                            int   40301 ok    ok    ok    ok    ok
POST   /compatibility/subjects/t-value/versions     int   40301 ok    ok    ok    ok    ok
POST   /compatibility/subjects/t-value/versions/1   peek  40301 40301 40301 40301 40301 ok
POST   /subjects/:.c:t-key/versions                 int   40301 40301 ok    40301 40301 ok
POST   /subjects/t-key/versions?force               int   40301 40301 40301 40301 40301 ok
POST   /subjects/t/versions                         peek  40301 40301 40301 40301 40301 ok
GET    /subjects/t/versions/1?format=resolved       none  40301 40301 40301 40301 40301 ok
GET    /contexts                                    none  1     2     2     2     2     2
PUT    /config/t-value                              level 40301 40301 40301 40301 ok    ok
GET    /config/t-value                              none  40301 ok    ok    ok    ok    ok
DELETE /config/t-value                              none  40301 40301 40301 40301 ok    40401
PUT    /config/t-key                                alias 40301 40301 40301 40301 40301 ok
DELETE /config/t-key                                none  40301 40301 40301 40301 ok    40401
PUT    /config/other                                level 40301 40301 40301 40301 40301 ok
PUT    /config                                      level 40301 40301 40301 40301 ok    ok
GET    /config                                      none  ok    ok    ok    ok    ok    ok
PUT    /mode/t-value                                mode  40301 40301 40301 40301 ok    ok
GET    /mode/t-value                                none  40301 ok    ok    ok    ok    ok
PUT    /mode/:.c:                                   mode  40301 40301 40301 40301 ok    ok
DELETE /mode                                        none  40301 40301 40301 40301 ok    ok
DELETE /subjects/t-value/versions/1                 none  40301 40301 40301 ok    40301 40406
DELETE /subjects/t-value?permanent                  none  40301 40301 40301 1     40301 40401
END
  says '"mode":"IMPORT"' curl -su root:root -X PUT $R/mode/:.moved:t -d '{"mode":"IMPORT"}'
  says 'on the cluster' curl -su writer:writer $R/subjects/:.moved:t/versions -d "${int%?},\"id\":99}"
  says '"id":99' curl -su root:root $R/subjects/:.moved:t/versions -d "${int%?},\"id\":99}"
  klamm acl add --deny reader --operation all --topic t
  soon says 40301 curl -su reader:reader $R/subjects/t-key/versions
}

# Nothing listens at $DOWN.
commands() {
  local avro="--value-format avro --registry $R"
  echo '{"type":"record","name":"R","fields":[{"name":"n","type":"long"}]}' > r.avsc
  echo 'syntax = "proto3"; message First {} message Key { string name = 1; }' > k.proto
  gives 2 '--registry URL' klamm consume t --value-format avro
  gives 1 '--value-schema FILE' klamm produce t $avro
  gives 1 'k.proto: .*42201' klamm produce t $avro --value-schema k.proto
  printf '%s\n' '{"name":"a"}={"n":1}' '{"name":"b"}=NULL' |
    klamm produce t -K = -Z NULL $avro --value-schema r.avsc --key-format protobuf --key-schema k.proto --key-message Key
  says '^000000000102020a0161 000000000202|' klamm consume t -o 0 -n 1 -f '%k{hex} %s{hex}\n'
  says '^{"name":"a"}={"n":1}|{"name":"b"}=NULL|$' klamm consume t -o 0 -e -K = -Z NULL $avro --key-format protobuf
  gives 1 'with 1 written.*line 2: the value does not match' klamm produce t $avro <<< $'{"n":2}\n{"n":"x"}'
  gives 1 'is AVRO, not JSON' klamm produce t --value-format json-schema -X schema.registry.url=$R
  echo plain | klamm produce t
  echo __value_schema_id=0000000002 06 | klamm produce t -f '%h{hex} %s{hex}\n'
  gives 4 'offset 3.*has no schema ID|{"n":3}|$' klamm consume t -o 0 -e $avro --grep '"n":3'
  klamm consume t -o 4 -e $avro --json | klamm produce copy $avro --json --value-schema-id 2
  says '^000000000206|' klamm consume copy -o 0 -e -f '%h%s{hex}\n'
  # What could not be shown for want of the registry is not committed.
  gives 3 'cannot be reached' klamm consume copy -g g --from-beginning -e --value-format avro --registry http://$DOWN
  says '{"n":3}' klamm consume copy -g g --from-beginning -e $avro
}

schema_commands() {
  schema() { klamm schema "$@" --registry $R; }
  echo '{"type":"record","name":"Item","fields":[{"name":"n","type":"int"}]}' > item.avsc
  sed 's/"int"/"long"/' item.avsc > wider.avsc
  sed 's/"int"/"string"/' item.avsc > other.avsc
  says '|shop/item 1 [0-9]*|$' schema register shop/item item.avsc
  says '|shop/item true|$' schema check shop/item wider.avsc
  gives 1 'other.avsc: .*version 1' schema check shop/item other.avsc
  gives 1 'other.avsc: .*40901' schema register shop/item other.avsc
  says '|shop/item 2 ' schema register shop/item - < wider.avsc
  says '|shop/item 2 [0-9]* AVRO|' schema list
  says '^{"type":"record","name":"Item".*"int"' schema get shop/item --version 1
  says '|cart 1 ' schema register cart <(echo '["null", "Item"]') --reference Item=shop/item:1
  gives 2 'add --type' schema register text <(echo '{"type":"string"}')
  gives 2 'shop/item 1,2|.*add --yes' schema delete shop/item
  gives 1 42206 schema delete shop/item --yes
  says '^deleted shop/item version 2|$' schema delete shop/item --version latest --permanent --yes
  says 'DELETED|shop/item 1 [0-9]* AVRO false|$' schema list shop/item --deleted
  gives 1 40401 schema get none
  gives 3 'cannot be reached' klamm schema list --registry http://$DOWN --timeout 100ms
}

readable_values() {
  local avro="--value-format avro --registry $R"
  echo '{"type":"record","name":"Sale","fields":[{"name":"day","type":{"type":"int","logicalType":"date"}},
    {"name":"price","type":{"type":"bytes","logicalType":"decimal","precision":9,"scale":2}}]}' > sale.avsc
  printf '%s\n' '{"day":"2026-01-31","price":"19.99"}' '' '{"day":1,"price":5}' '' | klamm produce sales $avro --value-schema sale.avsc
  says '^{"day":"2026-01-31","price":"19.99"}|{"day":"1970-01-02","price":"5.00"}|$' klamm consume sales -o ..end $avro --readable
  says '^{"day":20484,"price":"\\u0007Ï"}|' klamm consume sales -o ..end $avro
}

starts() {
  local any='--set klamm.registry.listener=127.0.0.1:0'
  gives 1 'klamm.registry.listener=HOST:PORT' klamm registry -b $B --set klamm.registry.listener=${R#*//}
  gives 1 'is not a registry setting' klamm registry -b $B --set klamm.registry.topik=x
  echo 'not:ours' | klamm produce old -K :
  gives 1 'cleanup.policy=delete' klamm registry -b $B $any --set klamm.registry.topic=old
  $(klamm registry -b $B $any --set klamm.registry.topic=old 2>&1 | grep -o 'klamm config.*') --yes
  standalone -b $B --set klamm.registry.topic=old --set klamm.http.ssl.keystore.location=server.pem
  echo '{"n":1}' | klamm produce safe --value-format avro --value-schema r.avsc --registry $R -X schema.registry.ssl.ca.location=ca.crt
  says '^1|' grep -c 'old has a key that is not JSON at offset 0' log
}
