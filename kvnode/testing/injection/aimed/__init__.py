"""Gives one fault to one chosen call. This part of `kvnode chaos --sweep` runs inside the program and the gateway.

When a client connects, each method of its stores is replaced three times. Suppose that the run's fault is the lost
reply of `kv.incr("orders")` in line 10. The call goes inwards through these layers, and the error comes back out:

1. `aimed.injector.SweepInjector` notes what only a sweep needs to know about the call. On the way out, it writes to
   the run's `trace` that the error has reached the program.
2. `injection.injector.Injector` finds the call's site and its possible faults. It asks `aimed_faults`, which traces the
   call and answers "lost reply". A `Disturbance` then makes the call, discards the result, and raises `OutcomeUnknown`.
3. `history.recording.observer.CallObserver` records what really happens, which is a successful `incr`.

Random faults use only the layers 2 and 3, and a plain history only layer 3. The layers cannot pass arguments to each
other, because each has the method's own signature. A blocking call may also move to the client's thread, whose stack
lacks the program. So four context variables go with the call:

| Variable | Set by | Holds | Read by |
|---|---|---|---|
| `aimed_faults.details` | Layer 1 | The key, its stale value and its expiry | `aimed_faults`, the disturbance |
| `handling.inherited` | Layer 1 | Whether the caller is cleaning up, and in which thread | `aimed_faults`, `handling` |
| `injector._program_call` | Layer 2 | The program's call, whose inner calls get no fault of their own | Layer 2 |
| `callers.inherited` | Layer 2 | The program's line and thread | All layers |

If a call moves to another thread before it reaches layer 1, `handling.copy_context` sets the two named `inherited`.

`key_states` knows what a read may miss and which keys can expire, and `dapr_locks` which lock a write through the
gateway may lose. `runners` recognizes test runners, and `handling` follows the error through the program. Decision 0021
lists what a sweep does not attempt.
"""
