# usage: bash etcdctl.sh PROGRAM ENDPOINT BASE. Prints each etcdctl command and its output.
# The store starts at revision BASE + 1.
etcdctl=$1 endpoint=$2 B=$3
ctl() { "$etcdctl" --endpoints "$endpoint" "$@"; }

# The client's log contains timestamps.
run() { ctl "$@" 2>&1 | grep -av '^{"level"'; echo "exit ${PIPESTATUS[0]}"; }
step() { echo "\$ $*"; run "$@"; }
refused() { echo "\$ refused $*"; run "$@"; }
# masked PATTERN ARGS... hides matches, and merges the lines of several members.
masked() { echo "\$ ${*:2}"; run "${@:2}" | sed -E "s/127\.0\.0\.1:[0-9]+/_/g; s/$1/_/g" | sort -u; }
txn() { echo "\$ txn $*"; printf '%b' "$1" | run txn "${@:2}"; }

# begin NAME ARGS... starts a background command; end NAME stops it and prints its output.
declare -A pids
begin() { "$etcdctl" --endpoints "$endpoint" "${@:2}" >"$1" 2>&1 <&0 & pids[$1]=$!; }
end() { kill "${pids[$1]}" 2>/dev/null; wait "${pids[$1]}"; echo "\$ $1"; grep -av '^{"level"' "$1"; }
trap 'kill $(jobs -p) 2>/dev/null' EXIT
soon() { for _ in {1..200}; do "$@" && return; sleep 0.05; done; echo "never: $*"; }
says() { soon grep -aqs "$2" "$1"; }
has() { [[ $(ctl get --prefix --keys-only "$1" | grep -c .) == "$2" ]]; }

step get nothing -w json
step put a/1 one
step put a/2 two -w json
step put a/3 three -w fields
step put a/1 uno --prev-kv
step put a/2 --ignore-value --prev-kv
printf 'from\nstdin' | step put b
step put empty ''
step put '' value
step put nothing --ignore-value
step put a/1 x --lease 1234
for size in 1570000 1580000; do head -c $size /dev/zero | step put large; done
step del large
for how in '' --keys-only --print-value-only --hex '-w json' '-w fields' '--count-only -w fields' \
  '--limit 2 -w json' "--rev $((B + 3))" "--rev $((B + 99))" '--consistency s' '--order DESCEND' \
  '--sort-by VALUE' '--sort-by MODIFY --order DESCEND --limit 2' '--sort-by CREATE' \
  '--sort-by VERSION' "--min-mod-rev $((B + 5))" "--max-mod-rev $((B + 5))" \
  "--min-create-rev $((B + 3))" "--max-create-rev $((B + 3))" --stream \
  '--stream --limit 2 -w json' '--stream --order DESCEND' "--stream --min-mod-rev $((B + 5))"; do
  step get a/ --prefix $how
done
step get a/2 b
step get a/3 --from-key
step get '' --prefix --keys-only

txn 'value("a/1") = "uno"\nmod("a/2") > "'$((B + 1))'"\n\nput t 1\nget a/ --prefix\ndel b\n\nget t\n\n'
txn 'version("t") = "7"\n\nput t 2\n\nget t\nput u 1\n\n' -w json
txn 'create("none") = "0"\n\nput none 1\n\n\n' -w fields
txn '\nput t 1\nput t 2\n\n\n'
txn "\n$(printf 'get k%d\\n' {0..128})\n\n" | tail -n 2
step del none
step del none
step del t v --prev-kv
step del e --from-key -w json

begin 'watch --prefix' watch a/ --prefix --prev-kv --rev $((B + 1))
begin 'watch, a range' watch a/2 a/9 --rev $((B + 3)) --hex
step put a/4 four
step del a/3
step put a/5 five
says 'watch --prefix' five; end 'watch --prefix'
says 'watch, a range' 'x69.x76.x65'; end 'watch, a range'
begin 'watch, a command' watch a/4 --rev $((B + 1)) -- sh -c 'env | grep ^ETCD_WATCH | sort; echo done'
says 'watch, a command' done; end 'watch, a command'
mkfifo commands
exec 3<>commands
begin 'watch -i' watch -i <&3
echo "watch a/5 --rev $((B + 1))" >&3; says 'watch -i' five
echo progress >&3; says 'watch -i' progress; end 'watch -i'

