#!/bin/sh
# Restart the pods of a cluster one at a time, and only while every node is up (docs/how-to/deploy-on-kubernetes.md).
# Usage: restart-pods.sh [NAMESPACE [NAME]], where NAME is that of the Helm release, and "kvnode" by default
set -eu

wait_s=600
name=${2:-kvnode}
namespace=$(kubectl get "statefulset/$name" ${1:+--namespace "$1"} --output 'jsonpath={.metadata.namespace}')

kube() { kubectl --namespace "$namespace" "$@"; }
uid() { kube get "pod/$1" --ignore-not-found --output 'jsonpath={.metadata.uid}'; }
settle() { kube exec "$1" -- kvnode status --wait "$wait_s"; }

replicas=$(kube get "statefulset/$name" --output 'jsonpath={.spec.replicas}')
for number in $(seq "$((replicas - 1))" -1 0); do
    pod=$name-$number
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
settle "$name-0"
