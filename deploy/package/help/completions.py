"""Completions of commands, flags and their values. Where nothing else is known, the shells offer files."""

from shlex import quote

from commands import Command

BASH = """
_stela() {
    local command=stela word= words line=${COMP_LINE:0:COMP_POINT}
    local current=${line##*[ =]}
    IFS=' =' read -ra words <<<"${line%"$current"}"
    for word in "${words[@]:1}"; do
        [[ -z $(_stela_after "$command $word") || $word = -* ]] || command+=" $word"
    done
    local choices=$(_stela_after "$command")
    [[ "$choices " != *" $word= "* ]] || choices=$(_stela_after "$command $word=")
    [[ $current = -* ]] || choices=${choices%% --*}
    mapfile -t COMPREPLY < <(compgen -W "$choices" -- "$current")
    [[ ${COMPREPLY[0]-} != *= ]] || compopt -o nospace 2>/dev/null || true
}
complete -o default -F _stela stela
"""


def bash(commands: list[Command]) -> str:
    """Return the file for bash."""
    after = {}
    for command in commands:
        name = " ".join(command.words)
        after[name] = [item.term for item in command.commands] + [item.flag for item in command.flags]
        after |= {f"{name} {item.flag}": item.values for item in command.flags if item.values}
    cases = [f"    {quote(name)}) echo {quote(' ' + ' '.join(words))} ;;" for name, words in after.items()]
    return "\n".join(["_stela_after() {", "    case $1 in", *cases, "    esac", "}", BASH])


def zsh(commands: list[Command]) -> str:
    """Return the file for zsh."""
    lines = ["#compdef stela"]
    for command in commands:
        name = "_run_" + "_".join(command.words)
        specs = []
        for item in command.flags:
            text = item.text.replace("\\", "\\\\").replace("[", "(").replace("]", ")")
            values = f"({' '.join(item.values)})" if item.values else "_files"
            specs.append(f"*{item.flag}[{text}]" + (f":value:{values}" if item.flag.endswith("=") else ""))
        below = " ".join(item.term for item in command.commands)
        specs += [f"1:command:({below})", "*::argument:->below"] if below else ["*:file:_files"]
        lines += [
            f"{name}() {{",
            "    local context state state_descr line; local -A opt_args",
            f"    _arguments {' '.join(map(quote, specs))} && return",
            f"    [[ $state = below && -n $functions[{name}_$line[1]] ]] && {name}_$line[1]",
            "}",
        ]
    return "\n".join([*lines, "_run_stela", ""])
