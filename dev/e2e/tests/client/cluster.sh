# Three nodes, before, while and after one of them is stopped.
move() {
  klamm topic create t --replica-assignment 1:2,2:1 -c min.insync.replicas=1
  seq 1000 | klamm produce t -p 0
  gives 2 '|t 0 1,2 3,2|t 1 2,1 2,3|.*add --yes' klamm cluster reassign --topic t --broker 2,3
  gives 1 'broker 9' klamm cluster reassign --topic t --broker 2,9 --dry-run
  gives 1 'none' klamm cluster reassign --dry-run --plan <(echo '{"version": 1, "partitions": [{"topic": "none", "partition": 0, "replicas": [1]}]}')
  klamm cluster reassign --topic t --broker 2,3 --throttle 1000000 --yes
  soon says '|t 0 [23] 3,2 ' klamm topic describe t
  soon says 'VALUE|t min.insync.replicas DYNAMIC_TOPIC_CONFIG 1|$' klamm config get topic t
  klamm cluster reassign --wait --yes --plan <(echo '{"version": 1, "partitions": [{"topic": "t", "partition": 0, "replicas": [1, 3]}]}')
  says '^|$' klamm cluster reassign
}

without_node_1() {
  soon says 'ISR|t 0 3 1,3 3|$' klamm topic describe t --under-replicated
  gives 1 PREFERRED_LEADER_NOT_AVAILABLE klamm cluster elect --topic t:0
  klamm consume t -o ..end | cmp - <(seq 1000)
}

with_all_again() {
  says 'elected a leader for t-0' klamm cluster elect
  soon says '|t 0 1 1,3 ' klamm topic describe t
  soon says 'no partition needs' klamm cluster elect
  klamm cluster features set transaction.version=1 --yes
  soon says '|transaction.version 1 ' klamm cluster features
  echo in version 1 | klamm produce t -p 1 --transactional-id x
  soon says '^in version 1|$' klamm consume t -p 1 -o ..end --isolation-level read_committed
}
