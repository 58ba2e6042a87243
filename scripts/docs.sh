#!/usr/bin/env bash
# Builds the manual into a site in target/site. The pages keep their paths, so that the same links work there and on a code host.
# testbed/tidy/tests/tidy/manual.rs checks the links.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
cd "$(dirname "$0")/.."
# shellcheck disable=SC1091
. .cache/env

site=$PWD/target/site
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

# Prints a chapter for each row of a directory's index, and a part for each of its sections.
chapters() {
    local directory=$1 indent=$2
    local row='^\| \[([^]]+)\]\(([^)]+)\) \| (.*) \|$'
    local line title page

    while IFS= read -r line; do
        if [[ -z $indent && $line = '## '* ]]; then
            printf '\n%s\n\n' "${line#\#}"
        elif [[ $line =~ $row ]]; then
            title=${BASH_REMATCH[1]}
            page=$(realpath --relative-to=. "$directory/${BASH_REMATCH[2]}")
            # A decision's link is only its number.
            if [ "$directory" = docs/decisions ]; then title=${BASH_REMATCH[3]}; fi

            echo "$indent- [$title]($page)"
            if [[ $page = */README.md ]]; then chapters "${page%/*}" "$indent  "; fi
        fi
    done <"$directory/README.md"
}

# Prints the files other than pages that a page links to, such as examples and screenshots.
linked_files() {
    local page link
    grep -RoE --include='*.md' '\]\([^):#]+\)' ./*.md docs | grep -v '\.md)$' | while IFS=: read -r page link; do
        realpath --relative-to=. "${page%/*}/${link:2:-1}"
    done
}

mkdir "$stage/src"
cp -r ./*.md docs "$stage/src"
linked_files | sort -u | xargs cp --parents --target-directory "$stage/src"

{
    printf '%s\n' '[skein](README.md)' '[日本語](README.ja.md)' '[Contents](docs/README.md)'
    chapters docs ""
} >"$stage/src/SUMMARY.md"

mv "$stage/src/docs/book.toml" "$stage"

mdbook build "$stage" --dest-dir "$site"
echo "docs: open $site/index.html"
