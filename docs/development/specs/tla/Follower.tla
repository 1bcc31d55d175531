------------------------------ MODULE Follower ------------------------------
(* One follower of a transaction at the level of its three replicas: what an  *)
(* intent in the record does to rounds, fast reads (R20), answers on evidence *)
(* (R17) and eventual writes (R7, R15).  the protocol  , R54, R55.            *)
(*                                                                            *)
(* i installs the intent of t; once that is chosen, t may be decided and      *)
(* answered; f and g finish it (its coordinator, and somebody who met it).    *)
(* x is a plain change, r a strong read, e an eventual write at any replica.  *)
(* The new value's version is that of the round of i, though the round of f   *)
(* makes it the value: that the order of versions still holds is checked here.*)
(* Ballots are fixed in OpTable; messages are lost, late or repeated at will. *)
EXTENDS Integers, Sequences, FiniteSets, TLC
CONSTANTS Acc, Scenario, Mistake
VARIABLES A, O, sent, acked, ev, decided, done, bad
vars == <<A, O, sent, acked, ev, decided, done, bad>>
Q == 2
Op(k, b) == [k |-> k, b |-> b]
OpTable ==
  CASE Scenario = "read"  -> [i |-> Op("int", <<1>>), f |-> Op("fin", <<2>>), r |-> Op("read", <<3>>), s |-> Op("read", <<4>>)]
    [] Scenario = "read1" -> [i |-> Op("int", <<1>>), f |-> Op("fin", <<2>>), r |-> Op("read", <<3>>)]
    [] Scenario = "two1"  -> [i |-> Op("int", <<1>>), f |-> Op("fin", <<2>>), g |-> Op("fin", <<3>>)]
    [] Scenario = "two"   -> [i |-> Op("int", <<1>>), f |-> Op("fin", <<2>>), g |-> Op("fin", <<3>>), r |-> Op("read", <<4>>)]
    [] Scenario = "write" -> [i |-> Op("int", <<2>>), f |-> Op("fin", <<4>>), x |-> Op("app", <<1, 3, 5>>)]
    [] Scenario = "over"  -> [i |-> Op("int", <<1>>), f |-> Op("fin", <<3>>), x |-> Op("app", <<2, 4>>)]
EOn == Scenario = "over"
Ops == DOMAIN OpTable
Balls == UNION {{OpTable[p].b[j] : j \in DOMAIN OpTable[p].b} : p \in Ops}
Sym == Permutations(Acc)
Max(S) == CHOOSE m \in S : \A n \in S : n <= m
Prefix(s, t) == Len(s) <= Len(t) /\ SubSeq(t, 1, Len(s)) = s
Ids(h) == {h[j] : j \in DOMAIN h}
\* h: the changes that made the value; sb, st: its version; it: 0, or the sballot that the intent's value will have
Nil == [h |-> <<>>, sb |-> 0, st |-> 0, it |-> 0]
NoE == [on |-> FALSE, sb |-> 0, st |-> 0, seen |-> {}]
Init ==
  /\ A = [a \in Acc |-> [pr |-> 0, ab |-> 0, ar |-> Nil, cb |-> 0, cr |-> Nil, ov |-> FALSE]]
  /\ O = [p \in Ops |-> [ph |-> "idle", n |-> 1, reps |-> {}, res |-> <<>>, inv |-> <<>>]]
  /\ sent = [b \in Balls |-> Nil] /\ acked = [b \in Balls |-> {}]
  /\ ev = NoE /\ decided = FALSE /\ done = <<>> /\ bad = FALSE

P(s) == Max({s.pr, s.ab, s.cb})
Chosen(b) == Cardinality(acked[b]) >= Q
Bal(p) == OpTable[p].b[O[p].n]
Reply(a) == [a |-> a, ab |-> A[a].ab, ar |-> A[a].ar, cb |-> A[a].cb, cr |-> A[a].cr, ov |-> A[a].ov]
TopB(R) == Max({IF r.ab > r.cb THEN r.ab ELSE r.cb : r \in R})
Top(R) == LET m == TopB(R) IN IF m = 0 THEN Nil
          ELSE LET r == CHOOSE q \in R : q.ab = m \/ q.cb = m IN IF r.ab = m THEN r.ar ELSE r.cr
Live(rec) == ev.sb = rec.sb /\ ev.st > rec.st
Keep(rec) == Live(rec) \/ ev.sb > rec.sb
HasE(R) == \E r \in R : r.ov
Stale(R) == HasE(R) /\ ~Live(Top(R)) /\ ev.sb > Top(R).sb
Fold(rec, R) == IF HasE(R) /\ Live(rec) THEN [rec EXCEPT !.h = Append(@, "e"), !.st = ev.st] ELSE rec
Longer(h) == IF Len(h) > Len(done) THEN h ELSE done
ChosenIds == UNION {Ids(sent[b].h) : b \in {z \in Balls : Chosen(z)}}
Invoke(p) == IF O[p].ph = "idle" THEN done ELSE O[p].inv
Set(p, ph, reps, res) == O' = [O EXCEPT ![p].ph = ph, ![p].reps = reps, ![p].res = res, ![p].inv = Invoke(p)]

\* R55, seen from here: once the intent is chosen the transaction may be decided elsewhere, and its client answered
Decide ==
  /\ ~decided /\ O["i"].ph = "done"
  /\ decided' = TRUE /\ done' = Longer(O["i"].res)
  /\ UNCHANGED <<A, O, sent, acked, ev, bad>>

Prepare(p, a) ==
  LET b == Bal(p)  k == OpTable[p].k  o == O[p] IN
  /\ o.ph = "prep" \/ (o.ph = "idle" /\ k # "read" /\ (k = "fin" => decided))
  /\ \A r \in o.reps : r.a # a
  /\ b > P(A[a])
  /\ A' = [A EXCEPT ![a].pr = b]
  /\ LET R == o.reps \cup {Reply(a)}  top == Top(R)  m == TopB(R)
         held == top.it # 0
         base == IF held /\ Mistake # "fold" THEN top ELSE Fold(top, R)
         evid == \/ m = 0
                 \/ Cardinality({r \in R : r.ab = m \/ r.cb = m}) >= Q
                 \/ \E r \in R : r.cb = m
     IN
     IF Cardinality(R) < Q THEN Set(p, "prep", R, <<>>) /\ UNCHANGED <<sent, done, bad>>
     ELSE IF Stale(R) THEN Set(p, "dead", {}, <<>>) /\ UNCHANGED <<sent, done, bad>>
     ELSE
       /\ bad' = (bad \/ (base.h # top.h /\ ~((Ids(top.h) \cap ChosenIds) \subseteq ev.seen)))
       /\ CASE k = "int" ->                                       \* R54
                 /\ sent' = [sent EXCEPT ![b] = IF held \/ "t" \in Ids(base.h) THEN base ELSE [base EXCEPT !.it = b]]
                 /\ Set(p, "acc", {}, Append(base.h, "t")) /\ UNCHANGED done
            [] k = "fin" /\ held ->                               \* R55
                 /\ sent' = [sent EXCEPT ![b] = [h |-> Append(base.h, "t"), sb |-> IF Mistake = "late" THEN b ELSE top.it, st |-> 0, it |-> 0]]
                 /\ Set(p, "acc", {}, <<>>) /\ UNCHANGED done
            [] k = "fin" /\ ~held ->                              \* nothing to do: on evidence only
                 IF (evid /\ base = top) \/ Mistake = "hearsay"
                 THEN Set(p, "done", {}, <<>>) /\ UNCHANGED <<sent, done>>
                 ELSE sent' = [sent EXCEPT ![b] = base] /\ Set(p, "acc", {}, <<>>) /\ UNCHANGED done
            [] k \in {"app", "read"} /\ held ->                   \* R54: it waits
                 Set(p, "dead", {}, <<>>) /\ UNCHANGED <<sent, done>>
            [] k = "app" /\ ~held ->
                 LET new == IF p \in Ids(base.h) THEN base ELSE [h |-> Append(base.h, p), sb |-> b, st |-> 0, it |-> 0] IN
                 /\ sent' = [sent EXCEPT ![b] = new]
                 /\ Set(p, "acc", {}, SubSeq(new.h, 1, CHOOSE j \in DOMAIN new.h : new.h[j] = p)) /\ UNCHANGED done
            [] k = "read" /\ ~held ->
                 sent' = [sent EXCEPT ![b] = base] /\ Set(p, "acc", {}, base.h) /\ UNCHANGED done
  /\ UNCHANGED <<acked, ev, decided>>

Accept(b, a) ==
  /\ sent[b] # Nil /\ a \notin acked[b] /\ b >= P(A[a])
  /\ A' = [A EXCEPT ![a].pr = b, ![a].ab = IF b > A[a].cb THEN b ELSE @, ![a].ar = IF b > A[a].cb THEN sent[b] ELSE @]
  /\ acked' = [acked EXCEPT ![b] = @ \cup {a}]
  /\ LET W == {p \in Ops : O[p].ph = "acc" /\ Bal(p) = b} IN
     IF W # {} /\ Cardinality(acked[b]) + 1 >= Q
     THEN LET p == CHOOSE q \in W : TRUE IN
          /\ O' = [O EXCEPT ![p].ph = "done"]
          /\ done' = IF OpTable[p].k = "int" THEN done ELSE Longer(O[p].res)
     ELSE UNCHANGED <<O, done>>
  /\ UNCHANGED <<sent, ev, decided, bad>>
Retry(p) ==
  /\ O[p].ph \in {"prep", "acc", "dead"} /\ O[p].n < Len(OpTable[p].b)
  /\ O' = [O EXCEPT ![p].ph = "prep", ![p].n = @ + 1, ![p].reps = {}]
  /\ UNCHANGED <<A, sent, acked, ev, decided, done, bad>>
Commit(b, a) ==
  /\ Chosen(b) /\ b > A[a].cb
  /\ A' = [A EXCEPT ![a].cb = b, ![a].cr = sent[b],
                    ![a].ab = IF @ <= b THEN 0 ELSE @, ![a].ar = IF A[a].ab <= b THEN Nil ELSE @,
                    ![a].ov = @ /\ Keep(sent[b])]
  /\ UNCHANGED <<O, sent, acked, ev, decided, done, bad>>
FastRead(p, a) ==
  /\ OpTable[p].k = "read" /\ O[p].ph \in {"idle", "fast"}
  /\ \A r \in O[p].reps : r.a # a
  /\ LET R == O[p].reps \cup {Reply(a)}  m == TopB(R)  top == Top(R)
         good == /\ Cardinality(R) >= Q
                 /\ m = 0 \/ Cardinality({r \in R : r.ab = m}) >= Q \/ \E r \in R : r.cb = m
                 /\ top.it = 0 \/ Mistake = "unflagged"            \* the digest's flag
                 /\ ~(HasE(R) /\ Live(top)) /\ ~Stale(R)
     IN IF good THEN Set(p, "done", {}, top.h) /\ done' = Longer(top.h)
        ELSE Set(p, IF Cardinality(R) = 3 THEN "prep" ELSE "fast", IF Cardinality(R) = 3 THEN {} ELSE R, <<>>) /\ UNCHANGED done
  /\ UNCHANGED <<A, sent, acked, ev, decided, bad>>
\* an eventual write, at a replica that may know of nothing
EWrite(a) ==
  /\ EOn /\ ~ev.on
  /\ ev' = [on |-> TRUE, sb |-> A[a].cr.sb, st |-> 1 + Max({A[a].cr.st, A[a].ar.st}), seen |-> Ids(A[a].cr.h)]
  /\ A' = [A EXCEPT ![a].ov = TRUE]
  /\ UNCHANGED <<O, sent, acked, decided, done, bad>>
EDeliver(a) ==
  /\ ev.on /\ ~A[a].ov /\ Keep(A[a].cr)
  /\ A' = [A EXCEPT ![a].ov = TRUE]
  /\ UNCHANGED <<O, sent, acked, ev, decided, done, bad>>
Next == \/ Decide
        \/ \E p \in Ops, a \in Acc : Prepare(p, a) \/ FastRead(p, a)
        \/ \E b \in Balls, a \in Acc : Accept(b, a) \/ Commit(b, a)
        \/ \E p \in Ops : Retry(p)
        \/ \E a \in Acc : EWrite(a) \/ EDeliver(a)
Spec == Init /\ [][Next]_vars
-----------------------------------------------------------------------------
Ended == {p \in Ops : O[p].ph = "done" /\ OpTable[p].k \in {"app", "read"}}
Linearizable ==
  /\ \A p, q \in Ended : Prefix(O[p].res, O[q].res) \/ Prefix(O[q].res, O[p].res)
  /\ \A p \in Ended : Prefix(O[p].inv, O[p].res)
OneChain == \A b, c \in Balls : Chosen(b) /\ Chosen(c) /\ b < c => Prefix(sent[b].h, sent[c].h)
Once == \A b \in Balls : Cardinality(Ids(sent[b].h)) = Len(sent[b].h)
\* who was told "done" may forget: the value is chosen
Finished == \A p \in Ops : OpTable[p].k = "fin" /\ O[p].ph = "done" => \E b \in Balls : Chosen(b) /\ "t" \in Ids(sent[b].h)
\* versions rise along the chain, so an eventual write never beats a change that it had not seen (P4)
Rising == \A b, c \in Balls : Chosen(b) /\ Chosen(c) /\ b < c /\ sent[b].h # sent[c].h =>
             sent[b].sb < sent[c].sb \/ (sent[b].sb = sent[c].sb /\ sent[b].st < sent[c].st)
NoUnseenOverride == ~bad
=============================================================================
