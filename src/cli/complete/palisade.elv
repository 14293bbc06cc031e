# Completes palisade in Elvish. The program lists the candidates; without any, Elvish completes file names.
set edit:completion:arg-completer[palisade] = {|program @words|
    var candidates = [(e:palisade completion elvish -- $@words 2>/dev/null)]
    if (== (count $candidates) 0) {
        edit:complete-filename $words[-1]
    } else {
        all $candidates
    }
}
