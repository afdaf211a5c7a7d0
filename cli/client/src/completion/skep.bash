# Completes skep commands in bash, including the names of services, nodes and other objects.
_skep() {
    local reply
    COMPREPLY=()
    # Exit code 1 means that the word can be the name of a file. Then bash completes file names.
    reply=$("${COMP_WORDS[0]/#\~/$HOME}" __complete -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null) || compopt -o default 2>/dev/null
    # The bash of macOS has no mapfile.
    IFS=$'\n' read -r -d '' -a COMPREPLY <<<"$reply"
    [[ ${COMPREPLY[0]-} == *= ]] && compopt -o nospace 2>/dev/null
    return 0
}
complete -F _skep skep
