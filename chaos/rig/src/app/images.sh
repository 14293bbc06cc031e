#!/usr/bin/env bash
# Writes python.tar and postgres.tar into the directory $1: stand-ins for the example's two public images, made from the
# files of this machine's Debian packages. Further arguments are programs to add to the first.
set -euo pipefail
stage=$1

# Copies files and directories into the image $1, with the libraries that their programs need.
copy() {
    local root=$stage/$1
    shift
    mkdir -p "$root"
    {
        printf '%s\n' "$@"
        find -L "$@" -type f \( -name '*.so' -o -path '*bin/*' \) -exec ldd {} + 2>/dev/null |
            grep -o '[[:space:]]/[^ ]*' | tr -d ' \t' || true
    } | sort -u | tar -ch --exclude=man --exclude=test --exclude='config-3*' --exclude=EXTERNALLY-MANAGED \
        --files-from=- 2> >(grep -v 'Removing leading' >&2) | tar -x -C "$root"
}

# Adds a shell and the usual tools to the image $1, and packs it.
pack() {
    local root=$stage/$1
    mkdir -p "$root"/{bin,etc,run}
    mkdir -m 1777 "$root/tmp"
    cp "$(command -v busybox)" "$root/bin/busybox"
    for tool in sh cat chmod chown env find id ls mkdir rm sleep; do ln -s busybox "$root/bin/$tool"; done
    printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n' >"$root/etc/passwd"
    chmod -R a+rX "$root"
    tar -cf "$root.tar" -C "$root" .
    rm -rf "$root"
}

packages=/usr/lib/python3/dist-packages
for needed in pip pg8000; do
    [ -d $packages/$needed ] || { echo "install the package python3-$needed" >&2; exit 1; }
done
shopt -s nullglob
copy python /usr/bin/{python3,pip} "/usr/lib/$(basename "$(realpath /usr/bin/python3)")" \
    $packages/{pip,pg8000,six,scramp,asn1crypto,dateutil,python_dateutil}* "${@:2}"
pack python

home=$(printf '%s\n' /usr/lib/postgresql/*/bin/postgres | sort -V | tail -1)
[ -n "$home" ] || { echo "install the package postgresql" >&2; exit 1; }
home=${home%/bin/postgres}
copy postgres "$home"/bin/{postgres,initdb,psql,pg_isready,pg_amcheck,pgbench} "$home"/lib/{plpgsql,dict_snowball,amcheck}.so \
    "/usr/share/postgresql/${home##*/}" /usr/bin/setpriv
ln -s "$home" "$stage/postgres/usr/lib/postgresql/current"
mkdir -p "$stage/postgres/var/"{run/postgresql,lib/postgresql/data}
chown 999:999 "$stage/postgres/var/"{run/postgresql,lib/postgresql/data}
# As the public image does: take the directory over as root, create a database in it once, and drop privileges.
cat >"$stage/postgres/entrypoint" <<'END'
#!/bin/sh
set -e
if [ "$(id -u)" = 0 ]; then
    find "$PGDATA" ! -user postgres -exec chown postgres {} +
    chmod 700 "$PGDATA"
    exec /usr/bin/setpriv --reuid=999 --regid=999 --clear-groups "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --no-sync --auth-local=trust --auth-host=md5 --pwfile=/tmp/password --encoding=UTF8
    echo 'host all all all md5' >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
fi
exec "$@"
END
chmod +x "$stage/postgres/entrypoint"
pack postgres
