#!/bin/sh
# The combiner and reducer of a Hadoop Streaming job: adds up the numbers of each key. Its input is sorted by key.
#
# jobrunner streaming -files examples/hadoop/status_bytes.awk,examples/hadoop/total.sh \
#     -input examples/data/access -mapper 'awk -f status_bytes.awk' -combiner total.sh -reducer total.sh
IFS=$(printf '\t')
read -r current total || exit 0
while read -r key number; do
    if [ "$key" = "$current" ]; then
        total=$((total + number))
    else
        printf '%s\t%s\n' "$current" "$total"
        current=$key total=$number
    fi
done
printf '%s\t%s\n' "$current" "$total"
