------------------------------ MODULE Intents ------------------------------
(* Transactions over several keys (R53-R58 of the protocol  ).                *)
(*                                                                            *)
(* One key of a transaction, its decider, takes its change and the decision   *)
(* in one round.  The others, its followers, carry an intent from the check   *)
(* of their condition until the decision is known.                            *)
(*                                                                            *)
(* Modelled: keys as atomic registers (that a key's rounds are atomic is      *)
(* checked in Register.tla).  Messages never vanish: whatever was once sent   *)
(* may be carried out at any later moment, again and again; so every          *)
(* coordinator may pause for ever at any step, or come back.  Several runs of *)
(* one request, by one coordinator or by several at once, with equal run      *)
(* numbers too.  Anybody who meets an intent may ask the decider at any time. *)
(* What a window remembers may be dropped at any time; from then on nothing   *)
(* of that request runs at that key (R24: ballots rise).  Plain strong        *)
(* writers, an eventual write, a reader of a snapshot.                        *)
(*                                                                            *)
(* A value is the sequence of the writes that made it.  Invariants:           *)
(* Atomic (a transaction is in the logical value of all of its keys or of     *)
(* none), Once, Grow (no write that took effect is ever lost or overtaken),   *)
(* Told (who was told "not applied" is right for ever), Conditions, Snapshot. *)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS
  Scene,      \* which transactions: see Tx
  Runs,       \* runs of one request
  WKey,       \* key with a plain strong writer, or "-"
  EKey,       \* key with one eventual write, or "-"
  Lag,        \* TRUE: it may be made at a replica that does not know of an intent
  Snap,       \* TRUE: a reader of both keys
  Expiry,     \* TRUE: windows forget
  Mistake     \* "none", or one of those below

VARIABLES v, it, win, gone, fence, owes, started, held, known, refused, told, quit, wrote, ov, sn, dec, bad
vars == <<v, it, win, gone, fence, owes, started, held, known, refused, told, quit, wrote, ov, sn, dec, bad>>

\* decider, followers, keys that must still be as at the start, keys that are only checked
T(d, f, c, o) == [d |-> d, f |-> f, c |-> c, o |-> o]
Tx == CASE Scene = "one"   -> [a |-> T("k1", {"k2"}, {}, {})]
        [] Scene = "cond"  -> [a |-> T("k1", {"k2"}, {"k2"}, {}), b |-> T("k2", {"k1"}, {"k1"}, {})]
        [] Scene = "skew"  -> [a |-> T("k1", {"k2"}, {"k2"}, {"k2"}), b |-> T("k2", {"k1"}, {"k1"}, {"k1"})]
        [] Scene = "cross" -> [a |-> T("k1", {"k2"}, {}, {}), b |-> T("k2", {"k1"}, {}, {})]
        [] Scene = "same"  -> [a |-> T("k1", {"k2"}, {}, {}), b |-> T("k1", {"k2"}, {}, {})]
        [] Scene = "three" -> [a |-> T("k1", {"k2"}, {}, {}), b |-> T("k2", {"k1"}, {}, {}), c |-> T("k1", {"k2"}, {}, {})]
        [] Scene = "ring"  -> [a |-> T("k1", {"k2"}, {}, {}), b |-> T("k2", {"k3"}, {}, {}), c |-> T("k3", {"k1"}, {}, {})]
        [] Scene = "fan"   -> [a |-> T("k1", {"k2", "k3"}, {}, {}), b |-> T("k2", {"k3"}, {}, {})]
Ids == DOMAIN Tx
Keys == IF Scene \in {"fan", "ring"} THEN {"k1", "k2", "k3"} ELSE {"k1", "k2"}
KeysOf(t) == {Tx[t].d} \cup Tx[t].f
New(t, k, s) == IF k \in Tx[t].o THEN s ELSE Append(s, t)
None == [t |-> "-", r |-> 0, nv |-> <<>>]
NoE == [is |-> FALSE, b |-> <<>>, l |-> <<>>]
SnIdle == [ph |-> "idle", a |-> [k \in Keys |-> <<"?">>], n |-> {}, ok |-> TRUE]
In(x, s) == \E i \in DOMAIN s : s[i] = x
Prefix(p, s) == Len(p) <= Len(s) /\ SubSeq(s, 1, Len(p)) = p

Init ==
  /\ v = [k \in Keys |-> <<>>]
  /\ it = [k \in Keys |-> None]              \* the intent in the key's record
  /\ win = [k \in Keys |-> {}]               \* requests that the key's window knows as applied
  /\ gone = [k \in Keys |-> {}]              \* requests too old for the key, or answered
  /\ fence = [t \in Ids |-> 0]               \* at the decider: runs up to this one cannot decide any more
  /\ owes = [t \in Ids |-> FALSE]            \* at the decider: followers may still have to be finished
  /\ started = [t \in Ids |-> {}]            \* runs under way; a later attempt's runs are higher than all of an earlier one
  /\ held = [t \in Ids |-> [r \in 1..Runs |-> {}]]   \* followers that said "the intent is here"
  /\ known = [t \in Ids |-> FALSE]           \* somebody has learnt: committed
  /\ refused = [t \in Ids |-> 0]             \* somebody has learnt: runs up to this one are refused
  /\ told = [t \in Ids |-> "?"]
  /\ quit = [t \in Ids |-> 0]
  /\ wrote = FALSE
  /\ ov = NoE
  /\ sn = SnIdle
  /\ dec = [t \in Ids |-> FALSE]             \* ghost: decided
  /\ bad = FALSE                             \* ghost: decided although a condition did not hold

\* The logical value: what a linearizable reader must see
L(k) == IF it[k].t # "-" /\ dec[it[k].t] THEN it[k].nv ELSE v[k]
\* R15: an eventual write counts if it had seen exactly what stands there
Base(k) == IF k = EKey /\ ov.is /\ ov.b = v[k] THEN Append(v[k], "e") ELSE v[k]
Free(k) == it[k].t = "-"

\* ---- a run of a coordinator
Start(t, r) ==
  /\ r \notin started[t]
  /\ told[t] = "?" \/ r <= fence[t]        \* an earlier attempt's coordinator that knows of nothing
  /\ started' = [started EXCEPT ![t] = @ \cup {r}]
  /\ UNCHANGED <<quit, v, it, win, gone, fence, owes, held, known, refused, told, wrote, ov, sn, dec, bad>>

Holds(t, r, k) == held' = [held EXCEPT ![t][r] = @ \cup {k}]
Intend(t, r, k) ==
  /\ r \in started[t] /\ k \in Tx[t].f
  /\ \/ t \in win[k] /\ Holds(t, r, k) /\ UNCHANGED <<v, it>>
     \/ /\ t \notin win[k] /\ it[k].t = t
        /\ it' = [it EXCEPT ![k].r = IF Mistake = "noraise" \/ @ > r THEN @ ELSE r]
        /\ Holds(t, r, k) /\ UNCHANGED v
     \/ /\ t \notin win[k] /\ t \notin gone[k] /\ Free(k)
        /\ (k \in Tx[t].c => Base(k) = <<>>)
        /\ v' = [v EXCEPT ![k] = Base(k)]
        /\ it' = IF Mistake = "unlocked" /\ k \in Tx[t].o THEN it
                  ELSE [it EXCEPT ![k] = [t |-> t, r |-> r, nv |-> New(t, k, Base(k))]]
        /\ Holds(t, r, k)
  /\ UNCHANGED <<quit, win, gone, fence, owes, started, known, refused, told, wrote, ov, sn, dec, bad>>

Decide(t, r) == LET d == Tx[t].d IN
  /\ r \in started[t] /\ ~(told[t] = "no" /\ r = quit[t])
  /\ held[t][r] = Tx[t].f \/ Mistake = "partial"
  /\ \/ /\ t \in win[d] \/ owes[t]
        /\ known' = [known EXCEPT ![t] = TRUE]
        /\ UNCHANGED <<v, win, owes, dec, bad>>
     \/ /\ t \notin win[d] /\ ~owes[t] /\ t \notin gone[d] /\ fence[t] < r /\ Free(d)
        /\ (d \in Tx[t].c => Base(d) = <<>>)
        /\ v' = [v EXCEPT ![d] = Append(Base(d), t)]
        /\ bad' = (bad \/ \E k \in Tx[t].c : L(k) # <<>>)
        /\ win' = [win EXCEPT ![d] = @ \cup {t}]
        /\ owes' = [owes EXCEPT ![t] = TRUE]
        /\ dec' = [dec EXCEPT ![t] = TRUE]
        /\ known' = [known EXCEPT ![t] = TRUE]
  /\ UNCHANGED <<quit, it, gone, fence, started, held, refused, told, wrote, ov, sn>>

\* ---- whoever meets an intent, or gives a run up: what became of it?  If nothing, that run never decides
Ask(t, r) == LET d == Tx[t].d IN
  /\ r \in started[t]
  /\ CASE t \in win[d] \/ (owes[t] /\ Mistake # "askwindow") ->
            known' = [known EXCEPT ![t] = TRUE] /\ UNCHANGED <<fence, refused>>
       [] OTHER ->
            /\ fence' = IF t \in gone[d] \/ fence[t] >= r \/ Mistake = "unfenced" THEN fence ELSE [fence EXCEPT ![t] = r]
            /\ refused' = [refused EXCEPT ![t] = IF @ > r THEN @ ELSE r]
            /\ UNCHANGED known
  /\ UNCHANGED <<quit, v, it, win, gone, owes, started, held, told, wrote, ov, sn, dec, bad>>

Finish(t, k) ==
  /\ it[k].t = t
  /\ \/ /\ known[t]
        /\ v' = [v EXCEPT ![k] = it[k].nv]
        /\ win' = [win EXCEPT ![k] = IF Mistake = "notrace" THEN @ ELSE @ \cup {t}]
     \/ /\ refused[t] >= (IF Mistake = "anyrun" /\ refused[t] > 0 THEN 0 ELSE it[k].r)
        /\ UNCHANGED <<v, win>>
  /\ it' = [it EXCEPT ![k] = None]
  /\ UNCHANGED <<quit, gone, fence, owes, started, held, known, refused, told, wrote, ov, sn, dec, bad>>

Forget(t) ==
  /\ owes[t]
  /\ Mistake = "forget" \/ \A k \in Tx[t].f : t \in win[k] \cup gone[k] /\ it[k].t # t
  /\ owes' = [owes EXCEPT ![t] = FALSE]
  /\ UNCHANGED <<quit, v, it, win, gone, fence, started, held, known, refused, told, wrote, ov, sn, dec, bad>>

\* ---- the client learns that nothing was applied: all runs up to its latest are fenced.  A first attempt's only run
\* may say so at once, if it has not asked for the decision and never will
Tell(t) ==
  /\ told[t] = "?" /\ started[t] # {} /\ ~dec[t]
  /\ \/ (\A r \in started[t] : r <= fence[t]) /\ UNCHANGED quit
     \/ t \in gone[Tx[t].d] /\ UNCHANGED quit
     \/ started[t] = {1} /\ quit' = [quit EXCEPT ![t] = 1]
     \/ Mistake = "early" /\ \E r \in started[t] : quit' = [quit EXCEPT ![t] = r]
     \/ Mistake = "flat" /\ fence[t] > 0 /\ UNCHANGED quit
  /\ told' = [told EXCEPT ![t] = "no"]
  /\ UNCHANGED <<v, it, win, gone, fence, owes, started, held, known, refused, wrote, ov, sn, dec, bad>>

\* ---- windows forget; from then on the request is too old for the key, or known to be answered
Expire(t, k) ==
  /\ Expiry /\ k \in KeysOf(t) /\ t \notin gone[k]
  /\ win' = [win EXCEPT ![k] = @ \ {t}]
  /\ gone' = IF Mistake = "revive" THEN gone ELSE [gone EXCEPT ![k] = @ \cup {t}]
  /\ Mistake = "revive" => t \in win[k]
  /\ UNCHANGED <<quit, v, it, fence, owes, started, held, known, refused, told, wrote, ov, sn, dec, bad>>

\* ---- others
Write ==
  /\ WKey # "-" /\ ~wrote
  /\ Free(WKey) \/ Mistake = "overwrite"
  /\ v' = [v EXCEPT ![WKey] = Append(Base(WKey), "w")]
  /\ it' = [it EXCEPT ![WKey] = None]
  /\ wrote' = TRUE
  /\ UNCHANGED <<quit, win, gone, fence, owes, started, held, known, refused, told, ov, sn, dec, bad>>
Eventual ==
  /\ EKey # "-" /\ ~ov.is
  /\ Free(EKey) \/ Lag \/ Mistake = "blind"
  /\ ov' = [is |-> TRUE, b |-> v[EKey], l |-> L(EKey)]
  /\ UNCHANGED <<quit, v, it, win, gone, fence, owes, started, held, known, refused, told, wrote, sn, dec, bad>>
\* R35: what is removed is a tombstone with an empty window: there is nothing here to forget
Purge(k) ==
  /\ Mistake = "purge"
  /\ it' = [it EXCEPT ![k] = None]
  /\ win' = [win EXCEPT ![k] = {}]
  /\ owes' = [t \in Ids |-> owes[t] /\ Tx[t].d # k]
  /\ fence' = [t \in Ids |-> IF Tx[t].d = k THEN 0 ELSE fence[t]]
  /\ UNCHANGED <<quit, v, gone, started, held, known, refused, told, wrote, ov, sn, dec, bad>>
\* an identity round, as the resolver or a strong read runs it: folds, and keeps what else is there
Identity(k) ==
  /\ Base(k) # v[k]
  /\ Free(k) \/ Mistake = "fold"
  /\ v' = [v EXCEPT ![k] = Base(k)]
  /\ UNCHANGED <<quit, it, win, gone, fence, owes, started, held, known, refused, told, wrote, ov, sn, dec, bad>>

\* ---- a snapshot: read all keys, read them again, and take it if nothing has changed
Read(k) ==
  /\ Snap /\ sn.ph \in {"idle", "again"} /\ k \notin sn.n
  /\ Base(k) = v[k]
  /\ (IF Free(k) \/ Mistake = "through" THEN TRUE ELSE k \in Tx[it[k].t].o)   \* a key that is only checked can be read
  /\ LET a == IF sn.ph = "idle" THEN [sn.a EXCEPT ![k] = v[k]] ELSE sn.a
         n == sn.n \cup {k}  all == n = Keys IN
     sn' = IF sn.ph = "idle"
           THEN [ph |-> IF ~all THEN "idle" ELSE IF Mistake = "once" THEN "done" ELSE "again",
                 a |-> a, n |-> IF all THEN {} ELSE n,
                 ok |-> ~all \/ \A j \in Keys : L(j) = a[j]]
           ELSE IF v[k] # sn.a[k] THEN [SnIdle EXCEPT !.ph = "lost"]
           ELSE [sn EXCEPT !.ph = IF all THEN "done" ELSE "again", !.n = IF all THEN {} ELSE n]
  /\ UNCHANGED <<quit, v, it, win, gone, fence, owes, started, held, known, refused, told, wrote, ov, dec, bad>>

Next ==
  \/ \E t \in Ids :
       \/ Forget(t) \/ Tell(t)
       \/ \E r \in 1..Runs : Start(t, r) \/ Decide(t, r) \/ Ask(t, r) \/ (\E k \in Keys : Intend(t, r, k))
       \/ \E k \in Keys : Finish(t, k) \/ Expire(t, k)
  \/ Write
  \/ Eventual
  \/ \E k \in Keys : Identity(k) \/ Read(k) \/ Purge(k)
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
Atomic == \A t \in Ids : \A k \in KeysOf(t) \ Tx[t].o : In(t, L(k)) <=> dec[t]
Once == \A k \in Keys : \A i, j \in DOMAIN L(k) : L(k)[i] = L(k)[j] => i = j
Told == \A t \in Ids : told[t] = "no" => ~dec[t]
Conditions == ~bad
Snapshot == sn.ph = "done" => sn.ok
Based == Lag \/ ov.b = ov.l     \* no eventual write is lost to a transaction that was over before it began
Grow == [][\A k \in Keys : Prefix(L(k), L(k)')]_vars
=============================================================================
