# klamm produce and klamm consume.
klamm topic create odd eight copy long many signals open
printf 'a\r\n\n\xff\xfe\0b\n  c  ' > odd
klamm produce odd odd -f '%s\n'
cmp <(klamm consume odd -o ..end) <(cat odd; echo)
printf 'k:NIL\nno key\n:\n' | says '^0 4|0 5|0 6|$' klamm produce odd -K : -Z NIL -H h=ä --print
says '^4 1 -1 h=ä|5 -1 6 h=ä|6 0 0 h=ä|$' klamm consume odd -o -3 -e -f '%o %K %S %h\n'
says '^fffe0062|$' klamm consume odd -o 1..4 --grep b -f '%s{hex}\n'
# Only a registry can tell these eight bytes from a number.
printf '\0\0\0\0\1\4DE\n' | klamm produce eight -f '%s\n'
says 'may miss records' klamm consume eight -o ..end --grep '"DE' --registry http://127.0.0.1:1
(klamm consume odd -o ..end --json; echo) | klamm produce copy --json
cmp <(klamm consume odd -o ..end --json | cut -d, -f2-) <(klamm consume 'c.p.' -r --from-beginning -e --json | cut -d, -f2-)
echo '{"id": 1}' | gives 1 'line 1: --json expects' klamm produce copy --json
echo '{"Key": "a", "value": "b"}' | gives 1 'line 1: .*did you mean "key"' klamm produce copy --json
echo '{"value": "b", "timestamp": "2026"}' | gives 1 'line 1: "2026" is not a valid time' klamm produce copy --json
says '^|$' klamm consume odd --idle 100ms
says 'WARN.*--from-beginning' klamm consume odd -e
says '^20[0-9-]*T[0-9:.]*Z|$' klamm consume odd -o 0 -n 1 -f '%T{iso}\n'
says 'INFO.*connected' klamm -v consume odd -o 0 -n 1

(echo fits; printf '%2000000s' .; printf '\nnever\n') > long
gives 1 'long, line 2: the record is 2000097 bytes, but max.request.size allows at most 1048576' klamm produce long long
says '^fits|$' klamm consume long -o ..end
gives 1 'aborted: long, line 2' klamm produce long long --transactional-id whole
echo last | klamm produce long --transactional-id whole
soon says '^fits|last|$' klamm consume long -o ..end --isolation-level read_committed
gives 1 'line 2: long-0: MESSAGE_TOO_LARGE' klamm produce long long -X max.request.size=3000000
gives 1 'none: UNKNOWN_TOPIC_OR_PARTITION' klamm consume none
echo a | gives 1 'topic none: UNKNOWN_TOPIC_OR_PARTITION' klamm produce none -X allow.auto.create.topics=false

# A closed pipe and signals: the group is left, and what is committed was printed.
for acks in 0 1; do seq 50000 | klamm produce many --acks $acks; done
soon says ' 0 100000|' klamm topic offsets many
klamm consume many -g piped --from-beginning | head -1
says '|piped classic Empty 0 [5-9]....\|100000 ' klamm group describe piped
# It also ends where no further record would reveal the closed pipe.
timeout 60 klamm consume copy --from-beginning | head -1
[ ${PIPESTATUS[0]} != 124 ]
for signal in INT TERM; do
  klamm consume signals -g stopped --from-beginning > printed &
  echo $signal | klamm produce signals
  soon says "^$signal|$" cat printed
  gives 1 'has active members' klamm group reset stopped --to end --yes
  says ' range signals-0|' klamm group describe stopped --members
  kill -$signal $!; wait $!
  says '|stopped classic Empty 0 0 0|' klamm group list --state empty
done

# A transaction that is open: it does not hang, and Ctrl-C or an operator aborts it.
mkfifo input
for end in 130 1; do
  klamm produce open --transactional-id slow < input &
  exec 3> input; echo never >&3
  soon says '|slow Ongoing .* open-0|' klamm transaction list --state ongoing
  says '^|$' klamm transaction hanging --older-than 0
  if [ $end = 130 ]; then kill -INT $!; else klamm transaction abort slow --yes; exec 3>&-; fi
  code=0; wait $! || code=$?; [ $code = $end ]; exec 3>&-
done
says '^|$' klamm consume open -o ..end --isolation-level read_committed

says '"records":300,' klamm bench produce -n 300 --clients 2 --output json
says '|50 ' klamm bench latency -n 50
says '|350 ' klamm bench consume
