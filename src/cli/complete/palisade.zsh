#compdef palisade
# Completes palisade in zsh. The program lists the candidates; without any, zsh completes file names.
_palisade() {
    local program
    local -a candidates
    program=$(whence -p -- "$words[1]") || program=palisade
    candidates=(${(f)"$("$program" completion zsh -- "${(@)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null)"})
    if (( $#candidates )); then
        _describe palisade candidates
    else
        compset -P '--[^=]#='
        _files
    fi
}

# A file in $fpath is itself the function, and runs at the first Tab.
if [[ $funcstack[1] == _palisade ]]; then
    _palisade "$@"
else
    compdef _palisade palisade
fi
