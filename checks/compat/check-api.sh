#!/usr/bin/env bash
# Compares an interface, read from standard input, with its listing in the last release.
# Usage: check-api.sh INTERFACE [LISTING [CHANGELOG]]
#
# A line is `NAME | FACT`. Every released line must remain, and new lines are allowed. Facts that start with
# `requires` or `returns` are obligations of the calling program, so the rule is reversed: a released name may lose
# them, but must not gain any.
#
# A break is accepted if an upgrade step of the coming release has its name, in backticks, in its first sentence.
# The name of a broken item also stands for its members.
set -euo pipefail

here=$(dirname "${BASH_SOURCE[0]}")
interface=${1:?usage: check-api.sh INTERFACE [LISTING [CHANGELOG]]}
listing=${2:-$here/interfaces/api-$interface.txt}
changelog=${3:-$here/../../CHANGELOG.md}
version=$(<"$here/interfaces/version.txt")

# Prints the incompatible differences between the listing and standard input, as `removed: LINE` or `added: LINE`.
differences() {
    awk -F ' [|] ' '
        { is_obligation = ($2 ~ /^(requires|returns) /) }
        NR == FNR { released[$0]; names[$1]; if (!is_obligation) missing[$0]; next }
        { delete missing[$0] }
        is_obligation && ($1 in names) && !($0 in released) { print "added: " $0 }
        END { for (line in missing) print "removed: " line }
    ' "$listing" -
}

# Prints the names in the list items below "### Upgrade steps", down to the section of the last release.
named_breaks() {
    awk -v version="$version" '
        function end_step(    parts, count, i) {
            count = split(step, parts, "`")
            for (i = 1; i < count && parts[i] !~ /\. /; i += 2) print parts[i + 1]
            step = ""
        }
        /^(#| *$| *([-*]|[0-9]+\.) )/ { end_step() }
        $1 == "##" && $2 == version { has_release = 1; exit }
        /^###? / { in_steps = ($0 == "### Upgrade steps") }
        in_steps && (sub(/^ *([-*]|[0-9]+\.) /, "") || step != "") { sub(/^ +/, ""); step = step " " $0 }
        END { if (!has_release) { print FILENAME " has no section for " version > "/dev/stderr"; exit 1 } }
    ' "$changelog"
}

# Prints the differences on standard input that the names in $1 do not cover.
unnamed() {
    NAMES=$1 awk -F ' [|] ' '
        function is_covered(name,    parent) {
            for (parent in named) {
                if ((parent in broken) && index(name " ", parent) == 1 && substr(name " ", length(parent) + 1, 1) ~ /[[ .:(<$]/) return 1
            }
            return 0
        }
        BEGIN { split(ENVIRON["NAMES"], list, "\n"); for (i in list) named[list[i]] }
        { lines[NR] = $0; sub(/^[a-z]+: /, "", $1); broken[$1]; names[NR] = $1 }
        END { for (i = 1; i <= NR; i++) if (!is_covered(names[i])) print "    " lines[i] }
    '
}

if [[ ! -s $listing ]]; then
    echo "$listing is missing or empty" >&2
    exit 1
fi
names=$(named_breaks)
breaks=$(differences | unnamed "$names" | LC_ALL=C sort -b -k2)
if [[ -n $breaks ]]; then
    echo "the interface \"$interface\" breaks programs written for $version, and CHANGELOG.md has no upgrade step that names:" >&2
    echo "$breaks" >&2
    exit 1
fi
