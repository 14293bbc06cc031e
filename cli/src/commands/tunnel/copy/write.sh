# Extracts a tar archive into the directory $1. No file is replaced until all have arrived.
cd "$1" || exit
stage=$(command -v mv >/dev/null && mktemp -d .palisade-cp.XXXXXX 2>/dev/null) || exec tar -xof -
trap 'chmod -R u+rwX "$stage" 2>/dev/null; rm -rf "$stage"' EXIT
trap 'exit 1' HUP PIPE TERM
(cd "$stage" && exec tar -xof -) || exit
merge() {
  for new in "$1"/* "$1"/.[!.]* "$1"/..?*; do
    [ -e "$new" ] || [ -L "$new" ] || continue
    old=.${new#"$stage"}
    if [ -L "$new" ] || [ ! -d "$new" ]; then
      mv -f "$new" "${old%/*}/"
    elif [ -d "$old" ]; then
      { [ -w "$new" ] || chmod u+w "$new"; } && merge "$new"
    elif [ -w "$new" ]; then
      mv -f "$new" "$old"
    else
      # Moving a directory needs permission to write to it.
      chmod u+w "$new" && mv -f "$new" "$old" && chmod u-w "$old"
    fi || exit
  done
}
merge "$stage"
