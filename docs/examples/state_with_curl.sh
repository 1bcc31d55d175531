#!/usr/bin/env bash
# Dapr's state API with curl: save, get, delete, compare-and-swap and create-if-absent.
# Start a cluster with `kvnode up`, then run this.
set -euo pipefail
state="${DAPR_HTTP_ENDPOINT:-http://127.0.0.1:3500}/v1.0/state/statestore"
writers=3 rounds=3

status() { # Prints 204, or 409 for an ETag mismatch, and fails for any other status
    local code
    code="$(curl --silent --output /dev/null --write-out '%{http_code}' "$@")"
    case "$code" in
    204 | 409) echo "$code" ;;
    *) echo "unexpected status $code" >&2 && return 1 ;;
    esac
}

# Save, get and delete
curl --silent --fail "$state" --json '[{"key": "order-4", "value": {"item": "tea"}}]'
order="$(curl --silent --fail "$state/order-4")" # inside an `echo`, a failure would be ignored
echo "order-4 is $order"
curl --silent --fail --request DELETE "$state/order-4"
gone="$(status "$state/order-4")"
echo "after the delete the status is $gone" # 204: the key does not exist

# Increment a shared counter with compare-and-swap: write with the ETag that was read, and retry on a mismatch
add_one() {
    local response count etag code
    while true; do
        response="$(curl --silent --fail --include "$state/tally" | tr -d '\r')"
        etag="$(sed -n 's/^etag: //p' <<<"$response")"
        count="$(tail -n 1 <<<"$response")" # the body, which is empty for a missing key
        [ -n "$etag" ] || count=0
        code="$(status "$state" --json "[{\"key\": \"tally\", \"value\": $((count + 1)), \"etag\": \"$etag\",
            \"options\": {\"concurrency\": \"first-write\"}}]")" # with an empty etag, first-write creates the key
        [ "$code" = 409 ] || return 0
        sleep "0.0$((RANDOM % 9))" # another writer got there first
    done
}
curl --silent --fail --request DELETE "$state/tally"
jobs=()
for ((writer = 0; writer < writers; writer++)); do
    (for ((round = 0; round < rounds; round++)); do add_one; done) &
    jobs+=($!)
done
for job in "${jobs[@]}"; do wait "$job"; done
tally="$(curl --silent --fail "$state/tally")"
echo "$writers writers added $rounds each: tally is $tally"
[ "$tally" -eq $((writers * rounds)) ]

# Create a key only if it does not exist
curl --silent --fail --request DELETE "$state/keeper"
create='[{"key": "keeper", "value": "ada", "options": {"concurrency": "first-write"}}]'
first="$(status "$state" --json "$create")"
second="$(status "$state" --json "$create")"
echo "the first create returned $first and the second $second"
[ "$first $second" = "204 409" ]
