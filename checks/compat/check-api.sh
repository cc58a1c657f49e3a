#!/usr/bin/env bash
# Compares the public API of an SDK, read from standard input, with the listing of every release.
# Usage: check-api.sh LANGUAGE [RELEASES_DIRECTORY]
#
# A line is `SUBJECT | FACT`. Every released line must remain, and new lines are allowed. Facts that start with
# `requires` or `returns` are obligations of the calling program, so the rule is reversed: a released subject may lose
# them, but must not gain any.
set -euo pipefail

language=${1:?usage: check-api.sh LANGUAGE [RELEASES_DIRECTORY]}
releases=${2:-$(dirname "${BASH_SOURCE[0]}")/releases}
current=$(cat)

# Prints the incompatible differences between the listing in the file $1 and the one on standard input.
differences() {
    awk -F ' [|] ' '
        { is_obligation = ($2 ~ /^(requires|returns) /) }
        NR == FNR { released[$0]; subjects[$1]; if (!is_obligation) missing[$0]; next }
        { delete missing[$0] }
        is_obligation && ($1 in subjects) && !($0 in released) { print "    added:   " $0 }
        END { for (line in missing) print "    removed: " line }
    ' "$1" - | LC_ALL=C sort -b -k2
}

status=0
for listing in "$releases"/*/"api-$language.txt"; do
    if [[ ! -s $listing ]]; then
        echo "$listing is missing or empty" >&2
        exit 1
    fi
    found=$(differences "$listing" <<<"$current")
    if [[ -n $found ]]; then
        echo "the $language SDK breaks programs written for release $(basename "$(dirname "$listing")"):" >&2
        echo "$found" >&2
        status=1
    fi
done
exit "$status"
