#!/bin/sh
# Restart the pods of kubernetes.yaml one at a time, and only while every node is up (docs/how-to/install.md).
# Usage: restart-pods.sh [NAMESPACE]
set -eu

wait_s=600
namespace=$(kubectl get statefulset/kvnode ${1:+--namespace "$1"} --output 'jsonpath={.metadata.namespace}')

kube() { kubectl --namespace "$namespace" "$@"; }
uid() { kube get "pod/$1" --ignore-not-found --output 'jsonpath={.metadata.uid}'; }
settle() { kube exec "$1" -- kvnode status --wait "$wait_s"; }

replicas=$(kube get statefulset/kvnode --output 'jsonpath={.spec.replicas}')
for number in $(seq "$((replicas - 1))" -1 0); do
    pod=kvnode-$number
    settle "$pod"
    old=$(uid "$pod")
    # Unlike a delete, an eviction respects the disruption budget, so it fails while another pod is down or draining.
    printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$pod" |
        kube create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" --filename -
    # The old pod can stay ready while it terminates, so wait for its successor.
    waited_s=0
    until new=$(uid "$pod") && [ -n "$new" ] && [ "$new" != "$old" ]; do
        if [ "$waited_s" -ge "$wait_s" ]; then
            echo "$pod was not replaced within $wait_s s; see kubectl describe pod $pod" >&2
            exit 1
        fi
        sleep 2
        waited_s=$((waited_s + 2))
    done
    kube wait "pod/$pod" --for condition=Ready --timeout "${wait_s}s"
    sleep 10  # lets clients reconnect to this node before the next one stops
done
settle kvnode-0
