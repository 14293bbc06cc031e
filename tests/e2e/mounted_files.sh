# Deploy scripts that use mounts. It needs a cluster with the image box:1, Git, and an empty working directory.
fail() { echo "FAILED: $*"; failed=1; }
is() { [ "$1" = "$2" ] || fail "$3: expected '$2', got '$1'"; }
says() { grep -q "$1" ../said || fail "'$1' is not in: $(cat ../said)"; }
dc() { palisade compose "$@" </dev/null; }
up() { dc up -d 2>../said || fail "up: $(cat ../said)"; }
within() { dc exec -T "$1" sh -c "$2"; }
deployed() { palisade exec "$1" -- sh -c "$2" </dev/null; }

mkdir shop && cd shop && git init -q . && mkdir src src/static conf backup || exit
cat >compose.yaml <<'END'
x-box: &box {image: "box:1", pull_policy: never, init: true}
services:
  web:
    <<: *box
    command: sh -c 'echo started >>/code/app.out; exec sleep 9999'
    volumes: ["./src:/code"]
    depends_on: [db]
  db:
    <<: *box
    command: sh -c 'echo started >>/data/starts; exec sleep 9999 3>>/data/wal'
    volumes: ["./backup:/backup", "./data:/data"]
  proxy:
    <<: *box
    command: sh -c 'cat /main.conf /conf/* >/loaded; exec sleep 9999'
    volumes: ["./main.conf:/main.conf:ro", "./conf:/conf:ro", "./src/static:/static:ro"]
  certbot: {<<: *box, profiles: [tools], volumes: ["./certs:/certs"]}
END
printf '*.out\nbackup/\ndata/\ncerts/\n' >.gitignore
echo 1 >src/old.py; echo 1 >src/static/a.css; printf a >main.conf; printf 1 >conf/site
git add -A; up

echo "a dump arrives, and the database does not"
is "$(within db 'echo monday >/backup/dump.sql; cd /d?ta; echo row >table; echo out; exit 3' 2>../said; echo $?)" "out
3" "output and code"
says "fetched ./backup/dump.sql"; says "volume cp shop_dir-data"
within db 'echo tuesday >/backup/dump.sql'
is "$(cat backup/dump.sql data/* 2>/dev/null)" tuesday dump
echo restore >backup/in.sql; rm backup/dump.sql
is "$(within db 'cat /backup/*' 2>../said | xargs)" "tuesday restore" "a deleted dump stays on the node"
says "no longer has dump.sql"; deployed db 'rm /backup/dump.sql'
echo more >backup/more.sql; up
is "$(deployed db 'cat /data/starts /backup/more.sql' | xargs)" "started more" "no restart"

