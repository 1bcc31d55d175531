#!/bin/sh
# Run `kvnode apply` once every pod runs, but only if the cluster file has their real zones
# (docs/how-to/deploy-on-kubernetes.md). Otherwise print the right line for values.yaml, and exit with code 4.
# Usage: apply-ring.sh [NAMESPACE [NAME]], where NAME is that of the Helm release, and "kvnode" by default
set -eu

wait_s=600
name=${2:-kvnode}
namespace=$(kubectl get "statefulset/$name" ${1:+--namespace "$1"} --output 'jsonpath={.metadata.namespace}')

kube() { kubectl --namespace "$namespace" "$@"; }
inside() { kube exec "$name-0" -- "$@"; }
is_known() { inside kvnode ring --json | grep -F "\"$1\"" > /dev/null; } # as a member, or as waiting to join
is_scheduled() { machine=$(kube get "pod/$1" --output 'jsonpath={.spec.nodeName}') && [ -n "$machine" ]; }
has_file() { [ "$(inside cat cluster.toml)" = "$file" ]; }

await() { # Takes a description, and then a command that is repeated until it succeeds.
    what=$1
    shift
    "$@" && return
    echo "waiting until $what" >&2
    deadline_s=$(($(date +%s) + wait_s))
    until sleep 2 && "$@"; do
        if [ "$(date +%s)" -ge "$deadline_s" ]; then
            echo "gave up after $wait_s s; see kubectl describe pod, and kubectl logs" >&2
            exit 1
        fi
    done
}

# The image's Python runs this. It reads the cluster file, and its arguments are each pod's name, machine and zone.
compare='
import json, sys, tomllib

pods, machines, labels = (sys.argv[first::3] for first in (1, 2, 3))
in_file = {node["id"]: node.get("zone", "") for node in tomllib.load(sys.stdin.buffer)["nodes"]}
declared = [in_file.get(pod, "") for pod in pods]
real = [label or machine for label, machine in zip(labels, machines)]
# Within one zone, pods that share a machine need the machines as zones, or they could hold the same key.
wanted = machines if len(set(real)) == 1 < len(set(machines)) < len(pods) else real
has_same_groups = len(set(declared)) == len(set(wanted)) == len(set(zip(declared, wanted)))
spreads_over_machines = declared == machines and len(set(real)) == 1
if any(declared) and not has_same_groups and not spreads_over_machines:
    print("rejected: the zones in the cluster file do not match where the pods run.", file=sys.stderr)
    for row in zip(pods, declared, real, machines):
        print("  {} is declared in zone {}, but runs in zone {}, on machine {}".format(*row), file=sys.stderr)
    print("Put this line into your values, upgrade the release, and run this script again:", file=sys.stderr)
    print("zones:", json.dumps(wanted))
'

replicas=$(kube get "statefulset/$name" --output 'jsonpath={.spec.replicas}')
set --
for number in $(seq 0 "$((replicas - 1))"); do
    pod=$name-$number
    await "$pod has a machine" is_scheduled "$pod"
    # This precedes a rejection, because the upgrade that corrects the zones needs the new nodes for its plan.
    await "$pod asks to join; if it has left, lower nodes, or delete it and its claim" is_known "$pod"
    zone=$(kube get "node/$machine" --output 'jsonpath={.metadata.labels.topology\.kubernetes\.io/zone}')
    set -- "$@" "$pod" "$machine" "$zone"
done

file=$(kube get "configmap/$name" --output 'jsonpath={.data.cluster\.toml}')
correction=$(printf '%s\n' "$file" | kube exec --stdin "$name-0" -- python -c "$compare" "$@")
if [ -n "$correction" ]; then
    echo "$correction"
    exit 4
fi
await "the cluster file reaches $name-0, usually within two minutes" has_file
inside kvnode apply --yes --unchanged-ok || exit 1 # its own code 4 would be mistaken for wrong zones
