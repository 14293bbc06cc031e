# Completes palisade in bash. The program lists the candidates; without any, bash completes file names.
_palisade() {
    local program IFS=$' \t\n'
    local -a before=("${COMP_WORDS[@]:1:COMP_CWORD-1}")
    program=$(type -P "$1") || program=palisade
    COMPREPLY=($("$program" completion bash -- "${before[@]}" "$2" 2>/dev/null))
}
complete -o bashdefault -o default -F _palisade palisade