echo "a deploy deletes an ignored file only on request"
mkdir src/dist; echo dist/ >>.gitignore
build() { rm -f src/dist/*; echo 1 >"src/dist/$1"; }
build a; up; build b; up; says "no longer has dist/a"; build c; up
is "$(deployed web 'ls /code/dist' | xargs)" "a b c" "kept builds"
build d; dc up -d --send-ignored 2>../said || fail "up: $(cat ../said)"
is "$(deployed web 'ls /code/dist' | xargs)" "a b d" --send-ignored

echo "a local change is not overwritten"
within db 'echo ready; until [ -e /go ]; do sleep 0.1; done; echo theirs >/backup/in.sql' 2>../said |
    { read -r _; echo mine >backup/in.sql; deployed db 'touch /go'; cat; }
is "${PIPESTATUS[0]} $(cat backup/in.sql)" "1 mine" conflict
says in.sql

echo "run sees new code, and a generated file can be edited"
git mv src/old.py src/new.py
deployed web true 2>../said; says "lacks your changes in ./src"
is "$(dc run --rm web sh -c 'cd /code; echo *.py; mkdir m; echo made >m/2.py')" new.py run
is "$(cat src/m/2.py)" made migration
echo edited >src/m/2.py; up
is "$(deployed web 'cat /code/m/2.py')" edited "up after an edit"
echo 2 >src/new.py; within web true; echo 1 >src/new.py; up
is "$(deployed web 'cat /code/new.py')" 1 "up after a revert"

echo "read-only mounts change in place"
printf b >main.conf; rm conf/site; printf 2 >conf/other
is "$(within proxy 'cat /loaded /main.conf /conf/*')" a1b2 reload
printf c >main.conf; dc restart proxy
is "$(deployed proxy 'cat /loaded')" c2 restart
dc stop proxy; printf d >main.conf; printf 3 >conf/other; dc start proxy
is "$(deployed proxy 'cat /loaded')" d3 start
printf a >main.conf; rm conf/other; printf 1 >conf/site; up
is "$(deployed proxy 'cat /main.conf /conf/*')" a1 "up after a revert"

echo "a file that one service generates reaches another's mount"
dc run --rm web sh -c 'echo 2 >/code/static/a.css'
is "$(deployed proxy 'cat /static/a.css')" 2 collectstatic

echo "a directory within another is the same one, and never a link"
deployed web 'echo photo >/code/static/upload.out'
is "$(deployed proxy 'cat /static/upload.out')" photo "an upload"
palisade stop proxy >/dev/null 2>&1; deployed web 'cd /code; mv static real; ln -s / static'
palisade start proxy --timeout 10s >/dev/null 2>&1; palisade ps >../said 2>&1; says "it is a link or a special file"
palisade stop proxy >/dev/null 2>&1; deployed web 'cd /code; rm static; mv real static'; dc start proxy

echo "a stop names the data that stays on the node"
for command in stop kill; do
    dc $command db 2>../said; says "./data lacks what its service has written"
    dc start db
done

echo "a start names the data that it does not send"
mkdir -p data; echo restored >data/table
dc stop db 2>../said; dc start db 2>../said && fail "a start did not notice the replaced directory"
says "./data was replaced"
for start in "dc start --keep-deployed" "palisade start"; do
    dc stop db 2>../said; $start db 2>../said; says "volume cp ./data shop_dir-data: --switch"
done
rm data/table

echo "links arrive only if they stay in the directory"
dc run --rm certbot sh -c 'cd /certs; mkdir live all; echo pem >all/1; ln -s ../all/1 live/cert; ln -s ../src out'
is "$(cat certs/live/cert; ls certs | xargs)" "pem
all live" certbot
dc run --rm -v ./out:/out certbot sh -c 'cp /certs/live/cert /out; rm -r /certs/live'
is "$(cat out/cert; ls certs)" "pem
all" "run -v"

echo "a locked app gives files, and takes none"
palisade app lock -m sale >/dev/null
within web 'echo locked >/code/report.out'; is "$(cat src/report.out)" locked "fetch under a lock"
echo 3 >src/new.py; within web true 2>../said && fail "a locked app took files"
says sale
palisade app unlock >/dev/null

echo "a restore is not undone by what was fetched since"
within db 'echo good >/backup/page; echo good >/backup/photo'
palisade app snapshot >/dev/null 2>&1
snapshot=$(palisade app snapshots 2>/dev/null | awk 'NR == 2 { print $1 }')
for next in "within db true" up; do
    within db 'echo bad >/backup/page; rm /backup/photo; echo bad >/backup/later'
    palisade app restore --to "$snapshot" </dev/null 2>../said || fail "restore: $(cat ../said)"
    $next
    is "$(deployed db 'cd /backup; cat page photo later 2>/dev/null' | xargs)" "good good" "the node after $next"
    is "$(cat backup/page backup/photo backup/later | xargs)" "good good bad" "the project after $next"
    rm backup/later
done

echo "what a command writes in a clone does not reach its source"
palisade app clone shop trial --permit network </dev/null 2>../said || fail "clone: $(cat ../said)"
within db 'echo newer >/backup/photo'
is "$(dc -p trial exec -T db cat /backup/photo)" good "the clone's moment"
dc -p trial exec -T db sh -c 'echo scrubbed >/backup/page' 2>../said; says "volume cp trial_dir-backup"
is "$(within db 'cat /backup/page')" good clone
palisade down --app trial --volumes </dev/null 2>../said

echo "a rename beside an ignored file"
dc down 2>../said; git mv src/new.py src/last.py; up
is "$(deployed web 'cd /code; echo *.py')" last.py rename
[ -z "${failed-}" ]