begin make-mirror make-mirror --prefix a/ --dest-prefix mirror/ "$endpoint"
soon has mirror/ 4
step put a/6 six
soon has mirror/ 5; end make-mirror
step get mirror/ --prefix

step compaction $((B + 5))
step compaction $((B + 5))
step compaction $((B + 999))
step compaction $((B + 6)) --physical
step get a/1 --rev $((B + 5))
step get a/1 --rev $((B + 6))
step watch a/1 --rev $((B + 2))
step watch a/1 --rev $((B + 2)) -w json

step lease list
lease=$(ctl lease grant 600 | cut -d ' ' -f 2)
step put leased 1 --lease "$lease"
step put leased 2 --ignore-lease
step get leased -w json
masked 'remaining\((59.|600)' lease timetolive "$lease" --keys
step lease list
step lease keep-alive --once "$lease"
step lease keep-alive --once "$lease" -w json
begin 'lease keep-alive' lease keep-alive "$lease"; says 'lease keep-alive' TTL; end 'lease keep-alive'
step lease revoke "$lease"
step get leased
for verb in revoke timetolive 'keep-alive --once' keep-alive; do step lease $verb "$lease"; done
step lease grant 9000000001
step put brief 1 --lease "$(ctl lease grant 1 | cut -d ' ' -f 2)"
soon has brief 0
step get brief -w json

step lock mutex echo held
begin 'lock, the first' lock mutex; says 'lock, the first' mutex/
begin 'lock, the second' lock mutex --ttl 5; soon has mutex/ 2
echo "the second has said: $(<'lock, the second')"
end 'lock, the first'; says 'lock, the second' mutex/; end 'lock, the second'
begin 'elect ann' elect chair ann; says 'elect ann' ann
begin 'elect --listen' elect --listen chair; says 'elect --listen' ann
begin 'elect bob' elect chair bob; soon has chair/ 2
end 'elect ann'; says 'elect --listen' bob; says 'elect bob' bob; end 'elect --listen'; end 'elect bob'

masked '^[0-9a-f]+, started, n.' member list
masked '("(ID|Name|ClusterID|MemberID|RaftTerm)" :).*' member list -w fields
masked 'took = .*' endpoint health --cluster
masked '_, [0-9]+' endpoint hashkv --cluster --rev $((B + 10))
masked '("(ClusterID|MemberID|Raft.*|Leader|DBSize.*)" :).*' endpoint status --cluster -w fields
step endpoint hashkv -w json
step endpoint hashkv --rev $((B + 2))
step endpoint hashkv --rev $((B + 999))
step alarm list
step alarm disarm
masked 'took .*' defrag --cluster
step snapshot save saved.db
if ctl snapshot --help | grep -q restore; then # later releases moved this to etcdutl
  masked '^[0-9a-f]+, [0-9]+, .*' snapshot status saved.db
  masked '^20[0-9-]+T.*' snapshot restore saved.db --data-dir restored
fi
step auth status
step user list
step role list
step --user ann:secret get a/1
for verb in 'role add r' 'role grant-permission r read a/ --prefix' 'role get r' 'user add ann:secret' \
  'user grant-role ann r' 'user get ann --detail' 'auth enable' 'user add root:word' 'auth enable' 'get a/1' \
  '--user ann:secret get a/1' '--user ann:secret put a/1 x' '--user ann:wrong get a/1' \
  '--user root:word auth disable' 'user revoke-role ann r' 'role revoke-permission r a/ --prefix' 'role delete r'; do
  step $verb
done
echo other | step user passwd ann --interactive=false
step user delete ann

# Features that Flotilla implements differently. They come last because etcd executes them.
endpoint=$(ctl member list | cut -d ' ' -f 5 | tr -d , | paste -sd ,) refused move-leader 1234
refused member update 1234 --peer-urls "http://$endpoint"
refused member promote 1234
refused member remove 1234
refused member add again --learner --peer-urls "$(ctl member list | head -n 1 | cut -d ' ' -f 4 | tr -d ,)"
if ctl --help | grep -q downgrade; then
  for verb in 'validate 3.4' 'enable 3.4' cancel; do refused downgrade $verb; done
fi
