# Completes palisade in fish. The program lists the candidates; without any, fish completes file names.
function __palisade_has_candidates
    set -l words (commandline --current-process --tokenize --cut-at-cursor)
    set -l word (commandline --current-token --cut-at-cursor)
    set -l program (command --search $words[1]; or command --search palisade)
    or return
    set -g __palisade_candidates ($program completion fish -- $words[2..] "$word" 2>/dev/null)
    set -q __palisade_candidates[1]
end
complete --command palisade --condition __palisade_has_candidates --no-files --arguments '$__palisade_candidates'
