# Runs in new network and mount namespaces, in the engine's directory. $1 is docker or podman.
# Reads `start`, `stop`, `pause` and `resume` from standard input. At the end of the input, which also comes when the
# test process is killed, it removes everything that it started.
kind=$1 dir=$PWD
group=${dir##*/}
[ /proc/$$/ns/mnt -ef /proc/$PPID/ns/mnt ] && exit 1
trap '' INT TERM HUP PIPE
unset HTTP_PROXY HTTPS_PROXY http_proxy https_proxy DOCKER_HOST CONTAINER_HOST
ip link set lo up

# Hides the machine's own engines, and keeps ours from writing to their directories.
for path in /run/containerd /run/docker /run/netns /run/runc /run/libpod /etc/docker /var/lib/containers /var/lib/cni; do
    mkdir -p $path && mount -t tmpfs tmpfs $path
done
# Podman looks up the packages of its tools for each `info` request, which costs as much CPU time as all its other work.
[ ! -x /usr/bin/dpkg-query ] || mount --bind /bin/false /usr/bin/dpkg-query

registry() {
    printf 'version: 0.1\nstorage: {filesystem: {rootdirectory: %s/registry}}\nhttp: {addr: "127.0.0.1:%s"}\n%s\n' \
        "$dir" "$1" "$2" >"registry-$1.yml"
    docker-registry serve "registry-$1.yml" >"registry-$1.log" 2>&1 &
}
echo 'tester:$2b$04$/5pP1WWW53vy.UblHAlJf.gBMeXUwPAfFJrXYjnKsVFZKOcegycRK' >htpasswd
registry 5000 ''
registry 5001 "auth: {htpasswd: {realm: test, path: $dir/htpasswd}}"

mkdir -p networks login
# Podman's node is logged in to the private registry, which must give workloads nothing.
printf '{"auths": {"127.0.0.1:5001": {"auth": "%s"}}}' "$(printf 'tester:open-sesame~~~???' | base64)" >login/config.json
case ${PALISADE_TEST_CONTAINERD_STORE:-} in
1) echo '{"features": {"containerd-snapshotter": true}}' ;;
0) echo '{"features": {"containerd-snapshotter": false}}' ;;
*) echo '{}' ;;
esac >daemon.json
printf '[[registry]]\nlocation = "127.0.0.1:%s"\ninsecure = true\n' 5000 5001 5002 >registries.conf
printf '[containers]\ndefault_ulimits = []\n[engine]\nlock_type = "file"\n' >containers.conf

start() {
    if [ "$kind" = docker ]; then
        set -- dockerd --config-file daemon.json --data-root "$dir/data" --exec-root "$dir/exec" \
            --pidfile "$dir/pid" --cgroup-parent "/$group" --exec-opt native.cgroupdriver=cgroupfs \
            --shutdown-timeout 2 -H "unix://$dir/socket" "$@"
    else
        set -- env CONTAINERS_CONF="$dir/containers.conf" CONTAINERS_REGISTRIES_CONF="$dir/registries.conf" \
            DOCKER_CONFIG="$dir/login" podman --runtime runc --cgroup-manager cgroupfs --events-backend file --root "$dir/data" \
            --runroot "$dir/exec" --tmpdir "$dir/tmp" --network-config-dir "$dir/networks" \
            system service --time 0 "unix://$dir/socket"
    fi
    # Containers would inherit the signals that this script ignores.
    env --default-signal "$@" >>engine.log 2>&1 </dev/null &
    engine=$!
}

while read -r verb flags; do
    case $verb in
    start) start $flags ;;
    stop) kill "$engine"; wait "$engine"; engine= ;;
    pause) kill -STOP "$engine" ;;
    resume) kill -CONT "$engine" ;;
    esac
    echo done
done

[ -z "$engine" ] || kill -CONT "$engine"
if [ -z "$engine" ]; then
    start --live-restore
    timeout 20 sh -c 'until docker -H "unix://$0/socket" ps; do sleep 0.2; done' "$dir" >&2
fi
timeout 60 sh -c 'docker -H "unix://$0/socket" ps -aq | xargs -r docker -H "unix://$0/socket" kill
    docker -H "unix://$0/socket" ps -aq | xargs -r docker -H "unix://$0/socket" rm -f' "$dir" >&2
# What is left in this mount namespace was started by this script.
for process in /proc/[0-9]*; do
    if [ "$process" != /proc/$$ ] && [ "$process/ns/mnt" -ef /proc/$$/ns/mnt ]; then
        kill -KILL "${process#/proc/}"
    fi
done
wait
rmdir /sys/fs/cgroup/"$group" /sys/fs/cgroup/*/"$group"
cut -d ' ' -f 2 /proc/$$/mounts | grep -F "$dir/" | sort -r | xargs -r umount -l
cd / && rm -rf "$dir"
