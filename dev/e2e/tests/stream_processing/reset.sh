# shellcheck shell=sh
# Resets the application `shop` beside `shop-v2`. Both consist only of their topics and offsets.
tool() { kafka-streams-application-reset.sh --bootstrap-server "$B" --application-id shop "$@"; }
snapshot() { klamm topic list; klamm group export shop; }
deploy() {
  klamm topic create --if-not-exists "$1-by-user-changelog" "$1-by-user-repartition"
  klamm group reset "$1" --topic orders --topic users --topic "$1-by-user-repartition" --to end -y
}
klamm topic create orders users shop-output
seq 4 | klamm produce orders
seq 3 | klamm produce users
sleep 0.01; time_ms=$(date +%s%3N)
seq 6 | klamm produce orders
deploy shop
deploy shop-v2
theirs=shop-v2-by-user-changelog,shop-v2-by-user-repartition

# Neither a dry run nor a mistake changes anything.
snapshot > before
says 'shop-by-user-changelog shop delete.*shop-v2-by-user-changelog shop-v2 keep.*orders 0 10 0' klamm streams reset shop --dry-run
says 'keeping shop-v2.*Topic: orders Partition: 0 Offset: 0' tool --input-topics orders --dry-run
gives 2 'add --yes' klamm streams reset shop
gives 1 'check the application id' klamm streams reset sho -y
gives 1 'belongs to the application shop-v2' klamm streams reset shop --delete-topic $theirs -y
gives 1 'not an internal topic' klamm streams reset shop --delete-topic shop-output -y
gives 1 'does not exist' klamm streams reset shop --keep-topic shop-by-usr-changelog -y
gives 1 'belongs to the application shop-v2' tool --input-topics orders --internal-topics $theirs
gives 1 'is empty' tool --internal-topics ''
gives 1 'invalid value' tool --input-topics orders --to-datetime yesterday
echo users,0,1 > offsets.csv
gives 1 'no offset for orders' tool --input-topics orders,users --from-file offsets.csv

# Without its group, the topics of shop-v2 could be those of shop.
gives 1 'twice.*--keep-state' klamm group delete shop-v2 -y
klamm group delete shop-v2 -y --keep-state
gives 1 "similar id: $theirs" klamm streams reset shop -y
gives 1 'similar id.*--internal-topics' tool --input-topics orders --force

# A user who cannot set the offsets deletes no state.
klamm acl add --allow User:ANONYMOUS --operation describe --group shop
gives 1 'nothing was changed.*GROUP_AUTHORIZATION_FAILED' klamm streams reset shop --keep-topic $theirs -y
klamm acl add --allow User:ANONYMOUS --operation all --group shop
snapshot | diff before -

# A reset that fails halfway is finished by the same command, and shifts the offsets once.
klamm acl add --allow User:ANONYMOUS --operation alter --cluster # Delete on the cluster would cover all topics.
klamm acl add --allow User:ANONYMOUS --operation read --topic shop-by-user-repartition
shifted() { tool --input-topics orders --shift-by -3 --internal-topics shop-by-user-changelog,shop-by-user-repartition; }
gives 1 'TopicAuthorizationException: the reset is incomplete' shifted
klamm acl add --allow User:ANONYMOUS --operation all --topic shop-by-user-repartition
says 'Deleting specified internal topics' shifted
says '^orders,0,7|users,0,3|$' klamm group export shop

# The repartition topic outlives the changelog whose owner it shows.
deploy shop
klamm acl add --allow User:ANONYMOUS --operation read --topic shop-by-user-changelog
timed() { klamm streams reset shop --to "@$time_ms" --input-topic users=beginning --keep-topic "$theirs" -y "$@"; }
gives 1 'the reset is incomplete' timed
klamm acl add --allow User:ANONYMOUS --operation all --topic shop-by-user-changelog
says 'deleted shop-by-user-changelog|deleted shop-by-user-repartition|reset shop|' timed
says '"done":\["shop"\]' timed --output json
says '^orders,0,4|users,0,0|$' klamm group export shop
says 'shop-output.*shop-v2-by-user-changelog.*shop-v2-by-user-repartition' klamm topic list

# An application whose group has expired is reset by naming its topics.
says 'reset shop-v2' klamm streams reset shop-v2 --input-topic orders --delete-topic $theirs -y

# The options of Kafka 2 work, and an ordinary group gets no warning.
says 'Offset: 10' kafka-streams-application-reset --zookeeper 127.0.0.1:1 --bootstrap-servers "$B" --execute \
  --application-id shop --input-topics orders --to-latest
says '^deleted shop|$' klamm group delete shop -y

# Only a topic shows now that shop exists, and it could have a store named v2-totals.
klamm topic create shop-totals-changelog shop-v2-totals-changelog
gives 1 'similar id: shop-v2-totals-changelog;' klamm streams reset shop-v2 -y
